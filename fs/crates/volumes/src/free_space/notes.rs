//! The record about the snapshots that applications have read, and about those that have gone early. All
//! nodes share it, as JSON in the replicated state.
//!
//! When the devices are full, snapshots that no person has named are removed early. The record has two kinds
//! of notes about that:
//!
//! - A *read* protects a snapshot for a day, because somebody may be rescuing files from it.
//! - A *loss* is an early removal that `status` reports for two days.
//!
//! Notes age by *running time*: the seconds that the cluster has run by monotonic clocks, which a wrong wall
//! clock cannot change. Any node adds a note, without a date. The leader dates each new note, and drops the
//! old ones ([`SnapshotNotes::age`]).

use std::collections::BTreeMap;
use std::path::Path;

use bramble_base::human::{DAY_S, HOUR_S};
use raftstore::meta::record_names::SNAPSHOT_NOTES;
use raftstore::meta::{OUTSIDE_NAME, ProjectId, Reader, RecordError};
use serde::{Deserialize, Serialize};

use crate::VolumesError;
use crate::schedule::ScheduleTable;

/// A read must protect its snapshot for a day. The note can be two hours older than the last read: a node
/// renews it only when it is an hour old, and judges that by a stored running time that can be an hour
/// behind.
const READ_LIFE_S: u64 = DAY_S + 2 * HOUR_S;
/// `status` reports an early removal for this long.
const LOSS_LIFE_S: u64 = 2 * DAY_S;
/// So many notes of each kind fit into the record. A further one replaces the oldest.
const READS_MAX: usize = 8192;
const LOSSES_MAX: usize = 32;

/// The running time at which a leader has first seen a note. `None` for a new note.
type SeenAt = Option<u64>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SnapshotNotes {
    /// By the number of the snapshot.
    reads: BTreeMap<ProjectId, SeenAt>,
    /// The oldest first.
    losses: Vec<(SnapshotLoss, SeenAt)>,
    /// The snapshot for whose readers a write has last got ENOSPC.
    pub(super) refused_for: Option<KeptSnapshot>,
}

/// An early removal that has cost an undo, or has left a volume less than a day of history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotLoss {
    pub volume: String,
    pub name: String,
    /// The snapshot had the files from before a removal or a restore. Otherwise a schedule had taken it.
    pub is_undo: bool,
    /// Seconds since 1970.
    pub at_s: i64,
    /// For the files outside of volumes: the top directory whose old files took most of the space.
    pub directory: Option<String>,
    /// How many earlier losses of the same schedule this one stands for.
    pub repeats: u64,
}

/// A snapshot that was not removed, because applications read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptSnapshot {
    pub volume: String,
    pub name: String,
}

/// What a lack of free space has done to the snapshots in the last two days.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotShortage {
    /// The time of the last loss: seconds since 1970.
    pub removed_at_s: Option<i64>,
    /// Always false, because a schedule also takes its snapshots on full devices. Scripts may read the field.
    pub is_skipping: bool,
    /// The oldest first.
    pub losses: Vec<SnapshotLoss>,
    /// A write has got ENOSPC, because this snapshot stays for the application that has read it.
    pub refused_for: Option<KeptSnapshot>,
    /// The cluster is still full for that reason. [`SnapshotShortage::read`] cannot tell, and leaves it
    /// false.
    pub is_refusing: bool,
}

impl SnapshotShortage {
    /// Reads the notes, and leaves out the losses about which the administrator need not do anything.
    pub fn read(reader: &Reader) -> Result<Self, VolumesError> {
        let notes = SnapshotNotes::read(reader)?;
        let refused_for = notes.present_refusal(reader)?;

        let schedules = ScheduleTable::read(reader)?;
        let volumes = reader.volumes()?;
        let mut losses = Vec::new();
        for (loss, _) in notes.losses {
            // `status` advises to make the busiest directory a volume. If a volume is there now, the
            // administrator has done so.
            let has_volume = |directory: &String| {
                let mut paths = volumes.iter().map(|volume| volume.options.path_for(&volume.name));
                paths.any(|path| Path::new(&path).starts_with(directory))
            };
            if loss.directory.as_ref().is_some_and(has_volume) {
                continue;
            }

            // A volume that is gone, or has no schedule now, needs no history.
            let exists = loss.volume == OUTSIDE_NAME || reader.volume(&loss.volume)?.is_some();
            if loss.is_undo || exists && schedules.takes_snapshots_of(&loss.volume) {
                losses.push(loss);
            }
        }
        Ok(Self {
            removed_at_s: losses.last().map(|loss| loss.at_s),
            is_skipping: false,
            losses,
            refused_for,
            is_refusing: false,
        })
    }
}

impl SnapshotNotes {
    pub(crate) fn read(reader: &Reader) -> Result<Self, RecordError> {
        Ok(reader.record_copy(SNAPSHOT_NOTES)?.value)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty() && self.losses.is_empty()
    }

    pub(crate) fn is_read(&self, snapshot: ProjectId) -> bool {
        self.reads.contains_key(&snapshot)
    }

    /// Whether the snapshot has a note from `running_s` or later. A note without a date is new, and counts.
    pub(super) fn is_read_since(&self, snapshot: ProjectId, running_s: u64) -> bool {
        self.reads
            .get(&snapshot)
            .is_some_and(|seen_s| seen_s.is_none_or(|seen_s| seen_s >= running_s))
    }

    /// Adds a note, or replaces the snapshot's old note with a new one.
    pub(super) fn add_read(&mut self, snapshot: ProjectId) {
        self.reads.remove(&snapshot);
        if self.reads.len() >= READS_MAX
            && let Some((&oldest, _)) = self
                .reads
                .iter()
                .min_by_key(|(_, seen_s)| seen_s.unwrap_or(u64::MAX))
        {
            self.reads.remove(&oldest);
        }
        self.reads.insert(snapshot, None);
    }

    /// Each undo snapshot has its own note. All losses of one volume's schedule share a note, which counts
    /// them.
    pub(super) fn add_loss(&mut self, mut loss: SnapshotLoss) {
        let same = self.losses.iter().position(|(earlier, _)| {
            earlier.volume == loss.volume && (earlier.name == loss.name || !earlier.is_undo && !loss.is_undo)
        });
        if let Some(index) = same {
            let (earlier, _) = self.losses.remove(index);
            // Several nodes can note the same removal, so only another snapshot counts as a repeat.
            loss.repeats = earlier.repeats + u64::from(earlier.name != loss.name);
        }

        if self.losses.len() >= LOSSES_MAX {
            self.losses.remove(0);
        }
        self.losses.push((loss, None));
    }

    /// Dates the new notes, and drops the old ones.
    pub(crate) fn age(&mut self, running_s: u64) {
        let age_s = |seen_s: &mut SeenAt| running_s.saturating_sub(*seen_s.get_or_insert(running_s));
        self.reads.retain(|_, seen_s| age_s(seen_s) < READ_LIFE_S);
        self.losses.retain_mut(|(_, seen_s)| age_s(seen_s) < LOSS_LIFE_S);
        if self.reads.is_empty() {
            self.refused_for = None;
        }
    }

    /// `refused_for`, if that snapshot still exists and is still protected.
    fn present_refusal(&self, reader: &Reader) -> Result<Option<KeptSnapshot>, VolumesError> {
        let Some(kept) = &self.refused_for else {
            return Ok(None);
        };
        let snapshot = reader.snapshot(&kept.volume, &kept.name)?;
        let stays = snapshot.is_some_and(|snapshot| self.is_read(snapshot.project));
        Ok(stays.then(|| kept.clone()))
    }
}

#[cfg(test)]
mod tests {
    use raftstore::meta::{NAME_BYTES_MAX, SHARED_RECORD_BYTES_MAX, VOLUME_NAME_BYTES_MAX};

    use super::*;

    #[test]
    fn a_schedule_counts_its_losses_once_each() {
        let mut notes = SnapshotNotes::default();
        for (volume, name) in [("camera", "a"), ("photos", "a"), ("camera", "b"), ("camera", "b")] {
            notes.add_loss(SnapshotLoss {
                volume: volume.into(),
                name: name.into(),
                ..SnapshotLoss::default()
            });
        }
        let counts: Vec<_> = notes
            .losses
            .iter()
            .map(|(loss, _)| (&*loss.volume, loss.repeats))
            .collect();
        assert_eq!(counts, [("photos", 0), ("camera", 1)]);
    }

    #[test]
    fn the_newest_notes_fit_into_their_record() {
        let mut notes = SnapshotNotes::default();
        let first = 14_000_000;
        for number in 0..=READS_MAX as u32 {
            notes.add_read(first + number);
        }
        for number in 0..=LOSSES_MAX {
            notes.add_loss(SnapshotLoss {
                volume: format!("{number:0VOLUME_NAME_BYTES_MAX$}"),
                name: "before-removal-2027-01-02T043908Z-auto".into(),
                directory: Some("\u{1}".repeat(NAME_BYTES_MAX)),
                ..SnapshotLoss::default()
            });
        }
        notes.age(1_000_000_000);

        assert!(!notes.is_read(first) && notes.is_read(first + READS_MAX as u32));
        assert_eq!((notes.reads.len(), notes.losses.len()), (READS_MAX, LOSSES_MAX));
        assert!(serde_json::to_vec(&notes).unwrap().len() <= SHARED_RECORD_BYTES_MAX);
    }
}
