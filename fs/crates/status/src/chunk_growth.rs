//! Measures how fast the chunks of this node grow. A witness can fill within hours, and the wear history counts in days.

use std::collections::VecDeque;

const SAMPLE_INTERVAL_S: u64 = 60;
/// Small writes leave the journal in bursts, which a shorter time would miss.
const WINDOW_S: u64 = 3600;

/// Monotonic seconds and stored bytes, the oldest first.
#[derive(Default)]
pub(super) struct ChunkGrowth(VecDeque<(u64, u64)>);

impl ChunkGrowth {
    /// Adds a sample, and returns the seconds until `spare_bytes` are used. `None` unless the chunks grow.
    pub(super) fn forecast(&mut self, now_s: u64, stored_bytes: u64, spare_bytes: u64) -> Option<u64> {
        self.0.retain(|(at_s, _)| now_s <= at_s + WINDOW_S);
        // The time before the growth would lower the rate.
        if self.0.front().is_some_and(|(_, bytes)| stored_bytes <= *bytes) {
            self.0.clear();
        }
        if self
            .0
            .back()
            .is_none_or(|(at_s, _)| now_s >= at_s + SAMPLE_INTERVAL_S)
        {
            self.0.push_back((now_s, stored_bytes));
        }
        let (since_s, before_bytes) = *self.0.front()?;
        spare_bytes
            .saturating_mul(now_s.saturating_sub(since_s).max(1))
            .checked_div(stored_bytes - before_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_counts_from_the_start_of_the_growth_for_an_hour() {
        let mut growth = ChunkGrowth::default();
        for now_s in 0..=1000 {
            assert_eq!(growth.forecast(now_s, 0, 5000), None);
        }
        for elapsed_s in 1..=9000 {
            assert_eq!(growth.forecast(1000 + elapsed_s, 10 * elapsed_s, 5000), Some(500));
        }
        assert!(growth.0.len() <= 61);
        assert_eq!(growth.forecast(11_800, 90_000, 5000), Some(1000));
        assert_eq!(growth.forecast(13_600, 90_000, 5000), None);
    }
}
