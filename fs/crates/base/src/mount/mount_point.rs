//! Checks and protects the directory on which Bramble is mounted, and ends mounts there.
//!
//! The danger is the bare directory below the mount. An application that sees it takes it for an empty
//! filesystem, and writes to the machine's own disk. Two things prevent that:
//!
//! - The bare directory is made immutable ([`set_immutable`]).
//! - A *dead* (or *stale*) mount is left in place. That is a mount whose FUSE connection has ended, so that
//!   each call fails with ENOTCONN. A killed daemon leaves one, and so does [`abort`]. A starting daemon only
//!   [checks](check) it, and [removes](prepare) it right before it mounts again.
//!
//! A new mount replaces only a dead mount of Bramble, never another filesystem, or a mount whose daemon
//! answers. If no daemon answers within 5 seconds, [`check`] ends that mount's connection, which makes it a
//! dead one.
//!
//! A daemon must never wait for its own mount. So the functions that it calls while it serves the mount use
//! the kernel's table of mounts, and send no request to the filesystem. [`check_new`], [`check`] and
//! [`prepare`] do access the path, to learn whether a daemon answers there.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{CWD, IFlags, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, OpenTreeFlags};

use super::ALIVE_XATTR;
use super::mount_table::{self, mounted_on};

const FUSE_DEVICE: &str = "/dev/fuse";
/// The type of Bramble's mounts in mountinfo.
pub const MOUNT_TYPE: &str = "fuse.bramble";

/// How long the threads of a running daemon may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a directory cannot be used as the mount point.
#[derive(Debug, thiserror::Error)]
pub enum MountPointError {
    #[error("the mount point {0} does not exist: create it with `mkdir -p {0}`")]
    Missing(PathBuf),
    #[error("the mount point {0} is not a directory: choose one with --mount")]
    NotDirectory(PathBuf),
    #[error("{0} is busy: a {1} filesystem is mounted there. Unmount it, or choose another directory")]
    Busy(PathBuf, String),
    #[error(
        "{0} is busy: another bramble daemon has mounted it, or is about to. Stop that one, or choose another directory"
    )]
    Taken(PathBuf),
    #[error(
        "the mount point {0} is not empty: the mount would hide its files. Move them away, or choose another directory"
    )]
    NotEmpty(PathBuf),
    #[error("{0} is still mounted by a daemon that was killed: unmount it with `umount -l {0}`")]
    Stale(PathBuf),
    #[error(
        "there is no {FUSE_DEVICE}: load the kernel's FUSE module with `modprobe fuse` (in a container, pass the device on)"
    )]
    NoFuse,
    #[error(transparent)]
    OldKernel(#[from] crate::kernel::OldKernel),
    #[error("only root can mount the filesystem: run the command with sudo")]
    NotRoot,
    #[error("cannot use the mount point {0}: {1}")]
    Io(PathBuf, io::Error),
}

/// What is at a mount point. `Dead` is a mount whose FUSE connection has ended, of Bramble or of another
/// filesystem.
#[derive(Debug, PartialEq, Eq)]
enum MountPointState {
    Directory { empty: bool },
    Dead,
}

/// Fails if this process may not mount, or the kernel is too old.
pub fn check_privileges() -> Result<(), MountPointError> {
    if !rustix::process::geteuid().is_root() {
        return Err(MountPointError::NotRoot);
    }
    if !Path::new(FUSE_DEVICE).exists() {
        return Err(MountPointError::NoFuse);
    }
    Ok(crate::kernel::check()?)
}

/// For `init` and `join`: the mount point must be an empty directory, or a dead mount of Bramble.
pub fn check_new(path: &Path) -> Result<(), MountPointError> {
    match examine(path)? {
        // A removed node leaves its dead mount, which keeps applications off the bare directory. The new daemon replaces it.
        MountPointState::Dead if is_mounted(path)? => Ok(()),
        // The dead mount is not Bramble's, so the administrator must remove it.
        MountPointState::Dead => Err(MountPointError::Stale(path.to_owned())),
        MountPointState::Directory { .. } if let Some(what) = mounted(path)? => {
            Err(MountPointError::Busy(path.to_owned(), what))
        }
        MountPointState::Directory { empty: false } => Err(MountPointError::NotEmpty(path.to_owned())),
        MountPointState::Directory { empty: true } => Ok(()),
    }
}

/// Whether the mount of a killed daemon is still there.
fn is_dead_mount(path: &Path) -> Result<bool, MountPointError> {
    Ok(mounted(path)?.is_some_and(|kind| kind == MOUNT_TYPE) && examine(path)? == MountPointState::Dead)
}

/// Ends the mount of a killed daemon if calls there hang, and do not fail. That happens if the daemon's
/// process for notifications still waits in the kernel, and so keeps the connection open: see
/// `notify_process` in `bramble-fuse`. The test is a request that a running daemon answers at once, even if
/// it cannot reach a majority of the nodes (a *quorum*).
fn end_hanging_mount(path: &Path) -> Result<(), MountPointError> {
    if !is_mounted(path)? {
        return Ok(());
    }

    // The request can hang, so it gets a thread of its own.
    let (answered, answer) = std::sync::mpsc::channel();
    let mount = path.to_owned();
    let ask = move || {
        let _ = rustix::fs::getxattr(&mount, ALIVE_XATTR, &mut [0_u8; 16][..]);
        let _ = answered.send(());
    };
    std::thread::Builder::new()
        .name("ask-mount".into())
        .spawn(ask)
        .map_err(|error| MountPointError::Io(path.to_owned(), error))?;

    if answer.recv_timeout(ANSWER_TIMEOUT).is_err() {
        tracing::warn!(mount = %path.display(), "ending the hanging mount of a killed daemon");
        // The unmount itself fails if applications use the mount. It has ended the connection even then.
        let _ = rustix::mount::unmount(path, rustix::mount::UnmountFlags::FORCE);
    }
    Ok(())
}

/// For `run`, before it waits for the cluster: checks that [`prepare`] will succeed. The mount of a killed
/// daemon stays until then. While it is there, applications get errors, and do not write to the machine's own
/// disk.
pub fn check(path: &Path) -> Result<(), MountPointError> {
    end_hanging_mount(path)?;
    if is_dead_mount(path)? {
        Ok(())
    } else {
        prepare(path).map(drop)
    }
}

/// Right before a mount: removes the mount of a killed daemon, but no other mount. Returns the absolute path.
pub fn prepare(path: &Path) -> Result<PathBuf, MountPointError> {
    if is_dead_mount(path)? {
        tracing::warn!(mount = %path.display(), "removing the stale mount of a killed daemon");
        detach(path)?;
    }

    if let Some(what) = mounted(path)? {
        return Err(MountPointError::Busy(path.to_owned(), what));
    }

    match examine(path)? {
        MountPointState::Dead => Err(MountPointError::Stale(path.to_owned())),
        MountPointState::Directory { empty } => {
            if !empty {
                tracing::warn!(mount = %path.display(), "the mount point is not empty; the mount hides its files");
            }
            path.canonicalize()
                .map_err(|error| MountPointError::Io(path.to_owned(), error))
        }
    }
}

/// Sets or clears the flag of `chattr +i` on the local directory `path`, also below a mount. With the flag, not even
/// root can create files there or remove the directory.
pub fn set_immutable(path: &Path, is_immutable: bool) -> io::Result<()> {
    let dir = open_local_directory(path)?;
    let mut flags = rustix::fs::ioctl_getflags(&dir)?;
    if flags.contains(IFlags::IMMUTABLE) != is_immutable {
        flags.toggle(IFlags::IMMUTABLE);
        rustix::fs::ioctl_setflags(&dir, flags)?;
    }
    Ok(())
}

/// Opens the directory `path` of the machine's own filesystem, even while a mount hides it.
fn open_local_directory(path: &Path) -> io::Result<OwnedFd> {
    let (parent, name) = path
        .parent()
        .zip(path.file_name())
        .ok_or(io::ErrorKind::InvalidInput)?;

    // A copy of the parent's mount has none of the mounts below it. `NOFOLLOW` is needed because a symbolic
    // link could lead back into one of them.
    let copy = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let parent = rustix::mount::open_tree(CWD, parent, copy)?;
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(&parent, name, flags, Mode::empty())?)
}

/// Whether the kernel has ended this FUSE connection. It does so when the last copy of the mount is gone, or on request.
pub fn has_ended(connection: impl AsFd) -> bool {
    // Without any events to wait for, only an error counts.
    let mut polled = [PollFd::new(connection.as_fd(), PollFlags::empty())];
    poll(&mut polled, PollTimeout::ZERO) == Ok(1)
}

/// Sets or clears `nosuid` and `nodev` on the Bramble mount on `path`. Sends no request to the filesystem.
pub fn set_restrictions(path: &Path, nosuid: bool, nodev: bool) -> io::Result<()> {
    let table = mount_table::read_own()?;
    let mount = mounted_on(&table, path)
        .last()
        .filter(|mount| mount.kind == MOUNT_TYPE);
    let options = mount.ok_or(io::ErrorKind::NotFound)?.mount_options;

    // A remount clears each of these flags unless it names the flag. So begin with the present ones.
    let flags = options.split(',').map(|option| match option {
        "nosuid" => MountFlags::NOSUID,
        "nodev" => MountFlags::NODEV,
        "noexec" => MountFlags::NOEXEC,
        "nosymfollow" => MountFlags::NOSYMFOLLOW,
        "ro" => MountFlags::RDONLY,
        _ => MountFlags::empty(),
    });
    let present: MountFlags = flags.collect();

    let mut wanted = present;
    wanted.set(MountFlags::NOSUID, nosuid);
    wanted.set(MountFlags::NODEV, nodev);
    if wanted != present {
        rustix::mount::mount_remount(path, wanted | MountFlags::BIND, "")?;
        tracing::warn!(
            nosuid,
            nodev,
            "changed the mount options; running containers keep the old ones until they restart"
        );
    }
    Ok(())
}

/// The result of [`unmount_unused`].
pub enum UnmountAttempt {
    Unmounted,
    InUse,
    /// Someone else has unmounted it before.
    NotMounted,
}

/// Unmounts the Bramble mount on `path` if no application uses it.
pub fn unmount_unused(path: &Path) -> UnmountAttempt {
    if !mounted(path).is_ok_and(|kind| kind.is_some_and(|kind| kind == MOUNT_TYPE)) {
        return UnmountAttempt::NotMounted;
    }

    match rustix::mount::unmount(path, rustix::mount::UnmountFlags::empty()) {
        Ok(()) => UnmountAttempt::Unmounted,
        Err(Errno::INVAL) => UnmountAttempt::NotMounted,
        Err(_) => UnmountAttempt::InUse,
    }
}

/// Makes all calls fail on the Bramble mount on `path`, also on its copies in containers. The dead mount
/// stays, so that no application takes the empty directory below it for the filesystem.
pub fn abort(path: &Path) -> io::Result<()> {
    find_device(&mount_table::read_own()?, path).ok_or(io::ErrorKind::NotFound)?;

    // A forced unmount first aborts the FUSE connection (`fuse_umount_begin`), and then fails if the mount is
    // busy. This descriptor keeps it busy. Opening it with `O_PATH` sends no request.
    let _root = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    match rustix::mount::unmount(path, rustix::mount::UnmountFlags::FORCE) {
        Ok(()) | Err(Errno::BUSY) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Unmounts lazily: the mount point is free at once. Files that are still open there fail once the FUSE
/// connection has ended.
pub fn detach(path: &Path) -> Result<(), MountPointError> {
    rustix::mount::unmount(path, rustix::mount::UnmountFlags::DETACH)
        .map_err(|error| MountPointError::Io(path.to_owned(), error.into()))
}

/// Sets how far the kernel reads ahead in a file that is read sequentially. Its default is smaller than a
/// chunk, the unit in which Bramble stores file data. This must not access the mounted filesystem, which may
/// have to wait for a quorum.
pub fn set_read_ahead(path: &Path, bytes: u64) -> io::Result<()> {
    let table = mount_table::read_own()?;
    let device = find_device_numbers(&table, path).ok_or(io::ErrorKind::NotFound)?;
    #[expect(clippy::disallowed_methods, reason = "a setting of the kernel")]
    std::fs::write(
        format!("/sys/class/bdi/{device}/read_ahead_kb"),
        (bytes >> 10).to_string(),
    )
}

/// Finds out what `path` is, by accessing it.
fn examine(path: &Path) -> Result<MountPointState, MountPointError> {
    // `Ok(None)` is no directory, and `Ok(Some(true))` an empty one. Only the listing shows whether a daemon
    // answers: the kernel may still have the attributes from a daemon that was just killed.
    let listed = std::fs::metadata(path).and_then(|data| {
        if data.is_dir() {
            let first = std::fs::read_dir(path)?.next().transpose()?;
            return Ok(Some(first.is_none()));
        }
        Ok(None)
    });

    match listed {
        Ok(Some(empty)) => Ok(MountPointState::Directory { empty }),
        Ok(None) => Err(MountPointError::NotDirectory(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(MountPointError::Missing(path.to_owned()))
        }
        Err(error) => match error.raw_os_error().map(Errno::from_raw_os_error) {
            Some(Errno::NOTCONN | Errno::CONNABORTED) => Ok(MountPointState::Dead),
            _ => Err(MountPointError::Io(path.to_owned(), error)),
        },
    }
}

/// The kernel's list of mounts. An error names `path`, for which the caller reads it.
fn read_mounts(path: &Path) -> Result<String, MountPointError> {
    mount_table::read_own().map_err(|error| MountPointError::Io(path.to_owned(), error))
}

/// Returns the filesystem type of the topmost mount on `path`.
pub fn mounted(path: &Path) -> Result<Option<String>, MountPointError> {
    Ok(find_mount(&read_mounts(path)?, path))
}

/// Whether a Bramble filesystem is mounted on `path`, possibly under another mount.
pub fn is_mounted(path: &Path) -> Result<bool, MountPointError> {
    Ok(has_mount(&read_mounts(path)?, path))
}

/// The mount point of a later mount that hides the Bramble mount on `path`. `table` is the text of a mountinfo file.
#[must_use]
pub fn find_cover(table: &str, path: &Path) -> Option<String> {
    let own = mounted_on(table, path).find(|mount| mount.kind == MOUNT_TYPE)?;
    let last = mount_table::entries(table)
        .filter(|mount| path.starts_with(mount.point()))
        .last()?;

    // A bind mount of the filesystem on itself hides nothing.
    let is_same = (last.device, last.root(), last.point()) == (own.device, own.root(), own.point());
    (!is_same).then(|| last.point())
}

fn has_mount(table: &str, path: &Path) -> bool {
    mounted_on(table, path).any(|mount| mount.kind == MOUNT_TYPE)
}

/// Returns the device (`st_dev`) of the Bramble mount on `path`. Reads only the kernel's mount table, so it
/// never waits for the daemon.
pub fn device(path: &Path) -> Result<Option<u64>, MountPointError> {
    Ok(find_device(&read_mounts(path)?, path))
}

/// The filesystem type of the topmost mount on `path`, in the text of a mountinfo file.
fn find_mount(table: &str, path: &Path) -> Option<String> {
    Some(mounted_on(table, path).last()?.kind.to_owned())
}

/// The device of the topmost mount on `path`, if it is a Bramble mount.
fn find_device(table: &str, path: &Path) -> Option<u64> {
    let topmost = mounted_on(table, path).last()?;
    if topmost.kind != MOUNT_TYPE {
        return None;
    }
    topmost.device_number()
}

/// The device of the topmost mount on `path`, as sysfs writes it: `0:42`.
fn find_device_numbers<'a>(table: &'a str, path: &Path) -> Option<&'a str> {
    Some(mounted_on(table, path).last()?.device)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_mount_with_other_files_is_a_cover() {
        let own = "1 0 8:1 / / rw - ext4 sda rw\n2 1 0:42 / /mnt/cluster rw - fuse.bramble bramble rw";
        for (later, cover) in [
            ("8:1 /old /mnt/cluster", Some("/mnt/cluster")),
            ("0:9 / /mnt", Some("/mnt")),
            ("0:42 /html /mnt/cluster", Some("/mnt/cluster")),
            ("0:42 / /mnt/cluster", None),
            ("0:9 / /mnt/cluster/cache", None),
        ] {
            let table = format!("{own}\n3 2 {later} rw - any any rw");
            assert_eq!(
                find_cover(&table, Path::new("/mnt/cluster")).as_deref(),
                cover,
                "{later}"
            );
        }
    }

    #[test]
    fn the_mount_table_is_understood() {
        let table = "22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
                     36 22 0:42 / /mnt/my\\040cluster rw - fuse.bramble bramble rw\n\
                     37 22 0:43 / /mnt/two rw - tmpfs tmpfs rw\n\
                     38 37 0:44 / /mnt/two rw - fuse.bramble bramble rw\n";
        assert_eq!(
            find_mount(table, Path::new("/mnt/my cluster")).as_deref(),
            Some("fuse.bramble")
        );
        assert_eq!(
            find_mount(table, Path::new("/mnt/two")).as_deref(),
            Some("fuse.bramble")
        );
        assert_eq!(find_mount(table, Path::new("/")).as_deref(), Some("ext4"));
        assert_eq!(find_mount(table, Path::new("/mnt")), None);
        assert!(has_mount(table, Path::new("/mnt/two")));
        assert!(!has_mount(table, Path::new("/")));
        let covered = format!("{table}39 38 0:45 / /mnt/two rw - tmpfs tmpfs rw\n");
        assert!(has_mount(&covered, Path::new("/mnt/two")));
        assert_eq!(
            find_device(table, Path::new("/mnt/two")),
            Some(rustix::fs::makedev(0, 44))
        );
        assert_eq!(find_device(table, Path::new("/")), None, "not a mount of ours");
        assert_eq!(find_device("garbage", Path::new("/mnt/two")), None);
        assert_eq!(
            find_device_numbers(table, Path::new("/mnt/my cluster")),
            Some("0:42")
        );
    }

    #[test]
    fn mount_points_are_checked() {
        let dir = tempfile::tempdir().unwrap();
        assert!(check_new(dir.path()).is_ok());
        assert!(matches!(
            check_new(&dir.path().join("none")),
            Err(MountPointError::Missing(_))
        ));
        let file = dir.path().join("file");
        tempfile::NamedTempFile::new_in(&dir)
            .unwrap()
            .persist(&file)
            .unwrap();
        assert!(matches!(check_new(&file), Err(MountPointError::NotDirectory(_))));
        assert!(matches!(check_new(dir.path()), Err(MountPointError::NotEmpty(_))));
        assert!(
            prepare(dir.path()).is_ok(),
            "a daemon that starts again only warns"
        );
        assert!(matches!(
            check_new(Path::new("/proc")),
            Err(MountPointError::Busy(..))
        ));
    }
}
