//! Measures how far this node is behind the Raft log, as a time.
//!
//! A number of entries would not say for how long applications wait. So the *lag* is the age of the oldest
//! log index that this node knows of and has not applied. The node learns of indices from the leader's
//! answers to its keep-alives (one message each second). Those answers say how far each node has applied the
//! log. Only this node's monotonic clock is used. The node learns of an entry only after its commit, so the
//! lag can be too short, but never too long.
//!
//! A node *lags* once its lag reaches 5 s, and then counts as fail-slow: it answers, but is too slow for the
//! others to rely on. It recovers when its lag has stayed below 1 s for as long as it lagged before, but for
//! at most a minute. So a node that catches up only now and then does not alternate between the two states.

use std::collections::VecDeque;
use std::time::Duration;

use raftstore::clock::Moment;

/// From this lag on, a node lags.
pub(super) const LONG_LAG: Duration = Duration::from_secs(5);
/// Below this lag, a lagging node is recovering.
pub(super) const SHORT_LAG: Duration = Duration::from_secs(1);
/// A node stops lagging once its lag has been short for as long as it lagged before, or for this time.
const RECOVERY_MAX: Duration = Duration::from_secs(60);
/// Limits the memory of a node that applies nothing. Further indices are ignored, because the oldest one
/// gives the lag.
const KNOWN_INDICES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct LagMeter {
    /// Indices that other nodes have applied, ascending, each with the time at which this node learned of it.
    known: VecDeque<(u64, Moment)>,
    /// Set while the node lags.
    episode: Option<LagEpisode>,
}

/// A period in which the node counts as lagging.
#[derive(Clone, Copy)]
struct LagEpisode {
    begun: Moment,
    /// The last moment at which the lag was at least [`SHORT_LAG`].
    last_behind: Moment,
}

impl LagEpisode {
    /// When the episode ends if the lag stays short.
    fn end(self) -> Moment {
        self.last_behind + self.last_behind.since(self.begun).min(RECOVERY_MAX)
    }
}

impl LagMeter {
    /// Records that some node has applied the log up to `index`.
    pub(super) fn note_index(&mut self, index: u64, now: Moment) {
        if self.known.len() < KNOWN_INDICES_MAX && self.known.back().is_none_or(|(last, _)| *last < index) {
            self.known.push_back((index, now));
        }
    }

    /// Records that this node has applied the log up to `applied_index`. Returns the present lag.
    pub(super) fn update(&mut self, applied_index: u64, now: Moment) -> Duration {
        self.known
            .drain(..self.known.partition_point(|(index, _)| *index <= applied_index));
        let lag = self
            .known
            .front()
            .map_or(Duration::ZERO, |(_, at)| now.since(*at));

        self.episode = match self.episode {
            None if lag >= LONG_LAG => Some(LagEpisode {
                begun: now,
                last_behind: now,
            }),
            Some(episode) if lag >= SHORT_LAG => Some(LagEpisode {
                last_behind: now,
                ..episode
            }),
            Some(episode) if now < episode.end() => Some(episode),
            _ => None,
        };
        lag
    }

    /// Whether the node lagged, or was still recovering, at the last update.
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
