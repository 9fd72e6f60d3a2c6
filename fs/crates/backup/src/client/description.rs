//! The *description* of a backup: the facts that a new cluster needs besides the files.
//!
//! After restic has saved a volume's files, the worker saves this as the file `VOLUME.json`, in a second,
//! small snapshot. That also marks the backup as complete. It has the volume's options and labels, the names
//! of all volumes, the snapshot schedules, and the settings for backups without their secrets.
//!
//! Repositories outlive releases. So fields may be added, but never changed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bramble_base::tree::{FileAttributes, XattrSet};
use raftstore::clock::Timestamp;
use serde::{Deserialize, Serialize};

use crate::calls::VolumeDefinition;
use crate::outside::OUTSIDE_NAME;
use crate::settings::BackupPolicy;

/// The files outside of volumes are saved under the name `/`, which cannot be a file's name.
const OUTSIDE_STEM: &str = "_outside";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BackupDescription {
    pub(super) volume: VolumeDefinition,
    /// The names of all volumes that the cluster had.
    pub(super) cluster_volumes: Vec<String>,
    /// The shared record of the snapshot schedules.
    pub(super) schedules_base64: String,
    /// The settings for backups. Older versions write none of the fields from here on.
    pub(super) policy: Option<BackupPolicy>,
    /// The id of restic's snapshot of the files. It makes each description unique: restic stores equal files
    /// once, so one bad byte would otherwise damage all equal descriptions.
    pub(super) files_id: String,
    /// Whether the cluster had files outside of volumes.
    pub(super) has_outside: Option<bool>,
    /// The directories above the volume, relative to the mount point. The mount point itself has the empty
    /// path.
    pub(super) parents: BTreeMap<PathBuf, SavedAttributes>,
    /// The files with the largest holes. restic 0.14 would restore holes as zeros, so a restore fetches these
    /// files itself.
    pub(super) sparse_files: Vec<SparseFile>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SparseFile {
    /// Relative to the volume.
    pub(super) path: PathBuf,
    pub(super) hole_bytes: u64,
    pub(super) attributes: SavedAttributes,
}

/// The attributes of a file or directory that restic does not restore. Repositories keep this form, so it
/// never changes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedAttributes {
    uid: u32,
    gid: u32,
    mode: u32,
    /// Seconds and nanoseconds.
    mtime: (i64, u32),
    xattrs: BTreeMap<String, Vec<u8>>,
}

impl From<FileAttributes> for SavedAttributes {
    fn from(file: FileAttributes) -> Self {
        let xattrs = file
            .xattrs
            .0
            .into_iter()
            .map(|(name, value)| (String::from_utf8_lossy(&name).into_owned(), value));
        Self {
            uid: file.uid,
            gid: file.gid,
            mode: file.mode,
            mtime: (file.mtime.sec, file.mtime.nsec),
            xattrs: xattrs.collect(),
        }
    }
}

impl From<&SavedAttributes> for FileAttributes {
    fn from(saved: &SavedAttributes) -> Self {
        let (sec, nsec) = saved.mtime;
        let xattrs = saved
            .xattrs
            .iter()
            .map(|(name, value)| (name.clone().into(), value.clone()));
        Self {
            uid: saved.uid,
            gid: saved.gid,
            mode: saved.mode,
            atime: Timestamp { sec, nsec },
            mtime: Timestamp { sec, nsec },
            xattrs: XattrSet(xattrs.collect()),
        }
    }
}

impl BackupDescription {
    /// Whether the cluster certainly had nothing to save under this name.
    pub(super) fn lacks(&self, name: &str) -> bool {
        match name {
            OUTSIDE_NAME => self.has_outside == Some(false),
            _ => !self.cluster_volumes.iter().any(|volume| volume == name),
        }
    }
}

/// The path of the only file in the snapshot of a description.
pub(super) fn description_path(volume: &str) -> String {
    format!(
        "/{}.json",
        if volume == OUTSIDE_NAME {
            OUTSIDE_STEM
        } else {
            volume
        }
    )
}

/// The reverse of [`description_path`].
pub(super) fn described_name(path: &str) -> Option<&str> {
    let stem = path.strip_prefix('/')?.strip_suffix(".json")?;
    Some(if stem == OUTSIDE_STEM { OUTSIDE_NAME } else { stem })
}
