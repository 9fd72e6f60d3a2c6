//! Keeps short-lived file locks out of Raft's log.
//!
//! A database takes and releases the same file locks for each query. The node decides locks in memory, and
//! queues each lock and unlock like any other change. Committing them all would wear the devices for nothing.
//! So each queued change of locks remembers which locks its *lock owner* (a process or an open file) had on
//! the file before. When the lock owner is back at the same locks, its changes since then have no effect
//! together, and leave the queue. `Pending::apply` checks this after each change.
//!
//! No other node can have missed a cancelled lock. The node decides locks under the file's *lease*, the
//! leader's permission to use it, and commits its queue before it returns that lease. Another node can take a
//! conflicting lock only after that.
//!
//! The queue must still commit without a conflict. So two kinds of changes stay:
//! - those that are in a batch, and so are being committed already;
//! - a release that another lock owner has used to take a conflicting lock.

use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{Ino, Lock, Op};

use super::{Pending, QueuedChange};

/// A search for changes of locks reads this many of the newest entries of the queue. Older changes are not
/// cancelled, and simply commit.
const SEARCHED_CHANGES_MAX: usize = 64;
/// The most locks of one lock owner on one file that are remembered and compared. With more, its changes
/// always commit.
const COMPARED_LOCKS_MAX: usize = 16;

impl Pending {
    /// All locks that the lock owner of `op` now has on the file. `None` if `op` changes no locks, or if they
    /// are more than [`COMPARED_LOCKS_MAX`].
    pub(super) fn locks_of_owner(&self, op: &Op) -> Result<Option<Box<[Lock]>>, KvError> {
        let Some((ino, owner, ..)) = op.lock_change() else {
            return Ok(None);
        };

        let locks = self.overlay.reader().file_locks(ino)?;
        let held: Box<[Lock]> = locks
            .of_owner(owner, 0, u64::MAX)
            .take(COMPARED_LOCKS_MAX + 1)
            .collect();
        debug_assert!(
            held.is_sorted_by(|a, b| a.end < b.start),
            "the locks of one owner overlap"
        );
        Ok((held.len() <= COMPARED_LOCKS_MAX).then_some(held))
    }

    /// The newest changes of the file's locks that are in no batch yet, the newest first, each with its
    /// position in the queue.
    fn lock_changes(&self, ino: Ino) -> impl Iterator<Item = (usize, &QueuedChange)> {
        let waiting = self.queue.iter().enumerate().skip(self.batched);
        let newest = waiting.rev().take(SEARCHED_CHANGES_MAX);
        newest
            .filter(move |(_, queued)| queued.lock_change().is_some_and(|(file, ..)| file == ino))
            .filter_map(|(position, queued)| Some((position, queued.change()?)))
    }

    /// Call this after `op` has entered the queue. If its lock owner now has the same locks as before one of
    /// its queued changes, removes that change and the lock owner's later ones on this file.
    pub(super) fn cancel_undone_locks(&mut self, op: &Op) -> Result<(), KvError> {
        let Some((ino, owner, ..)) = op.lock_change() else {
            return Ok(());
        };
        let Some(held) = self.locks_of_owner(op)? else {
            return Ok(());
        };

        // The search goes from the newest change back. `positions` collects the lock owner's changes, and the
        // first `undone` of them cancel each other.
        let mut positions = Vec::new();
        let mut undone = 0;
        for (position, queued) in self.lock_changes(ino) {
            match &queued.item.op {
                // Another lock owner got this lock only because ours had released its own for a while. That
                // release must commit, so the search ends here.
                Op::Lock { lock, .. } if held.iter().any(|own| own.conflicts_with(lock)) => break,
                other if other.lock_change().is_some_and(|(_, by, ..)| by == owner) => {
                    positions.push(position)
                }
                _ => continue,
            }
            if queued.earlier_locks.as_ref() == Some(&held) {
                undone = positions.len();
            }
        }

        if undone > 0 {
            // The positions fall, so no removal shifts a later one. The *mount log*, from which the next
            // daemon repeats uncommitted changes after a crash, must learn of the removal, too.
            let removed = positions[..undone]
                .iter()
                .filter_map(|position| self.queue.remove(*position));
            self.log.cancelled(removed.map(|queued| queued.number).collect());
            self.drop_committed_rows();
        }
        Ok(())
    }

    /// When the newest lock on the file was taken that is in no batch yet.
    pub(crate) fn newest_lock_at(&self, ino: Ino) -> Option<Moment> {
        let mut changes = self.lock_changes(ino).map(|(_, queued)| queued);
        let newest = changes.find(|queued| matches!(queued.item.op, Op::Lock { .. }))?;
        Some(newest.at)
    }
}
