//! Keeps a node from serving a cluster whose feature level is too old for this binary.
//!
//! The *feature level* is a number in the replicated state. It says by which rules all nodes apply the log,
//! and the leader raises it once every node supports a higher one. This binary works only beside the previous
//! release, whose level is the *minimum level*, [`LEVEL_MIN`]. A store of an older cluster still opens. It
//! migrates when all nodes run this version, and the leader commits the higher level. Until then, these rules
//! hold:
//!
//! - The node uses no session (the registration under which it changes files), so it has no mount and writes
//!   no chunk. It still reports its level in its periodic keep-alives to the leader, because the leader waits
//!   for that. It decides this only after it has caught up with the log, because a blank store begins at
//!   level 0 (`session.rs`).
//! - It proposes only the ops that keep the cluster together, such as changes of the members, of the
//!   placement of chunks, and of sessions. Each release knows them. It still repairs chunks, because `node
//!   rm` waits for that.
//!
//! This module has the check that those callers use, and its message for the administrator.

use bramble_base::human::human_list;
use raftstore::meta::{LEVEL_MIN, MetaStore, NodeId, Reader};

use crate::client::wire::WireError;
use crate::view::ClusterView;

/// For the administrator of a cluster below the minimum level.
pub const UPDATE_STEPS: &str = "install this version on all nodes, and restart them. Their stores then migrate. Remove a node \
    that is gone for good with `bramble node rm NAME`";

/// Fails while the cluster is below the minimum level. With a `view`, the error lists the nodes that are not
/// upgraded yet.
pub(crate) fn check(reader: &Reader, view: Option<&ClusterView>) -> Result<(), WireError> {
    if !reader.is_below_minimum_level()? {
        return Ok(());
    }

    let nodes = reader.nodes()?;
    if nodes.is_empty() {
        // A blank store knows nothing about its cluster.
        return Ok(());
    }

    let not_upgraded = nodes
        .iter()
        .filter(|node| view.is_some_and(|view| view.holds_level_back(node.id)));
    let awaited = match human_list(not_upgraded.map(|node| &node.name)) {
        names if names.is_empty() => names,
        names => format!(". It waits for {names}"),
    };
    Err(WireError::Refused(format!(
        "the cluster has feature level {}, and this version needs {LEVEL_MIN}{awaited}: {UPDATE_STEPS}",
        reader.feature_level()?
    )))
}

/// Returns once this node has applied the log entry that reaches the minimum level. Never returns if the node
/// stops before.
pub async fn reached(meta: &MetaStore) {
    let mut applied = meta.applied();
    while meta.reader().is_below_minimum_level().unwrap_or(true) {
        if applied.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl ClusterView {
    /// Whether the leader's report shows `node` with another version than this binary's, or with none yet.
    /// False for all nodes until a leader has sent reports.
    #[must_use]
    pub fn holds_level_back(&self, node: NodeId) -> bool {
        self.report_of(node)
            .is_some_and(|report| report.version != env!("CARGO_PKG_VERSION"))
    }
}
