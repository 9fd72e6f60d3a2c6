//! After `bramble recover`: finds former members that have continued the cluster, too. Then two clusters take writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_data_dir::files;
use bramble_data_dir::layout::{Layout, StoreError, save_json};
use bramble_proto::{MembersRequest, ReadIndexRequest};
use raftstore::meta::{NodeId, NodeInfo};
use raftstore::raft::Member;

use super::client::calls::CallError;
use super::client::directory::Directory;
use super::client::peers::Peers;
use super::client::wire::WireError;

const ASK_INTERVAL: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The nodes that a recovery from this store has removed.
pub struct FormerMembers(BTreeMap<NodeId, Member>);

impl FormerMembers {
    #[must_use]
    pub fn load(layout: &Layout) -> Self {
        let bytes = files::read(&**layout.disk(), &layout.former_members()).unwrap_or_default();
        Self(serde_json::from_slice(&bytes).unwrap_or_default())
    }

    /// Adds `nodes` to the list in the store.
    ///
    /// # Errors
    /// If the list cannot be written.
    pub fn add(layout: &Layout, nodes: &[NodeInfo], directory: &Directory) -> Result<(), StoreError> {
        let Self(mut former) = Self::load(layout);
        for node in nodes.iter().filter(|node| !node.is_temporary()) {
            let listen = directory.listen(node.id).unwrap_or_else(|| node.listen.clone());
            former.retain(|_, member| member.listen != listen);
            former.insert(
                node.id,
                Member {
                    name: node.name.clone(),
                    listen,
                },
            );
        }
        save_json(layout, &layout.former_members(), &former)
    }

    /// Keeps asking the former members, and records in `directory` which of them are in another cluster.
    pub async fn watch(self, directory: Arc<Directory>, peers: Arc<Peers>) {
        let mut before = BTreeSet::new();
        while !self.0.is_empty() {
            let (members, mut found) = (directory.members(), BTreeSet::new());
            for (id, Member { name, listen }) in &self.0 {
                let has_joined = members.values().any(|member| member.listen == *listen);
                let check = tokio::time::timeout(ANSWER_TIMEOUT, runs_split_cluster(&peers, *id, listen));
                if !has_joined && check.await == Ok(true) {
                    found.insert(format!("{name} ({listen})"));
                }
            }
            // Old nodes may run for a moment, until they learn of their removal.
            let split_nodes: Vec<String> = found.intersection(&before).cloned().collect();
            if !split_nodes.is_empty() && split_nodes != directory.split_nodes() {
                tracing::error!(
                    ?split_nodes,
                    "former members run a second cluster; `bramble status` says what to do"
                );
            }
            directory.set_split_nodes(split_nodes);
            before = found;
            task::next_round(ASK_INTERVAL).await;
        }
    }
}

/// Whether node `id` leads a majority of the old cluster, or has removed this node, as a recovery does.
async fn runs_split_cluster(peers: &Peers, id: NodeId, listen: &str) -> bool {
    match peers.call(listen, ANSWER_TIMEOUT, MembersRequest {}).await {
        Ok(known) if known.leader == id => peers
            .call(listen, ANSWER_TIMEOUT, ReadIndexRequest {})
            .await
            .is_ok(),
        answer => answer == Err(CallError::Failed(WireError::Removed)),
    }
}
