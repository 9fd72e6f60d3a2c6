//! Records which snapshots the schedules have taken, and how old they are.
//!
//! The wall clock cannot tell an age, because it jumps. So the ledger counts running time: the seconds that the leaders'
//! monotonic clocks have measured. Running time can be slower than real time, but never faster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::period::SnapshotPeriod;

/// So many entries fit into a shared record.
pub(super) const LEDGER_ENTRIES_MAX: usize = 2048;

/// Further snapshots of removals and restores begin to age when earlier ones have expired.
pub(super) const UNDO_ENTRIES_MAX: usize = 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SnapshotLedger {
    /// The running time at which the ledger was written.
    pub(super) running_s: u64,
    /// By the name of the snapshot. The snapshots of all volumes with this name share the entry.
    pub(super) entries: BTreeMap<String, LedgerEntry>,
    /// The snapshots of removals and restores, each with the running time at which a leader has first seen it.
    pub(super) undo: BTreeMap<String, u64>,
    pub(super) shortage: SnapshotShortage,
    /// The running time of the last early removal.
    pub(super) removed_running_s: u64,
}

/// The snapshots that the schedules have given up, because the devices are nearly full.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotShortage {
    /// The last early removal within two days: seconds since 1970.
    pub removed_at_s: Option<i64>,
    /// Whether a snapshot is due and is not taken.
    pub is_skipping: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LedgerEntry {
    pub(super) period: SnapshotPeriod,
    pub(super) wall_s: i64,
    pub(super) running_s: u64,
}

/// Continues the running time from the last ledger that this node has seen.
#[derive(Debug, Default)]
pub(super) struct RunningClock {
    version: Option<u64>,
    seen_at_s: u64,
}

impl RunningClock {
    /// `version` is that of the ledger's record.
    pub(super) fn read(&mut self, ledger: &SnapshotLedger, version: u64, monotonic_s: u64) -> u64 {
        if self.version.replace(version) != Some(version) {
            self.seen_at_s = monotonic_s;
        }
        let since_s = monotonic_s.saturating_sub(self.seen_at_s);
        ledger.running_s.saturating_add(since_s)
    }
}
