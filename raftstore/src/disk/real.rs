//! Implements [`Disk`] and [`DiskFile`] on the machine's filesystem, as a running node uses them.
//!
//! Most methods are one system call. Durability rests on two of them: `fdatasync` for the bytes and the
//! length of a file, and `fsync` of a directory for its names. Their errors go to the caller, and nothing
//! here repeats a failed sync.
//!
//! The longer methods deal with the kernel's page cache: they evict bytes so that a read really tests the
//! device, or read only what is cached so that the caller never waits for the device. Those methods are
//! hints. Their errors are ignored, and no promise of durability rests on them.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt as _, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Advice, FallocateFlags, OFlags};
use rustix::io::ReadWriteFlags;

use super::{Disk, DiskFile, Open, Space};

/// The unit of `st_blocks`, whatever the filesystem's block size is.
const STAT_BLOCK_BYTES: u64 = 512;

/// The longest range of one request to prefetch. Of a longer one, the kernel may read only the beginning.
const PREFETCH_BYTES_MAX: u64 = 128 << 10;
/// The largest folio that the store's reads and writes create. A folio is the unit of the page cache: one
/// page, or a power of two of them.
const FOLIO_BYTES_MAX: u64 = 4 << 20;

/// The machine's filesystem.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(how != Open::Read);
        match how {
            Open::Existing | Open::Read => {}
            Open::New => {
                options.create_new(true);
            }
            Open::Any => {
                options.create(true).truncate(false);
            }
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "this is the disk that is injected elsewhere"
        )]
        let file = options.open(path)?;

        // Updating the access time would make even a cached read wait for the filesystem's journal. Only the
        // file's owner may turn that off, so a failure is ignored.
        let _ = rustix::fs::fcntl_setfl(&file, OFlags::NOATIME);
        Ok(Arc::new(RealFile(file)))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            // Skip a name that is not UTF-8. All of Bramble's names are, so another process has created it.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        // A directory that exists already is not synced again, even if its creator has not synced its name
        // yet.
        if dir.as_os_str().is_empty() || dir.is_dir() {
            return Ok(());
        }

        let parent = match dir.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        self.create_dir_all(parent)?;

        match fs::create_dir(dir) {
            Ok(()) => self.sync_dir(parent),
            // Another thread has created it. This call must still make its name durable.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {
                self.sync_dir(parent)
            }
            Err(error) => Err(error),
        }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        match fs::remove_dir_all(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        #[expect(
            clippy::disallowed_methods,
            reason = "this is the disk that is injected elsewhere"
        )]
        let dir = File::open(dir)?;
        dir.sync_all()
    }

    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(Space {
            capacity_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            available_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        })
    }

    fn used_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        let blocks = stat.f_blocks.saturating_sub(stat.f_bfree);
        Ok(blocks.saturating_mul(stat.f_frsize))
    }

    fn tree_bytes(&self, dir: &Path) -> io::Result<u64> {
        let device = fs::metadata(dir)?.dev();
        let entry_bytes = |entry: fs::DirEntry| match entry.metadata()? {
            found if !found.is_dir() => Ok(found.blocks() * STAT_BLOCK_BYTES),
            found if found.dev() != device => Ok(0),
            found => Ok(found.blocks() * STAT_BLOCK_BYTES + self.tree_bytes(&entry.path())?),
        };

        // A file that is deleted during the walk counts as empty.
        fs::read_dir(dir)?
            .map(|entry| match entry.and_then(entry_bytes) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
                bytes => bytes,
            })
            .sum()
    }
}

struct RealFile(File);

impl DiskFile for RealFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn write_back(&self, offset: u64, len: u64) -> io::Result<()> {
        let signed = |number: u64| i64::try_from(number).map_err(io::Error::other);
        let offset = signed(offset)?;
        let len = signed(len)?;

        // This call writes no metadata and does not flush the device's cache, so it makes nothing durable.
        let all = libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | libc::SYNC_FILE_RANGE_WRITE
            | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        #[expect(unsafe_code, reason = "rustix has no sync_file_range")]
        // SAFETY: `self` keeps the descriptor open, and the call does not access this process's memory.
        let result = unsafe { libc::sync_file_range(self.0.as_raw_fd(), offset, len, all) };
        if result == 0 {
            Ok(())
        } else {
            Err(io::Error::last_os_error())
        }
    }

    fn reserve(&self, bytes: u64) {
        // If this fails, the filesystem allocates the space with each write.
        let _ = rustix::fs::fallocate(&self.0, FallocateFlags::KEEP_SIZE, 0, bytes);
    }

    fn bytes_reserved_ahead(&self) -> u64 {
        let ahead = |found: fs::Metadata| (found.blocks() * STAT_BLOCK_BYTES).saturating_sub(found.len());
        self.0.metadata().map_or(0, ahead)
    }

    fn drop_cached(&self, offset: u64, len: u64) {
        // The kernel drops only folios that lie wholly in the range, and does not tell their size. So widen
        // the range to ever larger folios, until its first and last byte have left the cache.
        let end = offset + len;
        let mut folio_bytes = rustix::param::page_size() as u64;
        while folio_bytes <= FOLIO_BYTES_MAX {
            let start = offset - offset % folio_bytes;
            // `None` means up to the end of the file, as a `len` of 0 does.
            let widened = if len > 0 {
                NonZeroU64::new(end.next_multiple_of(folio_bytes) - start)
            } else {
                None
            };
            let _ = rustix::fs::fadvise(&self.0, start, widened, Advice::DontNeed);
            if len == 0 || !(self.is_cached(offset..offset + 1) || self.is_cached(end - 1..end)) {
                return;
            }
            folio_bytes *= 2;
        }
    }

    fn is_cached(&self, bytes: Range<u64>) -> bool {
        // An empty range must not reach cachestat(2), for which the length 0 means the rest of the file.
        if bytes.is_empty() {
            return true;
        }

        let page_bytes = rustix::param::page_size() as u64;
        let pages = bytes.end.div_ceil(page_bytes) - bytes.start / page_bytes;
        cached_pages(&self.0, bytes).is_none_or(|cached| cached == pages)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> bool {
        // Ask the cache first. On a miss, a read with RWF_NOWAIT would start to read from the device, which
        // is wasted if the caller then gets the bytes from another node.
        let len = buf.len();
        if !self.is_cached(offset..offset.saturating_add(len as u64)) {
            return false;
        }

        // RWF_NOWAIT is still needed: the pages can be on their way from the device, or leave the cache now.
        let buffers = &mut [IoSliceMut::new(buf)];
        rustix::io::preadv2(&self.0, buffers, offset, ReadWriteFlags::NOWAIT) == Ok(len)
    }

    fn prefetch(&self, bytes: Range<u64>) {
        for offset in bytes.clone().step_by(PREFETCH_BYTES_MAX as usize) {
            let len = NonZeroU64::new(PREFETCH_BYTES_MAX.min(bytes.end - offset));
            let _ = rustix::fs::fadvise(&self.0, offset, len, Advice::WillNeed);
        }
    }
}

/// How many of the pages with these bytes are in the page cache. `None` if the kernel refuses to tell.
fn cached_pages(file: &File, bytes: Range<u64>) -> Option<u64> {
    /// The number of cachestat(2), which is the same on all architectures. libc lacks it for most of them.
    const SYS_CACHESTAT: libc::c_long = 451;

    // `struct cachestat_range` has an offset and a length. `struct cachestat` has five counts, and the first
    // is that of the cached pages.
    let range = [bytes.start, bytes.end - bytes.start];
    let mut counts = [0_u64; 5];
    #[expect(unsafe_code, reason = "cachestat has no safe wrapper")]
    // SAFETY: the kernel reads `range` and writes `counts`, which have the layouts of its two structures.
    let result = unsafe {
        libc::syscall(
            SYS_CACHESTAT,
            file.as_raw_fd(),
            &raw const range,
            &raw mut counts,
            0,
        )
    };
    (result == 0).then_some(counts[0])
}
