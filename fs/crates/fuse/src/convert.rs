//! Converts between the kernel's values and Bramble's: attributes, times, flags and lock ranges. A function
//! returns `None` for a mode that Bramble does not support, and its caller refuses the request.
//!
//! One decision is made here, too: [`fopen_flags`] chooses whether an open file uses the kernel's page cache.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bramble_posix::{LockRange, OpenCache, OpenFlags, OpenedFile};
use fuser::{FileAttr, FileType, FopenFlags, INodeNo, RenameFlags, StatxAttr, TimeOrNow};
use raftstore::clock::Timestamp;
use raftstore::meta::{Fallocate, FileKind, Inode, RenameMode, SetTime, XattrMode};

/// The preferred size of I/O that stat reports.
const PREFERRED_IO_BYTES: u32 = 4096;
/// The kernel's last byte of a range without an end.
const KERNEL_END: u64 = i64::MAX as u64;

/// What stat shows of an inode. It counts blocks of 512 bytes.
pub(super) fn attributes(inode: &Inode) -> FileAttr {
    FileAttr {
        ino: INodeNo(inode.ino),
        size: inode.size,
        blocks: inode.allocated_bytes.div_ceil(512),
        atime: system_time(inode.atime),
        mtime: system_time(inode.mtime),
        ctime: system_time(inode.ctime),
        crtime: system_time(inode.btime),
        kind: file_type(inode.kind),
        perm: u16::try_from(inode.mode & 0o7777).unwrap_or(0),
        nlink: inode.nlink,
        uid: inode.uid,
        gid: inode.gid,
        rdev: inode.rdev,
        blksize: PREFERRED_IO_BYTES,
        flags: 0,
    }
}

/// What statx shows of an inode.
pub(super) fn with_birth_time(inode: &Inode) -> StatxAttr {
    StatxAttr {
        btime: Some(system_time(inode.btime)),
        ..attributes(inode).into()
    }
}

pub(super) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::Regular => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

/// `None` if mknod cannot create this kind.
pub(super) fn kind_for_mknod(kind: FileType) -> Option<FileKind> {
    match kind {
        FileType::RegularFile => Some(FileKind::Regular),
        FileType::NamedPipe => Some(FileKind::Fifo),
        FileType::Socket => Some(FileKind::Socket),
        FileType::CharDevice => Some(FileKind::CharDevice),
        FileType::BlockDevice => Some(FileKind::BlockDevice),
        FileType::Directory | FileType::Symlink => None,
    }
}

fn system_time(time: Timestamp) -> SystemTime {
    let seconds = Duration::from_secs(time.sec.unsigned_abs());
    let whole = if time.sec >= 0 {
        UNIX_EPOCH.checked_add(seconds)
    } else {
        UNIX_EPOCH.checked_sub(seconds)
    };
    whole.unwrap_or(UNIX_EPOCH) + Duration::from_nanos(u64::from(time.nsec))
}

fn timestamp(time: SystemTime) -> Timestamp {
    match time.duration_since(UNIX_EPOCH) {
        Ok(since) => Timestamp {
            sec: i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
            nsec: since.subsec_nanos(),
        },
        // Before 1970, the seconds are negative, but the nanoseconds still count forward.
        Err(before) => {
            let before = before.duration();
            let sec = i64::try_from(before.as_secs()).map_or(i64::MIN, |sec| -sec);
            match before.subsec_nanos() {
                0 => Timestamp { sec, nsec: 0 },
                nsec => Timestamp {
                    sec: sec.saturating_sub(1),
                    nsec: 1_000_000_000 - nsec,
                },
            }
        }
    }
}

pub(super) fn set_time(time: TimeOrNow) -> SetTime {
    match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::At(timestamp(time)),
    }
}

pub(super) fn rename_mode(flags: RenameFlags) -> Option<RenameMode> {
    if flags.is_empty() {
        Some(RenameMode::Replace)
    } else if flags == RenameFlags::RENAME_NOREPLACE {
        Some(RenameMode::NoReplace)
    } else if flags == RenameFlags::RENAME_EXCHANGE {
        Some(RenameMode::Exchange)
    } else {
        None
    }
}

pub(super) fn fallocate_mode(mode: i32) -> Option<Fallocate> {
    const KEEP: i32 = libc::FALLOC_FL_KEEP_SIZE;
    const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | KEEP;
    const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;
    const ZERO_KEEP: i32 = ZERO | KEEP;
    match mode {
        0 => Some(Fallocate::Allocate),
        KEEP => Some(Fallocate::AllocateKeepSize),
        PUNCH => Some(Fallocate::PunchHole),
        ZERO => Some(Fallocate::ZeroRange),
        ZERO_KEEP => Some(Fallocate::ZeroRangeKeepSize),
        _ => None,
    }
}

pub(super) fn xattr_mode(flags: i32) -> Option<XattrMode> {
    match flags {
        0 => Some(XattrMode::Set),
        libc::XATTR_CREATE => Some(XattrMode::Create),
        libc::XATTR_REPLACE => Some(XattrMode::Replace),
        _ => None,
    }
}

/// Reads the flags of open(2). `is_mapped_root` depends on the caller, so the handler of `create` sets it.
pub(super) fn open_flags(flags: i32, kill_suid_sgid: bool) -> OpenFlags {
    let mode = flags & libc::O_ACCMODE;
    OpenFlags {
        read: mode != libc::O_WRONLY,
        write: mode != libc::O_RDONLY,
        truncate: flags & libc::O_TRUNC != 0,
        exclusive: flags & libc::O_EXCL != 0,
        is_synchronous: is_synchronous(flags),
        kill_suid_sgid,
        is_mapped_root: false,
    }
}

pub(super) fn is_synchronous(flags: i32) -> bool {
    flags & (libc::O_DSYNC | libc::O_SYNC) != 0
}

/// Whether execve opens the file. The kernel then passes its own flag `__FMODE_EXEC` on, which is 0x20.
pub(super) fn is_execution(flags: i32) -> bool {
    flags & 0x20 != 0
}

/// The flags for the reply to an open, from [`fopen_flags`]. Unless `file` says that the cached pages are
/// current, they also make the kernel drop those.
pub(super) fn file_flags(flags: i32, file: &OpenedFile) -> FopenFlags {
    let flags = fopen_flags(flags);
    match file.cache {
        OpenCache::Keep => flags,
        OpenCache::Renew => flags - FopenFlags::FOPEN_KEEP_CACHE,
    }
}

/// An inode number that tells the kernel that the name does not exist.
const NO_INODE: INodeNo = INodeNo(0);

/// The reply to a lookup of a name that does not exist. Unlike the error ENOENT, the kernel can cache it.
pub(super) fn no_entry() -> FileAttr {
    FileAttr {
        ino: NO_INODE,
        size: 0,
        blocks: 0,
        atime: SystemTime::UNIX_EPOCH,
        mtime: SystemTime::UNIX_EPOCH,
        ctime: SystemTime::UNIX_EPOCH,
        crtime: SystemTime::UNIX_EPOCH,
        kind: FileType::RegularFile,
        perm: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 0,
        flags: 0,
    }
}

/// How the kernel must treat an open file.
///
/// A file that is opened for reading only uses the kernel's page cache. The kernel does not report the close
/// of such a descriptor: no written bytes can be lost, and its locks end with `release` or with their
/// process. That saves one request for each small file that is read.
///
/// Files that are opened for writing bypass the cache. Otherwise, the kernel would trust its
/// own idea of a file's end, and it would drop all pages of the file after each write anyway. Mappings still
/// use the cache.
fn fopen_flags(flags: i32) -> FopenFlags {
    let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
    let close = if writes {
        FopenFlags::empty()
    } else {
        FopenFlags::FOPEN_NOFLUSH
    };
    let cache = if flags & libc::O_DIRECT != 0 || writes {
        FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES
    } else {
        FopenFlags::FOPEN_KEEP_CACHE
    };
    cache | close
}

/// A lock's range from the kernel, with both ends included. Bramble marks a range without an end with
/// `u64::MAX`.
pub(super) fn lock_range(start: u64, end: u64) -> LockRange {
    let end = if end >= KERNEL_END { u64::MAX } else { end };
    LockRange { start, end }
}

/// The reverse of [`lock_range`].
pub(super) fn kernel_range(range: LockRange) -> (u64, u64) {
    (range.start.min(KERNEL_END), range.end.min(KERNEL_END))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_survive_the_kernels_form() {
        for (sec, nsec) in [
            (0, 0),
            (-1, 999_999_999),
            (-2, 1),
            (1 << 33, 5),
            (i64::from(i32::MIN), 7),
        ] {
            let time = Timestamp { sec, nsec };
            assert_eq!(timestamp(system_time(time)), time);
        }
    }

    #[test]
    fn the_kernel_is_silent_about_closing_only_where_nothing_was_written() {
        for how in [0, libc::O_DIRECT, libc::O_APPEND] {
            for (access, silent) in [
                (libc::O_RDONLY, true),
                (libc::O_WRONLY, false),
                (libc::O_RDWR, false),
            ] {
                let treated = fopen_flags(access | how);
                assert_eq!(
                    treated.contains(FopenFlags::FOPEN_NOFLUSH),
                    silent,
                    "{access:o} {how:o}"
                );
            }
        }
    }

    #[test]
    fn a_lock_to_the_end_stays_one() {
        let whole = lock_range(5, i64::MAX as u64);
        assert_eq!(whole.end, u64::MAX);
        assert_eq!(kernel_range(whole), (5, i64::MAX as u64));
    }

    #[test]
    fn unsupported_modes_are_told_apart() {
        assert_eq!(fallocate_mode(libc::FALLOC_FL_COLLAPSE_RANGE), None);
        assert_eq!(fallocate_mode(libc::FALLOC_FL_INSERT_RANGE), None);
        assert_eq!(rename_mode(RenameFlags::RENAME_WHITEOUT), None);
        assert_eq!(kind_for_mknod(FileType::Directory), None);
    }
}
