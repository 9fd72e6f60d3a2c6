//! Ranks the voters as leaders, and decides when a better one may take over.

use std::time::Duration;

use raftstore::clock::Moment;

/// A leader leads for this long before it hands over without need. The last leader may have had a reason to stop.
const LEADS_MIN: Duration = Duration::from_secs(15);
/// A node's hand-overs for measured reasons are this far apart. The time doubles with each one.
const PAUSE_MIN: Duration = Duration::from_secs(30);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// What speaks against a node as the leader, the worst first. The lower rank is the better one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LeaderRank {
    /// Its device hangs or is full.
    pub(super) is_failing: bool,
    pub(super) is_draining: bool,
    pub(super) is_slow: bool,
    pub(super) cut_links: usize,
    /// Its device is usually the slowest.
    pub(super) is_without_data: bool,
}

/// Why another node is the better leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Advantage {
    /// This node stalls or drains, so the hand-over never waits.
    Urgent,
    /// Lags and links can change again.
    Measured,
    Role,
}

impl LeaderRank {
    pub(super) fn advantage_over(self, leader: Self) -> Option<Advantage> {
        (self < leader).then_some(
            if (self.is_failing, self.is_draining) != (leader.is_failing, leader.is_draining) {
                Advantage::Urgent
            } else if (self.is_slow, self.cut_links) != (leader.is_slow, leader.cut_links) {
                Advantage::Measured
            } else {
                Advantage::Role
            },
        )
    }
}

/// Keeps leadership from moving back and forth. It outlives this node's terms as the leader.
#[derive(Debug, Default)]
pub(super) struct HandOverBrake {
    term: u64,
    /// The election, or the last attempt to hand over.
    calm_since: Moment,
    measured_at: Moment,
    pause: Duration,
}

impl HandOverBrake {
    pub(super) fn note_leading(&mut self, term: u64, now: Moment) {
        if std::mem::replace(&mut self.term, term) != term {
            self.calm_since = now;
        }
    }

    /// Counts the hand-over if it may begin.
    pub(super) fn admit(&mut self, advantage: Advantage, now: Moment) -> bool {
        match advantage {
            Advantage::Urgent => {}
            _ if now < self.calm_since + LEADS_MIN => return false,
            Advantage::Role => {}
            Advantage::Measured if now < self.measured_at + self.pause => return false,
            Advantage::Measured => {
                let is_forgotten = now >= self.measured_at + 2 * PAUSE_MAX;
                self.pause = if is_forgotten {
                    PAUSE_MIN
                } else {
                    (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX)
                };
                self.measured_at = now;
            }
        }
        self.calm_since = now;
        true
    }
}

#[cfg(test)]
mod tests {
    use raftstore::testing::at_s;

    use super::*;

    #[test]
    fn only_a_strictly_better_voter_has_an_advantage() {
        let good = LeaderRank::default();
        let witness = LeaderRank {
            is_without_data: true,
            ..good
        };
        let slow = LeaderRank {
            is_slow: true,
            ..good
        };
        let draining = LeaderRank {
            is_draining: true,
            ..good
        };
        let failing = LeaderRank {
            is_failing: true,
            ..good
        };
        for (candidate, leader, advantage) in [
            (good, witness, Some(Advantage::Role)),
            (witness, slow, Some(Advantage::Measured)),
            (slow, draining, Some(Advantage::Urgent)),
            (draining, failing, Some(Advantage::Urgent)),
            (slow, witness, None),
            (slow, slow, None),
            (draining, draining, None),
        ] {
            assert_eq!(
                candidate.advantage_over(leader),
                advantage,
                "{candidate:?} {leader:?}"
            );
        }
    }

    #[test]
    fn hand_overs_for_flapping_links_become_rare_and_a_drain_never_waits() {
        let (mut brake, mut term, mut times_s) = (HandOverBrake::default(), 1, Vec::new());
        for second in 0..2200 {
            let now = at_s(second);
            brake.note_leading(term, now);
            if brake.admit(Advantage::Measured, now) {
                times_s.push(second);
                term += 2;
            }
        }
        assert_eq!(times_s, [15, 45, 105, 225, 465, 945, 1545, 2145]);
        assert!(brake.admit(Advantage::Urgent, at_s(2200)));
    }
}
