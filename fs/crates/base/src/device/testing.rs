//! For tests of the measurement of devices: a simulated disk with delays, and a clock that only these delays
//! advance. So a test of a slow device takes no real time, and always measures the same.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raftstore::disk::SimDisk;
use raftstore::testing::{HookedDisk, ManualClock, SyncHook};

pub type SlowDisk = HookedDisk<SyncDelay>;

/// Advances `clock` at each sync, in place of a wait.
pub struct SyncDelay {
    pub clock: Arc<ManualClock>,
    sync: Duration,
    bytes_per_s: u64,
}

/// A disk on which each sync takes a fixed time, and more time for the bytes that it writes.
pub fn slow_disk(sync: Duration, bytes_per_s: u64) -> SlowDisk {
    HookedDisk {
        sim: SimDisk::new(),
        hook: Arc::new(SyncDelay {
            clock: Arc::default(),
            sync,
            bytes_per_s,
        }),
    }
}

impl SyncHook for SyncDelay {
    fn around(&self, bytes: u64, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let writing = Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        self.clock.pass(self.sync + writing);
        sync()
    }
}
