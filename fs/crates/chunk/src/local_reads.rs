//! Reads of this node's device. Their number is limited, and each is tracked until it ends, to detect a
//! device that hangs.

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
    started: BTreeMap<u64, Instant>,
}

/// Removes its read from [`RunningReads`] when it is dropped.
struct RunningRead {
    number: u64,
    running: Arc<Mutex<RunningReads>>,
}

impl Drop for RunningRead {
    fn drop(&mut self) {
        let mut running = self.running.lock();
        running.started.remove(&self.number);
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
        let running_read = self.running_read();
        let done = tokio::task::spawn_blocking(move || {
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
            running: Arc::clone(&self.running),
        }
    }

    /// Whether the device hangs: a read has been running for at least `time`.
    pub(super) fn is_hanging(&self, time: Duration) -> bool {
        let running = self.running.lock();
        let oldest = running.started.first_key_value();
        oldest.is_some_and(|(_, started)| started.elapsed() >= time)
    }
}
