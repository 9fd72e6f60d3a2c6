//! The *ledger* records which snapshots the schedules have taken, and how old they are. It is JSON, in a
//! record that all nodes share.
//!
//! The wall clock cannot tell an age, because it can jump, and a jump ahead would make all snapshots expire.
//! So the ledger counts *running time*: the seconds that monotonic clocks have measured while the cluster
//! ran. Each node adds the time since it has seen the ledger change ([`RunningClock`]), and the leader writes
//! the sum back about once an hour.
//!
//! - Running time can be slower than real time, but never faster. It pauses while all nodes are off, and a
//!   restart of all nodes loses at most an hour of it. Both only delay removals.
//! - The leader commits a name to the ledger before it takes the snapshot. So the ledger tells the snapshots
//!   of a schedule from those that a person has named, which never expire.
//!
//! All volumes share the names of one *round* (the snapshots for one hour, day, week or month), which keeps
//! the ledger small. Beyond [`LEDGER_ENTRIES_MAX`] names it forgets the oldest. A forgotten snapshot of the
//! initial default schedule still expires, because its name ends in `-auto`. One of a chosen schedule stays,
//! as if a person had named it.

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

/// So many undo snapshots, which removals and restores take, fit as well. Further ones begin to age when
/// earlier ones have expired.
pub(super) const UNDO_ENTRIES_MAX: usize = 1024;

/// The bytes that are left in the record for the names of removed volumes. The scheduled snapshots of further
/// removed volumes expire by their own age.
pub(super) const REMOVED_BYTES_MAX: usize = 8192;

/// The origin of a snapshot that no person has named. Such a snapshot expires, and its bytes count as free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SnapshotOrigin {
    Schedule,
    /// The removal or the restore of a volume has taken it, so that the command can be undone.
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
    /// The snapshots of removals and restores, each with the running time at which a leader has first seen
    /// it.
    pub(super) undo: BTreeMap<String, u64>,
    /// The last round of each period.
    pub(super) rounds: BTreeMap<SnapshotPeriod, LedgerEntry>,
    /// The schedules count how often the administrator has changed them. This is the count up to which the
    /// changed schedules have got their first snapshots.
    pub(super) served_choices: u64,
    /// The removed volumes that have left scheduled snapshots, each with the running time at which a leader
    /// has first seen that the volume is gone.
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

    /// The age of a snapshot when the ledger was written, which is less than an hour ago. 0 if it does not
    /// know the name.
    pub(crate) fn age_s(&self, name: &str) -> u64 {
        let scheduled_s = self.entry_of(name).map(|entry| entry.running_s);
        let taken_s = scheduled_s.or(self.undo.get(name).copied());
        taken_s.map_or(0, |taken_s| self.running_s.saturating_sub(taken_s))
    }

    /// The entry of a scheduled snapshot. No person can give a snapshot a name that ends in `-auto`. So if
    /// the ledger has forgotten such a name, the snapshot is still a scheduled one, and gets the oldest
    /// possible time.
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

    /// Drops the oldest entries until at most `entries_max` are left.
    pub(super) fn forget_oldest(&mut self, entries_max: usize) {
        while self.entries.len() > entries_max {
            let oldest_s = self.entries.values().map(|entry| entry.running_s).min();
            self.entries.retain(|_, entry| Some(entry.running_s) != oldest_s);
        }
    }
}

/// The numbers of the snapshots that no person has named.
pub fn expiring_snapshots(reader: &Reader) -> Result<BTreeSet<ProjectId>, KvError> {
    // Read the snapshots before the ledger. A name enters the ledger before its snapshot exists, so the
    // ledger then has all scheduled ones.
    let mut snapshots = reader.snapshots(None)?;
    let ledger = match SnapshotLedger::read(reader) {
        Ok(ledger) => ledger,
        Err(RecordError::Unreadable(error)) => return Err(error),
        // The scheduler logs this error. The callers count the garbage of the devices, which must go on all
        // the same.
        Err(RecordError::Malformed(..)) => SnapshotLedger::default(),
    };
    snapshots.retain(|snapshot| ledger.origin_of(&snapshot.name).is_some());
    Ok(snapshots.into_iter().map(|snapshot| snapshot.project).collect())
}

/// When a snapshot or a round was taken: by the wall clock (seconds since 1970), and in running time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LedgerEntry {
    pub(super) period: SnapshotPeriod,
    pub(super) wall_s: i64,
    pub(super) running_s: u64,
}

/// Continues the running time from the last ledger that this node has seen.
#[derive(Debug, Default)]
pub(super) struct RunningClock {
    /// The version of that ledger's record.
    version: Option<u64>,
    /// When this node first saw that version, by its monotonic clock.
    seen_at_s: u64,
}

impl RunningClock {
    /// The running time now: that of the ledger, plus the time since this node first saw this `version` of
    /// its record.
    pub(super) fn read(&mut self, ledger: &SnapshotLedger, version: u64, monotonic_s: u64) -> u64 {
        if self.version.replace(version) != Some(version) {
            self.seen_at_s = monotonic_s;
        }
        let since_s = monotonic_s.saturating_sub(self.seen_at_s);
        ledger.running_s.saturating_add(since_s)
    }
}
