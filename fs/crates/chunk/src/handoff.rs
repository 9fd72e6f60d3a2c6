//! Counts handoff copies: the chunks that this node keeps although it is not in their replica set.

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct HandoffCopies {
    counts: Mutex<HandoffCounts>,
    /// Notified when this node has taken a handoff copy.
    pub(super) arrival: Notify,
}

#[derive(Default)]
struct HandoffCounts {
    before_walk: u64,
    since_walk_began: u64,
}

impl HandoffCopies {
    /// A chunk that arrives during a walk can count twice until the next one.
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

    pub(super) fn walk_ends(&self, kept: u64) {
        self.counts.lock().before_walk = kept;
    }
}
