//! Histograms of durations with fixed buckets, in the form that monitoring systems read. Code that times a
//! call, such as a sync of the journal, adds to a [`LatencyCounter`]. The status reads it as [`Latencies`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The inclusive upper bounds of all buckets but the last, in microseconds. Nodes store and exchange the
/// counts without these bounds, so the bounds must never change.
pub const BUCKET_BOUNDS_US: [u64; 9] = [
    100, 1_000, 3_000, 10_000, 30_000, 100_000, 300_000, 1_000_000, 10_000_000,
];
const BUCKETS: usize = BUCKET_BOUNDS_US.len() + 1;

/// Counts durations from several threads.
#[derive(Debug, Default)]
pub struct LatencyCounter {
    buckets: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
}

impl LatencyCounter {
    /// Counts one duration. Takes no lock.
    pub fn add(&self, time: Duration) {
        let time_us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKET_BOUNDS_US.partition_point(|bound| *bound < time_us);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(time_us, Ordering::Relaxed);
    }

    /// The counts so far. They are read one after another, so a concurrent `add` may show in its bucket and
    /// not in the sum, or the reverse. No count is lost: a later reading has both.
    #[must_use]
    pub fn read(&self) -> Latencies {
        Latencies {
            buckets: self.buckets.each_ref().map(|count| count.load(Ordering::Relaxed)),
            sum_us: self.sum_us.load(Ordering::Relaxed),
        }
    }
}

/// One reading of a [`LatencyCounter`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latencies {
    /// Each duration counts in exactly one bucket.
    pub buckets: [u64; BUCKETS],
    /// Sum of all durations.
    pub sum_us: u64,
}

impl Latencies {
    /// Number of durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.into_iter().fold(0, u64::saturating_add)
    }

    /// Adds to this histogram what a counter has counted between its readings `before` and `after`. A count
    /// that has fallen adds nothing.
    pub fn add_between(&mut self, before: &Self, after: &Self) {
        let add =
            |sum: &mut u64, before: u64, after: u64| *sum = sum.saturating_add(after.saturating_sub(before));
        for (bucket, sum) in self.buckets.iter_mut().enumerate() {
            add(sum, before.buckets[bucket], after.buckets[bucket]);
        }
        add(&mut self.sum_us, before.sum_us, after.sum_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_belongs_to_the_bucket_below_it() {
        let counter = LatencyCounter::default();
        for time_us in [0, 100, 101, 20_000_000] {
            counter.add(Duration::from_micros(time_us));
        }
        assert_eq!(counter.read().buckets, [2, 1, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!((counter.read().count(), counter.read().sum_us), (4, 20_000_201));
    }
}
