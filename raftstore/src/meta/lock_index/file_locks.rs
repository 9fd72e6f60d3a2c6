//! The fcntl and flock locks of one file, in memory and ordered for the questions that a lock request asks.
//!
//! A file can have thousands of locks, so no request may look at all of them. Each lock is in two sorted
//! maps:
//!
//! - `by_owner` finds the locks that a new lock or an unlock replaces. The locks of one lock owner never
//!   overlap, so their order by start is enough. This type does not check that: `apply` cuts or removes the
//!   lock owner's old locks in a range when it sets a new one.
//! - `by_position` finds conflicts. Locks of different lock owners can overlap, and a long one can begin far
//!   before the wanted range. So this map groups the locks by the power of two of their length. Within a
//!   group, a lock that reaches a byte begins at most the group's greatest length before it, and one range
//!   query for each group finds all candidates.
//!
//! The maps are persistent trees. So a clone is cheap, and a transaction can change its clone while other
//! threads read the original.

use rpds::RedBlackTreeMapSync;

use crate::meta::types::*;

/// Identifies a lock. The order is that of the rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LockKey {
    pub(super) session: SessionId,
    pub(super) kind: LockKind,
    pub(super) token: u64,
    pub(super) start: u64,
}

impl LockKey {
    fn new(owner: LockOwner, start: u64) -> Self {
        let LockOwner { session, token, kind } = owner;
        Self {
            session,
            kind,
            token,
            start,
        }
    }

    fn owner(self) -> LockOwner {
        let Self {
            session, kind, token, ..
        } = self;
        LockOwner { session, token, kind }
    }

    fn lock(self, details: LockDetails) -> Lock {
        let LockDetails { end, pid, exclusive } = details;
        Lock {
            owner: self.owner(),
            pid,
            exclusive,
            start: self.start,
            end,
        }
    }
}

/// The fields of a lock that its [`LockKey`] lacks.
#[derive(Debug, Clone, Copy)]
struct LockDetails {
    end: u64,
    pid: u32,
    exclusive: bool,
}

/// The key of a lock in `by_position`. The first three fields are its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LockPosition {
    kind: LockKind,
    exclusive: bool,
    /// Significant bits of `end - start`.
    length_bits: u32,
    start: u64,
    session: SessionId,
    token: u64,
}

impl LockPosition {
    fn of(lock: &Lock) -> Self {
        let LockOwner { session, token, kind } = lock.owner;
        let length_bits = u64::BITS - lock.end.saturating_sub(lock.start).leading_zeros();
        Self {
            kind,
            exclusive: lock.exclusive,
            length_bits,
            start: lock.start,
            session,
            token,
        }
    }

    fn key(self) -> LockKey {
        let Self {
            session,
            kind,
            token,
            start,
            ..
        } = self;
        LockKey {
            session,
            kind,
            token,
            start,
        }
    }
}

/// The locks of one file at one moment. A clone shares its memory with the original.
#[derive(Debug, Clone, Default)]
pub struct FileLocks {
    by_owner: RedBlackTreeMapSync<LockKey, LockDetails>,
    by_position: RedBlackTreeMapSync<LockPosition, LockDetails>,
    /// One bit for each [`LockPosition::length_bits`] that a lock has or had, so that a search skips the
    /// other groups.
    lengths: u128,
    /// Identifies the committed locks that these are based on, if the store has them in memory.
    pub(super) version: Option<u64>,
}

impl FileLocks {
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_owner.size()
    }

    /// All locks, in the order of their rows.
    pub fn iter(&self) -> impl Iterator<Item = Lock> {
        self.by_owner.iter().map(|(key, details)| key.lock(*details))
    }

    /// The locks of `owner` that have a byte in `start..=end`, by start.
    pub fn of_owner(&self, owner: LockOwner, start: u64, end: u64) -> impl Iterator<Item = Lock> {
        let key = |start| LockKey::new(owner, start);
        // The locks of one lock owner do not overlap. So only the last one before `start` can reach it.
        let before = self.by_owner.range(key(0)..key(start)).next_back();
        let locks = before
            .into_iter()
            .chain(self.by_owner.range(key(start)..=key(u64::MAX)));
        locks
            .map(|(key, details)| key.lock(*details))
            .skip_while(move |lock| lock.end < start)
            .take_while(move |lock| lock.start <= end)
    }

    #[must_use]
    pub fn has_owner(&self, owner: LockOwner) -> bool {
        let first = self.by_owner.range(LockKey::new(owner, 0)..).next();
        first.is_some_and(|(key, _)| key.owner() == owner)
    }

    #[must_use]
    pub fn has_session(&self, session: SessionId) -> bool {
        let lowest = LockKey {
            session,
            kind: LockKind::Posix,
            token: 0,
            start: 0,
        };
        let first = self.by_owner.range(lowest..).next();
        first.is_some_and(|(key, _)| key.session == session)
    }

    /// The lock that keeps `wanted` from being granted. Of several, this is the one with the lowest key,
    /// because the answer is replicated state and must be the same on all nodes.
    #[must_use]
    pub fn blocker(&self, wanted: &Lock) -> Option<Lock> {
        let blockers = self.near(wanted).filter(|held| {
            held.owner != wanted.owner && held.start <= wanted.end && wanted.start <= held.end
        });
        blockers.min_by_key(|held| LockKey::new(held.owner, held.start))
    }

    /// The locks that may conflict with `wanted`: they have the same kind, one of the two is exclusive, and
    /// they begin near enough to overlap. The caller checks the lock owner and the exact range.
    pub(super) fn near(&self, wanted: &Lock) -> impl Iterator<Item = Lock> {
        let lengths = (0..=u64::BITS).filter(|bits| (self.lengths >> bits) & 1 == 1);
        let groups = lengths.flat_map(|bits| [(bits, true), (bits, false)]);
        let conflicting = groups.filter(|(_, exclusive)| *exclusive || wanted.exclusive);
        let found = conflicting.flat_map(|(length_bits, exclusive)| {
            // The largest `end - start` in this group.
            let reach = u64::MAX.checked_shr(u64::BITS - length_bits).unwrap_or(0);
            // `owner` is 0 or `u64::MAX`, for the lowest and the highest key with this start.
            let position = |start, owner| LockPosition {
                kind: wanted.owner.kind,
                exclusive,
                length_bits,
                start,
                session: SessionId(owner),
                token: owner,
            };
            let first = wanted.start.saturating_sub(reach);
            self.by_position
                .range(position(first, 0)..=position(wanted.end.max(first), u64::MAX))
        });
        found.map(|(position, details)| position.key().lock(*details))
    }

    /// Adds a lock, or replaces the one with the same lock owner and start.
    pub(super) fn put(&mut self, lock: Lock) {
        let key = LockKey::new(lock.owner, lock.start);
        let position = LockPosition::of(&lock);
        let Lock {
            end, pid, exclusive, ..
        } = lock;
        let details = LockDetails { end, pid, exclusive };
        self.remove(key);
        self.by_owner.insert_mut(key, details);
        self.by_position.insert_mut(position, details);
        self.lengths |= 1 << position.length_bits;
    }

    pub(super) fn remove(&mut self, key: LockKey) {
        if let Some(details) = self.by_owner.get(&key) {
            self.by_position
                .remove_mut(&LockPosition::of(&key.lock(*details)));
            self.by_owner.remove_mut(&key);
        }
    }
}
