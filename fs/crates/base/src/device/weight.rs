//! A device's weight for the placement of chunks: its size less what other processes use.
//!
//! Each change of a weight moves data. So it changes only in steps of a tenth, and only after a delay.

use std::time::Duration;

use raftstore::clock::Moment;

/// Handoff nodes bridge a shorter lack of space.
const CHANGE_AFTER: Duration = Duration::from_secs(30);
/// The lowest weight is about this fraction of the size. Below it, each file of another process would be a step.
const LOWEST_PART: u64 = 100;

#[derive(Debug, Default)]
pub struct DeviceWeight {
    bytes: Option<u64>,
    /// When the usable space was last within a tenth of the weight.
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
            (*bytes, self.matched_at) = (nearest, now);
        }
        *bytes
    }
}

/// The steps depend only on the size, so a restart mostly finds the same one.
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
