//! Detects pauses in which background work does not disturb applications.
//!
//! The merger and the cleaner move data on the device, and prefer to do that while nobody writes. Each polls
//! an [`IdleDetector`] with a number that changes with every write, such as the count of proposals. A pause
//! is the time since a poll first saw the present value.

use std::time::Duration;

use parking_lot::Mutex;
use raftstore::clock::Moment;

/// The cluster is idle after this time without an operation.
const PAUSE: Duration = Duration::from_secs(3);

/// Watches a counter of operations.
#[derive(Debug, Default)]
pub struct IdleDetector {
    /// The counter's last value, and when it was first seen.
    seen: Mutex<(u64, Moment)>,
}

impl IdleDetector {
    /// Whether the counter, which is at `count` now, has not changed for a while. `now` is a time of the
    /// monotonic clock.
    pub fn is_idle(&self, count: u64, now: Moment) -> bool {
        self.idle_time(count, now) >= PAUSE
    }

    /// For how long the counter has not changed.
    pub fn idle_time(&self, count: u64, now: Moment) -> Duration {
        let mut seen = self.seen.lock();
        if seen.0 != count {
            *seen = (count, now);
        }
        now.since(seen.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_is_who_has_done_nothing_for_a_while() {
        let idle = IdleDetector::default();
        assert!(!idle.is_idle(7, Moment::START + PAUSE / 2));
        assert!(!idle.is_idle(8, Moment::START + PAUSE));
        assert!(!idle.is_idle(8, Moment::START + PAUSE * 3 / 2));
        assert!(idle.is_idle(8, Moment::START + PAUSE * 2));
        assert!(!idle.is_idle(9, Moment::START + PAUSE * 2));
    }
}
