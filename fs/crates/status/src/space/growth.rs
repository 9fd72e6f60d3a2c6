//! The sizes of the volumes on each day of the last week. It counts running time, because a Pi's wall clock can jump.

use std::collections::BTreeMap;

use bramble_base::human::{DAY_S, HOUR_S};
use serde::{Deserialize, Serialize};

/// The age of the oldest sample rounds to seven days.
const AGE_S_MAX: u64 = 7 * DAY_S + DAY_S / 2;
const AGE_S_MIN: u64 = 2 * HOUR_S;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSizes {
    pub volumes: BTreeMap<String, u64>,
    pub outside_bytes: u64,
}

/// The file `growth` of a store: the sizes by the running time in seconds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct GrowthHistory(BTreeMap<u64, FileSizes>);

impl GrowthHistory {
    pub(super) fn is_due(&self, running_s: u64) -> bool {
        // A power cut takes less than an hour off the running time. On a new device, that time begins again.
        self.0.last_key_value().is_none_or(|(at_s, _)| {
            !(at_s.saturating_sub(HOUR_S)..at_s.saturating_add(DAY_S)).contains(&running_s)
        })
    }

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
