//! What a backup or a restore asks of the daemon on its node.
//!
//! This code runs outside of the daemon. The command line implements [`BackupDaemon`] over the daemon's
//! socket. The functions here wrap the requests about volumes, and decode their answers from JSON.

use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeList as ListRequest, VolumeRemove, VolumeRestore, VolumeSnapshot};
use bramble_volumes::{RestorePart, RestoreTarget, Restored, TakenSnapshots, VolumeList};

use super::error::BackupError;
use crate::calls::{BackupCall, BackupOverview};

/// A blocking connection to the daemon.
pub trait BackupDaemon {
    /// Reads or changes the settings and results of backups.
    fn call(&self, call: &BackupCall) -> Result<BackupOverview, BackupError>;

    /// Makes a request about volumes or snapshots. Returns the answer as JSON.
    fn volume(&self, action: Action) -> Result<String, BackupError>;

    /// Commits all changes that applications on this node have made.
    fn flush(&self) -> Result<(), BackupError>;
}

pub(super) fn list_volumes(daemon: &dyn BackupDaemon) -> Result<VolumeList, BackupError> {
    let list = daemon.volume(Action::List(ListRequest {}))?;
    serde_json::from_str(&list).map_err(|error| BackupError::Daemon(error.to_string()))
}

pub(super) fn take_snapshots(
    daemon: &dyn BackupDaemon,
    request: VolumeSnapshot,
) -> Result<TakenSnapshots, BackupError> {
    let taken = daemon.volume(Action::Snapshot(request))?;
    serde_json::from_str(&taken).map_err(|error| BackupError::Daemon(error.to_string()))
}

/// Lets the daemon put restored volumes, directories and files in the place of the present ones, in one log
/// entry. Returns the name of the snapshot that has the replaced files, if there were any.
pub(super) fn swap(daemon: &dyn BackupDaemon, parts: &[RestorePart]) -> Result<Option<String>, BackupError> {
    let json = serde_json::to_string(parts).map_err(BackupError::output)?;
    let answer = daemon.volume(Action::Restore(VolumeRestore { json }))?;
    let restored: Restored = serde_json::from_str(&answer).map_err(BackupError::output)?;
    Ok(restored.undo_snapshot)
}

/// What a restore must take as a whole to get `path`: the volume or the directory with a quota in which it
/// lies, or else the path itself. `None` if the path contains a volume or a quota.
pub(super) fn locate(daemon: &dyn BackupDaemon, path: &str) -> Result<Option<RestoreTarget>, BackupError> {
    let answer = daemon.volume(Action::Locate(path.into()))?;
    serde_json::from_str(&answer).map_err(BackupError::output)
}

pub(super) fn remove_snapshot(
    daemon: &dyn BackupDaemon,
    volume: &str,
    name: &str,
) -> Result<(), BackupError> {
    let request = VolumeRemove {
        name: volume.to_owned(),
        snapshot: name.to_owned(),
        ..VolumeRemove::default()
    };
    daemon.volume(Action::Remove(request)).map(drop)
}
