//! Lets the leader grant leases without asking a suspended session.
//!
//! The table records what other sessions get meanwhile. The session can go on only without the conflicting leases.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::meta::{Ino, SessionId};

use super::LeaseTable;
use crate::lease::{Lease, LeaseMode, inodes_of, is_range, range_of};

/// With more recorded leases, each lease of the bypassed session counts as taken.
const TAKEN_LEASES_MAX: usize = 65_536;

/// The leases that other sessions have got since a session was bypassed, each with its highest mode.
#[derive(Debug, Default)]
pub(super) struct TakenLeases(BTreeMap<Ino, LeaseMode>);

impl TakenLeases {
    fn is_full(&self) -> bool {
        self.0.len() >= TAKEN_LEASES_MAX
    }

    fn conflict_with(&self, held: &Lease) -> bool {
        let conflicts = |taken: &LeaseMode| !taken.is_compatible(held.mode);
        if self.is_full() {
            true
        } else if is_range(held.ino) {
            self.0
                .range(inodes_of(held.ino))
                .any(|(_, taken)| conflicts(taken))
        } else {
            let keys = [held.ino, range_of(held.ino)];
            keys.iter().filter_map(|key| self.0.get(key)).any(conflicts)
        }
    }
}

impl LeaseTable {
    /// Stops waiting for the report of `session`, and for its leases. It must be unable to use them, and to commit.
    pub fn bypass(&mut self, session: SessionId) {
        let mut taken = self.bypassed.remove(&session).unwrap_or_default();
        self.awaited.remove(&session);
        self.remove_session(session);
        // The session may have created a file in the range of another one, and not yet have claimed it.
        let ranges = self.entries.keys().filter(|key| is_range(**key));
        taken.0.extend(ranges.map(|range| (*range, LeaseMode::Shared)));
        self.bypassed.insert(session, taken);
        self.check_requests(BTreeSet::from_iter(self.requests.keys().copied()));
    }

    /// The bypassed sessions that have not reported their leases since.
    pub fn bypassed(&self) -> impl Iterator<Item = SessionId> {
        self.bypassed.keys().copied()
    }

    /// Finds a lease in the report of a bypassed session that another session has got. Then the caller must not pass
    /// that report to [`LeaseTable::hello`].
    #[must_use]
    pub fn taken_from(&self, session: SessionId, held: &[Lease]) -> Option<Ino> {
        let taken = self.bypassed.get(&session)?;
        Some(held.iter().find(|lease| taken.conflict_with(lease))?.ino)
    }

    pub(super) fn note_taken(&mut self, Lease { ino, mode }: Lease) {
        for taken in self.bypassed.values_mut().filter(|taken| !taken.is_full()) {
            let highest = taken.0.entry(ino).or_insert(mode);
            *highest = mode.max(*highest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::LeaseMode::{Exclusive, Shared};
    use crate::lease::table::LeaseOrder;

    #[test]
    fn a_bypassed_session_conflicts_only_with_what_others_have_got() {
        let (silent, other) = (SessionId(1), SessionId(2));
        let lease = |ino, mode| Lease { ino, mode };
        let mut table = LeaseTable::begin([silent, other]);
        table.hello(other, []);
        table
            .acquire(other, 1, &[lease(10, Shared), lease(11, Exclusive)])
            .unwrap();
        assert_eq!(table.take_orders(), []);
        table.bypass(silent);
        assert_eq!(
            table.take_orders(),
            [LeaseOrder::Grant {
                session: other,
                id: 1
            }]
        );
        table.release(other, &[(10, None), (11, None)], 1);
        table.claim(other, &[10_000]);
        table.try_range(other, 2, range_of(20_000)).unwrap();
        assert_eq!(table.take_orders(), []);
        for (ino, mode, is_taken) in [
            (10, Shared, false),
            (10, Exclusive, true),
            (11, Shared, true),
            (12, Exclusive, false),
            (range_of(10_001), Shared, true),
            (20_001, Exclusive, false),
        ] {
            let found = table.taken_from(silent, &[lease(ino, mode)]).is_some();
            assert_eq!(found, is_taken, "{ino} {mode:?}");
        }
        table.hello(silent, [lease(12, Exclusive)]);
        assert_eq!(table.bypassed().next(), None);
        table.try_range(other, 4, range_of(20_000)).unwrap();
        table.acquire(other, 3, &[lease(12, Shared)]).unwrap();
        table.bypass(silent);
        assert!(table.blocking().is_empty());
        assert_eq!(table.taken_from(silent, &[lease(12, Exclusive)]), Some(12));
        assert_eq!(
            table.taken_from(silent, &[lease(20_001, Exclusive)]),
            Some(20_001)
        );
    }
}
