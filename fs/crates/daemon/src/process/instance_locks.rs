//! Keeps a second `bramble run` away from a store and a mount point, also between two daemons.
//!
//! A store has its own lock file, but that lock ends with the daemon. Before the next daemon starts, another
//! `bramble run` could take the store or the mount point, although the old mount still waits there.
//!
//! The locks here belong to an open file description (`F_OFD_SETLK`), not to a process. systemd or the parent
//! process [keeps](super::fd_store) its descriptor, so they last from one daemon to the next, which inherits
//! them. Each lock is one byte of one shared, empty file, at an offset that is a hash of what it protects. So
//! there are no lock files to remove.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use bramble_base::mount::mount_point::MountPointError;
use bramble_data_dir::files;
use bramble_data_dir::layout::StoreError;
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_data_dir::token::hash_secret;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use raftstore::disk::RealDisk;
use rustix::fs::{Mode, OFlags};

/// A lock is tried for a second, because a daemon that was just killed keeps its locks for a moment.
const ATTEMPTS_MAX: u32 = 20;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(50);

/// Opens the file of the locks. It is in `/run/bramble`, beside the store's directory `memory`.
pub fn open(memory: &MemoryDir) -> io::Result<OwnedFd> {
    let dir = memory.copies().root().parent().ok_or(io::ErrorKind::NotFound)?;
    files::create_private_dir(&RealDisk, dir)?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::CLOEXEC;
    Ok(rustix::fs::open(
        dir.join("daemons.lock"),
        flags,
        Mode::RUSR | Mode::WUSR,
    )?)
}

pub fn lock_store(file: impl AsFd, memory: &MemoryDir) -> Result<(), StoreError> {
    if lock(file, &format!("store {}", memory.copies().root().display())) {
        Ok(())
    } else {
        Err(StoreError::Locked(memory.device_store().root().to_owned()))
    }
}

pub(crate) fn lock_mount_point(file: impl AsFd, mount: &Path) -> Result<(), MountPointError> {
    // In another mount namespace, the same path is another mount point.
    let namespace = std::fs::metadata("/proc/self/ns/mnt").map_or(0, |namespace| namespace.ino());
    // Without `.` and surplus slashes, so that each spelling of the path gives the same lock.
    let path: std::path::PathBuf = mount.components().collect();

    if lock(file, &format!("mount {namespace} {}", path.display())) {
        Ok(())
    } else {
        Err(MountPointError::Taken(path))
    }
}

/// Locks the byte for `name`. Returns false only if another `bramble run` has that lock. After any other
/// error, the daemon goes on without it.
fn lock(file: impl AsFd, name: &str) -> bool {
    // Seven bytes of the hash, so that the offset is never negative.
    let [a, b, c, d, e, f, g, ..] = hash_secret(name);
    let byte = libc::flock {
        l_type: libc::c_short::try_from(libc::F_WRLCK).unwrap_or_default(),
        l_whence: 0,
        l_start: i64::from_le_bytes([a, b, c, d, e, f, g, 0]),
        l_len: 1,
        l_pid: 0,
    };

    for _ in 0..ATTEMPTS_MAX {
        if fcntl(&file, FcntlArg::F_OFD_SETLK(&byte)) != Err(Errno::EAGAIN) {
            return true;
        }
        std::thread::sleep(ATTEMPT_INTERVAL);
    }
    false
}
