//! Notes what a lack of free space has cost, so that `status` can report it.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::blocking;
use raftstore::meta::record_names::SNAPSHOT_NOTES;
use raftstore::meta::{OUTSIDE_NAME, ProjectId, Reader};

use super::choice::Candidate;
use super::notes::{KeptSnapshot, SnapshotLoss, SnapshotNotes};
use super::writer;
use crate::schedule::SnapshotOrigin;
use crate::service::{Volumes, VolumesError};

/// Whether the removal of `gone` leaves its volume without an unbroken day of history.
fn costs_last_day(gone: &Candidate, left: &BTreeMap<ProjectId, Candidate>) -> bool {
    !left.values().any(|other| {
        other.origin == SnapshotOrigin::Schedule
            && other.snapshot.volume == gone.snapshot.volume
            && other.snapshot.log_index >= gone.snapshot.log_index
            && !other.is_young
    })
}

impl Volumes {
    /// A write gets ENOSPC, because `kept` stays for its readers.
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

    /// Call this before the snapshots in `gone` are removed. `left` has the other expiring ones.
    pub(super) async fn note_losses(
        &self,
        reader: &Reader,
        gone: &[Candidate],
        left: &BTreeMap<ProjectId, Candidate>,
    ) -> Result<(), VolumesError> {
        let mut losses = Vec::new();
        let mut shortened = BTreeSet::new();
        // The newest one says how much of a volume's history is lost.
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
            losses.iter().cloned().for_each(|loss| notes.add_loss(loss));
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
