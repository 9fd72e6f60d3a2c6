//! Finds two facts about file locks in /proc and in fusectl, the kernel's filesystem with the counters of
//! FUSE connections, because the kernel reports them late or never.
//!
//! **A lock whose file is closed.** The lock of an open file, as from flock, ends with the request RELEASE.
//! `close` does not wait for that request, and the kernel queues it behind mapped pages and read-ahead. So
//! the next lock request can overtake it, and would be refused although the holder has closed the file.
//! Before such a refusal, [`KernelLocks::await_release`] therefore waits while a RELEASE may be on the way.
//! It only delays a request, for at most 5 seconds, and never ends a lock.
//!
//! **A lock of a directory.** The kernel grants flock on a directory by itself, without any request. A task
//! finds these locks in `/proc/locks`, so that `status` can warn if applications on two nodes have locked the
//! same directory.

use std::fs;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bramble_base::mount::mount_point;
use bramble_base::task;
use bramble_posix::{DirectoryLock, FsError, LockRequest, Vfs};
use raftstore::meta::Ino;
use rustix::fs::{major, minor};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use tokio::task::{JoinHandle, spawn_blocking};

use super::descriptors::descriptors_of;

const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// If the kernel holds no requests back, the daemon reads a RELEASE within this many checks.
const SHORT_QUEUE_CHECKS_MAX: u32 = 30;
/// The number of checks for a daemon without root, which cannot see the kernel's queue.
const UNKNOWN_QUEUE_CHECKS_MAX: u32 = 300;

pub(super) struct KernelLocks {
    vfs: Arc<Vfs>,
    mount: Arc<MountDevice>,
    directory_watch: JoinHandle<()>,
}

impl KernelLocks {
    /// For the filesystem that is, or will be, mounted at `path`. Needs a tokio context.
    pub(super) fn new(vfs: Arc<Vfs>, path: &Path) -> Arc<Self> {
        let mount = Arc::new(MountDevice {
            path: path.to_owned(),
            numbers: OnceLock::new(),
            fusectl: OnceLock::new(),
        });
        let watched = vfs.clone();
        let scanned = mount.clone();

        let scan = move || {
            let mount = scanned.clone();
            async {
                spawn_blocking(move || mount.flocks())
                    .await
                    .ok()
                    .flatten()
                    .unwrap_or_default()
            }
        };

        let directory_watch = task::spawn(async move { watched.watch_directory_locks(scan).await });
        Arc::new(Self {
            vfs,
            mount,
            directory_watch,
        })
    }

    /// Waits while a lock of this node blocks `request`, and its RELEASE may be on the way. This never ends a
    /// lock, because another process may have inherited the file.
    pub(super) async fn await_release(&self, request: &LockRequest, thread: u32) -> Result<(), FsError> {
        if self.vfs.closing_blocker(request)?.is_none() {
            return Ok(());
        }

        let waited = tokio::time::timeout(RELEASE_TIMEOUT, self.poll_release(request, thread));
        waited.await.unwrap_or(Ok(()))
    }

    /// Returns when the blocking lock has ended, or when no RELEASE of it can be expected any more.
    async fn poll_release(&self, request: &LockRequest, thread: u32) -> Result<(), FsError> {
        let ino = request.ino;
        // The lock owner whose descriptors have been searched already, and found closed.
        let mut closed_owner = None;
        let mut checks = 0;
        while let Some(blocker) = self.vfs.closing_blocker(request)? {
            // How many checks are enough. `None` means that the count begins again: the holder's locks are
            // being changed, or the kernel has so many requests that it may hold the RELEASE back.
            let checks_max = match (
                self.mount.counter("waiting"),
                self.mount.counter("max_background"),
            ) {
                // The only unanswered request is the caller's, so no RELEASE is on the way.
                (Some(..=1), _) => break,
                _ if self.vfs.is_changing_locks(ino, blocker.owner) => None,
                (Some(waiting), Some(limit)) => (waiting <= limit).then_some(SHORT_QUEUE_CHECKS_MAX),
                _ => Some(UNKNOWN_QUEUE_CHECKS_MAX),
            };

            match checks_max {
                Some(checks_max) if checks >= checks_max => break,
                Some(_) => checks += 1,
                None => checks = 0,
            }

            // If the holder still has the file open, its lock is real. The search runs once for each lock
            // owner. If it fails, the lock counts as real too.
            if closed_owner.replace(blocker.owner) != Some(blocker.owner)
                && spawn_blocking(move || has_open(blocker.pid, ino, thread))
                    .await
                    .unwrap_or(true)
            {
                break;
            }

            tokio::time::sleep(RELEASE_CHECK_INTERVAL).await;
        }
        Ok(())
    }
}

impl Drop for KernelLocks {
    fn drop(&mut self) {
        self.directory_watch.abort();
    }
}

/// Whether the process has a descriptor of the file, besides the one through which `thread` asks for a lock.
fn has_open(pid: u32, ino: Ino, thread: u32) -> bool {
    let is_caller = Path::new(&format!("/proc/{pid}/task/{thread}")).exists();
    descriptors_of(pid)
        .filter(|open| open.ino == ino)
        .nth(is_caller.into())
        .is_some()
}

/// The device number of the mount, by which `/proc/locks` and fusectl name it.
struct MountDevice {
    path: PathBuf,
    /// Major and minor. They exist only after the mount.
    numbers: OnceLock<(u32, u32)>,
    fusectl: OnceLock<Option<OwnedFd>>,
}

impl MountDevice {
    fn numbers(&self) -> Option<(u32, u32)> {
        self.numbers.get().copied().or_else(|| {
            let device = mount_point::device(&self.path).ok()??;
            Some(*self.numbers.get_or_init(|| (major(device), minor(device))))
        })
    }

    /// Reads a number about this mount's FUSE connection from fusectl: `waiting` is the number of its
    /// unanswered requests, and beyond `max_background` the kernel holds background requests back.
    fn counter(&self, name: &str) -> Option<u32> {
        let (_, minor) = self.numbers()?;
        let fusectl = self
            .fusectl
            .get_or_init(|| open_fusectl().ok())
            .as_ref()?
            .as_raw_fd();
        fs::read_to_string(format!("/proc/self/fd/{fusectl}/{minor}/{name}"))
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    /// The flocks that the kernel itself has granted on this mount.
    fn flocks(&self) -> Option<Vec<DirectoryLock>> {
        Some(parse_flocks(
            &fs::read_to_string("/proc/locks").ok()?,
            self.numbers()?,
        ))
    }
}

/// Opens fusectl, the filesystem with the counters of FUSE connections. Not every machine mounts it, so this
/// makes a mount that is attached nowhere.
fn open_fusectl() -> rustix::io::Result<OwnedFd> {
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::MOUNT_ATTR_RDONLY,
    )
}

/// Finds the granted flocks of a device in `/proc/locks`. Their lines look like
/// `1: FLOCK ADVISORY WRITE 70 00:2f:11 0 EOF`, with the inode after the device. The line of a waiter has one
/// more field, and does not match.
fn parse_flocks(table: &str, (major, minor): (u32, u32)) -> Vec<DirectoryLock> {
    let device = format!("{major:02x}:{minor:02x}:");
    let parse = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "FLOCK", _, access, _, file, ..] => Some(DirectoryLock {
            ino: file.strip_prefix(&device)?.parse().ok()?,
            exclusive: access == "WRITE",
        }),
        _ => None,
    };
    table.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_granted_flocks_of_the_mount_count() {
        let table = "1: FLOCK  ADVISORY  WRITE 70 00:2f:11 0 EOF\n\
                     2: FLOCK  ADVISORY  READ 71 00:2f:12 0 EOF\n\
                     2: -> FLOCK  ADVISORY  WRITE 72 00:2f:12 0 EOF\n\
                     3: POSIX  ADVISORY  READ 73 00:2f:13 0 EOF\n\
                     4: FLOCK  ADVISORY  WRITE 74 00:2f0:14 0 EOF\n";
        let expected = [(11, true), (12, false)].map(|(ino, exclusive)| DirectoryLock { ino, exclusive });
        assert_eq!(parse_flocks(table, (0, 47)), expected);
    }
}
