//! Below the feature level of the previous release, a node serves nothing. This module says why.

use bramble_base::human::human_list;
use raftstore::meta::{LEVEL_MIN, MetaStore, NodeId, Reader};

use crate::client::wire::WireError;
use crate::view::ClusterView;

/// For the administrator of a cluster below the minimum level.
pub const UPDATE_STEPS: &str = "install this version on all nodes, and restart them. Their stores then migrate. Remove a node \
    that is gone for good with `bramble node rm NAME`";

/// Fails below the minimum level. With a `view`, the error reports the nodes that hold the level back.
pub(crate) fn check(reader: &Reader, view: Option<&ClusterView>) -> Result<(), WireError> {
    if !reader.is_below_minimum_level()? {
        return Ok(());
    }
    let nodes = reader.nodes()?;
    if nodes.is_empty() {
        // A blank store knows nothing about its cluster.
        return Ok(());
    }
    let late = nodes
        .iter()
        .filter(|node| view.is_some_and(|view| view.holds_level_back(node.id)));
    let awaited = match human_list(late.map(|node| &node.name)) {
        names if names.is_empty() => names,
        names => format!(". It waits for {names}"),
    };
    Err(WireError::Refused(format!(
        "the cluster has feature level {}, and this version needs {LEVEL_MIN}{awaited}: {UPDATE_STEPS}",
        reader.feature_level()?
    )))
}

/// Ends when this node has applied the minimum level.
pub async fn reached(meta: &MetaStore) {
    let mut applied = meta.applied();
    while meta.reader().is_below_minimum_level().unwrap_or(true) {
        if applied.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl ClusterView {
    /// Whether the leader has not heard this version from the node. Without a leader, that holds for nobody.
    #[must_use]
    pub fn holds_level_back(&self, node: NodeId) -> bool {
        self.report_of(node)
            .is_some_and(|report| report.version != env!("CARGO_PKG_VERSION"))
    }
}
