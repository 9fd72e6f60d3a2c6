//! System calls on an open file or directory.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile;
use bramble_tests::sys::RangeLock;
use rustix::fs::{AtFlags, OFlags, RenameFlags};

use super::Kernel;
use super::protocol::{DIRECT_IO, Fields, KEEP_CACHE, NO_FLUSH, Opcode, Request};
use crate::os::{self, Errno};

/// All programs of a host are threads of one process, so they are one owner of locks.
const LOCK_OWNER: u64 = 1;
/// FUSE_READ_LOCKOWNER and FUSE_WRITE_LOCKOWNER.
const HAS_LOCK_OWNER: u32 = 2;
const REQUEST_BYTES_MAX: usize = 1 << 20;
const PAGE_BYTES: usize = 4096;

/// How long a program waits for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockWait {
    Never,
    For(Duration),
    Forever,
}

pub struct KernelFile {
    pub(super) kernel: Arc<Kernel>,
    pub(super) ino: u64,
    pub(super) handle: u64,
    flags: OFlags,
    /// From the daemon's reply.
    open_flags: u32,
    is_dir: bool,
}

pub(super) fn os_result<T>(result: Result<T, Errno>) -> io::Result<T> {
    result.map_err(io::Error::from_raw_os_error)
}

impl KernelFile {
    pub(super) fn new(kernel: &Arc<Kernel>, ino: u64, flags: OFlags, is_dir: bool, reply: &[u8]) -> Self {
        let mut fields = Fields(reply);
        let (handle, open_flags) = (fields.u64(), fields.u32());
        kernel.caches.lock().inode(ino).open_files += 1;
        if flags.contains(OFlags::TRUNC) {
            kernel.drop_contents(ino);
        } else if open_flags & KEEP_CACHE == 0 {
            kernel.caches.lock().inode(ino).drop_pages();
        }
        Self {
            kernel: kernel.clone(),
            ino,
            handle,
            flags,
            open_flags,
            is_dir,
        }
    }

    /// What `df` offers here.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let reply = os_result(
            self.kernel
                .connection
                .call(Request::new(Opcode::StatFs, self.ino)),
        )?;
        let mut fields = Fields(&reply);
        let [_, _, available_blocks, _, _] = std::array::from_fn(|_| fields.u64());
        Ok(available_blocks * u64::from(fields.u32()))
    }

    pub fn open_file(&self, path: &str, flags: OFlags) -> io::Result<Self> {
        os_result(self.kernel.open_at(self.ino, path, flags, 0o644))
    }

    pub fn symlink(&self, name: &str, target: &str) -> io::Result<()> {
        os_result(self.kernel.symlink(self.ino, name, target))
    }

    /// Locks the whole file with flock or fcntl. The open file is the owner.
    pub fn lock_whole(&self, is_flock: bool, kind: RangeLock, wait: LockWait) -> io::Result<()> {
        self.lock_bytes(is_flock, 0..=i64::MAX as u64, kind, wait)
    }

    pub fn lock_bytes(
        &self,
        is_flock: bool,
        bytes: RangeInclusive<u64>,
        kind: RangeLock,
        wait: LockWait,
    ) -> io::Result<()> {
        let (opcode, signal_at) = match wait {
            LockWait::Never => (Opcode::SetLock, None),
            LockWait::For(time) => (Opcode::WaitForLock, Some(os::now() + time)),
            LockWait::Forever => (Opcode::WaitForLock, None),
        };
        let range = self
            .request(opcode)
            .u64(self.handle)
            .u64(*bytes.start())
            .u64(*bytes.end());
        let request = range.u32(kind as u32).u32(1).u32(is_flock.into()).u32(0);
        os_result(self.kernel.connection.call_until(request, signal_at)).map(drop)
    }

    pub fn link(&self, existing: &str, name: &str) -> io::Result<()> {
        os_result(self.kernel.link(self.ino, existing, name))
    }

    /// The result of closing a copy of the descriptor.
    pub fn close_copy(&self) -> io::Result<()> {
        if self.is_dir || self.open_flags & NO_FLUSH != 0 {
            return Ok(());
        }
        os_result(
            self.kernel
                .connection
                .call(self.request(Opcode::Flush).u64(0).u64(LOCK_OWNER)),
        )
        .map(drop)
    }

    pub(super) fn request(&self, opcode: Opcode) -> Request {
        Request::new(opcode, self.ino).u64(self.handle)
    }

    /// Reads, writes and listings have the same fields.
    fn transfer(&self, opcode: Opcode, offset: u64, len: usize, flags: u32) -> Request {
        let request = self.request(opcode).u64(offset).u32(len as u32).u32(flags);
        request.u64(LOCK_OWNER).u32(self.flags.bits()).u32(0)
    }

    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        let kernel = &self.kernel;
        kernel.connection.check_open()?;
        if self.open_flags & DIRECT_IO != 0 {
            return kernel
                .connection
                .call(self.transfer(Opcode::Read, offset, len, HAS_LOCK_OWNER));
        }
        let size = kernel.attributes(self.ino)?.size as usize;
        let part = |pages: &[u8]| {
            pages[pages.len().min(offset as usize)..pages.len().min(offset as usize + len)].to_vec()
        };
        if let Some(pages) = &kernel.caches.lock().inode(self.ino).pages
            && pages.len() == size
        {
            return Ok(part(pages));
        }
        if offset as usize >= size {
            return Ok(Vec::new());
        }
        if size > REQUEST_BYTES_MAX {
            // The model caches only files that one request reads.
            return kernel
                .connection
                .call(self.transfer(Opcode::Read, offset, len, 0));
        }
        kernel.caches.lock().inode(self.ino).page_reads += 1;
        let pages =
            kernel
                .connection
                .call(self.transfer(Opcode::Read, 0, size.next_multiple_of(PAGE_BYTES), 0));
        kernel.release(|caches| {
            let inode = caches.inode(self.ino);
            inode.page_reads -= 1;
            inode.pages = pages.clone().ok();
        });
        Ok(part(&pages?))
    }

    /// At least the memory that all writes through this file's mount have taken in its daemons.
    pub fn mount_written_bytes(&self) -> u64 {
        self.kernel.written_bytes.load(Ordering::Relaxed)
    }

    /// `None` as `offset` is the end of the file, as far as this kernel knows.
    fn write(&self, bytes: &[u8], offset: Option<u64>) -> Result<usize, Errno> {
        let kernel = &self.kernel;
        assert!(self.open_flags & DIRECT_IO != 0, "the model has no cached writes");
        kernel.locked(self.ino, true, || {
            let offset = offset.unwrap_or_else(|| kernel.caches.lock().inode(self.ino).attributes.size);
            let bytes = &bytes[..bytes.len().min(REQUEST_BYTES_MAX)];
            kernel.count_write(bytes.len() as u64);
            let request = self.transfer(Opcode::Write, offset, bytes.len(), HAS_LOCK_OWNER);
            let reply = kernel.connection.call(request.bytes(bytes));
            let mut caches = kernel.caches.lock();
            caches.outdate_attributes(self.ino);
            let (inode, len) = (caches.inode(self.ino), Fields(&reply?).u32());
            inode.drop_pages();
            inode.attributes.size = inode.attributes.size.max(offset + u64::from(len));
            Ok(len as usize)
        })
    }

    /// The caller has locked the directory.
    fn names(&self) -> Result<Vec<String>, Errno> {
        let kernel = &self.kernel;
        let mut names = Vec::new();
        let mut cookie = 0;
        loop {
            let version = kernel.caches.lock().version;
            let request = self.transfer(Opcode::ReadDirPlus, cookie, PAGE_BYTES, 0);
            let reply = kernel.connection.call(request)?;

            let mut fields = Fields(&reply);
            let mut caches = kernel.caches.lock();
            while let Some(listed) = fields.listed_name() {
                if listed.entry.ino != 0 {
                    caches.set_name(self.ino, &listed.name, &listed.entry, version, kernel.now());
                }
                cookie = listed.cookie;
                names.push(listed.name);
            }
            if reply.is_empty() {
                return Ok(names);
            }
        }
    }
}

impl OpenFile for KernelFile {
    fn open(&self, name: &str, flags: OFlags, mode: u32) -> io::Result<Box<dyn OpenFile>> {
        Ok(Box::new(os_result(
            self.kernel.open_at(self.ino, name, flags, mode),
        )?))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let found = os_result(self.read(offset, bytes.len()))?;
        bytes[..found.len()].copy_from_slice(&found);
        Ok(found.len())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        os_result(self.write(bytes, Some(offset)))
    }

    fn append(&self, bytes: &[u8]) -> io::Result<usize> {
        os_result(self.write(bytes, None))
    }

    fn sync(&self) -> io::Result<()> {
        let request = self
            .request(if self.is_dir {
                Opcode::SyncDir
            } else {
                Opcode::Sync
            })
            .u64(0);
        os_result(
            self.kernel
                .locked(self.ino, true, || self.kernel.connection.call(request)),
        )
        .map(drop)
    }

    fn lock(&self, kind: RangeLock) -> io::Result<()> {
        let range = self.request(Opcode::SetLock).u64(LOCK_OWNER).u64(0).u64(0);
        os_result(self.kernel.connection.call(range.u32(kind as u32).u32(1).u64(0))).map(drop)
    }

    fn make_dir(&self, name: &str) -> io::Result<()> {
        os_result(self.kernel.make_dir(self.ino, name))
    }

    fn remove(&self, name: &str, flags: AtFlags) -> io::Result<()> {
        let opcode = if flags.contains(AtFlags::REMOVEDIR) {
            Opcode::RemoveDir
        } else {
            Opcode::Unlink
        };
        os_result(self.kernel.remove(self.ino, name, opcode))
    }

    fn rename(&self, from: &str, to: &str, flags: RenameFlags) -> io::Result<()> {
        os_result(self.kernel.rename(self.ino, from, to, flags))
    }

    fn mode_of(&self, name: &str) -> io::Result<u32> {
        Ok(self.stat(name)?.mode)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let dir = os_result(
            self.kernel
                .open_at(self.ino, "", OFlags::RDONLY | OFlags::DIRECTORY, 0),
        )?;
        os_result(self.kernel.locked(self.ino, false, || dir.names()))
    }
}

impl Drop for KernelFile {
    fn drop(&mut self) {
        let connection = &self.kernel.connection;
        // Like most programs, these ignore the result of close.
        let _ = self.close_copy();
        let release = self.request(if self.is_dir {
            Opcode::ReleaseDir
        } else {
            Opcode::Release
        });
        connection.send(release.u32(self.flags.bits()).u32(0).u64(0));
        self.kernel.put_inode(self.ino, |inode| inode.open_files -= 1);
    }
}
