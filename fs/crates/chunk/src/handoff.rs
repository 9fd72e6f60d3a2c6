//! Counts this node's handoff copies: chunks that it keeps for a full, silent or slow replica, although it is
//! not one of their *replicas*, the nodes that should store them. Chunks of which this node was a replica
//! until the leader moved them count too, once a walk has met them. The node reports the count in its status.
//!
//! Nothing marks such a copy in the store. So the count comes from the *walk* of reclaiming (the task that
//! drops needless copies), a pass over all local chunks that drops each handoff copy once all replicas have
//! the chunk (`maintenance/reclaim.rs`). The count is what the last walk has kept, plus the copies that have
//! arrived since that walk began.
//!
//! The count only informs: no copy is dropped because of it. It begins at 0 in each daemon, and so is too low
//! until the first walk has ended. Only one task makes walks, so they never overlap.

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct HandoffCopies {
    counts: Mutex<HandoffCounts>,
    /// Notified when this node has taken a handoff copy, so that reclaiming plans a walk.
    pub(super) arrival: Notify,
}

#[derive(Default)]
struct HandoffCounts {
    /// The copies that were here when the latest walk began. Its end replaces this with the exact number.
    before_walk: u64,
    /// The copies that have arrived since then. The walk may have missed them.
    since_walk_began: u64,
}

impl HandoffCopies {
    /// A chunk that arrives during a walk can count twice until the next walk.
    pub(super) fn count(&self) -> u64 {
        let counts = self.counts.lock();
        counts.before_walk + counts.since_walk_began
    }

    pub(super) fn add(&self) {
        self.counts.lock().since_walk_began += 1;
        self.arrival.notify_one();
    }

    pub(super) fn walk_begins(&self) {
        let mut counts = self.counts.lock();
        counts.before_walk += std::mem::take(&mut counts.since_walk_began);
    }

    /// A complete walk has left `kept` handoff copies on this node.
    pub(super) fn walk_ends(&self, kept: u64) {
        self.counts.lock().before_walk = kept;
    }
}
