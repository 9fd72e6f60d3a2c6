//! Lets a new leader grant leases although a suspended session has not reported its own.
//!
//! The table records what other sessions get meanwhile. If the session reports a conflicting lease later, it must end.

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
    /// Stops waiting for the report of `session`. It must be unable to use its leases, and to commit.
    pub fn bypass(&mut self, session: SessionId) {
        if self.awaited.remove(&session) {
            self.bypassed.insert(session, TakenLeases::default());
            self.check_requests(BTreeSet::from_iter(self.requests.keys().copied()));
        }
    }

    /// The bypassed sessions that have not reported their leases since.
    pub fn bypassed(&self) -> impl Iterator<Item = SessionId> {
        self.bypassed.keys().copied()
    }

    /// Whether another session has got one of the leases that a bypassed session reports. Then the caller must end that
    /// session in place of [`LeaseTable::hello`].
    #[must_use]
    pub fn has_taken_from(&self, session: SessionId, held: &[Lease]) -> bool {
        let taken = self.bypassed.get(&session);
        taken.is_some_and(|taken| held.iter().any(|lease| taken.conflict_with(lease)))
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
        for (ino, mode, is_taken) in [
            (10, Shared, false),
            (10, Exclusive, true),
            (11, Shared, true),
            (12, Exclusive, false),
            (range_of(10_001), Shared, true),
            (range_of(20_000), Shared, false),
            (20_001, Shared, false),
            (20_001, Exclusive, true),
        ] {
            let found = table.has_taken_from(silent, &[lease(ino, mode)]);
            assert_eq!(found, is_taken, "{ino} {mode:?}");
        }
        table.hello(silent, [lease(12, Exclusive)]);
        assert_eq!(table.bypassed().next(), None);
    }
}
