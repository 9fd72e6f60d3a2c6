//! Ranks the voters as leaders, and decides when a better one may take over.
//!
//! Raft elects any voter with a current log. But each commit passes through the leader, so a leader with a
//! hanging device or a bad link slows all nodes. `transfer.rs` therefore compares the leader's [`LeaderRank`]
//! with those of the other voters, and hands over to a strictly better one.
//!
//! Measurements can flap, and each hand-over interrupts the cluster. So the [`HandOverBrake`] delays a
//! hand-over by its reason:
//!
//! - If the leader's device fails, or its node is being *drained* (it hands its work over, as before a
//!   reboot), the hand-over never waits.
//! - Any other waits for [`LEADS_MIN`] after the election, and after the last attempt.
//! - Hand-overs for measured slowness are also spaced by a pause that doubles each time.

use std::time::Duration;

use raftstore::clock::Moment;

/// A leader leads for this long before a hand-over that is not urgent. The better node may be the last
/// leader, which may have had a reason to stop.
const LEADS_MIN: Duration = Duration::from_secs(15);
/// The bounds of the pause between two of a node's hand-overs for measured reasons. The pause doubles with
/// each one, and begins again at the minimum after twice [`PAUSE_MAX`] without any.
const PAUSE_MIN: Duration = Duration::from_secs(30);
const PAUSE_MAX: Duration = Duration::from_mins(10);

/// What speaks against a node as the leader. The derived order compares the fields from the first to the
/// last, so the worst fault comes first. The lower rank is the better one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LeaderRank {
    /// Its device hangs or is full.
    pub(super) is_failing: bool,
    /// Its machine is handing its work over, as before a reboot.
    pub(super) is_draining: bool,
    /// It is a fail-slow node: it answers, but lags behind the log or has only slow links.
    pub(super) is_slow: bool,
    /// The number of running nodes that it cannot reach.
    pub(super) cut_links: usize,
    /// It is a witness: it votes, but keeps no file data. Its device is usually the slowest.
    pub(super) is_without_data: bool,
}

/// Why another node is the better leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Advantage {
    /// The leader's device fails, or its node is being drained.
    Urgent,
    /// The leader is fail-slow, or has more cut links. That can change again soon.
    Measured,
    /// The leader is a witness, and the other node keeps data.
    Role,
}

impl LeaderRank {
    /// Why a node of this rank is better than the `leader`. `None` unless it is strictly better.
    pub(super) fn advantage_over(self, leader: Self) -> Option<Advantage> {
        if self >= leader {
            None
        } else if (self.is_failing, self.is_draining) != (leader.is_failing, leader.is_draining) {
            Some(Advantage::Urgent)
        } else if (self.is_slow, self.cut_links) != (leader.is_slow, leader.cut_links) {
            Some(Advantage::Measured)
        } else {
            Some(Advantage::Role)
        }
    }
}

/// Keeps leadership from moving back and forth. It outlives this node's terms as the leader.
#[derive(Debug, Default)]
pub(super) struct HandOverBrake {
    /// The last term in which this node has led.
    term: u64,
    /// The election, or the last attempt to hand over.
    calm_since: Moment,
    /// When this node last handed over for a measured reason.
    measured_at: Moment,
    /// How long after `measured_at` the next such hand-over may begin.
    pause: Duration,
}

impl HandOverBrake {
    /// Called regularly while this node leads. A new term starts the wait of [`LEADS_MIN`].
    pub(super) fn note_leading(&mut self, term: u64, now: Moment) {
        if std::mem::replace(&mut self.term, term) != term {
            self.calm_since = now;
        }
    }

    /// Whether a hand-over for this reason may begin now. If so, it counts as attempted.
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
