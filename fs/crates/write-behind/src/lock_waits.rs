//! The files on which applications wait for a file lock of another node.
//!
//! A node normally takes and releases locks in memory, under the file's *lease*, the leader's permission to
//! use it. It commits them before it returns that lease, so no two nodes grant conflicting locks. Otherwise
//! it commits them late or never. A waiter on another node must not wait so long for a release. So the nodes
//! tell each other through Raft's log, which each node applies:
//! 1. The waiter's node proposes the blocked lock. That entry takes no lock. It only *announces* the wait,
//!    for all waiters of the file on this node.
//! 2. The holder's node applies that entry, and from then on commits a release on this file at once.
//! 3. The committed release wakes all waiters of the file. Those that are still blocked propose their locks
//!    again.
//!
//! `backend.rs` notes these log entries here, and `state.rs` asks before each lock and unlock. The table only
//! decides how soon a waiter gets its turn, never who holds a lock. So it may forget.

use std::collections::HashMap;
use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::meta::Ino;

/// A full table is cleared. The waiters of a forgotten file get the lock a little later, when they ask again.
const FILES_MAX: usize = 1024;
/// Within this time, further waiters of this node need no log entry. After it they do, because the holder's
/// daemon may have restarted and forgotten them.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(1);
/// A waiter on another node learns of a release later than this node's applications, which would always win.
/// So for this time after the release, they let it go first.
const HANDOFF_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
struct FileWaits {
    /// An application on another node waits for a lock of the file.
    is_wanted_elsewhere: bool,
    /// Until this moment, the other nodes know that an application of this node waits.
    announced_until: Moment,
    /// Until this moment, only those applications of this node may lock the file that have a lock on it
    /// already.
    handoff_until: Moment,
}

#[derive(Default)]
pub(super) struct LockWaits(HashMap<Ino, FileWaits>);

impl LockWaits {
    /// The log has a blocked lock, of this node or of another one.
    pub(super) fn note_blocked(&mut self, ino: Ino, is_own: bool, now: Moment) {
        if self.0.len() >= FILES_MAX && !self.0.contains_key(&ino) {
            self.0.clear();
        }
        let waits = self.0.entry(ino).or_default();
        if is_own {
            waits.announced_until = now + ANNOUNCEMENT_TIME;
        } else {
            waits.is_wanted_elsewhere = true;
        }
    }

    /// The log has the release of a lock. That wakes all waiters, so what was known of them is void. If one
    /// of them is on another node, its turn begins.
    pub(super) fn note_freed(&mut self, ino: Ino, now: Moment) {
        if self.0.remove(&ino).is_some_and(|waits| waits.is_wanted_elsewhere) {
            self.0.entry(ino).or_default().handoff_until = now + HANDOFF_TIME;
        }
    }

    /// How long new lock owners of this node must still leave the file to the waiters of other nodes.
    pub(super) fn handoff_left(&self, ino: Ino, now: Moment) -> Option<Duration> {
        let left = self.0.get(&ino)?.handoff_until.since(now);
        (!left.is_zero()).then_some(left)
    }

    pub(super) fn is_wanted_elsewhere(&self, ino: Ino) -> bool {
        self.0.get(&ino).is_some_and(|waits| waits.is_wanted_elsewhere)
    }

    /// Whether the other nodes know that an application of this node waits.
    pub(super) fn is_announced(&self, ino: Ino, now: Moment) -> bool {
        self.0.get(&ino).is_some_and(|waits| now < waits.announced_until)
    }
}
