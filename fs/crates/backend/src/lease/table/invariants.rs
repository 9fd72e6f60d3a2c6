//! Checks the invariants of a [`LeaseTable`].

use raftstore::invariants::{BrokenInvariant, Invariants, require};

use super::{LeaseEntry, LeaseTable};
use crate::lease::{LeaseKey, LeaseMode};

const CONFLICTS: &str = "No two sessions hold conflicting leases of one key.";
const RANGES: &str = "A range is recalled while another session holds an exclusive lease in it.";
const SESSIONS: &str = "Each session lists exactly the leases that it holds, and counts the recalled ones.";
const REQUESTS: &str = "Each waiting request is listed by its session and by its keys, and no other one is.";
const ENTRIES: &str = "Each entry has a holder or a waiting request.";
const REPORTS: &str = "No session has got a grant while a report is awaited.";
const PROGRESS: &str =
    "After all reports, a request waits only for recalled leases and for earlier requests.";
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

            // A lease with a grant that its session has not counted could never be released.
            let is_listed = self.sessions.get(&holder.session).is_some_and(|session| {
                session.by_age.get(&holder.age) == Some(&key) && holder.grant <= session.grants
            });
            require(is_listed, SESSIONS, (key, holder))?;
        }
        Ok(())
    }

    fn check_range(&self, range: LeaseKey, entry: &LeaseEntry) -> Result<(), BrokenInvariant> {
        for reader in entry.holders.iter().filter(|reader| !reader.recalled) {
            for (key, member) in self.entries.range(range.members()) {
                let mut holders = member.holders.iter();
                let writer = holders.find(|holder| holder.excludes(reader.session, LeaseMode::Shared));
                require(writer.is_none(), RANGES, (reader, key, writer))?;
            }
        }

        for (session, taken) in &self.bypassed {
            // A record that an earlier leader has left gets the ranges when this one bypasses the session.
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

    /// Each holder is known to be in the list of its session, so equal numbers leave space for nothing else.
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

    /// The table retries a waiting request only when a conflicting lease or request ends. A request without one would wait for ever.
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
