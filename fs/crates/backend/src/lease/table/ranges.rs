//! The leader's rules for range leases. A *lease* lets a node's session read an inode (shared) or change it
//! (exclusive) without asking the cluster, until the leader *recalls* it. A *range* is one lease that covers
//! the attributes of 4,096 inodes with consecutive numbers, but no file contents or directory entries. A node
//! that stats many files, as in a backup, saves a request for each.
//!
//! A range is always shared, and conflicts with another session's exclusive lease of any inode in it. It is
//! only an optimisation, so it never makes a writer give way:
//!
//! - The table grants a range at once or never. Without an answer, the node requests the inodes one by one.
//! - A request for an exclusive lease recalls the range around its inode, like any conflicting lease.
//! - A session can also *create* an inode in the range of another, and has its exclusive lease without
//!   asking. The table recalls the range as soon as the creator *claims* that lease, by telling the leader of
//!   the new inode.
//!
//! In the last case, the two leases overlap for a moment. That is safe, because the holder of the range can
//! find the new inode only through its directory, whose exclusive lease the creator has. The creator claims
//! the inode before it releases that directory, and the messages between a node and the leader keep their
//! order. So the holder gets the range's recall before the directory's grant, and it stops all new uses of a
//! range as soon as the recall arrives.

use std::collections::BTreeSet;

use raftstore::meta::SessionId;

use super::{LeaseEntry, LeaseOrder, LeaseTable, Overrun, QueuePosition, SessionLease, add_lease};
use crate::lease::{Lease, LeaseKey, LeaseMode};

impl LeaseTable {
    /// A session requests a shared lease of a range. The leader grants it now or never.
    ///
    /// # Errors
    /// [`Overrun::Range`] if this is an inode.
    pub fn try_range(&mut self, session: SessionId, id: u64, range: LeaseKey) -> Result<(), Overrun> {
        if !range.is_range() {
            return Err(Overrun::Range);
        }

        // The table does not know the exclusive leases of a session that has not yet reported them to this
        // leader (`awaited`), or of a silent one whose leases it has dropped (`bypassed`). Such a session may
        // be changing a file in the range.
        if !self.awaited.is_empty() || !self.bypassed.is_empty() || self.is_owned_elsewhere(session, range) {
            return Ok(());
        }
        let Some(granted) = self.sessions.get_mut(&session) else {
            return Ok(());
        };

        granted.grants += 1;
        let count = granted.grants;
        let mode = LeaseMode::Shared;
        add_lease(
            &mut self.entries,
            granted,
            session,
            Lease { key: range, mode },
            count,
        );

        self.orders.push(LeaseOrder::Grant { session, id });
        self.recall_excess(session);
        Ok(())
    }

    /// Whether another session has or wants an exclusive lease of an inode in this range.
    fn is_owned_elsewhere(&self, session: SessionId, range: LeaseKey) -> bool {
        let has_other_writer = |(key, entry): (&LeaseKey, &LeaseEntry)| {
            let waits = |position: &QueuePosition| {
                self.requests.get(position).is_some_and(|request| {
                    request.session != session && request.leases.get(key) == Some(&LeaseMode::Exclusive)
                })
            };
            let is_exclusive =
                |holder: &SessionLease| holder.session != session && holder.mode == LeaseMode::Exclusive;
            entry.holders.iter().any(is_exclusive) || entry.waiting.iter().any(waits)
        };

        self.entries.range(range.members()).any(has_other_writer)
    }

    /// Recalls ranges in which another session holds or wants an exclusive lease. `changed` has the inodes
    /// and ranges that a session has just reported or claimed.
    pub(super) fn recall_ranges(&mut self, changed: &[LeaseKey]) {
        let ranges: BTreeSet<LeaseKey> = changed.iter().map(|key| key.range()).collect();
        for range in ranges {
            let entry = self.entries.get(&range);
            let holders = entry.map(|entry| entry.holders.iter().map(|holder| holder.session).collect());
            let holders: Vec<SessionId> = holders.unwrap_or_default();

            for session in holders {
                if self.is_owned_elsewhere(session, range) {
                    self.recall_range(session, range);
                }
            }
        }
    }

    /// Recalls a range from a session, unless that has happened already.
    fn recall_range(&mut self, session: SessionId, range: LeaseKey) {
        let holders = self.entries.get_mut(&range).map(|entry| entry.holders.iter_mut());
        let mut holders = holders.into_iter().flatten();
        let holder = holders.find(|holder| holder.session == session);

        if holder.is_some_and(|holder| holder.mark_recalled(&mut self.sessions)) {
            let leases = vec![(range, None)];
            self.orders.push(LeaseOrder::Recall { session, leases });
        }
    }
}
