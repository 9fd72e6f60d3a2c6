//! Lets the leader grant the leases of a silent node to others, without ending that node's session.
//!
//! A *lease* lets a node read an inode (shared) or change it (exclusive) without asking the cluster. It
//! belongs to the node's *session*, its connection to the cluster, and the leader *recalls* it when another
//! node needs it.
//!
//! A silent node answers no recall. Once its leases have expired, the leader *suspends* its session, so that
//! it can commit nothing. If others wait for its leases, or a new leader waits for its report of them, the
//! leader then *bypasses* it: the table forgets the session's leases, and grants them without asking. The
//! node may still return, with uncommitted changes under those leases. Whether it may go on depends on what
//! others have done meanwhile.
//!
//! So the table keeps a record for each bypassed session, [`TakenLeases`], of all leases that others get.
//! When the session returns and reports its leases, the leader compares the report with the record:
//!
//! - Another session has got one of them as an exclusive lease ([`LeaseTable::taken_from`]). It may have
//!   changed the inode, so the report is refused. The session can go on only without that lease.
//! - Others have got one of its exclusive leases as a shared one ([`LeaseTable::looked_at`]). They have only
//!   read the inode, but have cached a state that its late changes will outdate. So it first takes the lease
//!   back by ordinary recalls ([`LeaseTable::reclaim`]).
//! - Otherwise the report is accepted, and the record ends.
//!
//! # Invariants
//!
//! - A record never misses a lease that another session has got since the bypass: the table calls
//!   `note_taken` for each grant and each newly created inode, and grants no range meanwhile. The record's
//!   two sets are bounded, so a full one stands for all leases.
//! - Shared and exclusive leases fill separate sets. So however much others read, the report is not refused
//!   for it.
//! - A record can outlive its leader: the next one asks for [`LeaseTable::taken_leases`], and continues the
//!   record with [`LeaseTable::inherit`]. If the record is lost, the leader cannot tell what others have
//!   done, and ends the session.

use std::collections::BTreeSet;

use raftstore::meta::SessionId;

use super::LeaseTable;
use crate::lease::{Lease, LeaseKey, LeaseMode, REQUEST_LEASES_MAX};

/// A set with this many leases stands for all leases. Leaders of different releases send each other such
/// sets, so all nodes must agree on this number: a change needs a new feature level of the cluster.
const TAKEN_LEASES_MAX: usize = 65_536;

/// The inodes and ranges (of 4,096 neighbouring inodes) whose leases other sessions have got since a session
/// was bypassed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TakenLeases {
    /// The keys that others may have read.
    pub shared: BTreeSet<LeaseKey>,
    /// The keys that others may have changed. A range means that another session has created inodes in it.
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

    /// Whether another session may have got the shared lease of `key`.
    pub(super) fn has_shared(&self, key: LeaseKey) -> bool {
        is_full(&self.shared) || self.shared.contains(&key)
    }

    /// Whether another session may have changed what `held` covers. For a range, any inode in it counts.
    fn may_have_changed(&self, held: &Lease) -> bool {
        is_full(&self.exclusive)
            || self.exclusive.contains(&held.key)
            || self.exclusive.range(held.key.members()).next().is_some()
    }

    /// Whether `held` is exclusive, and another session may have read its inode, under the inode's own lease
    /// or under that of its range.
    fn may_have_read(&self, held: &Lease) -> bool {
        let keys = [held.key, held.key.range()];
        held.mode == LeaseMode::Exclusive
            && !held.key.is_range()
            && keys.iter().any(|key| self.has_shared(*key))
    }
}

impl LeaseTable {
    /// Stops waiting for the report of `session`, and for its leases. The caller must have made sure that the
    /// session can neither use them nor commit.
    pub fn bypass(&mut self, session: SessionId) {
        let mut taken = self.taken_leases(session).unwrap_or_default();
        self.awaited.remove(&session);
        self.remove_session(session);

        // The session may have created a file in a range that another session holds, and not yet have told
        // the leader. So all held ranges count as read, and are recalled when the session returns with such a
        // file.
        let mode = LeaseMode::Shared;
        for &key in self.entries.keys().filter(|key| key.is_range()) {
            taken.note(Lease { key, mode });
        }
        self.bypassed.insert(session, taken);

        let all_requests: BTreeSet<_> = self.requests.keys().copied().collect();
        self.check_requests(all_requests);
    }

    /// Continues the record of an earlier leader that has bypassed `session`.
    pub fn inherit(&mut self, session: SessionId, earlier: TakenLeases) {
        self.bypassed.insert(session, earlier);
    }

    /// Whether this table can tell what others have taken from the session. False if it still awaits the
    /// session's report, and has no record either. That can happen within one term: a leader that restarts
    /// can keep its term, and its earlier table may have bypassed the session.
    #[must_use]
    pub fn knows(&self, session: SessionId) -> bool {
        !self.awaited.contains(&session) || self.bypassed.contains_key(&session)
    }

    /// The record of a bypassed session, for the next leader. It also has the leases that the session has
    /// taken back from readers. `None` unless this table [knows](LeaseTable::knows) the session.
    #[must_use]
    pub fn taken_leases(&self, session: SessionId) -> Option<TakenLeases> {
        let mut taken = self.bypassed.get(&session).cloned().unwrap_or_default();
        let mode = LeaseMode::Shared;
        for key in self.reclaimed(session) {
            taken.note(Lease { key, mode });
        }
        self.knows(session).then_some(taken)
    }

    /// For the end of a leader's term: keeps only what [`LeaseTable::taken_leases`] needs.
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
        let looked_at = held.iter().filter(|lease| taken.may_have_read(lease));
        looked_at.map(|lease| lease.key).collect()
    }

    /// Requests exclusive leases in the name of a bypassed session, which recalls the shared ones of other sessions. Returns
    /// whether the session has them all. Otherwise the requests keep their positions in the queue until the next call.
    pub fn reclaim(&mut self, session: SessionId, keys: &BTreeSet<LeaseKey>) -> bool {
        self.sessions.entry(session).or_default();
        let missing = self.not_held(session, keys);
        // The caller repeats this call until it succeeds. The ids begin with 0 in each call, and `acquire`
        // ignores an id that still waits, so the requests do not pile up.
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

    /// Exclusive leases for those of the `keys` that the session does not hold. The mode of a held lease
    /// needs no check: `bypass` has removed all of the session's leases, and `reclaim` requests only
    /// exclusive ones.
    fn not_held(&self, session: SessionId, keys: &BTreeSet<LeaseKey>) -> Vec<Lease> {
        let is_held = |key: &LeaseKey| {
            let mut holders = self.entries.get(key).into_iter().flat_map(|entry| &entry.holders);
            holders.any(|holder| holder.session == session)
        };
        let mode = LeaseMode::Exclusive;
        let missing = keys.iter().filter(|key| !is_held(key));
        missing.map(|&key| Lease { key, mode }).collect()
    }

    /// The leases that a session has taken back from readers since [`LeaseTable::forget_reclaimed`]. Before
    /// the leader resumes the session, it asks the other nodes whether they have only read these files. A
    /// shared lease does not prove that, because it also permits a shared lock and an open for writing.
    pub fn reclaimed(&self, session: SessionId) -> impl Iterator<Item = LeaseKey> {
        self.reclaimed.get(&session).into_iter().flatten().copied()
    }

    /// Called when the session ends, or when a new silence of it begins.
    pub fn forget_reclaimed(&mut self, session: SessionId) {
        self.reclaimed.remove(&session);
    }

    /// `holder` has got a lease. Adds it to the record of each other bypassed session.
    pub(super) fn note_taken(&mut self, holder: SessionId, lease: Lease) {
        for (_, taken) in self.bypassed.iter_mut().filter(|(of, _)| **of != holder) {
            taken.note(lease);
        }
    }
}

#[cfg(test)]
mod tests;
