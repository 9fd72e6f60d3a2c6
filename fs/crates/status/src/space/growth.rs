//! The sizes of the volumes on each day of the last week, from which `bramble df` shows their growth.
//!
//! `meter.rs` adds one sample a day. Samples are dated by the running time of the node's device (`wear/`),
//! because a Pi's wall clock can jump.

use std::collections::BTreeMap;

use bramble_base::human::{DAY_S, HOUR_S};
use serde::{Deserialize, Serialize};

/// Older samples are dropped, so the age of the oldest rounds to at most seven days.
const AGE_S_MAX: u64 = 7 * DAY_S + DAY_S / 2;
/// A younger sample is not used for a comparison.
const AGE_S_MIN: u64 = 2 * HOUR_S;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSizes {
    pub volumes: BTreeMap<String, u64>,
    /// The files outside of volumes.
    pub outside_bytes: u64,
}

/// The file `growth` of a store: the sizes by the running time in seconds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct GrowthHistory(BTreeMap<u64, FileSizes>);

impl GrowthHistory {
    /// Whether the last sample is a day old, or lies so far in the future that the running time has begun
    /// again.
    pub(super) fn is_due(&self, running_s: u64) -> bool {
        // A power cut sets the running time back by less than an hour, which needs no sample. On a new
        // device, it begins at 0.
        self.0.last_key_value().is_none_or(|(at_s, _)| {
            !(at_s.saturating_sub(HOUR_S)..at_s.saturating_add(DAY_S)).contains(&running_s)
        })
    }

    /// Also drops the samples that are too old, or lie in the future.
    pub(super) fn add(&mut self, running_s: u64, sizes: FileSizes) {
        let kept = running_s.saturating_sub(AGE_S_MAX)..running_s;
        self.0.retain(|at_s, _| kept.contains(at_s));
        self.0.insert(running_s, sizes);
    }

    /// The oldest sample of the last week, with its age.
    pub(super) fn oldest(&self, running_s: u64) -> Option<(u64, FileSizes)> {
        self.0.iter().find_map(|(at_s, sizes)| {
            let age_s = running_s.checked_sub(*at_s)?;
            (AGE_S_MIN..AGE_S_MAX)
                .contains(&age_s)
                .then(|| (age_s, sizes.clone()))
        })
    }
}
