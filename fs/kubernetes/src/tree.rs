//! Opens paths in Bramble's mount, and never those of the directory below it. All functions block.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{FlockOperation, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::mount_table;

pub const MOUNT_TYPE: &str = "fuse.bramble";
pub const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// The nodes keep their shared files here. Backups leave it out.
const SHARED_DIRECTORY: &str = ".bramble";

/// Runs `work` on a thread of its own. Without a quorum, each call in the mount waits.
pub async fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

fn open_root(mount: &Path) -> io::Result<OwnedFd> {
    let root = rustix::fs::open(mount, DIRECTORY, Mode::empty())?;
    let (device, table) = (rustix::fs::fstat(&root)?.st_dev, mount_table::read_own()?);
    if mount_table::entries(&table)
        .any(|entry| entry.kind == MOUNT_TYPE && entry.device_number() == Some(device))
    {
        return Ok(root);
    }
    Err(io::Error::other(
        "the filesystem is not mounted: `bramble status` says why",
    ))
}

/// Follows no link, because a container could have planted it.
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

/// Keeps all other nodes from serving claims, until the result is dropped. `None` if one of them does that now.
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
