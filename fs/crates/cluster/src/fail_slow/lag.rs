//! Measures the age of the oldest log index that this node knows of and has not applied.

use std::collections::VecDeque;
use std::time::Duration;

use raftstore::clock::Moment;

/// From this lag on, a node lags.
pub(super) const LONG_LAG: Duration = Duration::from_secs(5);
pub(super) const SHORT_LAG: Duration = Duration::from_secs(1);
/// A node stops lagging once its lag has been short for as long as it lagged before, or for this time.
const RECOVERY_MAX: Duration = Duration::from_secs(60);
const KNOWN_INDICES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct LagMeter {
    /// Indices that other nodes have applied, ascending, each with the time at which this node learned of it.
    known: VecDeque<(u64, Moment)>,
    /// While the node lags: when that began, and the last moment without a short lag.
    episode: Option<(Moment, Moment)>,
}

impl LagMeter {
    pub(super) fn note_index(&mut self, index: u64, now: Moment) {
        if self.known.len() < KNOWN_INDICES_MAX && self.known.back().is_none_or(|(last, _)| *last < index) {
            self.known.push_back((index, now));
        }
    }

    /// Returns the lag.
    pub(super) fn update(&mut self, applied_index: u64, now: Moment) -> Duration {
        self.known
            .drain(..self.known.partition_point(|(index, _)| *index <= applied_index));
        let lag = self
            .known
            .front()
            .map_or(Duration::ZERO, |(_, at)| now.since(*at));
        self.episode = match self.episode {
            None => (lag >= LONG_LAG).then_some((now, now)),
            Some((begun, _)) if lag >= SHORT_LAG => Some((begun, now)),
            Some((begun, last)) => self
                .episode
                .filter(|_| now < last + last.since(begun).min(RECOVERY_MAX)),
        };
        lag
    }

    pub(super) fn lags(&self) -> bool {
        self.episode.is_some()
    }
}

#[cfg(test)]
mod tests {
    use raftstore::testing::at_s;

    use super::*;

    /// The log grows by one entry a second. Returns the first and the last second in which the node lags.
    fn lagging_seconds(applied_at: impl Fn(u64) -> u64) -> Option<(u64, u64)> {
        let mut meter = LagMeter::default();
        let seconds = Vec::from_iter((1..1000).filter(|second| {
            let now = at_s(*second);
            meter.update(applied_at(*second), now);
            meter.note_index(*second, now);
            meter.lags()
        }));
        seconds.first().copied().zip(seconds.last().copied())
    }

    #[test]
    fn a_node_lags_from_five_seconds_on_until_it_has_kept_up_for_a_while() {
        assert_eq!(lagging_seconds(|second| second.saturating_sub(5)), None);
        let stuck_until = |end| move |second| if second <= end { 0 } else { second };
        assert_eq!(lagging_seconds(stuck_until(16)), Some((6, 25)));
        assert_eq!(lagging_seconds(stuck_until(500)), Some((6, 559)));
    }
}
