//! Opens and lists the files of a directory tree, without following any symbolic link.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use raftstore::clock::Timestamp;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, Statx, StatxFlags, StatxTimestamp};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::error::{ImportError, ImportResult, unless_vanished};
use super::{parallel, vanished};

/// An import has three listings in memory.
pub(super) const NAMES_MAX: usize = 500_000;

/// All names of a tree, relative to its root. The root is the empty path. A directory precedes its contents.
pub(super) type TreeListing = BTreeMap<PathBuf, FileStamp>;

/// What stat(2) says about a file, without the time of access.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileStamp {
    pub(super) ino: u64,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) links: u32,
    /// The numbers of a device file.
    pub(super) rdev: u64,
    pub(super) size_bytes: u64,
    /// GlusterFS changes no time when a program punches a hole. It changes only this.
    pub(super) stored_bytes: u64,
    pub(super) mtime: Timestamp,
    pub(super) ctime: Timestamp,
}

impl FileStamp {
    pub(super) fn of(stat: &Statx) -> Self {
        let time = |time: StatxTimestamp| Timestamp {
            sec: time.tv_sec,
            nsec: time.tv_nsec,
        };
        let mut stamp = Self {
            ino: stat.stx_ino,
            mode: stat.stx_mode.into(),
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            mtime: time(stat.stx_mtime),
            ctime: time(stat.stx_ctime),
            ..Self::default()
        };
        // The fields that stay zero differ between filesystems, and between the bricks of GlusterFS.
        match stamp.kind() {
            FileType::Directory => return stamp,
            FileType::RegularFile => {
                stamp.size_bytes = stat.stx_size;
                stamp.stored_bytes = stat.stx_blocks.saturating_mul(512);
            }
            FileType::Symlink => stamp.mode |= 0o777,
            FileType::BlockDevice | FileType::CharacterDevice => {
                stamp.rdev = rustix::fs::makedev(stat.stx_rdev_major, stat.stx_rdev_minor);
            }
            _ => {}
        }
        stamp.links = stat.stx_nlink;
        stamp
    }

    pub(super) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    pub(super) fn is_dir(&self) -> bool {
        self.kind() == FileType::Directory
    }

    pub(super) fn is_file(&self) -> bool {
        self.kind() == FileType::RegularFile
    }

    /// Compares the fields that a copy has in common with its original.
    pub(super) fn looks_like(&self, other: &Self) -> bool {
        let visible = |it: &Self| (it.mode, it.uid, it.gid, it.rdev, it.size_bytes, it.mtime);
        visible(self) == visible(other)
    }
}

pub(super) fn stat_of(file: impl AsFd) -> rustix::io::Result<Statx> {
    rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)
}

pub(super) fn device_of(stat: &Statx) -> u64 {
    rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor)
}

/// A path of an open file, for calls that do not accept a descriptor with O_PATH. If the file is a symbolic link, the
/// path leads to the link itself.
pub(super) fn path_of(file: impl AsFd) -> String {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd())
}

/// Opens a regular file that is open with O_PATH. Opening it by name could open a device that has taken its place.
pub(super) fn open_for_reading(file: &OwnedFd) -> rustix::io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::CLOEXEC;
    rustix::fs::open(path_of(file), flags, Mode::empty()).map(File::from)
}

/// An open directory tree. Containers own its files and can replace any of them with a symbolic link, so no call
/// follows one.
pub(super) struct OpenTree {
    pub(super) root: OwnedFd,
    /// The name of the root in messages.
    pub(super) name: PathBuf,
}

impl OpenTree {
    /// The name of `path` in messages.
    pub(super) fn show(&self, path: &Path) -> PathBuf {
        self.name.join(path).components().collect()
    }

    pub(super) fn open(&self, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() {
            Path::new(".")
        } else {
            path
        };
        let mode = if flags.contains(OFlags::CREATE) { 0o600 } else { 0 };
        rustix::fs::openat2(
            &self.root,
            path,
            flags | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::from_raw_mode(mode),
            ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
        )
    }

    /// Returns the directory of `path`, and the name in it.
    pub(super) fn parent<'a>(&self, path: &'a Path) -> rustix::io::Result<(OwnedFd, &'a OsStr)> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        Ok((self.open(parent, OFlags::PATH | OFlags::DIRECTORY)?, name))
    }

    /// Opens the file that a listing has shown as `listed`, with O_PATH.
    pub(super) fn find(&self, path: &Path, listed: &FileStamp) -> ImportResult<(OwnedFd, Statx)> {
        let failed = |error| ImportError::reading(&self.show(path), error);
        let file = self.open(path, OFlags::PATH).map_err(failed)?;
        let stat = stat_of(&file).map_err(failed)?;
        let found = FileStamp::of(&stat);
        if (found.ino, found.kind()) != (listed.ino, listed.kind()) {
            return Err(ImportError::Vanished(self.show(path)));
        }
        Ok((file, stat))
    }

    /// Asks the filesystem for a stamp, also if the kernel has one in its cache.
    pub(super) fn present_stamp(&self, path: &Path) -> Option<FileStamp> {
        let (file, flags) = (
            self.open(path, OFlags::PATH).ok()?,
            AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC,
        );
        Some(FileStamp::of(
            &rustix::fs::statx(file, "", flags, StatxFlags::BASIC_STATS).ok()?,
        ))
    }

    /// Lists the tree. Enters a directory below the root only if `enters` is true for it.
    pub(super) fn list(&self, enters: impl Fn(&Path) -> bool) -> ImportResult<TreeListing> {
        let root = stat_of(&self.root).map_err(|error| ImportError::io("read", &self.name, error))?;
        let mut listing = TreeListing::from([(PathBuf::new(), FileStamp::of(&root))]);
        let (mut level, count) = (vec![PathBuf::new()], AtomicUsize::new(0));
        while !level.is_empty() {
            let found = parallel::map(&level, |dir| {
                unless_vanished(self.list_directory(dir, device_of(&root), &count))
            })?;
            let (mut next, mut missed) = (Vec::new(), Vec::new());
            for (dir, entries) in level.iter().zip(found) {
                let Some(entries) = entries else {
                    // An import must not take an unreadable tree for an empty one.
                    if dir.as_os_str().is_empty() {
                        return Err(ImportError::io("list", &self.name, Errno::NOENT));
                    }
                    listing.remove(dir);
                    missed.push(dir.clone());
                    continue;
                };
                for (name, stamp) in entries {
                    let path = dir.join(name);
                    let Some(stamp) = stamp else {
                        missed.push(path);
                        continue;
                    };
                    if stamp.is_dir() && enters(&path) {
                        next.push(path.clone());
                    }
                    listing.insert(path, stamp);
                }
            }
            vanished::confirm(self, missed)?;
            level = next;
        }
        Ok(listing)
    }

    /// A name has no stamp if it seems to have vanished.
    fn list_directory(
        &self,
        dir: &Path,
        device: u64,
        count: &AtomicUsize,
    ) -> ImportResult<Vec<(OsString, Option<FileStamp>)>> {
        let failed = |error| ImportError::reading(&self.show(dir), error);
        let opened = self.open(dir, OFlags::DIRECTORY | OFlags::NOATIME);
        let mut entries = Dir::new(opened.map_err(failed)?).map_err(failed)?;
        let mut found = Vec::new();
        while let Some(entry) = entries.read() {
            let entry = entry.map_err(failed)?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }
            let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
            let stat = rustix::fs::statx(
                entries.fd().map_err(failed)?,
                name,
                flags,
                StatxFlags::BASIC_STATS,
            )
            .map_err(|error| ImportError::reading(&self.show(&dir.join(name)), error));
            let Some(stat) = unless_vanished(stat)? else {
                found.push((name.to_owned(), None));
                continue;
            };
            let stamp = FileStamp::of(&stat);
            // Inode numbers identify hard links only within one filesystem.
            if stamp.is_dir() && device_of(&stat) != device {
                return Err(ImportError::OtherFilesystem(self.show(&dir.join(name))));
            }
            if count.fetch_add(1, Ordering::Relaxed) >= NAMES_MAX {
                return Err(ImportError::TooManyNames(self.name.clone()));
            }
            found.push((name.to_owned(), Some(stamp)));
        }
        Ok(found)
    }
}
