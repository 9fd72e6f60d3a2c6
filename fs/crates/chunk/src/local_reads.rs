//! Runs reads of this node's device on blocking threads, and watches how the device behaves.
//!
//! A read of a stalled device cannot be cancelled, and keeps its thread. So only a limited number of reads
//! run at a time, and each one is tracked until it really ends, even if its caller has given up. This gives
//! two facts:
//!
//! - Whether the device hangs, which the age of the oldest running read shows. Readers then ask another node
//!   at once.
//! - How long the device has been busy, without the waits for a thread. The balancer of reads uses this time
//!   to tell a slow device from a busy processor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Runs reads on blocking threads.
pub(super) struct LocalReads {
    permits: Arc<Semaphore>,
    running: Arc<Mutex<RunningReads>>,
}

#[derive(Default)]
struct RunningReads {
    last_number: u64,
    /// When each running read began, by its number. So the first entry is the oldest read.
    started: BTreeMap<u64, Instant>,
    /// The reads that have got their thread.
    busy_reads: usize,
    /// When `busy_reads` last changed. `None` while it is 0.
    busy_since: Option<Instant>,
    /// The total time before that change in which `busy_reads` was above 0.
    earlier_busy_time: Duration,
}

impl RunningReads {
    fn busy_time(&self) -> Duration {
        let present_time = self.busy_since.map(|since| since.elapsed());
        self.earlier_busy_time + present_time.unwrap_or_default()
    }

    fn set_busy_reads(&mut self, reads: usize) {
        self.earlier_busy_time = self.busy_time();
        self.busy_since = (reads > 0).then(Instant::now);
        self.busy_reads = reads;
    }
}

/// Removes its read from [`RunningReads`] when it is dropped.
struct RunningRead {
    number: u64,
    is_busy: bool,
    running: Arc<Mutex<RunningReads>>,
}

impl RunningRead {
    /// Records that the read has got its thread.
    fn mark_busy(&mut self) {
        let mut running = self.running.lock();
        let reads = running.busy_reads + 1;
        running.set_busy_reads(reads);
        self.is_busy = true;
    }
}

impl Drop for RunningRead {
    fn drop(&mut self) {
        let mut running = self.running.lock();
        running.started.remove(&self.number);
        if self.is_busy {
            let reads = running.busy_reads - 1;
            running.set_busy_reads(reads);
        }
    }
}

impl LocalReads {
    /// Runs at most `reads_max` reads at a time.
    pub(super) fn new(reads_max: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(reads_max.max(1))),
            running: Arc::default(),
        }
    }

    /// Runs `read`. Returns `None` if the node is shutting down. A read keeps its permit until it ends, even
    /// if its caller gives up. Otherwise the reads of a hanging device would take all threads.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        let mut running_read = self.running_read();

        let done = tokio::task::spawn_blocking(move || {
            running_read.mark_busy();
            let _until_it_ends = (permit, running_read);
            read()
        });
        done.await.ok()
    }

    fn running_read(&self) -> RunningRead {
        let mut running = self.running.lock();
        running.last_number += 1;
        let number = running.last_number;
        running.started.insert(number, Instant::now());
        RunningRead {
            number,
            is_busy: false,
            running: Arc::clone(&self.running),
        }
    }

    /// The total time in which at least one read was at work.
    pub(super) fn busy_time(&self) -> Duration {
        self.running.lock().busy_time()
    }

    /// Whether the device hangs: a read has been running for at least `time`.
    pub(super) fn is_hanging(&self, time: Duration) -> bool {
        let running = self.running.lock();
        let oldest = running.started.first_key_value();
        oldest.is_some_and(|(_, started)| started.elapsed() >= time)
    }
}
