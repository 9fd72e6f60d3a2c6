//! Keeps short locks out of the log. A database takes and releases the same locks for each query.

use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{Ino, Lock, Op};

use super::{Pending, QueuedChange};

/// A search for changes of locks reads this many of the newest queued changes.
const SEARCHED_CHANGES_MAX: usize = 64;
/// The changes of a lock owner with more locks on one file always commit.
const COMPARED_LOCKS_MAX: usize = 16;

impl Pending {
    /// If `op` changes locks: all that its lock owner has on the file, unless they are many.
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

    /// The newest changes of the file's locks that are in no batch yet, the newest first, each with its position in the queue.
    fn lock_changes(&self, ino: Ino) -> impl Iterator<Item = (usize, &QueuedChange)> {
        let waiting = self.queue.iter().enumerate().skip(self.batched);
        let newest = waiting.rev().take(SEARCHED_CHANGES_MAX);
        newest
            .filter(move |(_, queued)| queued.lock_change().is_some_and(|(file, ..)| file == ino))
            .filter_map(|(position, queued)| Some((position, queued.change()?)))
    }

    /// If the lock owner of `op` has the same locks as before one of its queued changes, removes its changes from there on.
    pub(super) fn cancel_undone_locks(&mut self, op: &Op) -> Result<(), KvError> {
        let (Some((ino, owner, ..)), Some(held)) = (op.lock_change(), self.locks_of_owner(op)?) else {
            return Ok(());
        };
        let (mut positions, mut undone) = (Vec::new(), 0);
        for (position, queued) in self.lock_changes(ino) {
            match &queued.item.op {
                // This lock was granted only because the lock owner had released its own for a while.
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
        Some(
            changes
                .find(|queued| matches!(queued.item.op, Op::Lock { .. }))?
                .at,
        )
    }
}
