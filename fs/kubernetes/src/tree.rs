//! Opens paths in Bramble's mounted filesystem ("the tree") for the Kubernetes service.
//!
//! While the filesystem is not mounted, its mount point is an ordinary directory of the machine. A pod that
//! got a path in there would write to one node only, without noticing. So each function opens the mount
//! point, checks that the descriptor belongs to Bramble, and resolves all else relative to it.
//!
//! These functions block for as long as the cluster has no quorum, so async callers wrap them in
//! `off_thread`.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{FlockOperation, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::mount_table;

pub const MOUNT_TYPE: &str = "fuse.bramble";
/// The flags with which to open a directory.
pub const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// The nodes keep their shared files here. Backups leave it out.
const SHARED_DIRECTORY: &str = ".bramble";

/// Runs `work` on a thread of its own, so that a call that waits in the mount does not stop the service's
/// only async thread.
pub async fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// Opens the mount point. Fails unless the kernel's mount table shows that its device is a mount of Bramble.
fn open_root(mount: &Path) -> io::Result<OwnedFd> {
    let root = rustix::fs::open(mount, DIRECTORY, Mode::empty())?;
    let device = rustix::fs::fstat(&root)?.st_dev;
    let table = mount_table::read_own()?;
    if mount_table::entries(&table)
        .any(|entry| entry.kind == MOUNT_TYPE && entry.device_number() == Some(device))
    {
        return Ok(root);
    }
    Err(io::Error::other(
        "the filesystem is not mounted: `bramble status` says why",
    ))
}

/// Opens the directory `path`, relative to the mount point. Follows no symbolic link, because a container
/// could have planted it, and enters no other mount.
pub fn open_directory(mount: &Path, path: &str) -> io::Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    Ok(rustix::fs::openat2(
        open_root(mount)?,
        path,
        DIRECTORY,
        Mode::empty(),
        resolve,
    )?)
}

/// Takes the lock that lets one node at a time create and delete the volumes of Kubernetes's claims. It is a
/// `flock`, which Bramble enforces across nodes, and ends when the result is dropped. Does not wait: `None`
/// if another node has it.
pub fn lock_claims(mount: &Path) -> io::Result<Option<OwnedFd>> {
    match rustix::fs::mkdirat(open_root(mount)?, SHARED_DIRECTORY, Mode::RWXU) {
        Err(Errno::EXIST) => {}
        made => made?,
    }

    let flags = OFlags::RDONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = open_directory(mount, SHARED_DIRECTORY)?;
    let file = rustix::fs::openat(directory, "kubernetes-lock", flags, Mode::RUSR)?;

    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => Ok(None),
        locked => Ok(locked.map(|()| Some(file))?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bare_directory_is_never_opened() {
        let bare = tempfile::tempdir().unwrap();
        std::fs::create_dir(bare.path().join("db")).unwrap();
        let error = open_directory(bare.path(), "db").unwrap_err();
        assert!(error.to_string().contains("not mounted"), "{error}");
        assert!(lock_claims(bare.path()).is_err() && !bare.path().join(SHARED_DIRECTORY).exists());
    }
}
