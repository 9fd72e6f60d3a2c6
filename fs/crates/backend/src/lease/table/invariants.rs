//! Checks the invariants of the leader's [`LeaseTable`]. The simulation and unit tests run this after changes
//! of the table. A daemon never does, because a check visits all leases.
//!
//! A *lease* lets a node's session read an inode (shared) or change it (exclusive), until the leader
//! *recalls* it for another session. Its *key* names the inode. The table stores each lease twice, under its
//! key and in the list of its session. It stores each waiting request in the queue, under its session, and
//! under each of its keys. Some rules say that these copies agree. The others say that no two nodes use
//! conflicting leases, and that no request waits for ever.
//!
//! Three terms occur in the rules:
//!
//! - A *range* is one shared lease for 4,096 consecutive inode numbers.
//! - A *report* is the list of its leases that each session sends to a new leader. Until it arrives, the
//!   session is *awaited*.
//! - A *bypassed* session is a silent one whose leases the leader grants to others without a recall. Its
//!   *record* lists what others have got meanwhile.

use raftstore::invariants::{BrokenInvariant, Invariants, require};

use super::{LeaseEntry, LeaseTable};
use crate::lease::{LeaseKey, LeaseMode};

const CONFLICTS: &str = "No two sessions hold conflicting leases of one key.";
/// A session can create an inode in the range of another, so the two leases may coexist. But the range must
/// have been recalled then, or its holder could go on reading stale attributes.
const RANGES: &str = "A range is recalled while another session holds an exclusive lease in it.";
const SESSIONS: &str = "Each session lists exactly the leases that it holds, and counts the recalled ones.";
const REQUESTS: &str = "Each waiting request is listed by its session and by its keys, and no other one is.";
/// Without this rule, the table would grow with each key that was ever used.
const ENTRIES: &str = "Each entry has a holder or a waiting request.";
/// An awaited session may hold any lease, so each grant could conflict with one.
const REPORTS: &str = "No session has got a grant while a report is awaited.";
const PROGRESS: &str =
    "After all reports, a request waits only for recalled leases and for earlier requests.";
/// The silent session may have created a file in any range, unknown to the leader. When it returns, the
/// record makes it recall that range before it commits.
const BYPASSES: &str = "The record of a bypassed session has each range that another session holds.";

impl Invariants for LeaseTable {
    fn check(&self) -> Result<(), BrokenInvariant> {
        for (key, entry) in &self.entries {
            let is_used = !entry.holders.is_empty() || !entry.waiting.is_empty();
            require(is_used, ENTRIES, key)?;
            self.check_holders(*key, entry)?;
            if key.is_range() {
                self.check_range(*key, entry)?;
            }
        }

        self.check_sessions()?;
        self.check_queue()?;
        self.check_progress()
    }

    fn parts(&self) -> usize {
        self.entries.len() + self.requests.len()
    }
}

impl LeaseTable {
    /// The holders of one key do not conflict, each occurs once, and its session lists the lease.
    fn check_holders(&self, key: LeaseKey, entry: &LeaseEntry) -> Result<(), BrokenInvariant> {
        for (at, holder) in entry.holders.iter().enumerate() {
            for other in &entry.holders[..at] {
                require(
                    !other.excludes(holder.session, holder.mode),
                    CONFLICTS,
                    (key, entry),
                )?;
                require(other.session != holder.session, SESSIONS, (key, entry))?;
            }

            // The table ignores a release until the session has seen the grant with the lease's number. With
            // a number above all grants of the session, the lease could never be released.
            let is_listed = self.sessions.get(&holder.session).is_some_and(|session| {
                session.by_age.get(&holder.age) == Some(&key) && holder.grant <= session.grants
            });
            require(is_listed, SESSIONS, (key, holder))?;
        }
        Ok(())
    }

    /// Checks `RANGES` and `BYPASSES` for one range.
    fn check_range(&self, range: LeaseKey, entry: &LeaseEntry) -> Result<(), BrokenInvariant> {
        for reader in entry.holders.iter().filter(|reader| !reader.recalled) {
            for (key, member) in self.entries.range(range.members()) {
                let mut holders = member.holders.iter();
                let writer = holders.find(|holder| holder.excludes(reader.session, LeaseMode::Shared));
                require(writer.is_none(), RANGES, (reader, key, writer))?;
            }
        }

        for (session, taken) in &self.bypassed {
            // The session is still awaited if its record comes from an earlier leader. Such a record gets the
            // held ranges only when this leader bypasses the session, too.
            let is_inherited = self.awaited.contains(session);
            let is_held = entry.holders.iter().any(|holder| holder.session != *session);
            require(
                is_inherited || !is_held || taken.has_shared(range),
                BYPASSES,
                (session, range),
            )?;
        }
        Ok(())
    }

    /// `check_holders` has found each lease in the list of its session. So if the numbers are equal, the list
    /// has nothing else.
    fn check_sessions(&self) -> Result<(), BrokenInvariant> {
        for (id, session) in &self.sessions {
            let mut held = 0;
            let mut recalled = 0;
            for entry in self.entries.values() {
                for holder in entry.holders.iter().filter(|holder| holder.session == *id) {
                    held += 1;
                    recalled += usize::from(holder.recalled);
                }
            }

            let is_counted = session.by_age.len() == held && session.recalled == recalled;
            require(is_counted, SESSIONS, (id, held, recalled, session))?;
        }
        Ok(())
    }

    /// Each request of the queue is listed by its session and by its keys. Equal totals then show that these
    /// lists have nothing else.
    fn check_queue(&self) -> Result<(), BrokenInvariant> {
        let mut wanted = 0;
        for (position, request) in &self.requests {
            let session = self.sessions.get(&request.session);
            let listed = session.and_then(|session| session.requests.get(&request.id));
            require(listed == Some(position), REQUESTS, request)?;

            for key in request.leases.keys() {
                let entry = self.entries.get(key);
                let is_listed = entry.is_some_and(|entry| entry.waiting.contains(position));
                require(is_listed, REQUESTS, (key, request))?;
                wanted += 1;
            }
        }

        let by_sessions: usize = self.sessions.values().map(|session| session.requests.len()).sum();
        require(by_sessions == self.requests.len(), REQUESTS, &self.sessions)?;

        let by_keys: usize = self.entries.values().map(|entry| entry.waiting.len()).sum();
        require(by_keys == wanted, REQUESTS, &self.entries)
    }

    /// The table checks a waiting request again only when a lease or a request of its keys changes, never by
    /// a timer. So a request would wait for ever if it could be granted already, or if a holder in its way
    /// has got no recall.
    fn check_progress(&self) -> Result<(), BrokenInvariant> {
        if !self.awaited.is_empty() {
            let granted = self.sessions.iter().find(|(_, session)| session.grants > 0);
            return require(granted.is_none(), REPORTS, granted);
        }

        for (position, request) in &self.requests {
            require(!self.may_grant(*position, request), PROGRESS, request)?;

            let unasked = self.in_the_way(request).find(|holder| !holder.recalled);
            require(unasked.is_none(), PROGRESS, (request, unasked))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
