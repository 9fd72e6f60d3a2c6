//! Nodes that recently failed to store a copy. New chunks are placed on other nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::meta::NodeId;
use tokio::time::Instant;

/// A node is tried again after this time.
const FORGET_AFTER: Duration = Duration::from_secs(30);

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
