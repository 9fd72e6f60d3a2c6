//! The facts that a new cluster needs besides the files. Fields may be added but never changed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bramble_base::tree::{FileAttributes, XattrSet};
use raftstore::clock::Timestamp;
use serde::{Deserialize, Serialize};

use crate::calls::VolumeDefinition;
use crate::outside::OUTSIDE_NAME;
use crate::settings::BackupPolicy;

const OUTSIDE_STEM: &str = "_outside";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BackupDescription {
    pub(super) volume: VolumeDefinition,
    /// The names of all volumes that the cluster had.
    pub(super) cluster_volumes: Vec<String>,
    /// The shared record of the snapshot schedules.
    pub(super) schedules_base64: String,
    /// Older versions write none of the fields from here on.
    pub(super) policy: Option<BackupPolicy>,
    /// Makes each description unique. restic stores equal files once, so one bad byte would damage all of them.
    pub(super) files_id: String,
    /// Whether the cluster had files outside of volumes.
    pub(super) has_outside: Option<bool>,
    /// The directories above the volume, relative to the mount point. The mount point itself has the empty path.
    pub(super) parents: BTreeMap<PathBuf, SavedAttributes>,
    pub(super) sparse_files: Vec<SparseFile>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SparseFile {
    /// Relative to the volume.
    pub(super) path: PathBuf,
    pub(super) hole_bytes: u64,
    pub(super) attributes: SavedAttributes,
}

/// Repositories keep this form, so it never changes.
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

/// The only file in the snapshot of a description.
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
