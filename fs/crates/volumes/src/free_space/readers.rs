//! Protects the snapshots that applications read, because their files may be the only ones that are left.
//!
//! When the devices are full, snapshots that no person has named are removed early. That must not hit a
//! snapshot from which somebody is rescuing files. A rescue, such as with `cp` or `bramble undelete`, can
//! take many commands, and none of them knows whether it is the last one. So each open or read in a snapshot
//! first commits a note to a record that all nodes share, and the snapshot then stays for a day.
//!
//! Reads must stay cheap. So a node looks at the record at most every 10 seconds for each snapshot, and
//! commits a new note only if the old one is an hour old.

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

/// How long a node trusts that a snapshot has its note, before it checks the record again.
const READ_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// When this node has last checked the note of each snapshot that its applications read.
pub(super) type ReadChecks = Mutex<BTreeMap<ProjectId, Instant>>;

impl Volumes {
    /// Returns when the snapshot has a recent note, or when the commit of the note has failed. The
    /// application's read goes on in both cases.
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

    /// Commits a note for the snapshot with this number, if it needs one.
    async fn note_read(&self, number: ProjectId) -> Result<(), VolumesError> {
        let reader = self.parts.cluster.reader();
        // Notes are dated by the ledger's running time: the seconds that the cluster has run.
        let ledger = SnapshotLedger::read(&reader)?;
        if SnapshotNotes::read(&reader)?.is_read_since(number, ledger.running_s.saturating_sub(HOUR_S)) {
            return Ok(());
        }

        let snapshots = blocking::in_place(|| reader.snapshots(None))?;
        let origin = snapshots
            .iter()
            .find(|snapshot| snapshot.project == number)
            .and_then(|snapshot| ledger.origin_of(&snapshot.name));
        // A snapshot that a person has named (`None`) never goes early. The snapshot of a backup is read only
        // by that backup, and must give way to a write.
        if matches!(origin, None | Some(SnapshotOrigin::Backup)) {
            return Ok(());
        }
        self.change_record(SNAPSHOT_NOTES, |notes: &mut SnapshotNotes| notes.add_read(number))
            .await
    }
}
