//! The default engine: the log-structured merge tree of fjall 3 (crate `lsm-tree`).
//!
//! Bramble does not use fjall itself, because fjall keeps a journal of its own. That journal would write each
//! change a second time. It is also synced at each flush, and blocks writes during that sync. Bramble does
//! not need it: flushed changes are in sorted files, and the state machine replays the rest from Raft's log.
//! A flush starts between two batches, so a power cut never leaves half a batch.

mod leftovers;
mod read_points;
mod table_list;
mod table_writes;
mod workers;

use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use lsm_tree::config::{
    BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy,
    PinningPolicy, RestartIntervalPolicy,
};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, CompressionType, Config, DescriptorTable, Guard, SequenceNumberCounter,
};
use parking_lot::{Mutex, MutexGuard};

use self::read_points::{ReadPoint, ReadPoints};
use self::workers::Workers;
use super::contain::contain;
use super::{Batch, Engine, EngineOptions, KeyRange, KvError, Read, Scan, is_empty_range};

/// Maximum number of open table files.
const OPEN_FILES_MAX: usize = 64;

/// The memtable is flushed once this many times its maximum size was written to it, even if later changes
/// have replaced most of it. This limits the replay after a crash.
const REPLAYED_MEMTABLES_MAX: u64 = 4;

/// A tree, with the threads that flush and merge it.
pub(super) struct FjallEngine {
    tree: AnyTree,
    read_points: Arc<ReadPoints>,
    workers: Workers,
    cache: Arc<Cache>,
    write_buffer_bytes_max: u64,
    /// Locked while a batch is written, and while the memtable is replaced by an empty one.
    memtable_stats: Mutex<MemtableStats>,
}

/// Statistics of the current memtable.
#[derive(Default)]
struct MemtableStats {
    /// Number of changes that were written to it, including those that later ones have replaced.
    changes: usize,
}

impl FjallEngine {
    /// Opens or creates a tree in `dir`.
    pub(super) fn open(dir: &Path, options: &EngineOptions) -> Result<Self, KvError> {
        table_list::verify(dir)?;
        let numbers = SequenceNumberCounter::default();
        let cache = Arc::new(Cache::with_capacity_bytes(options.cache_bytes_max));
        let open = || config(dir, &numbers, &cache).open();
        let tree = contain(open).map_err(KvError::Damaged)?.map_err(to_kv)?;
        let next = tree.get_highest_seqno().map_or(0, |highest| highest + 1);
        let read_points = Arc::new(ReadPoints::new(numbers, next));
        Ok(Self {
            workers: Workers::start(dir.to_owned(), tree.clone(), Arc::clone(&read_points))?,
            tree,
            read_points,
            cache,
            write_buffer_bytes_max: options.write_buffer_bytes_max,
            memtable_stats: Mutex::default(),
        })
    }

    /// The state after the last complete batch.
    fn view(&self) -> FjallSnapshot {
        FjallSnapshot {
            read_point: self.read_points.newest(),
            tree: self.tree.clone(),
        }
    }

    fn write_batch(&self, batch: Batch) -> Result<(), KvError> {
        self.workers.wait_for_room()?;
        let batch = in_one_allocation(batch);
        let mut stats = self.memtable_stats();
        stats.changes += batch.changes.len();
        {
            let writing = self.read_points.begin_batch();
            // If a key occurs twice, the later change replaces the other one.
            for (key, value) in batch.changes {
                match value {
                    Some(value) => self.tree.insert(key, value, writing.seqno),
                    None => self.tree.remove(key, writing.seqno),
                };
            }
        }
        if self.is_full(&stats) {
            self.rotate(&mut stats);
            self.workers.request_flush();
        }
        Ok(())
    }

    fn memtable_stats(&self) -> MutexGuard<'_, MemtableStats> {
        self.memtable_stats.lock()
    }

    /// Seals the memtable, so that the next flush writes it, and starts an empty one.
    fn rotate(&self, stats: &mut MemtableStats) {
        self.tree.rotate_memtable();
        self.read_points.skip_seqno();
        *stats = MemtableStats::default();
    }

    /// Whether the memtable needs too much memory, or a start after a crash would have to replay too many
    /// changes.
    fn is_full(&self, stats: &MemtableStats) -> bool {
        let memtable = self.tree.active_memtable();
        let changed_bytes = memtable.size();
        let left = memtable.len() as u64;
        // `changed_bytes` includes changes that later ones have replaced.
        let held_bytes = changed_bytes / (stats.changes as u64).max(1) * left;
        held_bytes > self.write_buffer_bytes_max
            || changed_bytes > REPLAYED_MEMTABLES_MAX * self.write_buffer_bytes_max
    }
}

/// Copies all keys and values into one buffer. Three small allocations for each row of a memtable would take more memory
/// than the row, and would fragment the heap.
fn in_one_allocation(mut batch: Batch) -> Batch {
    let sizes = batch
        .changes
        .iter()
        .map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
    let mut buffer = BytesMut::with_capacity(sizes.sum());
    for (key, value) in &mut batch.changes {
        for part in std::iter::once(key).chain(value) {
            buffer.extend_from_slice(part);
            *part = buffer.split().freeze();
        }
    }
    batch
}

/// fjall's configuration with two differences. All levels are compressed. And from the second level on,
/// filters and indexes are partitioned: an unpartitioned filter is read as a whole for each access to a file,
/// and takes much of the cache.
fn config(dir: &Path, numbers: &SequenceNumberCounter, cache: &Arc<Cache>) -> Config {
    let seldom_wrong = FilterPolicyEntry::Bloom(BloomConstructionPolicy::FalsePositiveRate(0.0001));
    let small = FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(10.0));
    let in_parts = PartitioningPolicy::new([false, true]);
    Config::new(dir, numbers.clone(), SequenceNumberCounter::default())
        .use_cache(Arc::clone(cache))
        .use_descriptor_table(Some(Arc::new(DescriptorTable::new(OPEN_FILES_MAX))))
        .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        .data_block_restart_interval_policy(RestartIntervalPolicy::new([10, 16]))
        .filter_policy(FilterPolicy::new([seldom_wrong, small]))
        .filter_block_pinning_policy(PinningPolicy::new([true, false]))
        .index_block_pinning_policy(PinningPolicy::new([true, true, false]))
        .filter_block_partitioning_policy(in_parts.clone())
        .index_block_partitioning_policy(in_parts)
}

impl Read for FjallEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.view().get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        pairs(&self.tree, &self.read_points.newest(), range, reverse)
    }

    fn scan_owned(self: Arc<Self>, range: KeyRange, reverse: bool) -> Scan<'static> {
        pairs(&self.tree, &self.read_points.newest(), range, reverse)
    }
}

impl Engine for FjallEngine {
    fn write(&self, batch: Batch) -> Result<(), KvError> {
        self.read_points.table_writes.pass(|| self.write_batch(batch))
    }

    fn snapshot(&self) -> Result<Arc<dyn Read>, KvError> {
        Ok(Arc::new(self.view()))
    }

    fn flush(&self) -> Result<(), KvError> {
        // Each attempt on a full device would add a small sealed memtable, and writes wait if there are
        // several.
        if let Some(full) = self.workers.full() {
            return Err(full);
        }
        self.rotate(&mut self.memtable_stats());
        self.workers.flush()
    }

    fn lacks_space(&self) -> bool {
        self.workers.full().is_some()
    }

    fn must_wait(&self) -> bool {
        self.read_points.table_writes.is_any() || !self.workers.has_room()
    }

    fn memory_bytes(&self) -> u64 {
        self.read_points.table_writes.pass(|| {
            let sealed = self.tree.sealed_memtable_count() as u64;
            self.cache.size() + self.tree.active_memtable().size() + sealed * self.write_buffer_bytes_max
        })
    }
}

struct FjallSnapshot {
    read_point: ReadPoint,
    tree: AnyTree,
}

impl Read for FjallSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let get = || self.tree.get(key, self.read_point.seqno);
        let value = self.read_point.points.table_writes.pass(get).map_err(to_kv)?;
        Ok(value.map(Bytes::from))
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        pairs(&self.tree, &self.read_point, range, reverse)
    }

    fn scan_owned(self: Arc<Self>, range: KeyRange, reverse: bool) -> Scan<'static> {
        pairs(&self.tree, &self.read_point, range, reverse)
    }
}

fn pairs(tree: &AnyTree, read_point: &ReadPoint, range: KeyRange, reverse: bool) -> Scan<'static> {
    if is_empty_range(&range) {
        return Box::new(std::iter::empty());
    }
    let start = || tree.range(range, read_point.seqno, None);
    let pairs = read_point.points.table_writes.pass(start);
    let running = read_point.scan.clone();
    let pair = move |guard: lsm_tree::IterGuardImpl| {
        let _running = &running;
        let (key, value) = guard.into_inner().map_err(to_kv)?;
        Ok((key.into(), value.into()))
    };
    if reverse {
        Box::new(pairs.rev().map(pair))
    } else {
        Box::new(pairs.map(pair))
    }
}

fn to_kv(error: lsm_tree::Error) -> KvError {
    match error {
        lsm_tree::Error::Io(error) => super::io_error(&error),
        lsm_tree::Error::InvalidVersion(version) => KvError::Unsupported(format!(
            "its files are of version {version} of fjall, or of its tree"
        )),
        other => KvError::Damaged(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;

    fn put(engine: &FjallEngine, key: &'static str, value: u32) {
        let change = (Bytes::from(key), Some(Bytes::from(value.to_string())));
        engine
            .write(Batch {
                changes: vec![change],
            })
            .unwrap();
    }

    #[test]
    fn what_nobody_reads_between_two_changes_is_not_kept() {
        let dir = crate::kv::test_dir();
        let engine = FjallEngine::open(dir.path(), &EngineOptions::default()).unwrap();
        for value in 0..1000 {
            put(&engine, "lock", value);
        }
        assert_eq!(engine.tree.active_memtable().len(), 1);
        let snapshot = engine.snapshot().unwrap();
        for value in 1000..2000 {
            put(&engine, "lock", value);
        }
        assert_eq!(
            engine.tree.active_memtable().len(),
            2,
            "one for the snapshot, and the newest"
        );
        assert_eq!(snapshot.get(b"lock").unwrap().as_deref(), Some(&b"999"[..]));
        assert_eq!(engine.get(b"lock").unwrap().as_deref(), Some(&b"1999"[..]));
        drop(snapshot);
        let kept = engine.tree.active_memtable().len();
        put(&engine, "lock", 2000);
        put(&engine, "lock", 2001);
        assert_eq!(engine.tree.active_memtable().len(), kept);
        // The key is in a file and in the memtable, with different sequence numbers.
        engine.flush().unwrap();
        put(&engine, "lock", 2002);
        assert_eq!(engine.get(b"lock").unwrap().as_deref(), Some(&b"2002"[..]));
        engine.flush().unwrap();
        assert_eq!(engine.get(b"lock").unwrap().as_deref(), Some(&b"2002"[..]));
    }

    #[test]
    fn a_row_that_a_scan_has_passed_is_freed_when_it_is_replaced() {
        for (reverse, key) in [(false, "a"), (true, "b")] {
            let dir = crate::kv::test_dir();
            let engine = FjallEngine::open(dir.path(), &EngineOptions::default()).unwrap();
            put(&engine, "a", 0);
            put(&engine, "b", 0);
            let value = engine.get(key.as_bytes()).unwrap().unwrap();
            assert_eq!(engine.scan(crate::kv::prefix_range(b""), reverse).count(), 2);
            assert!(!value.is_unique());
            // The memtable frees replaced rows during later calls.
            let is_freed = (0..2000).any(|_| {
                (0..100).for_each(|value| put(&engine, key, value));
                thread::sleep(Duration::from_millis(5));
                value.is_unique()
            });
            assert!(is_freed, "the row {key} stays in memory");
        }
    }

    #[test]
    fn a_buffer_is_full_by_what_it_holds_or_by_what_would_be_done_again() {
        let dir = crate::kv::test_dir();
        let options = EngineOptions {
            write_buffer_bytes_max: 64 << 10,
            ..EngineOptions::default()
        };
        let engine = FjallEngine::open(dir.path(), &options).unwrap();
        let mut changes = 0;
        while engine.tree.table_count() == 0 {
            put(&engine, "lock", changes);
            changes += 1;
            std::thread::yield_now();
        }
        // Each change counts for more than 50 bytes.
        assert!(changes > 64 << 10 >> 7, "{changes}");
    }

    #[test]
    fn only_tasks_that_read_wait_while_tables_are_written() {
        let dir = crate::kv::test_dir();
        let engine = Arc::new(FjallEngine::open(dir.path(), &EngineOptions::default()).unwrap());
        put(&engine, "key", 1);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        let (begin, has_begun) = mpsc::channel();
        let (go_on, goes_on) = mpsc::channel();
        let writer = {
            let engine = Arc::clone(&engine);
            thread::spawn(move || {
                engine.read_points.table_writes.count(|| {
                    // A batch that waits for the tree.
                    let _batch = engine.read_points.begin_batch();
                    begin.send(()).unwrap();
                    goes_on.recv_timeout(Duration::from_secs(20))
                })
            })
        };
        has_begun.recv().unwrap();
        assert!(engine.must_wait());
        let reading = runtime.spawn(async move { engine.get(b"key") });
        runtime.spawn(async move { go_on.send(()) });
        let value = runtime.block_on(reading).unwrap().unwrap();
        assert_eq!(value.as_deref(), Some(&b"1"[..]));
        writer.join().unwrap().expect("no other task ran");
    }

    #[test]
    fn a_long_scan_keeps_its_state_but_no_later_memtables() {
        let dir = crate::kv::test_dir();
        let engine = FjallEngine::open(dir.path(), &EngineOptions::default()).unwrap();
        put(&engine, "in a table", 0);
        engine.flush().unwrap();
        put(&engine, "in memory", 0);
        let scan = engine
            .snapshot()
            .unwrap()
            .scan_owned(crate::kv::prefix_range(b""), false);
        let mut memtables = Vec::new();
        for round in 1..=20 {
            put(&engine, "in a table", round);
            put(&engine, "in memory", round);
            memtables.push(Arc::downgrade(&engine.tree.active_memtable()));
            engine.flush().unwrap();
        }
        let kept = memtables
            .iter()
            .filter(|memtable| memtable.strong_count() > 0)
            .count();
        assert!(kept < 10, "{kept} of 20 flushed memtables are in memory");
        let values: Vec<_> = scan.map(|pair| pair.unwrap().1).collect();
        assert_eq!(values, ["0", "0"]);
    }
}
