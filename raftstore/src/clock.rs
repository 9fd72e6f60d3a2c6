//! The source of time. Code takes a [`Clock`] as a parameter, so that tests can move the time.
//!
//! There are two kinds of time, with types that cannot be mixed up. A [`Moment`] is from the monotonic clock,
//! by which timeouts and leases expire. A *lease* is a node's permission to use a file without asking the
//! others. A [`Timestamp`] is from the wall clock, which sets file times and starts schedules. No lease may
//! rest on the wall clock, because a Raspberry Pi has no clock battery and can boot with a wrong date.
//!
//! Nodes never compare their moments. The holder of a lease and the leader each measure a duration on their
//! own clock, and the leader waits longer. Bramble assumes only that these clocks keep running, and drift by
//! less than 10 %.

use std::ops::{Add, AddAssign};
use std::time::Duration;

use nix::time::ClockId;
use serde::{Deserialize, Serialize};

/// A time of the wall clock, like `struct timespec`: seconds since 1970 and nanoseconds below one second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Timestamp {
    /// Seconds since the epoch; negative before 1970.
    pub sec: i64,
    /// Nanoseconds, 0 to 999,999,999.
    pub nsec: u32,
}

impl Timestamp {
    /// The next representable instant, one nanosecond later.
    #[must_use]
    pub fn successor(self) -> Self {
        if self.nsec >= 999_999_999 {
            Self {
                sec: self.sec.saturating_add(1),
                nsec: 0,
            }
        } else {
            Self {
                sec: self.sec,
                nsec: self.nsec + 1,
            }
        }
    }
}

/// A reading of [`Clock::monotonic`]. It has a meaning only on its own machine, and only until the next boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Moment(Duration);

impl Moment {
    /// No reading is earlier.
    pub const START: Self = Self(Duration::ZERO);
    /// No reading is later.
    pub const NEVER: Self = Self(Duration::MAX);

    /// The time from `earlier` to this moment, or zero if `earlier` is the later one.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// The moment `time` before this one, but not before [`Moment::START`].
    #[must_use]
    pub const fn minus(self, time: Duration) -> Self {
        Self(self.0.saturating_sub(time))
    }

    /// The moment as a plain duration, to store or to log it. `Moment::START + time` is the inverse.
    #[must_use]
    pub const fn since_start(self) -> Duration {
        self.0
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    /// Stops at [`Moment::NEVER`].
    fn add(self, time: Duration) -> Self {
        Self(self.0.saturating_add(time))
    }
}

impl AddAssign<Duration> for Moment {
    fn add_assign(&mut self, time: Duration) {
        *self = *self + time;
    }
}

/// A source of time.
pub trait Clock: Send + Sync + 'static {
    /// The wall clock. It may be wrong and may jump, so never use it to measure a lease or a timeout.
    fn wall(&self) -> Timestamp;
    /// This clock never goes back, and it also runs while the machine is suspended.
    fn monotonic(&self) -> Moment;
}

/// The machine's clocks.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn wall(&self) -> Timestamp {
        read_clock(ClockId::CLOCK_REALTIME)
    }

    fn monotonic(&self) -> Moment {
        // CLOCK_MONOTONIC stops while the machine is suspended. With it, a node could keep using leases after
        // a suspension although other nodes have got them since.
        let now = read_clock(ClockId::CLOCK_BOOTTIME);
        Moment(Duration::new(u64::try_from(now.sec).unwrap_or(0), now.nsec))
    }
}

/// Reads a clock through the C library, because the simulation of a cluster replaces that library's calls.
/// rustix would ask the kernel directly, and so get the real time.
fn read_clock(clock: ClockId) -> Timestamp {
    #[expect(clippy::expect_used, reason = "each supported kernel has both clocks")]
    let now = clock.now().expect("the kernel has this clock");
    #[allow(clippy::useless_conversion, reason = "the type differs between machines")]
    Timestamp {
        sec: now.tv_sec().into(),
        nsec: u32::try_from(now.tv_nsec()).unwrap_or(0),
    }
}
