//! Short times in which this node acknowledges no change. Each ends by itself, because the node that asked for it can die.

use std::collections::BTreeMap;
use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::meta::Op;

use super::state::RequestedChange;

/// The end of each pause, by its id.
#[derive(Default)]
pub(super) struct ChangePauses(BTreeMap<u64, Moment>);

impl ChangePauses {
    pub(super) fn begin(&mut self, id: u64, now: Moment, time: Duration) {
        self.0.retain(|_, end| now < *end);
        self.0.insert(id, now + time);
    }

    /// Returns whether the pause has lasted until now.
    pub(super) fn end(&mut self, id: u64, now: Moment) -> bool {
        self.0.remove(&id).is_some_and(|end| now < end)
    }

    pub(super) fn is_active(&self, now: Moment) -> bool {
        self.0.values().any(|end| now < *end)
    }

    pub(super) fn delays(&self, change: &RequestedChange<'_>) -> bool {
        self.is_active(change.now)
            && !change.from_mapping
            && !matches!(change.op, Op::Volume(_) | Op::Lock { .. } | Op::Unlock { .. })
    }
}
