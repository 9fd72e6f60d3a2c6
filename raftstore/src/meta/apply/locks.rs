//! Applies fcntl and flock locks, with the rules of POSIX.
//!
//! Locks are rows of the replicated state, so they outlive a change of the leader. All nodes apply the
//! requests in the order of the log, so of two that conflict, the same one wins everywhere. Locks end with
//! their *session*, the connection of their node to the cluster. `apply` never waits: a request that
//! conflicts gets `Reply::Blocked`, and its node tries again after `Event::LockFreed`.
//!
//! A *lock owner* is a process or an open file description. Its locks never conflict with each other: a new
//! lock replaces its older ones on the same bytes. Locks of two owners conflict if they overlap, one is
//! exclusive, and both come from fcntl or both from flock. Ranges include their `end`.
//!
//! # Invariants
//! - The locks of one lock owner never overlap, and adjacent ones of the same type are joined.
//! - A second table lists exactly the inodes on which each session has locks, so that the end of a session
//!   finds them.

use crate::meta::types::*;
use crate::meta::{Event, Refusal, Reply, keys, tables, value};

use super::step::{Fail, Step, malformed};

/// Most locks on one inode. One log entry may have to release all of them.
pub(super) const LOCKS_PER_INODE_MAX: usize = 16_384;

pub(super) fn lock(step: &mut Step<'_, '_>, ino: Ino, lock: Lock) -> Result<Reply, Fail> {
    check(step, lock.owner, lock.start, lock.end)?;
    step.inode(ino)?;
    let held = step.txn.file_locks(ino)?;
    if let Some(blocker) = held.blocker(&lock) {
        // flock(2) releases the old lock before it waits for the new one. Otherwise two holders of shared
        // locks that both want an exclusive one would block each other. `Blocked` is an answer and not a
        // refusal, so `apply` does not roll this release back.
        if lock.owner.kind == LockKind::Flock {
            let freed = step.take_from(ino, lock.owner, lock.start, lock.end)?;
            if !freed.is_empty() {
                step.locks_given_up(ino, lock.owner.session)?;
            }
        }
        step.events.push(Event::LockWanted {
            ino,
            by: lock.owner.session,
        });
        return Ok(Reply::Blocked(blocker));
    }

    if held.count() >= LOCKS_PER_INODE_MAX {
        return Err(Refusal::NoLocks.into());
    }

    let taken = step.take_from(ino, lock.owner, lock.start, lock.end)?;
    let is_downgrade = !lock.exclusive && taken.iter().any(|held| held.exclusive);
    let whole = step.join_neighbours(ino, lock)?;
    step.put_lock(ino, whole)?;
    if is_downgrade {
        // Those who wait for a shared lock can get it now.
        step.locks_given_up(ino, lock.owner.session)?;
    }
    Ok(Reply::Done)
}

pub(super) fn unlock(
    step: &mut Step<'_, '_>,
    ino: Ino,
    owner: LockOwner,
    start: u64,
    end: u64,
) -> Result<Reply, Fail> {
    check(step, owner, start, end)?;
    let freed = step.take_from(ino, owner, start, end)?;
    if !freed.is_empty() {
        step.locks_given_up(ino, owner.session)?;
    }
    Ok(Reply::Done)
}

fn check(step: &Step<'_, '_>, owner: LockOwner, start: u64, end: u64) -> Result<(), Fail> {
    if owner.session != step.context.session {
        return Err(malformed("a lock's owner is of another session"));
    }
    if start > end {
        return Err(Refusal::Invalid.into());
    }
    Ok(())
}

impl Step<'_, '_> {
    fn put_lock(&mut self, ino: Ino, lock: Lock) -> Result<(), Fail> {
        self.txn.put(
            keys::lock(ino, lock.owner, lock.start).into(),
            value::encode(&lock)?,
        );
        self.txn.put(
            keys::session_lock(lock.owner.session, ino).into(),
            value::encode(&())?,
        );
        Ok(())
    }

    /// Releases the bytes `start..=end` of a lock owner's locks. Returns the released parts.
    fn take_from(&mut self, ino: Ino, owner: LockOwner, start: u64, end: u64) -> Result<Vec<Lock>, Fail> {
        let mut taken = Vec::new();
        for held in self.txn.file_locks(ino)?.of_owner(owner, start, end) {
            self.txn.delete(keys::lock(ino, owner, held.start).into());
            // The parts of the lock before and after the range stay.
            if let Some(before) = start.checked_sub(1).filter(|last| *last >= held.start) {
                self.put_lock(ino, Lock { end: before, ..held })?;
            }
            if let Some(after) = end.checked_add(1).filter(|first| *first <= held.end) {
                self.put_lock(ino, Lock { start: after, ..held })?;
            }
            taken.push(Lock {
                start: held.start.max(start),
                end: held.end.min(end),
                ..held
            });
        }
        Ok(taken)
    }

    /// Removes the lock owner's locks that are adjacent to `lock` and of the same type. Returns a lock that
    /// covers all of them.
    fn join_neighbours(&mut self, ino: Ino, mut lock: Lock) -> Result<Lock, Fail> {
        let before = lock.start.saturating_sub(1);
        let after = lock.end.saturating_add(1);
        for held in self.txn.file_locks(ino)?.of_owner(lock.owner, before, after) {
            let touches =
                held.end.checked_add(1) == Some(lock.start) || lock.end.checked_add(1) == Some(held.start);
            if touches && held.exclusive == lock.exclusive {
                self.txn.delete(keys::lock(ino, lock.owner, held.start).into());
                lock.start = lock.start.min(held.start);
                lock.end = lock.end.max(held.end);
            }
        }
        Ok(lock)
    }

    /// Call this after a session has released or downgraded a lock. It wakes the waiting nodes, and takes the
    /// inode from the session's list if that was its last lock there.
    fn locks_given_up(&mut self, ino: Ino, session: SessionId) -> Result<(), Fail> {
        self.events.push(Event::LockFreed { ino });
        if !self.txn.file_locks(ino)?.has_session(session) {
            self.txn.delete(keys::session_lock(session, ino).into());
        }
        Ok(())
    }

    /// Releases all locks on an inode, or only those of one session.
    pub(super) fn drop_locks(&mut self, ino: Ino, session: Option<SessionId>) -> Result<(), Fail> {
        let prefix = match session {
            Some(session) => keys::locks_of_session(ino, session),
            None => keys::locks(ino),
        };
        let locks = tables::locks_with(self.txn, &prefix)?;
        self.spend_if_limited(locks.len());
        for lock in &locks {
            self.txn.delete(keys::lock(ino, lock.owner, lock.start).into());
            self.txn
                .delete(keys::session_lock(lock.owner.session, ino).into());
        }

        if !locks.is_empty() {
            self.events.push(Event::LockFreed { ino });
        }
        Ok(())
    }
}
