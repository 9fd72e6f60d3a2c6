//! Counts and times the writes and syncs of the journal (the write-ahead log), for `status` and the metrics.
//!
//! It also shows how long the current write, or the current wait for free space, has lasted so far. The
//! daemon detects a hanging or full device by that, before the call returns. All values are atomics, so
//! reading them never waits for the thread that hangs.
//!
//! Only the journal's writer starts timers and calls `timed_sync`, one at a time. The code relies on that:
//! two timers of one kind would erase each other's start, and the average is not updated atomically.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::{Clock, Moment};
use crate::disk::DiskFile;
use crate::latency::LatencyCounter;

/// Counters of writes and syncs since the journal was opened.
pub(super) struct Meter {
    clock: Arc<dyn Clock>,
    written_bytes: AtomicU64,
    writes: AtomicU64,
    syncs: AtomicU64,
    /// Smoothed duration of the syncs that appends wait for, in nanoseconds. 0 before the first one.
    sync_ns: AtomicU64,
    /// A histogram of the same syncs.
    pub(super) sync_times: LatencyCounter,
    /// Start of the current write and sync, in nanoseconds of the monotonic clock. One is added to it, so
    /// that 0 can mean that none is in progress.
    write_since: AtomicU64,
    /// The same for the current wait for free space.
    no_space_since: AtomicU64,
}

/// Marks a wait as in progress. Dropping it resets the wait's start to 0.
pub(super) struct WaitTimer<'a>(&'a AtomicU64);

impl Drop for WaitTimer<'_> {
    fn drop(&mut self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// The values of a [`Meter`]. They are read one after another, so a write in progress may count in only some.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MeterReading {
    pub(super) written_bytes: u64,
    pub(super) writes: u64,
    pub(super) syncs: u64,
    pub(super) sync_latency: Duration,
}

impl Meter {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            written_bytes: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            sync_ns: AtomicU64::new(0),
            sync_times: LatencyCounter::default(),
            write_since: AtomicU64::new(0),
            no_space_since: AtomicU64::new(0),
        }
    }

    /// Marks a write and its sync as in progress, for [`Meter::waited`]. It records no duration.
    pub(super) fn time_write(&self) -> WaitTimer<'_> {
        self.start_timer(&self.write_since)
    }

    /// Starts to time a wait for free space.
    pub(super) fn time_wait_for_space(&self) -> WaitTimer<'_> {
        self.start_timer(&self.no_space_since)
    }

    fn start_timer<'a>(&self, since: &'a AtomicU64) -> WaitTimer<'a> {
        let now = u64::try_from(self.clock.monotonic().since_start().as_nanos()).unwrap_or(u64::MAX);
        since.store(now.saturating_add(1), Ordering::Relaxed);
        WaitTimer(since)
    }

    /// How long the writer has waited for the device in its current write and sync. Zero if there is none.
    pub(super) fn waited(&self) -> Duration {
        self.time_since(&self.write_since)
    }

    /// How long appends have waited for free space so far.
    pub(super) fn waited_for_space(&self) -> Duration {
        self.time_since(&self.no_space_since)
    }

    fn time_since(&self, since: &AtomicU64) -> Duration {
        match since.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => (self.clock.monotonic()).since(Moment::START + Duration::from_nanos(since - 1)),
        }
    }

    /// Writes to `file`. Counts the call, and its bytes if it succeeds.
    pub(super) fn write(&self, file: &dyn DiskFile, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.writes.fetch_add(1, Ordering::Relaxed);
        file.write_all_at(bytes, offset)?;
        self.written_bytes
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Runs a sync and counts it.
    pub(super) fn sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        sync()
    }

    /// Runs a sync that appends wait for. Counts it, and adds its duration to the histogram and the average.
    pub(super) fn timed_sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let start = self.clock.monotonic();
        let result = self.sync(sync);
        let took = self.clock.monotonic().since(start);
        self.sync_times.add(took);

        let took = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX).max(1);
        let old = self.sync_ns.load(Ordering::Relaxed);
        // The new value has a weight of 1/8, so the result covers about the last ten syncs.
        let new = if old == 0 { took } else { old - old / 8 + took / 8 };
        self.sync_ns.store(new, Ordering::Relaxed);
        result
    }

    pub(super) fn read(&self) -> MeterReading {
        MeterReading {
            written_bytes: self.written_bytes.load(Ordering::Relaxed),
            writes: self.writes.load(Ordering::Relaxed),
            syncs: self.syncs.load(Ordering::Relaxed),
            sync_latency: Duration::from_nanos(self.sync_ns.load(Ordering::Relaxed)),
        }
    }
}
