//! The counts of calls and of the device's work that a node reports, and a measure that ranks them.
//!
//! They are sums over a window, and `view.rs` makes rates of them. They are a part of the node report, so
//! fields may be added but never changed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bramble_posix::load::Contention;
use serde::{Deserialize, Serialize};

use super::CallCounts;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLoad {
    /// The time that `rows` and `device` cover.
    pub window_ms: u64,
    pub rows: Vec<LoadRow>,
    pub device: DeviceCounts,
    /// The busiest volumes, since the daemon started.
    pub totals: Vec<VolumeTotal>,
    pub device_total: DeviceCounts,
    /// The file or directory that nodes most often take from each other. It has a path, so only root gets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub contention: Option<Contention>,
}

/// The calls of one application in one volume or directory.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadRow {
    /// A volume, `/DIRECTORY` for a top directory outside of volumes, `/`, or a word in brackets for the
    /// rest.
    pub volume: String,
    #[serde(rename = "program")]
    pub application: Option<String>,
    pub container: Option<String>,
    pub counts: CallCounts,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeTotal {
    /// `/` stands for all directories outside of volumes.
    pub volume: String,
    pub counts: CallCounts,
    /// At the rate of the last two days at most. `null` in the daemon's first hour.
    pub written_bytes_per_day: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceCounts {
    /// Syncs of the journal.
    pub syncs: u64,
    /// Total time of these syncs.
    pub sync_us: u64,
    /// Time in which the device worked.
    pub busy_us: u64,
    /// Bytes that the daemon has written to the device.
    pub bramble_bytes: u64,
    /// An estimate of the bytes that other processes have written. `null` if the kernel reports no device for
    /// the store.
    pub others_bytes: Option<u64>,
}

impl DeviceCounts {
    pub(super) fn add(&mut self, more: &Self) {
        self.syncs += more.syncs;
        self.sync_us += more.sync_us;
        self.busy_us += more.busy_us;
        self.bramble_bytes += more.bramble_bytes;
        if let Some(bytes) = more.others_bytes {
            *self.others_bytes.get_or_insert(0) += bytes;
        }
    }
}

impl LoadRow {
    /// Without paths and applications.
    pub(super) fn public(&self) -> Self {
        let is_path = self.volume.starts_with('/');
        Self {
            volume: if is_path { "/" } else { &self.volume }.to_owned(),
            counts: self.counts,
            ..Self::default()
        }
    }
}

/// Adds up the rows that have the same names. The busiest comes first.
pub(super) fn merged(rows: impl Iterator<Item = LoadRow>) -> Vec<LoadRow> {
    let mut sums = BTreeMap::<_, CallCounts>::new();
    for row in rows {
        let names = (row.volume, row.application, row.container);
        sums.entry(names).or_default().add(&row.counts);
    }

    let row = |((volume, application, container), counts)| LoadRow {
        volume,
        application,
        container,
        counts,
    };
    let mut rows: Vec<_> = sums.into_iter().map(row).collect();
    rows.sort_by_key(|row| Reverse(effort(&row.counts)));
    rows
}

/// Rough costs in written bytes. They only rank volumes that do different kinds of work.
pub(super) const SYNC_EFFORT: f64 = 131_072.0;
pub(super) const CALL_EFFORT: f64 = 1024.0;
pub(super) const READ_BYTE_EFFORT: f64 = 0.25;

/// The work of these calls as one number.
pub(super) fn effort(counts: &CallCounts) -> u64 {
    (counts.syncs as f64 * SYNC_EFFORT
        + counts.calls as f64 * CALL_EFFORT
        + counts.read_bytes as f64 * READ_BYTE_EFFORT
        + counts.written_bytes as f64) as u64
}
