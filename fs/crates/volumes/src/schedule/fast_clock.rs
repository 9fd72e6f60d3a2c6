//! A clock that runs `speed` times as fast as the real one, so that a test of the snapshot schedules sees
//! days go by. Only the scheduler uses it.

use std::sync::Arc;

use bramble_base::human::DAY_S;
use raftstore::clock::{Clock, Moment, Timestamp};

/// The fast wall clock starts from the real one again after each such stretch of real time, so that its year
/// keeps four digits.
const CYCLE_S: i64 = 30 * DAY_S.cast_signed();

/// The fast wall time depends only on the real one, not on when the daemon started. So nodes whose clocks
/// agree also agree on the fast time.
pub(super) struct FastClock {
    real: Arc<dyn Clock>,
    speed: u32,
}

impl FastClock {
    pub(super) fn new(real: Arc<dyn Clock>, speed: u32) -> Self {
        Self { real, speed }
    }
}

impl Clock for FastClock {
    fn wall(&self) -> Timestamp {
        let real = self.real.wall();
        let speed = i64::from(self.speed);
        // Only the time since the start of the cycle is multiplied.
        let passed_s = real.sec.rem_euclid(CYCLE_S);
        Timestamp {
            sec: real.sec - passed_s + passed_s * speed + i64::from(real.nsec) * speed / 1_000_000_000,
            nsec: 0,
        }
    }

    fn monotonic(&self) -> Moment {
        Moment::START + self.real.monotonic().since_start().saturating_mul(self.speed)
    }
}
