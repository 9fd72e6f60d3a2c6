//! Protects the snapshots that applications read, because their files may be the only ones that are left.
//!
//! `undelete` is such an application, too. A rescue can take many commands, and none of them knows whether it is the last one.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_base::human::HOUR_S;
use parking_lot::Mutex;
use raftstore::blocking;
use raftstore::meta::ProjectId;
use raftstore::meta::record_names::SNAPSHOT_NOTES;
use tokio::time::Instant;

use super::is_within;
use super::notes::SnapshotNotes;
use crate::schedule::{SnapshotLedger, SnapshotOrigin};
use crate::service::{Volumes, VolumesError};

/// A node checks the note of a snapshot that applications keep reading after this time.
const READ_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// When this node has last checked the note of each snapshot that its applications read.
pub(super) type ReadChecks = Mutex<BTreeMap<ProjectId, Instant>>;

impl Volumes {
    /// Returns when the snapshot has a recent note, or that has failed. The read goes on in both cases.
    pub(super) async fn protect_read(&self, snapshot: ProjectId) {
        let checked_at = self.space_search.read_checks.lock().get(&snapshot).copied();
        if is_within(checked_at, READ_CHECK_INTERVAL) {
            return;
        }
        if let Err(error) = self.note_read(snapshot).await {
            tracing::warn!(%error, "cannot protect a snapshot that a program reads");
            return;
        }

        let mut checks = self.space_search.read_checks.lock();
        checks.retain(|_, at| at.elapsed() < READ_CHECK_INTERVAL);
        checks.insert(snapshot, Instant::now());
    }

    async fn note_read(&self, number: ProjectId) -> Result<(), VolumesError> {
        let reader = self.parts.cluster.reader();
        let ledger = SnapshotLedger::read(&reader)?;
        if SnapshotNotes::read(&reader)?.is_read_since(number, ledger.running_s.saturating_sub(HOUR_S)) {
            return Ok(());
        }

        let snapshots = blocking::in_place(|| reader.snapshots(None))?;
        let origin = snapshots
            .iter()
            .find(|snapshot| snapshot.project == number)
            .and_then(|snapshot| ledger.origin_of(&snapshot.name));
        // Only the backup reads its own snapshot.
        if matches!(origin, None | Some(SnapshotOrigin::Backup)) {
            return Ok(());
        }
        self.change_record(SNAPSHOT_NOTES, |notes: &mut SnapshotNotes| notes.add_read(number))
            .await
    }
}
