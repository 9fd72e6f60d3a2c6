//! The history of a device, and the trends in it: do its syncs get slower, does damage recur, and when will
//! it be full?
//!
//! Each node report adds a reading. Readings add up to *samples* of half an hour, and 48 samples make a
//! *day*. The history keeps the samples of one day for the charts, the last eight days for the trends, and
//! the sync times of the first week for comparison.
//!
//! A trend must not follow the load. So a day's sync time is that of its fastest sample, its used space is
//! its lowest, and the growth is that of the median day. A nightly dump or one large copy then changes
//! nothing. The price is that a device which stalls only now and then is not reported.
//!
//! All durations count the time in which the daemon ran, because a Pi's wall clock can jump.

use std::collections::VecDeque;

use bramble_base::human::DAY_S;
use raftstore::disk::Space;
use serde::{Deserialize, Serialize};

use crate::document::{DeviceSample, NodeTimes, WearStatus};

pub(super) const SAMPLE_S: u64 = 1800;
const SAMPLES_A_DAY: usize = (DAY_S / SAMPLE_S) as usize;
/// The mean of fewer syncs is chance.
const SAMPLE_SYNCS_MIN: u64 = 10;
/// For this many days with syncs, a device counts as new.
const NEW_DAYS: usize = 7;
/// Eight days give seven differences between days.
const DAYS_KEPT: usize = 8;
/// A forecast needs so many differences. Their median then ignores a copy that ran over one night, and so
/// touched two days.
const GROWTH_DAYS_MIN: usize = 5;
const REPAIRS_KEPT_S: u64 = 365 * DAY_S;

/// The readings of a daemon. Its counters begin at zero.
#[derive(Debug, Clone, Default)]
pub struct DaemonCounters {
    /// By the monotonic clock.
    pub now_s: u64,
    pub wall_s: i64,
    pub space: Space,
    pub written_bytes: u64,
    pub chunks_repaired: u64,
    pub times: NodeTimes,
}

/// The file `wear` of a store.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DeviceHistory {
    /// Distinguishes the histories of two stores that had the same path.
    pub(super) id: String,
    /// The serial number of the device, if it has one.
    pub(super) serial: Option<String>,
    pub(super) boot_id: String,
    /// Changes when the device is plugged in again. As after a boot, the kernel's counter then begins at 0.
    pub(super) attachment: String,
    /// The last reading of the kernel's counter, in this boot and attachment.
    pub(super) kernel_written_bytes: u64,
    /// Identifies the last repair of the journal or the metadata that was counted.
    pub(super) store_repaired_at_s: Option<i64>,
    pub(super) running_s: u64,
    pub(super) written_bytes: u64,
    pub(super) times: NodeTimes,
    chunks_repaired: u64,
    /// Running times of repairs, at least a day apart.
    repairs_s: Vec<u64>,
    /// The last reading of ext4's count, and the running time at which it has grown.
    filesystem_errors: Option<u64>,
    filesystem_error_s: Option<u64>,
    /// The sync times of the first days.
    new_syncs_us: Vec<u64>,
    /// The sample in progress.
    sample: DeviceSample,
    /// The complete samples, the oldest first.
    samples: VecDeque<DeviceSample>,
    /// Complete samples since the last day has ended.
    samples_today: u8,
    days: VecDeque<DeviceDay>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct DeviceDay {
    written_bytes: u64,
    /// The day's lowest value, which leaves temporary files out.
    used_bytes: u64,
    /// The mean of the fastest sample. Load slows some hours, but wear slows all of them.
    sync_us: Option<u64>,
}

impl DeviceHistory {
    /// Adds the time between two readings. `kernel_written_bytes` counts the writes of all processes. Without
    /// it, only the daemon's own count. Returns whether the history should be saved now.
    pub(super) fn advance(
        &mut self,
        before: &DaemonCounters,
        now: &DaemonCounters,
        kernel_written_bytes: Option<u64>,
    ) -> bool {
        let grown = |value: fn(&DaemonCounters) -> u64| value(now).saturating_sub(value(before));
        let written_bytes = match kernel_written_bytes {
            Some(total) => total.saturating_sub(std::mem::replace(&mut self.kernel_written_bytes, total)),
            None => grown(|counters| counters.written_bytes),
        };
        let elapsed_s = grown(|counters| counters.now_s);
        let repaired = grown(|counters| counters.chunks_repaired);

        // The wall clock shows how long the daemon did not run. After a long stop, begin a new sample,
        // because a chart draws each sample back from its end.
        let stopped_s = self
            .sample
            .end_s
            .map_or(0, |end_s| now.wall_s.abs_diff(end_s).saturating_sub(elapsed_s));
        if stopped_s > SAMPLE_S {
            self.end_sample();
        }
        self.sample.end_s = Some(now.wall_s);

        for (sum, more) in [
            (&mut self.running_s, elapsed_s),
            (&mut self.written_bytes, written_bytes),
            (&mut self.chunks_repaired, repaired),
            (&mut self.sample.duration_s, elapsed_s),
            (&mut self.sample.written_bytes, written_bytes),
            (
                &mut self.sample.syncs,
                grown(|counters| counters.times.syncs.count()),
            ),
            (
                &mut self.sample.syncs_us,
                grown(|counters| counters.times.syncs.sum_us),
            ),
        ] {
            *sum = sum.saturating_add(more);
        }
        self.times
            .syncs
            .add_between(&before.times.syncs, &now.times.syncs);
        for (call, after) in &now.times.requests {
            let before = before.times.requests.get(call).copied().unwrap_or_default();
            self.times
                .requests
                .entry(call.clone())
                .or_default()
                .add_between(&before, after);
        }
        self.sample.used_bytes = now.space.capacity_bytes.saturating_sub(now.space.available_bytes);

        if repaired > 0 {
            self.note_repair();
        }
        let is_complete = self.sample.duration_s >= SAMPLE_S;
        if is_complete {
            self.end_sample();
        }
        is_complete || repaired > 0
    }

    /// Takes ext4's count of errors, and returns whether it has changed. The first reading is no change,
    /// because its errors may be years old.
    pub(super) fn note_filesystem_errors(&mut self, count: u64) -> bool {
        let has_changed = self
            .filesystem_errors
            .replace(count)
            .is_some_and(|before| before != count);
        if has_changed {
            // fsck sets the count to 0. So any other change means new errors, even if the count is smaller
            // than before.
            self.filesystem_error_s = (count > 0).then_some(self.running_s);
        }
        has_changed
    }

    pub(super) fn note_repair(&mut self) {
        // Count at most one repair a day. One fault often damages many chunks, which a scrub then finds one
        // by one.
        if self.repaired_s_ago().is_none_or(|ago_s| ago_s >= DAY_S) {
            self.repairs_s.push(self.running_s);
        }
    }

    fn repaired_s_ago(&self) -> Option<u64> {
        Some(self.running_s.saturating_sub(*self.repairs_s.last()?))
    }

    fn end_sample(&mut self) {
        push_limited(&mut self.samples, self.sample, SAMPLES_A_DAY);
        self.sample = DeviceSample {
            used_bytes: self.sample.used_bytes,
            ..DeviceSample::default()
        };
        self.samples_today = self.samples_today.saturating_add(1);
        if usize::from(self.samples_today) >= SAMPLES_A_DAY {
            self.samples_today = 0;
            self.end_day();
        }
    }

    fn end_day(&mut self) {
        let samples = || self.samples.iter();
        let busy = || samples().filter(|sample| sample.syncs >= SAMPLE_SYNCS_MIN);
        let fastest_us = busy().filter_map(DeviceSample::sync_mean_us).min();
        let day = DeviceDay {
            written_bytes: samples()
                .map(|sample| sample.written_bytes)
                .fold(0, u64::saturating_add),
            used_bytes: samples().map(|sample| sample.used_bytes).min().unwrap_or(0),
            // Half of the day must have had syncs. If they happen only during a nightly job, they measure
            // that job.
            sync_us: if busy().count() >= SAMPLES_A_DAY / 2 {
                fastest_us
            } else {
                None
            },
        };

        if self.new_syncs_us.len() < NEW_DAYS {
            self.new_syncs_us.extend(day.sync_us);
        }
        push_limited(&mut self.days, day, DAYS_KEPT);
        self.repairs_s
            .retain(|at_s| self.running_s.saturating_sub(*at_s) < REPAIRS_KEPT_S);
    }

    /// The median growth of the used space, so that one large copy is no trend.
    fn growth_bytes_per_day(&self) -> Option<u64> {
        let pairs = self.days.iter().zip(self.days.iter().skip(1));
        let mut growths: Vec<_> = pairs
            .map(|(day, next)| next.used_bytes.saturating_sub(day.used_bytes))
            .collect();
        growths.sort_unstable();
        (growths.len() >= GROWTH_DAYS_MIN).then(|| growths[(growths.len() - 1) / 2])
    }

    pub(super) fn status(&self, available_bytes: u64) -> WearStatus {
        let week_bytes = self
            .days
            .iter()
            .map(|day| day.written_bytes)
            .fold(0, u64::saturating_add);
        let is_new = self.new_syncs_us.len() < NEW_DAYS;
        WearStatus {
            running_s: self.running_s,
            written_bytes: self.written_bytes,
            written_bytes_per_day: week_bytes.checked_div(self.days.len() as u64),
            // The slowest day of the first week, so that a later day is compared with a cautious value.
            sync_new_us: if is_new {
                None
            } else {
                self.new_syncs_us.iter().copied().max()
            },
            sync_day_us: self.days.iter().rev().find_map(|day| day.sync_us),
            chunks_repaired: self.chunks_repaired,
            repair_days: self.repairs_s.len() as u64,
            repaired_s_ago: self.repaired_s_ago(),
            filesystem_errors: self.filesystem_errors,
            filesystem_error_s_ago: self
                .filesystem_error_s
                .map(|at_s| self.running_s.saturating_sub(at_s)),
            full_in_days: self
                .growth_bytes_per_day()
                .and_then(|growth| available_bytes.checked_div(growth)),
            samples: self.samples.iter().copied().chain([self.sample]).collect(),
            ..WearStatus::default()
        }
    }
}

fn push_limited<T>(items: &mut VecDeque<T>, item: T, count_max: usize) {
    items.push_back(item);
    items.drain(..items.len().saturating_sub(count_max));
}
