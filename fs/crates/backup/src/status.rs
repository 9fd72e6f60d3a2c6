//! The state of the backups in `status --json`. Fields may be added but never changed.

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
    /// Unreadable snapshots and wrong dates that the last run has found.
    pub warnings: Vec<String>,
    pub volumes: Vec<VolumeBackupStatus>,
    /// The first few paths with files that belong to no volume. No backup has these files.
    pub outside: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeBackupStatus {
    pub name: String,
    pub created_at_s: i64,
    /// The last complete backup has the files of this moment.
    pub saved_at_s: Option<i64>,
    /// When a trial restore last returned every byte.
    pub proven_at_s: Option<i64>,
    pub save_error: Option<String>,
    pub trial_error: Option<String>,
}
