//! Lists a directory tree for `bramble import`, with the *stamp* of each name: the part of stat's result that
//! shows whether a file has changed.
//!
//! The listing goes level by level, with several directories at once, and follows no symbolic link.
//! Applications may change the tree meanwhile, so names can vanish. But the import removes the copy of each
//! name that a listing of the source lacks. So a listing leaves a name out only after `vanished::confirm` has
//! checked that it was not merely unreadable.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use bramble_base::tree::{OpenTree, path_of, stat_of};
use raftstore::clock::Timestamp;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Statx, StatxFlags, StatxTimestamp};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::error::{ImportError, ImportResult, unless_vanished};
use super::{parallel, vanished};

/// Limit for one tree. An import has three such lists in memory: of the source, of the target, and its
/// record.
pub(super) const NAMES_MAX: usize = 500_000;

/// All names of a tree, relative to its root. The root is the empty path. A directory precedes its contents.
pub(super) type TreeListing = BTreeMap<PathBuf, FileStamp>;

/// What stat(2) says about a file, without the time of access. The ctime also reveals a change after which an
/// application has restored the size and the mtime. The import's record stores this struct.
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
    /// The allocated blocks, in bytes. When an application punches a hole, GlusterFS changes only this, and
    /// no time.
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
        // Some fields stay zero for some kinds of files, such as the size of a directory. They would differ
        // between filesystems, and between the servers of GlusterFS. The mode of a symbolic link is made
        // uniform.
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

pub(super) fn device_of(stat: &Statx) -> u64 {
    rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor)
}

/// Reopens an O_PATH descriptor of a regular file for reading. Opening the file by name again could open a
/// device that has taken its place.
pub(super) fn open_for_reading(file: &OwnedFd) -> rustix::io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::CLOEXEC;
    rustix::fs::open(path_of(file), flags, Mode::empty()).map(File::from)
}

/// Opens `path` with O_PATH. Fails with `Vanished` unless it still is the file that a listing has shown as
/// `listed`.
pub(super) fn find_listed(
    tree: &OpenTree,
    path: &Path,
    listed: &FileStamp,
) -> ImportResult<(OwnedFd, Statx)> {
    let failed = |error| ImportError::reading(&tree.show(path), error);
    let file = tree.open(path, OFlags::PATH).map_err(failed)?;
    let stat = stat_of(&file).map_err(failed)?;
    let found = FileStamp::of(&stat);
    if (found.ino, found.kind()) != (listed.ino, listed.kind()) {
        return Err(ImportError::Vanished(tree.show(path)));
    }
    Ok((file, stat))
}

/// Asks the filesystem for the stamp of `path`, also if the kernel has one in its cache. `None` after any
/// error.
pub(super) fn present_stamp(tree: &OpenTree, path: &Path) -> Option<FileStamp> {
    present_stat(tree, path).as_ref().map(FileStamp::of)
}

/// Like [`present_stamp`], with the whole result of stat.
pub(super) fn present_stat(tree: &OpenTree, path: &Path) -> Option<Statx> {
    let file = tree.open(path, OFlags::PATH).ok()?;
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    rustix::fs::statx(file, "", flags, StatxFlags::BASIC_STATS).ok()
}

/// Lists the tree. Enters a directory below the root only if `enters` is true for it.
pub(super) fn list_tree(tree: &OpenTree, enters: impl Fn(&Path) -> bool) -> ImportResult<TreeListing> {
    let root = stat_of(&tree.root).map_err(|error| ImportError::io("read", &tree.name, error))?;
    let mut listing = TreeListing::from([(PathBuf::new(), FileStamp::of(&root))]);

    let mut level = vec![PathBuf::new()];
    let count = AtomicUsize::new(0);
    while !level.is_empty() {
        let found = parallel::map(&level, |dir| {
            unless_vanished(list_directory(tree, dir, device_of(&root), &count))
        })?;

        let mut next = Vec::new();
        let mut unread = Vec::new();
        for (dir, entries) in level.iter().zip(found) {
            let Some(entries) = entries else {
                // An import must not take an unreadable tree for an empty one.
                if dir.as_os_str().is_empty() {
                    return Err(ImportError::io("list", &tree.name, Errno::NOENT));
                }
                listing.remove(dir);
                unread.push(dir.clone());
                continue;
            };
            for (name, stamp) in entries {
                let path = dir.join(name);
                let Some(stamp) = stamp else {
                    unread.push(path);
                    continue;
                };
                if stamp.is_dir() && enters(&path) {
                    next.push(path.clone());
                }
                listing.insert(path, stamp);
            }
        }

        for (path, stat) in vanished::confirm(tree, unread)? {
            let stamp = admit(tree, &path, &stat, device_of(&root), &count)?;
            if stamp.is_dir() && enters(&path) {
                next.push(path.clone());
            }
            listing.insert(path, stamp);
        }
        level = next;
    }
    Ok(listing)
}

/// Lists one directory. A name has no stamp if it seems to have vanished. `device` is that of the tree's
/// root, and `count` the number of names that all threads have found so far.
fn list_directory(
    tree: &OpenTree,
    dir: &Path,
    device: u64,
    count: &AtomicUsize,
) -> ImportResult<Vec<(OsString, Option<FileStamp>)>> {
    let failed = |error| ImportError::reading(&tree.show(dir), error);
    let opened = tree.open(dir, OFlags::DIRECTORY | OFlags::NOATIME);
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
        .map_err(|error| ImportError::reading(&tree.show(&dir.join(name)), error));
        let Some(stat) = unless_vanished(stat)? else {
            found.push((name.to_owned(), None));
            continue;
        };

        let stamp = admit(tree, &dir.join(name), &stat, device, count)?;
        found.push((name.to_owned(), Some(stamp)));
    }
    Ok(found)
}

/// Checks and counts a name for the listing, and returns its stamp. `device` and `count` are those of
/// [`list_directory`].
fn admit(
    tree: &OpenTree,
    path: &Path,
    stat: &Statx,
    device: u64,
    count: &AtomicUsize,
) -> ImportResult<FileStamp> {
    let stamp = FileStamp::of(stat);
    // Refuse a mount inside the tree, because inode numbers identify hard links only within one filesystem.
    if stamp.is_dir() && device_of(stat) != device {
        return Err(ImportError::OtherFilesystem(tree.show(path)));
    }
    if count.fetch_add(1, Ordering::Relaxed) >= NAMES_MAX {
        return Err(ImportError::TooManyNames(tree.name.clone()));
    }
    Ok(stamp)
}
