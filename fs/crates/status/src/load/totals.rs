//! The counts of each volume since the daemon started, for the metrics, and the bytes that each volume writes
//! in a day.
//!
//! The rate per day covers yesterday and today, so it rests on at least one whole day once the daemon has run
//! for so long. Days are counted in running time. The same window ranks the volumes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bramble_base::human::{DAY_S, HOUR_S};

use super::CallCounts;
use super::counts::{LoadRow, VolumeTotal, effort};
use crate::document::Status;

/// A node reports only so many volumes, the busiest. This limits the series in a monitoring system.
pub const VOLUME_TOTALS_MAX: usize = 32;
/// A node counts more volumes than it reports, so that a quiet one can rise.
const COUNTED_VOLUMES_MAX: usize = 512;

#[derive(Default)]
pub(super) struct VolumeTotals {
    running: Duration,
    volumes: BTreeMap<String, VolumeSums>,
}

#[derive(Default)]
struct VolumeSums {
    total: CallCounts,
    today: CallCounts,
    /// Yesterday and today together.
    since_yesterday: CallCounts,
}

impl VolumeTotals {
    pub(super) fn add(&mut self, duration: Duration, rows: &[LoadRow]) {
        for row in rows {
            let sums = self.volumes.entry(row.public().volume).or_default();
            for sum in [&mut sums.total, &mut sums.today, &mut sums.since_yesterday] {
                sum.add(&row.counts);
            }
        }

        if self.volumes.len() > COUNTED_VOLUMES_MAX {
            for quiet in self.ranked().skip(COUNTED_VOLUMES_MAX).collect::<Vec<_>>() {
                self.volumes.remove(&quiet.volume);
            }
        }

        let day = self.running.as_secs() / DAY_S;
        self.running += duration;
        if self.running.as_secs() / DAY_S > day {
            for sums in self.volumes.values_mut() {
                sums.since_yesterday = std::mem::take(&mut sums.today);
            }
        }
    }

    /// The busiest volume comes first.
    pub(super) fn ranked(&self) -> impl Iterator<Item = VolumeTotal> {
        let running_s = self.running.as_secs();

        // The time that `since_yesterday` covers.
        let days = running_s.min(DAY_S + running_s % DAY_S) as f64 / DAY_S as f64;
        let mut volumes: Vec<_> = self.volumes.iter().collect();
        volumes.sort_by_key(|(_, sums)| Reverse(effort(&sums.since_yesterday)));
        volumes.into_iter().map(move |(volume, sums)| VolumeTotal {
            volume: volume.clone(),
            counts: sums.total,
            written_bytes_per_day: (running_s >= HOUR_S)
                .then(|| (sums.since_yesterday.written_bytes as f64 / days) as u64),
        })
    }
}

impl Status {
    /// For each volume, the sum of all nodes. The largest comes first.
    #[must_use]
    pub fn written_bytes_per_day(&self) -> Vec<(String, u64)> {
        let mut sums = BTreeMap::<String, u64>::new();
        let loads = self.cluster.nodes.iter().filter_map(|node| node.load());
        for total in loads.flat_map(|load| &load.totals) {
            if let Some(bytes @ 1..) = total.written_bytes_per_day {
                let sum = sums.entry(total.volume.clone()).or_default();
                *sum = sum.saturating_add(bytes);
            }
        }

        let mut sums: Vec<_> = sums.into_iter().collect();
        sums.sort_by_key(|(_, bytes)| Reverse(*bytes));
        sums
    }
}
