//! The plain values that the methods of `Vfs` take and return.

use bytes::Bytes;
use raftstore::meta::{Ino, Inode};

/// Who makes a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Caller {
    /// Effective (filesystem) uid.
    pub uid: u32,
    /// Effective (filesystem) gid.
    pub gid: u32,
}

impl Caller {
    /// Whether the caller may keep setuid and setgid bits. The kernel knows the exact capability, but does
    /// not send it with every request.
    #[must_use]
    pub fn is_root(self) -> bool {
        self.uid == 0
    }
}

/// What becomes of a process that closes a file. It decides how long the close may wait without a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessFate {
    Runs,
    /// It ends by itself, and the kernel closes its files.
    Exits,
    /// A signal ends it.
    Killed,
}

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OpenFlags {
    pub read: bool,
    pub write: bool,
    /// O_TRUNC.
    pub truncate: bool,
    /// O_EXCL (with creation).
    pub exclusive: bool,
    /// O_SYNC or O_DSYNC.
    pub is_synchronous: bool,
    /// Clear setuid and setgid if the file is truncated.
    pub kill_suid_sgid: bool,
    /// The caller is not root. Its new files belong to root only because its mount maps user ids.
    pub is_mapped_root: bool,
}

/// The result of an open or a creation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenedFile {
    /// The handle that later requests name.
    pub handle: u64,
    /// The inode at the time of the open.
    pub inode: Inode,
    pub cache: OpenCache,
}

/// What the kernel does with its pages of a file when an application opens it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenCache {
    Keep,
    /// The kernel drops the pages, and caches new ones.
    Renew,
}

/// A `write` of an application, or the kernel's write-back of mapped pages.
#[derive(Debug, Clone)]
pub struct WriteRequest {
    pub ino: Ino,
    /// With `append`, this is where the kernel expects the end of the file.
    pub offset: u64,
    pub data: Bytes,
    /// Write at the end of the file, wherever it is.
    pub append: bool,
    /// The data comes from changed pages of a mapping. Such a write must not extend the file.
    pub from_mapping: bool,
    /// Clear setuid, and setgid if group-executable.
    pub kill_suid_sgid: bool,
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// Bytes written. Fewer than requested if a later part failed.
    pub len: usize,
    /// Offset of the first byte.
    pub offset: u64,
}

/// Bytes `start..=end` of a file. With `u64::MAX` as `end`, the range has no end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockRange {
    pub start: u64,
    pub end: u64,
}

impl LockRange {
    pub const WHOLE: Self = Self {
        start: 0,
        end: u64::MAX,
    };
}

/// What statfs reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileSystemSpace {
    /// Size of a block, bytes.
    pub block_bytes: u32,
    pub blocks: u64,
    pub blocks_free: u64,
    /// Inodes in use.
    pub inodes: u64,
    /// Inodes that can still be created.
    pub inodes_free: u64,
    /// Longest name, bytes.
    pub name_bytes_max: u32,
}
