//! Lets the leader grant leases without asking a suspended session.
//!
//! The table records what other sessions get meanwhile. The session can go on only without the leases that others have got
//! as exclusive ones. Those that others have only shared, it takes back before it commits its late changes.

use std::collections::BTreeSet;

use raftstore::meta::SessionId;

use super::LeaseTable;
use crate::lease::{Lease, LeaseKey, LeaseMode, REQUEST_LEASES_MAX};

/// A set with this many leases stands for all leases. Leaders send each other such sets, so a change needs a feature level.
const TAKEN_LEASES_MAX: usize = 65_536;

/// The inodes and ranges whose leases other sessions have got since a session was bypassed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TakenLeases {
    /// Apart from the exclusive ones, so that no number of reads ends a session.
    pub shared: BTreeSet<LeaseKey>,
    /// A range means that another session has created inodes in it.
    pub exclusive: BTreeSet<LeaseKey>,
}

fn is_full(set: &BTreeSet<LeaseKey>) -> bool {
    set.len() >= TAKEN_LEASES_MAX
}

impl TakenLeases {
    fn note(&mut self, Lease { key, mode }: Lease) {
        let set = match mode {
            LeaseMode::Shared => &mut self.shared,
            LeaseMode::Exclusive => &mut self.exclusive,
        };
        if !is_full(set) {
            set.insert(key);
        }
    }

    pub(super) fn has_shared(&self, key: LeaseKey) -> bool {
        is_full(&self.shared) || self.shared.contains(&key)
    }

    fn may_have_changed(&self, held: &Lease) -> bool {
        is_full(&self.exclusive)
            || self.exclusive.contains(&held.key)
            || self.exclusive.range(held.key.members()).next().is_some()
    }

    fn may_have_looked_at(&self, held: &Lease) -> bool {
        let keys = [held.key, held.key.range()];
        held.mode == LeaseMode::Exclusive
            && !held.key.is_range()
            && keys.iter().any(|key| self.has_shared(*key))
    }
}

impl LeaseTable {
    /// Stops waiting for the report of `session`, and for its leases. It must be unable to use them, and to commit.
    pub fn bypass(&mut self, session: SessionId) {
        let mut taken = self.taken_leases(session).unwrap_or_default();
        self.awaited.remove(&session);
        self.remove_session(session);
        // The session may have created a file in the range of another one, and not yet have claimed it.
        let mode = LeaseMode::Shared;
        for &key in self.entries.keys().filter(|key| key.is_range()) {
            taken.note(Lease { key, mode });
        }
        self.bypassed.insert(session, taken);
        self.check_requests(BTreeSet::from_iter(self.requests.keys().copied()));
    }

    /// Continues the record of an earlier leader that has bypassed `session`.
    pub fn inherit(&mut self, session: SessionId, earlier: TakenLeases) {
        self.bypassed.insert(session, earlier);
    }

    /// False if this table has neither a report of the session nor a record. A leader that restarts can keep its term, so
    /// an earlier table of the same term may have bypassed the session.
    #[must_use]
    pub fn knows(&self, session: SessionId) -> bool {
        !self.awaited.contains(&session) || self.bypassed.contains_key(&session)
    }

    /// What the next leader must know of a session that this one has bypassed.
    #[must_use]
    pub fn taken_leases(&self, session: SessionId) -> Option<TakenLeases> {
        let mut taken = self.bypassed.get(&session).cloned().unwrap_or_default();
        let mode = LeaseMode::Shared;
        self.reclaimed(session)
            .for_each(|key| taken.note(Lease { key, mode }));
        self.knows(session).then_some(taken)
    }

    /// Keeps only what [`LeaseTable::taken_leases`] needs.
    #[must_use]
    pub fn without_leases(self) -> Self {
        Self {
            bypassed: self.bypassed,
            reclaimed: self.reclaimed,
            ..Self::begin(self.awaited)
        }
    }

    /// The bypassed sessions that have not reported their leases since.
    pub fn bypassed(&self) -> impl Iterator<Item = SessionId> {
        self.bypassed.keys().copied()
    }

    /// Finds a lease in the report of a bypassed session under which another session may have made a change. Then the
    /// caller must not pass that report to [`LeaseTable::hello`].
    #[must_use]
    pub fn taken_from(&self, session: SessionId, held: &[Lease]) -> Option<LeaseKey> {
        let taken = self.bypassed.get(&session)?;
        Some(held.iter().find(|lease| taken.may_have_changed(lease))?.key)
    }

    /// The exclusive leases in the report of a bypassed session that other sessions have got as shared ones. The caller must
    /// not pass that report to [`LeaseTable::hello`] before [`LeaseTable::reclaim`] has succeeded for them.
    #[must_use]
    pub fn looked_at(&self, session: SessionId, held: &[Lease]) -> BTreeSet<LeaseKey> {
        let Some(taken) = self.bypassed.get(&session) else {
            return BTreeSet::new();
        };
        let looked_at = held.iter().filter(|lease| taken.may_have_looked_at(lease));
        looked_at.map(|lease| lease.key).collect()
    }

    /// Requests exclusive leases in the name of a bypassed session, which recalls the shared ones of other sessions. Returns
    /// whether the session has them all. Otherwise the requests keep their positions in the queue until the next call.
    pub fn reclaim(&mut self, session: SessionId, keys: &BTreeSet<LeaseKey>) -> bool {
        self.sessions.entry(session).or_default();
        let missing = self.not_held(session, keys);
        for (id, leases) in (0..).zip(missing.chunks(REQUEST_LEASES_MAX)) {
            if self.acquire(session, id, leases).is_err() {
                return false;
            }
        }
        let has_all = self.not_held(session, keys).is_empty();
        if has_all {
            self.reclaimed.insert(session, keys.clone());
        }
        has_all
    }

    fn not_held(&self, session: SessionId, keys: &BTreeSet<LeaseKey>) -> Vec<Lease> {
        let is_held = |key: &LeaseKey| {
            let mut holders = self.entries.get(key).into_iter().flat_map(|entry| &entry.holders);
            holders.any(|holder| holder.session == session)
        };
        let mode = LeaseMode::Exclusive;
        let missing = keys.iter().filter(|key| !is_held(key));
        missing.map(|&key| Lease { key, mode }).collect()
    }

    /// The leases that a session has taken back from others since [`LeaseTable::forget_reclaimed`].
    pub fn reclaimed(&self, session: SessionId) -> impl Iterator<Item = LeaseKey> {
        self.reclaimed.get(&session).into_iter().flatten().copied()
    }

    pub fn forget_reclaimed(&mut self, session: SessionId) {
        self.reclaimed.remove(&session);
    }

    /// `holder` has got a lease.
    pub(super) fn note_taken(&mut self, holder: SessionId, lease: Lease) {
        for (_, taken) in self.bypassed.iter_mut().filter(|(of, _)| **of != holder) {
            taken.note(lease);
        }
    }
}

#[cfg(test)]
mod tests;
