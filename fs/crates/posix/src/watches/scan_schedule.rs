//! Decides when the *announcer*, which makes inotify events for the changes of other nodes, searches `/proc`
//! for watches. The kernel does not tell a filesystem about them, and a search costs processor time.
//!
//! A new watch needs a path, so searches are needed only for some seconds after an application has resolved
//! one on this mount. While there are watches, a rare search also finds those that have ended. The search
//! that matters begins after those seconds, because an earlier one can miss a watch that is still being
//! added. So searches stay due until one has begun that late. The limits below only postpone it.
//!
//! Each search adds a *debt* of a thousand times its cost, which passing time pays off. A search is also
//! called a *scan*. A *routine* search waits while the debt exceeds a credit, so these take about 0.1 % of a
//! core. But the debt delays a search by 5 seconds at most, so searches that cost more than 5 ms take more.
//! An *urgent* search, for which a known watcher waits, ignores the debt and may take 5 %. No search exceeds
//! that share.

use std::time::Duration;

use raftstore::clock::Moment;

/// An application must resolve a path to add a watch. The kernel can do that from its cache, unnoticed, for
/// this long after its last request.
const CACHED_TIME: Duration = Duration::from_secs(5);
/// A watch ends without a request. So while there are watches, a search is due after this time in any case.
const QUIET_PAUSE: Duration = Duration::from_secs(60);
/// Routine searches take one part in this many of a core's time.
const ROUTINE_PARTS: u32 = 1000;
/// Debt up to this time delays no search. So a node that was quiet can search often for a while.
const CREDIT_TIME: Duration = Duration::from_secs(200);
const ROUTINE_PAUSE_MIN: Duration = Duration::from_millis(400);
/// The debt is capped, so that it delays a search by at most this time.
const ROUTINE_PAUSE_MAX: Duration = Duration::from_secs(5);
/// While a known watcher waits for an event, searches take one part in this many.
const URGENT_PARTS: u32 = 20;

pub(super) struct ScanSchedule {
    scanned_at: Moment,
    /// The processor time of the last search.
    cost: Duration,
    /// The time that has to pass to pay for the searches so far.
    debt: Duration,
    /// Until then, an application can add a watch without a further request.
    may_change_until: Moment,
}

impl ScanSchedule {
    /// Applications may watch a mount already when this daemon continues it.
    pub(super) fn new(now: Moment) -> Self {
        Self {
            scanned_at: Moment::START,
            cost: Duration::ZERO,
            debt: Duration::ZERO,
            may_change_until: now + CACHED_TIME,
        }
    }

    pub(super) fn note_path_walk(&mut self, now: Moment) {
        self.may_change_until = now + CACHED_TIME;
    }

    /// Whether no watch can have been added since the last search.
    pub(super) fn knows_new_watches(&self) -> bool {
        self.scanned_at > self.may_change_until
    }

    /// Whether it is time to search for watches that have ended.
    pub(super) fn is_old(&self, now: Moment) -> bool {
        now > self.scanned_at + QUIET_PAUSE
    }

    pub(super) fn allows_urgent_scan(&self, now: Moment) -> bool {
        now.since(self.scanned_at) >= self.cost * URGENT_PARTS
    }

    pub(super) fn allows_routine_scan(&self, now: Moment) -> bool {
        let pause = self.debt.saturating_sub(CREDIT_TIME).max(ROUTINE_PAUSE_MIN);
        self.allows_urgent_scan(now) && now.since(self.scanned_at) >= pause
    }

    /// Notes a search that has taken `cost` of processor time. `now` must be from before the search began, or
    /// a watch that was added during the search could count as known.
    pub(super) fn scanned(&mut self, now: Moment, cost: Duration) {
        let debt = self.debt.saturating_sub(now.since(self.scanned_at)) + cost * ROUTINE_PARTS;
        self.debt = debt.min(CREDIT_TIME + ROUTINE_PAUSE_MAX);
        self.scanned_at = now;
        self.cost = cost;
    }
}

#[cfg(test)]
mod tests {
    use raftstore::testing::at_s;

    use super::*;

    #[test]
    fn a_busy_node_searches_seldom_and_a_quiet_one_never() {
        let mut schedule = ScanSchedule::new(Moment::START);
        let mut scans = |seconds: std::ops::Range<u64>, is_busy| {
            let mut count = 0;
            for now in seconds.map(at_s) {
                if is_busy {
                    schedule.note_path_walk(now);
                }
                if !schedule.knows_new_watches() && schedule.allows_routine_scan(now) {
                    schedule.scanned(now, Duration::from_millis(4));
                    count += 1;
                }
            }
            count
        };
        assert_eq!(scans(1..11, true), 10);
        scans(11..200, true);
        assert_eq!(scans(200..600, true), 100);
        scans(600..610, false);
        assert_eq!(scans(610..1000, false), 0);
    }
}
