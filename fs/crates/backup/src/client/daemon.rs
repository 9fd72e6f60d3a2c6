//! What the work needs from the daemon of this node.

use bramble_proto::volume_request::Action;
use bramble_proto::{CommitChangesRequest, VolumeList as ListRequest, VolumeRemove, VolumeSnapshot};
use bramble_volumes::{MissedNode, VolumeList};

use super::error::BackupError;
use crate::calls::{BackupCall, BackupOverview};

pub trait BackupDaemon {
    fn call(&self, call: &BackupCall) -> Result<BackupOverview, BackupError>;

    /// Returns the answer as JSON.
    fn volume(&self, action: Action) -> Result<String, BackupError>;

    /// Commits all changes that programs on this node have made.
    fn flush(&self) -> Result<(), BackupError>;
}

pub(super) fn list_volumes(daemon: &dyn BackupDaemon) -> Result<VolumeList, BackupError> {
    let list = daemon.volume(Action::List(ListRequest {}))?;
    serde_json::from_str(&list).map_err(|error| BackupError::Daemon(error.to_string()))
}

pub(super) fn take_snapshot(daemon: &dyn BackupDaemon, volume: &str, name: &str) -> Result<(), BackupError> {
    let (volume, name) = (volume.to_owned(), name.to_owned());
    daemon
        .volume(Action::Snapshot(VolumeSnapshot { volume, name }))
        .map(drop)
}

/// Makes all nodes commit their changes. Returns those that have not.
pub(super) fn commit_nodes(daemon: &dyn BackupDaemon) -> Result<Vec<MissedNode>, BackupError> {
    let missed = daemon.volume(Action::CommitNodes(CommitChangesRequest {}))?;
    serde_json::from_str(&missed).map_err(|error| BackupError::Daemon(error.to_string()))
}

/// As [`take_snapshot`], for a caller that has used [`commit_nodes`].
pub(super) fn snapshot_committed(
    daemon: &dyn BackupDaemon,
    volume: &str,
    name: &str,
) -> Result<(), BackupError> {
    let (volume, name) = (volume.to_owned(), name.to_owned());
    daemon
        .volume(Action::SnapshotCommitted(VolumeSnapshot { volume, name }))
        .map(drop)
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
