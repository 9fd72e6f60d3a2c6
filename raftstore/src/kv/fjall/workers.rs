//! The two background threads of the metadata's LSM tree. One *flushes*: it writes the memtable (recent
//! changes, in memory) to a table (a sorted file). It does so when the memtable exceeds its limit, the *write
//! buffer*, or when a caller asks for durability. The other *merges* tables after each flush, so that reads
//! have few to search.
//!
//! Callers and threads communicate through `Work`, under one lock with one condition variable.
//!
//! - `Workers::flush` returns `Ok` only when all earlier batches are in tables. Raft then deletes the log
//!   entries from which they came.
//! - Memory is bounded: if the flushes fall behind, writes wait.
//! - A full device is no failure. The changes stay in memory, the flush is tried again each second, and
//!   callers that would have to wait for it get [`KvError::Full`].
//! - Any other error or a panic ends both threads, and all later writes and flushes fail with it.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use lsm_tree::compaction::Leveled;
use lsm_tree::{AbstractTree, AnyTree, SeqNo};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::leftovers::Leftovers;
use super::read_points::ReadPoints;
use super::to_kv;
use crate::kv::KvError;
use crate::kv::contain::contain;
use crate::kv::written;

/// Up to this size, the tree keeps all merged rows in one level. Each merge can then drop the markers of
/// deleted rows, which slow scans down.
const ONE_LEVEL_BYTES_MAX: u64 = 16 << 20;
/// The size of tables in such a small tree. The first level takes four tables of this size, so the whole tree
/// fits into it.
const ONE_LEVEL_TABLE_BYTES: u64 = ONE_LEVEL_BYTES_MAX / 2;
/// The size of tables in a larger tree, which keeps its first level at 4 MiB. Every fourth flush rewrites
/// that whole level. If it were large, the merges would fall behind, and each scan would have to search many
/// tables.
const LEVELED_TABLE_BYTES: u64 = 1 << 20;
/// Writes wait while the memtables hold this many write buffers.
const BUFFERS_MAX: u64 = 3;
/// Tells the tree that no reader needs an old version of a row, so a new table gets only the newest one. That
/// is safe because readers of earlier states keep their own references to the old memtables and tables.
const OLDEST_NEEDED: SeqNo = SeqNo::MAX;
/// Maximum number of merges after a flush. The rest follows after the next flush.
const MERGES_MAX: usize = 8;
/// Minimum number of merges that are tried after a flush. One merge may make the next one worthwhile.
const MERGES_MIN: usize = 2;
/// The tree's strategy merges flushed tables once there are this many. They wait in level 0, above what this
/// file calls the first level.
const UNMERGED_MAX: usize = 4;
/// Interval between attempts to flush to a full device.
const SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Handle for the two threads. Dropping it stops them.
pub(super) struct Workers {
    shared: Arc<WorkerShared>,
    threads: Vec<JoinHandle<()>>,
}

struct WorkerShared {
    tree: AnyTree,
    read_points: Arc<ReadPoints>,
    write_buffer_bytes_max: u64,
    leftovers: Leftovers,
    work: Mutex<Work>,
    changed: Condvar,
}

/// Requests to the threads, and their results.
#[derive(Default)]
struct Work {
    /// The number of calls of [`Workers::flush`] so far.
    flushes_requested: u64,
    /// The number of those calls whose batches are durable.
    flushes_done: u64,
    /// The merging thread has work to look for.
    merge: bool,
    stop: bool,
    /// The error that has ended a thread.
    failed: Option<KvError>,
    /// The error of the last flush, if the device was full. Its changes are still in memory.
    full: Option<KvError>,
}

impl Work {
    fn outcome(&self) -> Result<(), KvError> {
        self.failed.clone().map_or(Ok(()), Err)
    }
}

impl WorkerShared {
    fn work(&self) -> MutexGuard<'_, Work> {
        self.work.lock()
    }

    /// Waits while `idle` returns true and no thread has failed.
    fn wait<'a>(&self, mut work: MutexGuard<'a, Work>, idle: impl Fn(&Work) -> bool) -> MutexGuard<'a, Work> {
        let is_idle = |work: &mut Work| idle(work) && work.failed.is_none();
        self.changed.wait_while(&mut work, is_idle);
        work
    }

    /// The loop of a thread. Repeats `call` until it returns false or fails, and tells all waiters of a
    /// failure.
    fn run(&self, call: impl Fn(&Self) -> Result<bool, KvError>) {
        let failed = loop {
            match contain(|| call(self)).unwrap_or_else(|panic| Err(panic.into_damage())) {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => break error,
            }
        };
        self.work().failed.get_or_insert(failed);
        self.changed.notify_all();
    }

    fn is_buffer_full(&self) -> bool {
        self.read_points.active_bytes() > self.write_buffer_bytes_max
    }

    /// Waits for a request or a full buffer, and flushes the memtable. After a flush that has met a full
    /// device, it tries again without either. Returns false once the thread must end.
    fn flush(&self) -> Result<bool, KvError> {
        let requested = {
            let work = self.wait(self.work(), |work| {
                work.flushes_requested == work.flushes_done
                    && work.full.is_none()
                    && !self.is_buffer_full()
                    && !work.stop
            });
            if work.stop || work.failed.is_some() {
                return Ok(false);
            }
            work.flushes_requested
        };

        // `seal` sets the memtable aside for this flush, and begins a new one. It comes after the reading of
        // `requested`, so the memtable has all batches before those requests. After a full device, it returns
        // false: this flush then only writes the memtable that was left over. Newer batches are not in it, so
        // the requests stay open for the next round.
        let has_all_batches = self.read_points.seal(&self.tree);
        let flush = || self.tree.flush(&self.tree.get_flush_lock(), OLDEST_NEEDED);
        match self.write_tables(flush) {
            Ok(_) => self.read_points.note_flush(&self.tree),
            Err(error @ KvError::Full(_)) => {
                self.wait_for_space(error);
                return Ok(true);
            }
            Err(error) => return Err(error),
        }

        let mut work = self.work();
        if work.full.take().is_some() {
            tracing::info!("the device has space for the metadata again");
        }
        if has_all_batches {
            work.flushes_done = requested;
        }
        work.merge = true;
        self.changed.notify_all();
        Ok(true)
    }

    /// Runs `write`, which writes tables. Removes incomplete ones if it fails.
    fn write_tables<T>(&self, write: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T, KvError> {
        self.leftovers.begin(&self.tree);
        let written = written::count_during(write).map_err(to_kv);
        self.leftovers.end(&self.tree, &written);
        written
    }

    /// Reports to waiting callers that the device is full, and waits before another attempt to flush.
    fn wait_for_space(&self, error: KvError) {
        let mut work = self.work();
        if work.full.is_none() {
            tracing::error!(%error, "the metadata stays in memory until there is space");
        }
        work.full = Some(error);
        self.changed.notify_all();
        self.changed
            .wait_while_for(&mut work, |work| !work.stop, SPACE_RETRY_INTERVAL);
    }

    /// Waits for a flush, and merges tables. Returns false once the thread must end.
    fn merge(&self) -> Result<bool, KvError> {
        {
            let mut work = self.wait(self.work(), |work| !work.merge && !work.stop);
            if work.stop || work.failed.is_some() {
                return Ok(false);
            }
            work.merge = false;
        }

        let table_bytes = if self.tree.disk_space() <= ONE_LEVEL_BYTES_MAX {
            ONE_LEVEL_TABLE_BYTES
        } else {
            LEVELED_TABLE_BYTES
        };
        let strategy = Arc::new(Leveled::default().with_table_target_size(table_bytes));
        for merges in 0..MERGES_MAX {
            let has_caught_up = merges >= MERGES_MIN && self.tree.l0_run_count() < UNMERGED_MAX;
            if has_caught_up || self.work().stop {
                break;
            }
            let strategy = strategy.clone();
            match self.write_tables(|| self.tree.compact(strategy, OLDEST_NEEDED)) {
                Ok(()) => self.read_points.note_merge(&self.tree),
                // The next flush requests merges again.
                Err(KvError::Full(_)) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}

impl Workers {
    /// Starts the threads. Merges that an earlier run has left come first.
    pub(super) fn start(
        dir: PathBuf,
        tree: AnyTree,
        read_points: Arc<ReadPoints>,
        write_buffer_bytes_max: u64,
    ) -> Result<Self, KvError> {
        let shared = Arc::new(WorkerShared {
            tree,
            read_points,
            write_buffer_bytes_max,
            leftovers: Leftovers::new(dir),
            work: Mutex::new(Work {
                merge: true,
                ..Work::default()
            }),
            changed: Condvar::new(),
        });
        let mut workers = Self {
            shared,
            threads: Vec::new(),
        };
        workers.spawn("fjall:flush", |shared| shared.run(WorkerShared::flush))?;
        workers.spawn("fjall:merge", |shared| shared.run(WorkerShared::merge))?;
        Ok(workers)
    }

    fn spawn(&mut self, name: &str, work: fn(&WorkerShared)) -> Result<(), KvError> {
        let shared = Arc::clone(&self.shared);
        let thread = thread::Builder::new().name(name.to_owned());
        let thread = thread.spawn(move || work(&shared));
        self.threads
            .push(thread.map_err(|error| KvError::Io(error.to_string()))?);
        Ok(())
    }

    /// Whether the memtables are small enough for a write to go ahead without waiting.
    pub(super) fn has_capacity(&self) -> bool {
        let points = &self.shared.read_points;
        points.active_bytes() + points.sealed_bytes() <= BUFFERS_MAX * self.shared.write_buffer_bytes_max
    }

    #[cfg(test)]
    pub(super) fn tree(&self) -> &AnyTree {
        &self.shared.tree
    }

    /// Waits until there is capacity in memory for changes. Fails if the full device prevents that.
    pub(super) fn wait_for_capacity(&self) -> Result<(), KvError> {
        let shared = &self.shared;
        let has_capacity = || self.has_capacity();
        if has_capacity() {
            return shared.work().outcome();
        }

        let work = shared.wait(shared.work(), |work| work.full.is_none() && !has_capacity());
        work.outcome()?;
        match &work.full {
            Some(full) if !has_capacity() => Err(full.clone()),
            _ => Ok(()),
        }
    }

    /// The error of the last flush, if the device is full.
    pub(super) fn full(&self) -> Option<KvError> {
        self.shared.work().full.clone()
    }

    /// Wakes the flushing thread if the write buffer is full. Does not wait for the flush.
    pub(super) fn flush_if_full(&self) {
        if self.shared.is_buffer_full() {
            // With the lock, the signal cannot fall between the thread's check and its wait.
            let _work = self.shared.work();
            // A sealed memtable means that a flush is running. After it, the thread checks the buffer itself.
            if self.shared.read_points.sealed_bytes() == 0 {
                self.shared.changed.notify_all();
            }
        }
    }

    /// Returns once all earlier batches are durable. Fails if the device is full.
    pub(super) fn flush(&self) -> Result<(), KvError> {
        let mut work = self.shared.work();
        work.flushes_requested += 1;
        let requested = work.flushes_requested;
        self.shared.changed.notify_all();

        let is_pending = |work: &Work| work.flushes_done < requested;
        let work = self
            .shared
            .wait(work, |work| is_pending(work) && work.full.is_none());
        work.outcome()?;
        match &work.full {
            Some(full) if is_pending(&work) => Err(full.clone()),
            _ => Ok(()),
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.shared.work().stop = true;
        self.shared.changed.notify_all();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
