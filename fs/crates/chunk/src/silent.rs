//! The nodes that recently failed to store a copy of a chunk, or did not answer in time.
//!
//! Without this list, each new chunk would wait for the same dead node. A writer does not count on a listed
//! node, asks it last, and prefers chunk names whose replicas answer. A node leaves the list when it stores a
//! copy, or after [`FORGET_AFTER`]. The list is only this node's own guess, and never lowers the number of
//! copies that a chunk needs.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::meta::NodeId;
use tokio::time::Instant;

/// A node counts as answering again after this time.
const FORGET_AFTER: Duration = Duration::from_secs(30);

/// When each node last failed.
#[derive(Default)]
pub(super) struct SilentNodes(Mutex<BTreeMap<NodeId, Instant>>);

impl SilentNodes {
    /// Call this when a node did not store a copy in time.
    pub(super) fn add(&self, node: NodeId) {
        let mut nodes = self.0.lock();
        nodes.insert(node, Instant::now());
    }

    /// Call this when a node has stored a copy.
    pub(super) fn remove(&self, node: NodeId) {
        let mut nodes = self.0.lock();
        nodes.remove(&node);
    }

    /// Nodes that failed less than [`FORGET_AFTER`] ago.
    pub(super) fn list(&self) -> Vec<NodeId> {
        let mut nodes = self.0.lock();
        nodes.retain(|_, since| since.elapsed() < FORGET_AFTER);
        nodes.keys().copied().collect()
    }
}
