//! The record that a daemon leaves for the next one: its mounts, and the applications that have lost them.
//!
//! The daemon that ends a mount is not the one that repairs the damage. So it keeps a [`MountRecord`] as JSON
//! in /run, which lasts until the next boot, as dead mounts do. `rescue.rs` saves it after each change.
//!
//! **Which mounts are ours.** A machine can run several nodes, and the kernel gives the device number of a
//! vanished mount to the next filesystem. So the number alone could make the daemon kill the users of another
//! filesystem. The record therefore also has the inode of the mount's entry in `/sys/class/bdi`. That entry
//! exists exactly as long as anything refers to the mount, and its inode is not given out again.
//!
//! **Locks.** The kernel lists no locks of a FUSE filesystem, so the record does. After a crash of the
//! daemon, that list can be 5 seconds old.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};
use serde::{Deserialize, Serialize};

use crate::access::EarlierAccess;
use crate::processes::ProcessKey;
use crate::supervised::Supervised;

/// One mount of this node. Its bind mounts have the same device number, so this stands for them too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedMount {
    pub(crate) device: u64,
    /// The kernel gives the number of a device to the next filesystem, but never the inode of its entry in
    /// sysfs.
    sysfs_inode: u64,
    /// The inodes on which applications had locks. The kernel does not list the locks of a FUSE filesystem.
    pub(crate) locked: BTreeSet<u64>,
    /// The processes that had a lock without an open file, as PostgreSQL has.
    #[serde(default)]
    pub(crate) lockers: BTreeSet<ProcessKey>,
    /// The mount has not ended with a clean stop. So another node may run second instances of its
    /// applications.
    #[serde(default)]
    pub(crate) may_have_successors: bool,
}

impl RecordedMount {
    /// `None` if no mount has this device number.
    pub(crate) fn of(device: u64) -> Option<Self> {
        Some(Self {
            device,
            sysfs_inode: sysfs_inode(device)?,
            locked: BTreeSet::new(),
            lockers: BTreeSet::new(),
            may_have_successors: true,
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

/// A container or a service that the daemon has ended, or that has failed on the mount. The daemon starts it
/// if necessary, and `status` reports it until it runs again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Casualty {
    #[serde(rename = "program")]
    pub(crate) application: Supervised,
    pub(crate) ended_ms: i64,
    /// How many more attempts to start it the daemon may make.
    pub(crate) starts_left: u32,
    /// The daemon itself has ended it. It then stays a casualty even if its supervisor no longer lists it.
    #[serde(default)]
    pub(crate) was_ended: bool,
}

/// An application without a supervisor that the daemon has killed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KilledProcess {
    pub(crate) name: String,
    /// The start of the machine's newest process at the time of the kill. Only a later process with the same
    /// command line counts as the application's next run.
    pub(crate) newest_start_ticks: u64,
}

/// The time in which an application's failure counts as an effect of the dead mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outage {
    pub(crate) from_ms: i64,
    pub(crate) until_ms: i64,
}

/// All that one node remembers. Docker and systemd report times of the wall clock, so the times in
/// milliseconds use it too.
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
    /// By the name of the container or of the unit.
    pub(crate) casualties: BTreeMap<String, Casualty>,
    /// By the checksum of the command line ([`ProcessKey::command_sum`]).
    pub(crate) killed: BTreeMap<u32, KilledProcess>,
    /// Whether `users` and `access` are about the newest mount. A *survey* fills them at the mount's end.
    pub(crate) is_surveyed: bool,
    /// The services that had something on the last mount at its end.
    pub(crate) users: BTreeSet<String>,
    /// What each sandbox was allowed to do with that mount.
    pub(crate) access: Vec<EarlierAccess>,
}

impl MountRecord {
    /// The record's file. Its name depends on the node too, because two nodes in different mount namespaces
    /// can have the same mount point.
    pub(crate) fn path(directory: &Path, node_name: &str, mount_point: &Path) -> PathBuf {
        let key = [node_name.as_bytes(), mount_point.as_os_str().as_encoded_bytes()];
        directory.join(format!("mounts-{:08x}.json", crc32fast::hash(&key.concat())))
    }

    /// Empty if no daemon has recorded a mount since the boot.
    pub(crate) fn load(path: &Path, mount_point: &Path) -> Self {
        let record = serde_json::from_slice::<Self>(&std::fs::read(path).unwrap_or_default());
        let record = record.ok().filter(|record| record.mount_point == mount_point);
        record.unwrap_or_else(|| Self {
            mount_point: mount_point.to_owned(),
            ..Self::default()
        })
    }

    /// Replaces the file by a rename, so that a crash cannot leave half a record.
    pub(crate) fn save(&self, path: &Path) -> io::Result<()> {
        let new = path.with_extension("new");
        let mut private = std::fs::DirBuilder::new();
        private
            .recursive(true)
            .mode(0o700)
            .create(path.parent().unwrap_or(path))?;
        #[expect(clippy::disallowed_methods, reason = "the file ends with the boot")]
        std::fs::write(&new, serde_json::to_vec(self)?)?;
        std::fs::rename(new, path)
    }

    /// The names of the applications that have ended with a mount.
    pub(crate) fn down(&self) -> impl Iterator<Item = &String> {
        self.casualties
            .keys()
            .chain(self.killed.values().map(|killed| &killed.name))
    }

    /// Adds the mount with this device, unless the record has it, and forgets the mounts that have vanished.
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
    fn each_node_has_its_own_record() {
        let (directory, point) = (tempfile::tempdir().unwrap(), Path::new("/mnt/cluster"));
        let record = MountRecord {
            mount_point: point.into(),
            served_ms: Some(7),
            ..MountRecord::default()
        };
        record
            .save(&MountRecord::path(directory.path(), "pi-1", point))
            .unwrap();
        let load =
            |node_name| MountRecord::load(&MountRecord::path(directory.path(), node_name, point), point);
        assert_eq!(load("pi-1"), record);
        assert_eq!(load("pi-2").served_ms, None);
    }
}
