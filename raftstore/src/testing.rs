//! A clock and a disk for the tests of all crates. [`ManualClock`] moves only when the test says so.
//! [`HookedDisk`] lets a test run its own code around each sync of a simulated disk, for example to delay or
//! to count it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{Clock, Moment, Timestamp};
use crate::disk::{Disk, DiskFile, Open, SimDisk, Space};

/// The reading of a [`ManualClock`] after `seconds`.
#[must_use]
pub fn at_s(seconds: u64) -> Moment {
    Moment::START + Duration::from_secs(seconds)
}

/// The reading of a [`ManualClock`] after `ms` milliseconds.
#[must_use]
pub fn at_ms(ms: u64) -> Moment {
    Moment::START + Duration::from_millis(ms)
}

/// A clock that a test moves. Its wall clock runs with its monotonic one.
#[derive(Default)]
pub struct ManualClock {
    now: Mutex<Moment>,
    /// How far the wall clock is ahead of `now`.
    wall_offset_s: AtomicI64,
    /// The time that passes with each reading of the monotonic clock.
    step: Duration,
}

impl ManualClock {
    /// A clock that stands at `ms`.
    pub fn at(ms: u64) -> Arc<Self> {
        let clock = Self::default();
        clock.advance(ms);
        Arc::new(clock)
    }

    /// A clock whose wall clock shows `sec`.
    pub fn at_wall(sec: i64) -> Arc<Self> {
        let clock = Self::default();
        clock.shift_wall(sec);
        Arc::new(clock)
    }

    /// A clock that advances by `step` with each reading.
    pub fn stepping(step: Duration) -> Arc<Self> {
        Arc::new(Self {
            step,
            ..Self::default()
        })
    }

    /// Lets milliseconds pass.
    pub fn advance(&self, ms: u64) {
        self.pass(Duration::from_millis(ms));
    }

    /// Lets time pass.
    pub fn pass(&self, time: Duration) {
        *self.now.lock() += time;
    }

    /// Moves only the wall clock.
    pub fn shift_wall(&self, seconds: i64) {
        self.wall_offset_s.fetch_add(seconds, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn wall(&self) -> Timestamp {
        let sec =
            self.wall_offset_s.load(Ordering::SeqCst) + self.now.lock().since_start().as_secs().cast_signed();
        Timestamp { sec, nsec: 0 }
    }

    fn monotonic(&self) -> Moment {
        self.pass(self.step);
        *self.now.lock()
    }
}

/// What a test does around each sync of a [`HookedDisk`].
pub trait SyncHook: Send + Sync + 'static {
    /// Runs in place of a sync, and must call `sync` to perform it. `bytes` were written through this handle
    /// of the file since its last sync. For a directory, that is 0.
    fn around(&self, bytes: u64, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()>;
}

/// A simulated disk whose syncs pass through a hook.
pub struct HookedDisk<H> {
    /// The disk without the hook.
    pub sim: SimDisk,
    /// The hook, which all open files share.
    pub hook: Arc<H>,
}

impl<H: SyncHook> Disk for HookedDisk<H> {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(HookedFile {
            file: self.sim.open(path, how)?,
            hook: Arc::clone(&self.hook),
            unsynced_bytes: AtomicU64::new(0),
        }))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.sim.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.sim.create_dir_all(dir)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.sim.remove(path)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.sim.remove_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.sim.rename(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.hook.around(0, || self.sim.sync_dir(dir))
    }
    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.sim.set_mode(path, mode)
    }
    fn space(&self, path: &Path) -> io::Result<Space> {
        self.sim.space(path)
    }
}

struct HookedFile<H> {
    file: Arc<dyn DiskFile>,
    hook: Arc<H>,
    unsynced_bytes: AtomicU64,
}

impl<H: SyncHook> DiskFile for HookedFile<H> {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }
    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.unsynced_bytes.fetch_add(buf.len() as u64, Ordering::Relaxed);
        self.file.write_all_at(buf, offset)
    }
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
    fn sync_data(&self) -> io::Result<()> {
        let bytes = self.unsynced_bytes.swap(0, Ordering::Relaxed);
        self.hook.around(bytes, || self.file.sync_data())
    }
    fn write_back(&self, offset: u64, len: u64) -> io::Result<()> {
        self.file.write_back(offset, len)
    }
}
