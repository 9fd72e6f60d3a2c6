//! The state of the backups in `status --json`. `BackupService::status` fills it, and the crate `status`
//! judges it. Scripts read these fields, so they may be added but never changed.

use serde::{Deserialize, Serialize};

/// Times are seconds since 1970. Errors can contain paths.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupsStatus {
    /// `null` while backups are off.
    pub repository: Option<String>,
    /// When backups to this repository were switched on.
    pub since_s: i64,
    /// The node that works now.
    pub running_on: Option<String>,
    /// What that node does. It names no paths.
    pub step: Option<String>,
    /// Why the last run has failed as a whole.
    pub error: Option<String>,
    /// Why the last check of the repository has failed.
    pub check_error: Option<String>,
    /// Unreadable snapshots, wrong dates, a lasting lock, or a repository on a node's own disk.
    pub warnings: Vec<String>,
    pub volumes: Vec<VolumeBackupStatus>,
    /// The first few paths with files that belong to no volume, if the runs have left them out.
    pub outside: Vec<String>,
    /// The backup of the files outside of volumes. `null` if there are no such files.
    pub outside_backup: Option<VolumeBackupStatus>,
}

impl BackupsStatus {
    /// The volumes, and then the files outside of them.
    pub fn parts(&self) -> impl Iterator<Item = &VolumeBackupStatus> {
        self.volumes.iter().chain(&self.outside_backup)
    }
}

/// The backups of one volume, or of the files outside of volumes under the name `/`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeBackupStatus {
    pub name: String,
    /// When the volume was created. For the files outside of volumes, the start of the last nightly run.
    pub created_at_s: i64,
    /// The last complete backup has the files of this moment.
    pub saved_at_s: Option<i64>,
    /// When a trial restore last returned every byte.
    pub proven_at_s: Option<i64>,
    /// Why its last save has failed.
    pub save_error: Option<String>,
    /// Why its last trial restore, which compares a new backup with the files, has failed.
    pub trial_error: Option<String>,
}
