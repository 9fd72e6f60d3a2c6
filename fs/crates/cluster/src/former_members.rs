//! Detects a split cluster after `bramble recover`.
//!
//! `bramble recover` makes one node the only member, for the case that the majority is lost for good. If the
//! other nodes were only away, they can return and go on without that node, or be recovered themselves. Then
//! two clusters with the same identity take writes, and Raft cannot notice it.
//!
//! So the recovery saves the removed nodes in a file of the store, and the daemon keeps calling their
//! addresses. It only reports what it finds, in the log and through `bramble status`. It stops neither
//! cluster.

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
    /// Reads the list from the store. A missing or unreadable file counts as an empty list.
    #[must_use]
    pub fn load(layout: &Layout) -> Self {
        let bytes = files::read(&**layout.disk(), &layout.former_members()).unwrap_or_default();
        Self(serde_json::from_slice(&bytes).unwrap_or_default())
    }

    /// Adds `nodes` to the list in the store. Each replaces an older entry with the same address. The list is
    /// durable when this returns. The recovery calls this before it removes the nodes, so a crash in between
    /// loses none of them, and a repeated call is harmless.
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

    /// Keeps asking the former members, and records in `directory` which of them run another cluster. Returns
    /// at once if there are none.
    pub async fn watch(self, directory: Arc<Directory>, peers: Arc<Peers>) {
        let mut found_before = BTreeSet::new();
        while !self.0.is_empty() {
            let members = directory.members();
            let mut found = BTreeSet::new();
            for (id, Member { name, listen }) in &self.0 {
                // A machine that has joined this cluster again is no former member any more.
                let has_joined = members.values().any(|member| member.listen == *listen);
                let check = tokio::time::timeout(ANSWER_TIMEOUT, runs_split_cluster(&peers, *id, listen));
                if !has_joined && check.await == Ok(true) {
                    found.insert(format!("{name} ({listen})"));
                }
            }

            // A node counts only if two rounds in a row have found it. The old nodes may run for a moment,
            // until they learn of their removal.
            let split_nodes: Vec<String> = found.intersection(&found_before).cloned().collect();
            if !split_nodes.is_empty() && split_nodes != directory.split_nodes() {
                tracing::error!(
                    ?split_nodes,
                    "former members run a second cluster; `bramble status` says what to do"
                );
            }
            directory.set_split_nodes(split_nodes);

            found_before = found;
            task::next_round(ASK_INTERVAL).await;
        }
    }
}

/// Whether the former member `id` belongs to a working second cluster. There are two signs:
///
/// - It calls itself the leader, and gives a read index. That needs a majority of its cluster.
/// - It refuses this node as removed, which it does after a recovery of its own.
async fn runs_split_cluster(peers: &Peers, id: NodeId, listen: &str) -> bool {
    match peers.call(listen, ANSWER_TIMEOUT, MembersRequest {}).await {
        Ok(known) if known.leader == id => peers
            .call(listen, ANSWER_TIMEOUT, ReadIndexRequest {})
            .await
            .is_ok(),
        answer => answer == Err(CallError::Failed(WireError::Removed)),
    }
}
