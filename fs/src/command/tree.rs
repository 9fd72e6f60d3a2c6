//! Opens the mounted filesystem for commands that work through the mount, and takes cluster-wide locks for
//! them.
//!
//! Such commands keep their lock files and temporary files in the directory `.bramble` in the filesystem's
//! root, which only root can enter. All nodes see the same files there.

use std::os::fd::OwnedFd;
use std::path::Path;

use anyhow::{Result, anyhow, bail};
use bramble_base::mount::mount_point;
use rustix::fs::{FlockOperation, Mode, OFlags};

use super::Explain as _;

/// Bramble's own directory, relative to the mount point.
pub(crate) const DIR: &str = ".bramble";
/// Type of a FUSE filesystem in statfs.
const FUSE_MAGIC: u64 = 0x6573_5546;

/// Opens the root of the filesystem. Fails if Bramble is not mounted at `mount`, because the caller would
/// then write into the local directory under the mount point.
pub(crate) fn open_root(mount: &Path) -> Result<OwnedFd> {
    let dir_flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = rustix::fs::open(mount, dir_flags, Mode::empty()).cannot("open", mount)?;

    let is_fuse =
        u64::try_from(rustix::fs::fstatfs(&root).cannot("examine", mount)?.f_type) == Ok(FUSE_MAGIC);
    let kind = mount_point::mounted(mount)?;
    if !is_fuse || kind.as_deref() != Some(mount_point::MOUNT_TYPE) {
        bail!("the filesystem is not mounted");
    }
    Ok(root)
}

/// Creates [`DIR`], unless it exists.
pub(crate) fn make_dir(root: &OwnedFd) -> rustix::io::Result<()> {
    match rustix::fs::mkdirat(root, DIR, Mode::from_raw_mode(0o700)) {
        Err(rustix::io::Errno::EXIST) => Ok(()),
        made => made,
    }
}

/// Opens the root of the filesystem, and makes sure that [`DIR`] exists.
pub(crate) fn open(mount: &Path) -> Result<OwnedFd> {
    let root = open_root(mount)?;
    make_dir(&root).cannot("create", mount.join(DIR))?;
    Ok(root)
}

/// Takes a lock that keeps any other command, on any node, from starting the same `work`. Fails at once if
/// another command has it. The lock is an flock of a file in [`DIR`], and ends when the result is dropped.
pub(crate) fn lock(mount: &Path, work: &str) -> Result<OwnedFd> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let path = format!("{DIR}/{work}-lock");
    let file = rustix::fs::openat(open(mount)?, &path, flags, Mode::from_raw_mode(0o600))
        .cannot("open", mount.join(&path))?;

    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(rustix::io::Errno::WOULDBLOCK) => Err(anyhow!("another {work} is under way: wait for its end")),
        locked => locked.map(|()| file).cannot("lock", mount.join(&path)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_mount_point() {
        let error = lock(Path::new("/nonexistent/cluster"), "undelete")
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("cannot open /nonexistent/cluster: No such file"),
            "{error}"
        );
    }
}
