//! When to search for watches. The kernel does not tell a filesystem about them.

use std::time::Duration;

use raftstore::clock::Moment;

/// A new watch needs a path. The kernel can answer that from its cache for this long after its last request.
const CACHED_TIME: Duration = Duration::from_secs(5);
/// The end of a watch needs no request.
const QUIET_PAUSE: Duration = Duration::from_secs(60);
/// Searches take one part in this many of a core's time. A quiet node saves up for [`CREDIT_TIME`].
const ROUTINE_PARTS: u32 = 1000;
const CREDIT_TIME: Duration = Duration::from_secs(200);
const ROUTINE_PAUSE_MIN: Duration = Duration::from_millis(400);
const ROUTINE_PAUSE_MAX: Duration = Duration::from_secs(5);
/// While a known watcher waits for an event, searches take one part in this many.
const URGENT_PARTS: u32 = 20;

pub(super) struct ScanSchedule {
    scanned_at: Moment,
    cost: Duration,
    /// The time that has to pass to pay for the searches so far.
    debt: Duration,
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

    /// Whether the last search still has all watches.
    pub(super) fn is_current(&self, now: Moment, has_watches: bool) -> bool {
        self.scanned_at > self.may_change_until && !(has_watches && now > self.scanned_at + QUIET_PAUSE)
    }

    pub(super) fn allows_scan(&self, now: Moment, is_urgent: bool) -> bool {
        let routine = self.debt.saturating_sub(CREDIT_TIME).max(ROUTINE_PAUSE_MIN);
        let waited = now.since(self.scanned_at);
        waited >= self.cost * URGENT_PARTS && (is_urgent || waited >= routine)
    }

    pub(super) fn scanned(&mut self, now: Moment, cost: Duration) {
        let debt = self.debt.saturating_sub(now.since(self.scanned_at)) + cost * ROUTINE_PARTS;
        self.debt = debt.min(CREDIT_TIME + ROUTINE_PAUSE_MAX);
        (self.scanned_at, self.cost) = (now, cost);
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
                if !schedule.is_current(now, false) && schedule.allows_scan(now, false) {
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
