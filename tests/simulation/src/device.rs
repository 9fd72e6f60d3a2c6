//! The storage device of a host: its speed, its faults, and the checks of what a daemon does with it.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::disk::{Disk, DiskFile, Open, SimDisk, Space};
use rand::RngExt as _;

use crate::os::{self, HostId};
use crate::records;
use crate::store_files::StoreFile;

pub const CAPACITIES_BYTES: [u64; 4] = [1 << 30, 2 << 30, 2 << 30, 4 << 30];
/// The write rate of a cheap stick whose cache is full.
const THROTTLED_BYTES_PER_S: u64 = 1 << 20;
/// A read of a chunk needs two hits, so about half of them come from the page cache.
const CACHED_SHARE: f64 = 0.7;
/// How often a call checks whether its device still hangs.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy)]
pub struct DeviceSpeed {
    pub sync_time: Duration,
    pub bytes_per_s: u64,
}

/// An SSD, an SD card and a USB stick.
pub const SPEEDS: [DeviceSpeed; 3] = [
    DeviceSpeed {
        sync_time: Duration::from_micros(500),
        bytes_per_s: 200 << 20,
    },
    DeviceSpeed {
        sync_time: Duration::from_millis(4),
        bytes_per_s: 15 << 20,
    },
    DeviceSpeed {
        sync_time: Duration::from_millis(33),
        bytes_per_s: 10 << 20,
    },
];

/// A fault that waits for a call of the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trap {
    PowerCutBeforeSync,
    PowerCutAfterSync,
    FailedSync,
    FailedWrite,
}

#[derive(Default)]
struct DeviceState {
    disk: SimDisk,
    is_throttled: bool,
    throttled_writes: u64,
    is_stalled: bool,
    is_unplugged: bool,
    /// Calls that have met a stall.
    stalled_calls: u64,
    /// The trap, its files, and the calls of its kind that still pass.
    trap: Option<(Trap, StoreFile, u32)>,
    /// The records that a power cut cannot take.
    durable_records: BTreeSet<u64>,
}

#[derive(Clone)]
pub struct Device {
    host: HostId,
    speed: DeviceSpeed,
    capacity_bytes: u64,
    state: Arc<Mutex<DeviceState>>,
}

impl Device {
    pub fn new(host: HostId, speed: DeviceSpeed, capacity_bytes: u64) -> Self {
        let state = Arc::default();
        let device = Self {
            host,
            speed,
            capacity_bytes,
            state,
        };
        device.replace_contents(SimDisk::new());
        device
    }

    /// The contents, without the device's speed and faults.
    pub fn contents(&self) -> SimDisk {
        self.state.lock().disk.clone()
    }

    /// No daemon may run meanwhile.
    pub fn replace_contents(&self, disk: SimDisk) {
        disk.set_capacity_bytes(self.capacity_bytes);
        self.state.lock().disk = disk;
    }

    /// Loses, tears or keeps everything that is not synced.
    pub fn lose_power(&self) {
        let mut state = self.state.lock();
        state.disk = state.disk.crash(os::random(|rng| rng.random()));
    }

    /// Returns the number of calls that have waited since the last call of this function.
    pub fn set_stalled(&self, is_stalled: bool) -> u64 {
        let mut state = self.state.lock();
        state.is_stalled = is_stalled;
        std::mem::take(&mut state.stalled_calls)
    }

    /// No daemon that has used the device may run when it is plugged in again.
    pub fn set_unplugged(&self, is_unplugged: bool) {
        self.state.lock().is_unplugged = is_unplugged;
    }

    pub fn is_unplugged(&self) -> bool {
        self.state.lock().is_unplugged
    }

    fn plugged(&self) -> io::Result<&Self> {
        if self.is_unplugged() {
            Err(io::Error::from_raw_os_error(libc::EIO))
        } else {
            Ok(self)
        }
    }

    /// Returns the number of writes that were throttled since the last call.
    pub fn set_throttled(&self, is_throttled: bool) -> u64 {
        let mut state = self.state.lock();
        state.is_throttled = is_throttled;
        std::mem::take(&mut state.throttled_writes)
    }

    /// Another program takes all free space but `left_bytes`.
    pub fn fill(&self, left_bytes: u64) {
        let free_bytes = self.contents().space(Path::new("/")).unwrap().available_bytes;
        self.resize("/filler", free_bytes.saturating_sub(left_bytes));
    }

    /// Another program leaves `spare_bytes` beyond the reserve.
    pub fn leave_spare(&self, spare_bytes: u64) {
        self.free();
        self.fill(self.reserve_bytes() + spare_bytes);
    }

    /// With less free space, expiring snapshots give way on a shared device.
    pub fn short_bytes(&self) -> u64 {
        ((self.capacity_bytes - self.reserve_bytes()) / 10).min(8 << 30)
    }

    /// What a node with the default settings keeps from programs.
    fn reserve_bytes(&self) -> u64 {
        (self.capacity_bytes / 100 * 3).max(64 << 20)
    }

    /// Undoes [`Device::fill`].
    pub fn free(&self) {
        self.resize("/filler", 0);
    }

    pub fn set_used_by_others(&self, percent: u64) {
        self.resize("/others", self.capacity_bytes / 100 * percent);
    }

    fn resize(&self, path: &str, bytes: u64) {
        let disk = self.contents();
        let file = disk.open(Path::new(path), Open::Any).unwrap();
        file.set_len(bytes).unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
    }

    /// Returns whether the last trap was still waiting.
    pub fn set_trap(&self, trap: Option<(Trap, StoreFile, u32)>) -> bool {
        std::mem::replace(&mut self.state.lock().trap, trap).is_some()
    }

    pub fn has_trap(&self) -> bool {
        self.state.lock().trap.is_some()
    }

    pub fn has_durable_record(&self, record: u64) -> bool {
        self.state.lock().durable_records.contains(&record)
    }

    /// Counts a call that can spring a trap of this kind. Returns whether it does.
    fn springs(&self, kind: Trap, file: StoreFile) -> bool {
        let trap = &mut self.state.lock().trap;
        let Some((.., calls)) = trap.filter(|trap| (trap.0, trap.1) == (kind, file)) else {
            return false;
        };
        let left = calls.checked_sub(1);
        *trap = left.map(|left| (kind, file, left));
        left.is_none()
    }

    /// Lets a call take its time. Returns the contents.
    fn work(&self, time: Duration, bytes: usize) -> SimDisk {
        os::note_io(bytes);
        if !time.is_zero() {
            std::thread::sleep(time.mul_f64(os::random(|rng| rng.random_range(0.5..1.5))));
        }
        if self.state.lock().is_stalled {
            self.state.lock().stalled_calls += 1;
            while self.state.lock().is_stalled {
                std::thread::sleep(STALL_CHECK_INTERVAL);
            }
        }
        self.contents()
    }

    fn change(&self) -> SimDisk {
        self.work(Duration::ZERO, 0)
    }

    fn write_time(&self, bytes: u64) -> Duration {
        let mut state = self.state.lock();
        let bytes_per_s = if state.is_throttled {
            state.throttled_writes += 1;
            THROTTLED_BYTES_PER_S
        } else {
            self.speed.bytes_per_s
        };
        Duration::from_secs_f64(bytes as f64 / bytes_per_s as f64)
    }

    fn sync(
        &self,
        file: StoreFile,
        unwritten_bytes: u64,
        sync: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let disk = self.work(self.speed.sync_time + self.write_time(unwritten_bytes), 0);
        self.plugged()?;
        self.cut_power_at(Trap::PowerCutBeforeSync, file);
        if self.springs(Trap::FailedSync, file) {
            disk.fail_sync_at(1);
        }
        let result = sync();
        self.cut_power_at(Trap::PowerCutAfterSync, file);
        result
    }

    fn cut_power_at(&self, trap: Trap, file: StoreFile) {
        if self.springs(trap, file) {
            os::power_off(self.host);
            os::exit();
        }
    }
}

/// The kernel caches names and recent bytes, so only changes wait for a device that hangs.
impl Disk for Device {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let disk = match how {
            Open::New | Open::Any => self.plugged()?.change(),
            Open::Existing | Open::Read => self.plugged()?.contents(),
        };
        Ok(Arc::new(DeviceFile {
            file: disk.open(path, how)?,
            name: path.file_name().unwrap_or_default().to_string_lossy().into(),
            kind: StoreFile::of(path),
            device: self.clone(),
            state: Mutex::default(),
        }))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.plugged()?.contents().list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.plugged()?.change().create_dir_all(dir)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.plugged()?.change().remove(path)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.plugged()?.change().remove_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.plugged()?.change().rename(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.sync(StoreFile::of(dir), 0, || self.plugged()?.contents().sync_dir(dir))
    }
    fn set_mode(&self, path: &Path, mode: u32) -> io::Result<()> {
        self.plugged()?.contents().set_mode(path, mode)
    }
    fn space(&self, path: &Path) -> io::Result<Space> {
        self.plugged()?.contents().space(path)
    }
}

#[derive(Default)]
struct FileState {
    /// Written, and not sent to the device yet.
    unwritten_bytes: u64,
    unsynced_records: Vec<u64>,
    /// The file's length at its last sync.
    synced_len: u64,
    has_failed_sync: bool,
}

struct DeviceFile {
    file: Arc<dyn DiskFile>,
    name: String,
    kind: StoreFile,
    device: Device,
    state: Mutex<FileState>,
}

impl DiskFile for DeviceFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.device.plugged()?;
        os::note_io(buf.len());
        self.file.read_exact_at(buf, offset)
    }

    /// Any page can leave the cache at any time, also between two calls for one read.
    fn is_cached(&self, _bytes: Range<u64>) -> bool {
        os::random(|rng| rng.random_bool(CACHED_SHARE))
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> bool {
        self.is_cached(offset..offset + buf.len() as u64) && self.read_exact_at(buf, offset).is_ok()
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let disk = self.device.plugged()?.work(Duration::ZERO, buf.len());
        let is_overwrite = offset < self.state.lock().synced_len;
        assert!(
            !(is_overwrite && self.name.starts_with("pack-")),
            "invariant 6: the daemon overwrites synced chunks in {}",
            self.name
        );
        if self.device.springs(Trap::FailedWrite, self.kind) {
            disk.fail_write_at(1);
        }
        self.file.write_all_at(buf, offset)?;
        let mut state = self.state.lock();
        state.unwritten_bytes += buf.len() as u64;
        state.unsynced_records.extend(records::records_in(buf));
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.device.plugged()?.change();
        let mut state = self.state.lock();
        state.synced_len = state.synced_len.min(len);
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        let bytes = std::mem::take(&mut self.state.lock().unwritten_bytes);
        self.device.sync(self.kind, bytes, || {
            let mut state = self.state.lock();
            assert!(
                !state.has_failed_sync,
                "invariant 9: the daemon repeats a failed sync of {}",
                self.name
            );
            self.file
                .sync_data()
                .inspect_err(|_| state.has_failed_sync = true)?;
            state.synced_len = self.file.len()?;
            self.device
                .state
                .lock()
                .durable_records
                .extend(state.unsynced_records.drain(..));
            Ok(())
        })
    }

    fn write_back(&self, offset: u64, len: u64) -> io::Result<()> {
        let bytes = std::mem::take(&mut self.state.lock().unwritten_bytes);
        self.device.work(self.device.write_time(bytes), 0);
        self.file.write_back(offset, len)
    }
}
