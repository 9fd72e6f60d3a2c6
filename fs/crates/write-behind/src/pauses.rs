//! Short times in which this node acknowledges no change of an application.
//!
//! A snapshot of one moment pauses all nodes while they commit, so that it never has a change without an
//! earlier one on which that rests. A node also pauses after a restore. Several pauses can overlap, and
//! `state.rs` makes changes wait while any of them lasts.
//!
//! Each pause ends by itself, because the node that asked for it can die. So whoever ends a pause learns
//! whether it has really lasted until then.

use std::collections::BTreeMap;
use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::meta::Op;

use super::state::RequestedChange;

/// The end of each pause, by its id.
#[derive(Default)]
pub(super) struct ChangePauses(BTreeMap<u64, Moment>);

impl ChangePauses {
    /// Begins a pause of at most `time`, and forgets those that have run out.
    pub(super) fn begin(&mut self, id: u64, now: Moment, time: Duration) {
        self.0.retain(|_, end| now < *end);
        self.0.insert(id, now + time);
    }

    /// Ends a pause. Returns false if it has run out before, or is unknown: changes may then have been made.
    pub(super) fn end(&mut self, id: u64, now: Moment) -> bool {
        self.0.remove(&id).is_some_and(|end| now < end)
    }

    pub(super) fn is_active(&self, now: Moment) -> bool {
        self.0.values().any(|end| now < *end)
    }

    /// Whether `change` must wait. Locks and the kernel's write-back of mapped pages go on, because recalls
    /// of leases wait for them. So do operations on volumes, such as the snapshot itself.
    pub(super) fn delays(&self, change: &RequestedChange<'_>) -> bool {
        self.is_active(change.now)
            && !change.from_mapping
            && !matches!(change.op, Op::Volume(_) | Op::Lock { .. } | Op::Unlock { .. })
    }
}
