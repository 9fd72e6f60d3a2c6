//! What a daemon leaves in the machine's memory, so that the next one knows its dead mounts and their programs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};
use serde::{Deserialize, Serialize};

use crate::owner::Supervised;

/// One mount of this node with all its copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedMount {
    pub(crate) device: u64,
    /// The kernel gives the number of a device to the next filesystem, but never the inode of its entry in sysfs.
    sysfs_inode: u64,
    /// The inodes on which programs had locks. The kernel does not list the locks of a FUSE filesystem.
    pub(crate) locked: BTreeSet<u64>,
}

impl RecordedMount {
    pub(crate) fn of(device: u64) -> Option<Self> {
        Some(Self {
            device,
            sysfs_inode: sysfs_inode(device)?,
            locked: BTreeSet::new(),
        })
    }

    /// Whether a mount table, an open file or a working directory still refers to the mount.
    pub(crate) fn exists(&self) -> bool {
        sysfs_inode(self.device) == Some(self.sysfs_inode)
    }
}

fn sysfs_inode(device: u64) -> Option<u64> {
    let entry = format!("/sys/class/bdi/{}:{}", major(device), minor(device));
    Some(std::fs::metadata(entry).ok()?.ino())
}

/// A program that has ended with the mount, and that should run again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Casualty {
    pub(crate) program: Supervised,
    pub(crate) ended_ms: i64,
    pub(crate) starts_left: u32,
}

/// The time in which a program's failure counts as an effect of the dead mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outage {
    pub(crate) from_ms: i64,
    pub(crate) until_ms: i64,
}

/// Docker and systemd report times of the wall clock, so these times use it, too.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MountRecord {
    pub(crate) mount_point: PathBuf,
    /// The dead mounts, and then the present one.
    pub(crate) mounts: Vec<RecordedMount>,
    /// A time at which the last mount still worked.
    pub(crate) served_ms: Option<i64>,
    /// The last fence, in seconds since the boot.
    pub(crate) fenced_s: Option<u64>,
    pub(crate) outage: Option<Outage>,
    /// By the id of the container or the name of the unit.
    pub(crate) casualties: BTreeMap<String, Casualty>,
    /// The containers that a person has stopped, with the ends of their runs. Docker soon forgets that.
    pub(crate) stopped: BTreeSet<(String, i64)>,
}

impl MountRecord {
    fn path(directory: &Path, mount_point: &Path) -> PathBuf {
        let key = crc32fast::hash(mount_point.as_os_str().as_encoded_bytes());
        directory.join(format!("mounts-{key:08x}.json"))
    }

    /// `None` if no daemon has recorded a mount on `mount_point` since the boot.
    pub(crate) fn load(directory: &Path, mount_point: &Path) -> Option<Self> {
        let text = std::fs::read(Self::path(directory, mount_point)).ok()?;
        let record: Self = serde_json::from_slice(&text).ok()?;
        (record.mount_point == mount_point).then_some(record)
    }

    pub(crate) fn save(&self, directory: &Path) -> io::Result<()> {
        let path = Self::path(directory, &self.mount_point);
        let new = path.with_extension("new");
        let mut private = std::fs::DirBuilder::new();
        private.recursive(true).mode(0o700).create(directory)?;
        #[expect(clippy::disallowed_methods, reason = "the file ends with the boot")]
        std::fs::write(&new, serde_json::to_vec(self)?)?;
        std::fs::rename(new, path)
    }

    /// Adds the mount with this device, unless the record has it.
    pub(crate) fn add(&mut self, device: u64) {
        self.mounts.retain(RecordedMount::exists);
        if self.mounts.iter().all(|mount| mount.device != device) {
            self.mounts.extend(RecordedMount::of(device));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mount_point_has_its_own_record() {
        let (directory, point) = (tempfile::tempdir().unwrap(), Path::new("/mnt/cluster"));
        let record = MountRecord {
            mount_point: point.into(),
            served_ms: Some(7),
            ..MountRecord::default()
        };
        record.save(directory.path()).unwrap();
        assert_eq!(MountRecord::load(directory.path(), point), Some(record));
        assert_eq!(MountRecord::load(directory.path(), Path::new("/mnt/other")), None);
    }
}
