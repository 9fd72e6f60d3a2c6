//! Short times in which this node makes the changes of applications wait.
//!
//! Each node commits its changes later than it acknowledges them. A snapshot could thus have a change of one
//! node, but lack an earlier change of another node on which it rests. So a snapshot of one moment pauses all
//! nodes while they commit. A node also pauses when it applies a restore, so that no application with a
//! replaced file writes among the restored ones.
//!
//! Several pauses can overlap, and `state.rs` makes changes wait while any of them lasts.
//! [`ChangePauses::delays`] has the exceptions. It asks under the same lock under which it makes a change in
//! memory, and under which a pause begins. So each such change either waits, or precedes the pause and is
//! covered by the commit that follows.
//!
//! Each pause ends by itself, because the node that asked for it can die. So whoever ends a pause learns
//! whether it has really lasted until then. If it has not, the node that took the snapshot reports that it
//! can lack this node's last changes.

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

    /// Whether `change` must wait. Locks and the kernel's write-back of mapped pages go on, because this node
    /// may need them to end before it can return a *lease*, its permission to use a file, that another node
    /// wants. Operations on volumes go on, too: the snapshot itself is one.
    pub(super) fn delays(&self, change: &RequestedChange<'_>) -> bool {
        self.is_active(change.now)
            && !change.from_mapping
            && !matches!(change.op, Op::Volume(_) | Op::Lock { .. } | Op::Unlock { .. })
    }
}
