//! Forecasts when this node's device will take no more chunks, from their growth within the last hour.
//!
//! A witness normally stores no file data. While a node with data is away, it takes copies of new chunks, and
//! its device can fill within hours. The forecast in `wear/history.rs` counts in days, which is too slow for
//! that. Each node report adds a sample here.

use std::collections::VecDeque;

const SAMPLE_INTERVAL_S: u64 = 60;
/// The rate is the mean over this time. Small writes move from the journal into chunks in bursts, which a
/// shorter window would miss.
const WINDOW_S: u64 = 3600;

/// The samples, the oldest first: monotonic seconds, and the bytes of chunks that were stored then.
#[derive(Default)]
pub(super) struct ChunkGrowth(VecDeque<(u64, u64)>);

impl ChunkGrowth {
    /// Adds a sample, and returns the seconds until `spare_bytes` are used. `None` unless the chunks grow.
    pub(super) fn forecast(&mut self, now_s: u64, stored_bytes: u64, spare_bytes: u64) -> Option<u64> {
        self.0.retain(|(at_s, _)| now_s <= at_s + WINDOW_S);

        // Nothing has grown since the oldest sample. Begin anew, or the idle time would lower the rate of a
        // later growth.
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

        // time left = spare bytes * elapsed time / growth. Without growth, the division yields `None`.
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
