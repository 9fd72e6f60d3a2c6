//! A model of Linux's FUSE client. It speaks the real protocol, and caches names, attributes and pages as Linux does.

mod attributes;
mod caches;
mod connection;
mod files;
mod paths;
mod protocol;
mod ranges;

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile;
use parking_lot::Mutex;
use rustix::fs::OFlags;

use self::caches::{CachedInode, Caches};
use self::connection::Connection;
pub use self::files::{KernelFile, LockWait};
pub use self::protocol::{Attributes, CAPABILITIES, VERSION};
use self::protocol::{Fields, Notification, Opcode, Request};
use crate::os::{self, CharacterDevice, Errno, HostId, ThreadId};

/// Cached names and attributes that daemons have taken back. Without any, the runs would not test the caches.
pub static INVALIDATIONS: AtomicU64 = AtomicU64::new(0);

const ROOT: u64 = 1;
/// A daemon counts 128 bytes for each range, and a write can split an earlier one.
const WRITE_OVERHEAD_BYTES: u64 = 256;

/// One mount of one host.
pub struct Kernel {
    host: HostId,
    connection: Connection,
    caches: Mutex<Caches>,
    /// Threads that wait for a lock of an inode or a page.
    lock_waiters: Mutex<Vec<ThreadId>>,
    /// See [`KernelFile::mount_written_bytes`].
    written_bytes: AtomicU64,
}

impl Kernel {
    pub fn new(host: HostId) -> Arc<Self> {
        Arc::new(Self {
            host,
            connection: Connection::default(),
            caches: Mutex::default(),
            lock_waiters: Mutex::default(),
            written_bytes: AtomicU64::default(),
        })
    }

    /// Opens `path` below the mount.
    pub fn open(self: &Arc<Self>, path: &str, flags: OFlags) -> io::Result<Box<dyn OpenFile>> {
        Ok(Box::new(self.open_file(path, flags)?))
    }

    pub fn open_file(self: &Arc<Self>, path: &str, flags: OFlags) -> io::Result<KernelFile> {
        self.open_at(ROOT, path, flags, 0o644)
            .map_err(io::Error::from_raw_os_error)
    }

    /// When a daemon last began to serve the mount, by the simulation's clock.
    pub fn served_since(&self) -> Option<Duration> {
        self.connection.served_since()
    }

    /// Ends the mount. All calls fail from now on.
    pub fn abort(&self) {
        self.connection.abort();
        // Unlike real programs, the simulated ones outlive a power cut. The caches must not answer them.
        if !os::has_power(self.host) {
            self.caches.lock().outdate_all();
        }
    }

    /// The next daemons die just before they answer a write, one for each number: that of the writes that it answers.
    pub fn kill_before_write_replies(&self, counts: Vec<u32>) {
        self.connection.kill_before_write_replies(counts);
    }

    /// Those of the inodes whose attributes the kernel would give without a question to the daemon.
    pub fn cached_attributes(&self, inodes: RangeInclusive<u64>) -> Vec<u64> {
        self.caches.lock().with_valid_attributes(inodes, self.now())
    }

    /// The same for the names in the directory, each with the rest of its time.
    pub fn cached_names_in(&self, dir: u64) -> Vec<(String, Duration)> {
        self.caches.lock().valid_names_in(dir, self.now())
    }

    /// As under memory pressure.
    pub fn drop_all_pages(&self) {
        self.caches.lock().drop_all_pages();
    }

    /// Waits for the pages that are being read.
    fn drop_contents(&self, ino: u64) {
        self.caches.lock().outdate_attributes(ino);
        self.wait_for(|caches| caches.inode(ino).try_drop_pages());
    }

    /// Forgets the inode if `change` has taken its last name or its last open file.
    fn put_inode(&self, ino: u64, change: impl FnOnce(&mut CachedInode)) {
        let mut caches = self.caches.lock();
        let inode = caches.inode(ino);
        change(inode);
        if inode.open_files == 0 && std::mem::take(&mut inode.is_unlinked) {
            inode.drop_pages();
            self.connection.send(Request::new(Opcode::Forget, ino).u64(1));
        }
    }

    /// Call this before a request that can leave `len` bytes in the daemon's memory.
    fn count_write(&self, len: u64) {
        self.written_bytes
            .fetch_add(len + WRITE_OVERHEAD_BYTES, Ordering::Relaxed);
    }

    fn now(&self) -> Duration {
        os::host_time(self.host)
    }

    /// Waits until `attempt` returns true.
    fn wait_for(&self, mut attempt: impl FnMut(&mut Caches) -> bool) {
        while !attempt(&mut self.caches.lock()) {
            self.lock_waiters.lock().push(os::current_thread());
            os::wait(None);
        }
    }

    fn release(&self, change: impl FnOnce(&mut Caches)) {
        change(&mut self.caches.lock());
        for waiter in std::mem::take(&mut *self.lock_waiters.lock()) {
            os::wake(waiter);
        }
    }

    /// Runs `work` with the lock of an inode.
    fn locked<T>(&self, ino: u64, is_exclusive: bool, work: impl FnOnce() -> T) -> T {
        self.wait_for(|caches| caches.inode(ino).try_lock(is_exclusive));
        let result = work();
        self.release(|caches| caches.inode(ino).unlock());
        result
    }

    fn notify(&self, notification: Notification) {
        tracing::debug!(?notification, "the daemon notifies the kernel");
        match notification {
            // The daemon cannot evict names here, so it keeps only those removed files that are open.
            Notification::Store => {}
            Notification::Resend => self.connection.resend(),
            Notification::Attributes(ino) => self.caches.lock().outdate_attributes(ino),
            Notification::Pages(ino) => self.drop_contents(ino),
            Notification::Name(dir, name) => self.wait_for(|caches| {
                let is_free = !caches.inode(dir).is_locked();
                if is_free {
                    caches.expire_name(dir, &name);
                }
                is_free
            }),
        }
    }
}

impl CharacterDevice for Kernel {
    fn is_readable(&self) -> bool {
        self.connection.is_readable()
    }

    fn has_ended(&self) -> bool {
        self.connection.has_ended()
    }

    fn read(&self, buffer: &mut [u8]) -> Result<usize, Errno> {
        self.connection.next_request(buffer)
    }

    fn write(&self, bytes: &[u8]) -> Result<(), Errno> {
        let mut fields = Fields(bytes);
        let (_len, code, unique) = (fields.u32(), fields.u32().cast_signed(), fields.u64());
        if unique == 0 {
            let notification = Notification::decode(code, fields);
            if matches!(notification, Notification::Attributes(_) | Notification::Name(..)) {
                INVALIDATIONS.fetch_add(1, Ordering::Relaxed);
            }
            self.notify(notification);
            return Ok(());
        }
        self.connection.reply(
            unique,
            if code == 0 {
                Ok(fields.0.to_vec())
            } else {
                Err(-code)
            },
        )
    }
}
