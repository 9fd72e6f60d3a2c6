//! The traits through which Bramble uses the files on a node's device. Code takes a [`Disk`] as a parameter:
//! [`RealDisk`] in a node, and [`SimDisk`] in tests, which can then cut the power at any moment.
//!
//! The traits promise no more than ext4 does on a device that honours flushes:
//!
//! - A file's bytes are durable after [`DiskFile::sync_data`] has returned `Ok`.
//! - A file's name is durable after [`Disk::sync_dir`] of its directory.
//! - A power cut may lose or reorder everything else, or tear it at any byte.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

mod fault;
mod real;
mod sim;

pub use fault::{is_full, is_unreadable};
pub use real::RealDisk;
pub use sim::{CrashMode, SimCounters, SimDisk};

/// Replaces the file `path` atomically: writes `bytes` to the temporary file `draft` in the same directory,
/// syncs it, and renames it. After a power cut, the file has either the old or the new contents. `mode` gives
/// its permission bits; with `None`, it has those that `draft` gets by default.
///
/// The sync comes before the rename, or the new name could survive a power cut without the bytes. A draft
/// that a crash has left is emptied and used again. Two calls must not use the same draft at once. After an
/// error, `path` may have either contents.
pub fn replace_through(
    disk: &dyn Disk,
    draft: &Path,
    path: &Path,
    bytes: &[u8],
    mode: Option<u32>,
) -> io::Result<()> {
    let file = disk.open(draft, Open::Any)?;
    // The mode comes before the contents, which may be a secret key that other users must never read.
    if let Some(mode) = mode {
        disk.set_mode(draft, mode)?;
    }
    file.set_len(0)?;
    file.write_all_at(bytes, 0)?;
    file.sync_data()?;
    drop(file);

    disk.rename(draft, path)?;
    disk.sync_dir(parent(path))
}

/// The directory that `path` is in. For a bare file name, that is `.`.
#[must_use]
pub fn parent(path: &Path) -> &Path {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// How [`Disk::open`] treats a missing file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Open {
    /// Fail with `NotFound`.
    Existing,
    /// Like `Existing`, but only for reading. This also works on a device that has become read-only.
    Read,
    /// Create the file. Fail with `AlreadyExists` if it exists.
    New,
    /// Create the file if it is missing.
    Any,
}

/// A filesystem on a device. All calls block, so async code must use `spawn_blocking` or a thread of its own.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file for reading and, unless it is [`Open::Read`], writing.
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>>;
    /// Names in a directory, sorted. `NotFound` if there is no such directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates a directory and its parents. Those that were missing are durable when this returns, without a
    /// [`Disk::sync_dir`] of the parents.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and its contents. Does nothing if it does not exist.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Renames a file or directory, replacing a file that has the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Makes creations, removals and renames in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Sets the permission bits of a file or directory. They are durable after the next sync of that file or
    /// directory.
    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()>;
    /// Returns the size and the free space of the device that contains `path`.
    fn space(&self, path: &Path) -> io::Result<Space>;
    /// Bytes that all processes use on the device that contains `path`. Free blocks that are reserved for root are
    /// neither used nor available.
    fn used_bytes(&self, _path: &Path) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Bytes that the contents of `dir` take on its device, as `du -x` counts them.
    fn tree_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Space on a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    /// Size of the device's filesystem.
    pub capacity_bytes: u64,
    /// Free space that this process may use.
    pub available_bytes: u64,
}

/// An open file. Threads can share it, and can write to disjoint ranges at the same time.
pub trait DiskFile: Send + Sync + 'static {
    /// Fills `buf` from `offset`. Fails with `UnexpectedEof` if the file is shorter.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `buf` at `offset`, growing the file as needed.
    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes the file's contents and length durable (fdatasync). After an error, the state of earlier writes
    /// is unknown. So the caller must stop using the file, and must not sync again: the kernel may have
    /// dropped the bytes, and a second sync would report success.
    fn sync_data(&self) -> io::Result<()>;
    /// Writes these bytes to the device and waits for that, without making them durable. Use it for a large
    /// file that is synced only once, at its end. That sync then has little left to write, and does not block
    /// other files for long. An error is as final as one of [`DiskFile::sync_data`], and a later sync will
    /// not report it again.
    fn write_back(&self, offset: u64, len: u64) -> io::Result<()>;
    /// Allocates space for the file's first `bytes` bytes, in one piece if possible. The file's length stays
    /// the same. This is a hint: it has no effect if there is no space, or if the filesystem does not support
    /// it. [`DiskFile::set_len`] frees the space beyond the file's length.
    fn reserve(&self, _bytes: u64) {}

    /// The space after the end of the file that [`DiskFile::reserve`] has taken.
    fn bytes_reserved_ahead(&self) -> u64 {
        0
    }
    /// Drops these bytes from the kernel's cache, so that the next read comes from the device. A `len` of 0
    /// means up to the end. This is a hint: bytes that are not on the device yet stay in the cache, and
    /// adjacent bytes may leave it.
    fn drop_cached(&self, _offset: u64, _len: u64) {}
    /// Whether all these bytes are in the kernel's cache. Does not use the device. This is a hint: it is also true if
    /// the kernel refuses to tell.
    fn is_cached(&self, _bytes: Range<u64>) -> bool {
        false
    }
    /// As [`DiskFile::read_exact_at`], but only from the kernel's cache, so it never waits for the device. Returns whether it has
    /// filled `buf`. Each error counts as a miss, because the ordinary read that follows reports it.
    fn read_cached_at(&self, _buf: &mut [u8], _offset: u64) -> bool {
        false
    }
    /// Begins to read exactly these bytes into the kernel's cache. A read of them then causes no read-ahead. This is a
    /// hint.
    fn prefetch(&self, _bytes: Range<u64>) {}
    /// Whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

#[cfg(test)]
mod tests;
