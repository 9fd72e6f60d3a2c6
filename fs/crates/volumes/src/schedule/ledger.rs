//! Records which snapshots the schedules have taken, and how old they are.
//!
//! The wall clock cannot tell an age, because it jumps. So the ledger counts running time: the seconds that the leaders'
//! monotonic clocks have measured. Running time can be slower than real time, but never faster.

use std::collections::{BTreeMap, BTreeSet};

use bramble_base::space::{is_automatic_name, is_undo_name};
use raftstore::kv::KvError;
use raftstore::meta::record_names::SNAPSHOT_LEDGER;
use raftstore::meta::{ProjectId, Reader, RecordError};
use serde::{Deserialize, Serialize};

use super::period::SnapshotPeriod;
use crate::BACKUP_SNAPSHOT_NAME;

/// So many entries fit into a shared record.
pub(super) const LEDGER_ENTRIES_MAX: usize = 2048;

/// Further snapshots of removals and restores begin to age when earlier ones have expired.
pub(super) const UNDO_ENTRIES_MAX: usize = 1024;

/// The rest of the record. The scheduled snapshots of further removed volumes expire by their own age.
pub(super) const REMOVED_BYTES_MAX: usize = 8192;

/// The origin of a snapshot that no person has named. Such a snapshot expires, and its bytes count as free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SnapshotOrigin {
    Schedule,
    /// A removal or a restore.
    Undo,
    Backup,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SnapshotLedger {
    /// The running time at which the ledger was written.
    pub(crate) running_s: u64,
    /// By the name of the snapshot. The snapshots of all volumes with this name share the entry.
    pub(super) entries: BTreeMap<String, LedgerEntry>,
    /// The snapshots of removals and restores, each with the running time at which a leader has first seen it.
    pub(super) undo: BTreeMap<String, u64>,
    /// The last round of each period.
    pub(super) rounds: BTreeMap<SnapshotPeriod, LedgerEntry>,
    /// The number of changes to the schedules whose first snapshots exist.
    pub(super) served_choices: u64,
    /// The removed volumes with scheduled snapshots, each with the running time at which a leader has first missed it.
    pub(super) removed: BTreeMap<String, u64>,
}

impl SnapshotLedger {
    pub(crate) fn read(reader: &Reader) -> Result<Self, RecordError> {
        Ok(reader.record_copy(SNAPSHOT_LEDGER)?.value)
    }

    /// `None` for a snapshot that a person has named.
    pub(crate) fn origin_of(&self, name: &str) -> Option<SnapshotOrigin> {
        if name == BACKUP_SNAPSHOT_NAME {
            Some(SnapshotOrigin::Backup)
        } else if is_undo_name(name) {
            Some(SnapshotOrigin::Undo)
        } else {
            self.entry_of(name).map(|_| SnapshotOrigin::Schedule)
        }
    }

    /// The age of a snapshot when the ledger was written, which is less than an hour ago. 0 if it does not know the name.
    pub(crate) fn age_s(&self, name: &str) -> u64 {
        let scheduled_s = self.entry_of(name).map(|entry| entry.running_s);
        let taken_s = scheduled_s.or(self.undo.get(name).copied());
        taken_s.map_or(0, |taken_s| self.running_s.saturating_sub(taken_s))
    }

    /// No person can give the names of the default schedule. So if the ledger has forgotten one, it is among the oldest.
    pub(super) fn entry_of(&self, name: &str) -> Option<LedgerEntry> {
        if let Some(entry) = self.entries.get(name) {
            return Some(*entry);
        }
        if !is_automatic_name(name) {
            return None;
        }
        let mut periods = SnapshotPeriod::ALL.into_iter();
        Some(LedgerEntry {
            period: periods.find(|period| name.starts_with(period.word()))?,
            wall_s: 0,
            running_s: 0,
        })
    }

    /// A forgotten snapshot of a chosen schedule counts as named by a person.
    pub(super) fn forget_oldest(&mut self, entries_max: usize) {
        while self.entries.len() > entries_max {
            let oldest_s = self.entries.values().map(|entry| entry.running_s).min();
            self.entries.retain(|_, entry| Some(entry.running_s) != oldest_s);
        }
    }
}

/// The numbers of the snapshots that no person has named.
pub fn expiring_snapshots(reader: &Reader) -> Result<BTreeSet<ProjectId>, KvError> {
    // The names first, because the ledger has each name before its snapshot exists.
    let mut snapshots = reader.snapshots(None)?;
    let ledger = match SnapshotLedger::read(reader) {
        Ok(ledger) => ledger,
        Err(RecordError::Unreadable(error)) => return Err(error),
        // The scheduler logs this error. The garbage of the devices must be counted all the same.
        Err(RecordError::Malformed(..)) => SnapshotLedger::default(),
    };
    snapshots.retain(|snapshot| ledger.origin_of(&snapshot.name).is_some());
    Ok(snapshots.into_iter().map(|snapshot| snapshot.project).collect())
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
