//! Computes a device's *weight*: the size with which it counts when the cluster's leader spreads *chunks*,
//! the pieces of file data, over the nodes.
//!
//! The weight should be the space that Bramble can use, which is the device's size less what other processes
//! have taken. But that changes all the time, and each change of a weight moves data between nodes. So the
//! weight is damped in three ways:
//!
//! - It takes only certain values, the *steps*: the device's size, 90 % of that, 90 % of that again, and so
//!   on.
//! - It stays while the usable space is within a tenth of it, or while no other step is nearer.
//! - It changes only after the usable space has been further away for 30 seconds.
//!
//! The daemon updates the weight for the statistics that it sends to the leader each second.

use std::time::Duration;

use raftstore::clock::Moment;

/// How long the usable space must differ from the weight. During a shorter lack of space, other nodes keep
/// this node's new chunks for it (hinted handoff).
const CHANGE_AFTER: Duration = Duration::from_secs(30);
/// The lowest step is just above one part in this many of the size. Lower steps would be so close together
/// that each file of another process would change the weight.
const LOWEST_PART: u64 = 100;

#[derive(Debug, Default)]
pub struct DeviceWeight {
    /// The present weight. `None` before the first update.
    bytes: Option<u64>,
    /// When the weight last suited the usable space, by the second rule above.
    matched_at: Moment,
}

impl DeviceWeight {
    /// Returns the weight, or 0 if the size is unknown. `usable_bytes` are free, or used by this node.
    pub fn update(&mut self, now: Moment, capacity_bytes: u64, usable_bytes: u64) -> u64 {
        if capacity_bytes == 0 {
            return 0;
        }

        let nearest = nearest_step(capacity_bytes, usable_bytes);
        let bytes = self.bytes.get_or_insert(nearest);
        if *bytes == nearest || bytes.abs_diff(usable_bytes) < *bytes / 10 {
            self.matched_at = now;
        } else if now >= self.matched_at + CHANGE_AFTER {
            *bytes = nearest;
            self.matched_at = now;
        }
        *bytes
    }
}

/// The step that is nearest to `usable_bytes`. The steps depend only on the device's size, so a daemon that
/// restarts mostly finds the same weight again, without having saved it.
fn nearest_step(capacity_bytes: u64, usable_bytes: u64) -> u64 {
    let lower = |step: &u64| Some(step / 10 * 9).filter(|step| *step > capacity_bytes / LOWEST_PART);
    let steps = std::iter::successors(Some(capacity_bytes), lower);
    steps
        .min_by_key(|step| step.abs_diff(usable_bytes))
        .unwrap_or(capacity_bytes)
}

#[cfg(test)]
mod tests {
    use raftstore::testing::at_s;

    use super::*;

    #[test]
    fn the_weight_follows_only_large_and_lasting_changes() {
        let mut weight = DeviceWeight::default();
        for (now_s, usable_bytes, expected) in [
            (0, 990, 1000),
            (100, 910, 1000),
            (110, 0, 1000),
            (120, 990, 1000),
            (149, 890, 1000),
            (150, 890, 900),
            (200, 980, 900),
            (300, 820, 900),
            (400, 0, 18),
            (500, 5, 18),
            (600, 1000, 1000),
        ] {
            let found = weight.update(at_s(now_s), 1000, usable_bytes);
            assert_eq!(found, expected, "after {now_s} s");
        }
    }
}
