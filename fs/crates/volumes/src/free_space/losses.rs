//! Records what a lack of free space has cost, so that `status` can report it.
//!
//! When the devices are full, snapshots that no person has named are removed early. Most such removals only
//! shorten a long history, and need no report. Two kinds are *losses*, and get a note in a record that all
//! nodes share:
//!
//! - an undo snapshot, which has the files from before the removal or the restore of a volume;
//! - a scheduled snapshot whose removal leaves its volume less than a day of history.
//!
//! The record also notes the opposite case: a write has failed because a snapshot had to stay.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::blocking;
use raftstore::meta::record_names::SNAPSHOT_NOTES;
use raftstore::meta::{OUTSIDE_NAME, ProjectId, Reader};

use super::choice::Candidate;
use super::notes::{KeptSnapshot, SnapshotLoss, SnapshotNotes};
use super::writer;
use crate::schedule::SnapshotOrigin;
use crate::service::{Volumes, VolumesError};

/// Whether the removal of `gone` leaves its volume without an unbroken day of history. That is so unless a
/// later scheduled snapshot is `left` that is itself a day old.
fn costs_last_day(gone: &Candidate, left: &BTreeMap<ProjectId, Candidate>) -> bool {
    !left.values().any(|other| {
        other.origin == SnapshotOrigin::Schedule
            && other.snapshot.volume == gone.snapshot.volume
            && other.snapshot.log_index >= gone.snapshot.log_index
            && !other.is_young
    })
}

impl Volumes {
    /// Records that a write gets ENOSPC because the snapshot `kept` stays for the applications that read it.
    pub(super) async fn note_refusal(&self, kept: &Candidate) -> Result<(), VolumesError> {
        let kept = KeptSnapshot {
            volume: kept.snapshot.volume.clone(),
            name: kept.snapshot.name.clone(),
        };
        self.change_record(SNAPSHOT_NOTES, |notes: &mut SnapshotNotes| {
            notes.refused_for = Some(kept.clone())
        })
        .await
    }

    /// Records the losses among `gone`, which has the oldest snapshot first. Call this before the snapshots
    /// are removed, so that a crash hides no loss. `left` has the other expiring snapshots.
    pub(super) async fn note_losses(
        &self,
        reader: &Reader,
        gone: &[Candidate],
        left: &BTreeMap<ProjectId, Candidate>,
    ) -> Result<(), VolumesError> {
        let mut losses = Vec::new();
        let mut shortened = BTreeSet::new();
        // Each volume's schedule gets one note (`shortened`). It names the newest snapshot, because that one
        // says how much of the history is lost.
        for candidate in gone.iter().rev() {
            let snapshot = &candidate.snapshot;
            let is_loss = match candidate.origin {
                SnapshotOrigin::Undo => true,
                SnapshotOrigin::Schedule => {
                    costs_last_day(candidate, left) && shortened.insert(&snapshot.volume)
                }
                // The backup reports its own failure.
                SnapshotOrigin::Backup => false,
            };
            if !is_loss {
                continue;
            }

            // All files outside of volumes share their snapshots. Tell the administrator which directory has
            // filled them.
            let is_plain = snapshot.volume == OUTSIDE_NAME && candidate.origin == SnapshotOrigin::Schedule;
            let directory = if is_plain {
                let all = gone.iter().map(|candidate| &candidate.snapshot);
                blocking::in_place(|| writer::busiest_directory(reader, all))?
            } else {
                None
            };
            losses.push(SnapshotLoss {
                volume: snapshot.volume.clone(),
                name: snapshot.name.clone(),
                is_undo: candidate.origin == SnapshotOrigin::Undo,
                at_s: self.parts.clock.wall().sec,
                directory,
                repeats: 0,
            });
        }
        if losses.is_empty() {
            return Ok(());
        }

        self.change_record(SNAPSHOT_NOTES, |notes: &mut SnapshotNotes| {
            for loss in &losses {
                notes.add_loss(loss.clone());
            }
        })
        .await?;

        for loss in losses.iter().filter(|loss| loss.is_undo) {
            let SnapshotLoss { volume, name, .. } = loss;
            (self.parts.report)(&format!(
                "removed the snapshot {volume}@{name} early, because its room was needed"
            ));
        }
        Ok(())
    }
}
