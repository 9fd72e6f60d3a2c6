//! Remembers when this node last had contact with the leaders of earlier terms.
//!
//! A node's leases (permissions to use an inode without asking) and file locks belong to its *session*, which
//! it renews with a *keep-alive* to the leader each second. A new leader must not give away the leases of a
//! silent node before they have run out. They run out a fixed time after the last keep-alive that an earlier
//! leader has confirmed, but the new leader does not know when that was. Counting from the election would be
//! safe, but would make each failover seconds longer. The nodes exchange ages, not times, so their clocks
//! need not agree. They must only drift by less than 10 %, as for all leases.
//!
//! So each node notes when it hears from a leader, and a leader notes each keep-alive. A new leader asks the
//! voters for their last contact before its term, and takes the latest among the answers of a majority
//! (`sessions.rs`). That moment is not earlier than the last confirmed keep-alive:
//!
//! 1. A leader confirms a keep-alive only after a majority has acknowledged a message that the leader sent
//!    after the keep-alive arrived.
//! 2. Any two majorities share a voter. So one of the voters that answer has received that message, or was
//!    that leader.
//! 3. A voter answers only once it is in the new term. From then on, it acknowledges nothing from earlier
//!    leaders.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftstore::clock::{Clock, Moment};

/// The contacts of one node with leaders, since its process started.
pub struct LeaderContacts {
    clock: Arc<dyn Clock>,
    last: Mutex<ContactTimes>,
}

#[derive(Debug, Clone, Copy)]
struct ContactTimes {
    /// The highest term in which there was a contact.
    term: u64,
    /// The last contact in that term.
    at: Moment,
    /// The last contact in any lower term.
    earlier: Moment,
}

impl LeaderContacts {
    /// Contacts from before this process started are not known. They count as if they took place now.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let at = clock.monotonic();
        let last = ContactTimes {
            term: 0,
            at,
            earlier: at,
        };
        Self {
            clock,
            last: Mutex::new(last),
        }
    }

    fn last(&self) -> MutexGuard<'_, ContactTimes> {
        self.last.lock()
    }

    /// Records a message from the leader of `term`, or, if this node leads in `term`, a keep-alive. Must be
    /// called before Raft processes the message, and before the keep-alive is confirmed.
    pub fn note(&self, term: u64) {
        let mut last = self.last();
        let now = self.clock.monotonic();

        if term > last.term {
            last.earlier = last.at.max(last.earlier);
            last.term = term;
        }
        if term == last.term {
            last.at = now;
        } else {
            // The sender does not know yet that a later leader has replaced it.
            last.earlier = now;
        }
    }

    /// Returns the time since the last contact in a term before `term`. This is final only once this node's
    /// Raft has reached `term`: from then on it acknowledges nothing from earlier leaders. If there has been
    /// a contact in a term after `term`, the result can be too short. That is safe, because the new leader
    /// then waits longer.
    #[must_use]
    pub fn age_before(&self, term: u64) -> Duration {
        let last = self.last();
        let at = if term > last.term {
            last.at.max(last.earlier)
        } else {
            last.earlier
        };
        self.clock.monotonic().since(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftstore::testing::ManualClock;

    #[test]
    fn only_contacts_with_earlier_leaders_count() {
        let clock = ManualClock::at(100_000);
        let contacts = LeaderContacts::new(clock.clone());
        let age_ms = |term| contacts.age_before(term).as_millis();
        clock.advance(1_000);
        assert_eq!(age_ms(5), 1_000, "a restart counts as a contact");
        contacts.note(5);
        clock.advance(500);
        assert_eq!((age_ms(5), age_ms(6)), (1_500, 500));
        contacts.note(7);
        clock.advance(200);
        assert_eq!((age_ms(7), age_ms(8)), (700, 200));
        // A message from a leader that does not know yet that it was replaced.
        contacts.note(5);
        clock.advance(100);
        assert_eq!((age_ms(7), age_ms(8)), (100, 100));
    }
}
