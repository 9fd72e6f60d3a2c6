//! The files on which applications wait for a lock of another node.
//!
//! A waiter's node proposes the blocked lock. That log entry tells the holder's node to commit its release at once.
//! Each committed release wakes all waiters of the file, and those that are still blocked propose their locks again.

use std::collections::HashMap;
use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::meta::Ino;

/// If this node forgets a file, its waiters get the lock a little later, when they ask again.
const FILES_MAX: usize = 1024;
/// Within this time, further waiters of this node need no log entry. Later, the holder's daemon may be a new one.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(1);
/// A waiter on another node learns of a release later than this node's applications. So they let it go first for this time.
const HANDOFF_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
struct FileWaits {
    is_wanted_elsewhere: bool,
    announced_until: Moment,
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

    /// The log has the release of a lock.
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
