//! The default key-value engine for the metadata: the log-structured merge tree of fjall 3 (crate
//! `lsm-tree`). A batch of changes goes into the *memtable*, a sorted map in memory. A *flush* writes a
//! memtable to a *table*, a sorted file, and *merges* combine tables.
//!
//! Bramble uses only the tree, without fjall's own journal. That journal would write each change a second
//! time. It is also synced at each flush, and blocks writes during that sync. Bramble does not need it:
//! flushed changes are in tables, and after a crash the state machine applies the rest again from Raft's log.
//! A flush starts between two batches, so a power cut never leaves half a batch. And the state machine writes
//! the index of the last applied log entry in the same batch as the changes, so the tables also say where it
//! must continue.
//!
//! This file configures the tree, and connects these parts:
//!
//! - `read_points.rs` writes batches, and gives each reader a *read point*, a state that has only whole
//!   batches and never changes.
//! - `parts.rs` reads memtables and tables without the tree's lock, so that no flush delays a reader.
//! - `workers.rs` has the threads that flush and merge, and makes writes wait if they fall behind.
//! - `table_list.rs` verifies the list of tables at the start, and `leftovers.rs` cleans up after a full
//!   device.

mod leftovers;
mod parts;
mod read_points;
mod table_list;
mod workers;

use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use lsm_tree::config::{
    BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy,
    PinningPolicy, RestartIntervalPolicy,
};
use lsm_tree::{Cache, CompressionType, Config, DescriptorTable, SequenceNumberCounter};

use self::read_points::ReadPoints;
use self::workers::Workers;
use super::contain::{Panicked, contain};
use super::{Batch, Engine, EngineOptions, KeyRange, KvError, Read, Scan};

/// Maximum number of open table files. The metadata of a million files takes about 100 tables.
const OPEN_FILES_MAX: usize = 256;

/// A tree, with the threads that flush and merge it.
pub(super) struct FjallEngine {
    read_points: Arc<ReadPoints>,
    workers: Workers,
    cache: Arc<Cache>,
}

impl FjallEngine {
    /// Opens or creates a tree in `dir`.
    pub(super) fn open(dir: &Path, options: &EngineOptions) -> Result<Self, KvError> {
        table_list::verify(dir)?;

        let cache = Arc::new(Cache::with_capacity_bytes(options.cache_bytes_max));
        let open = || config(dir, &cache).open();
        let tree = contain(open).map_err(Panicked::into_damage)?.map_err(to_kv)?;

        let read_points = Arc::new(ReadPoints::new(&tree));
        Ok(Self {
            workers: Workers::start(
                dir.to_owned(),
                tree,
                Arc::clone(&read_points),
                options.write_buffer_bytes_max,
            )?,
            read_points,
            cache,
        })
    }
}

/// Copies all keys and values of a batch into one buffer, which they then share. Three small allocations for
/// each row of a memtable would take more memory than the row, and would fragment the heap.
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
///
/// Each list below has one value for each level of the tree. Its last value also holds for all deeper levels.
fn config(dir: &Path, cache: &Arc<Cache>) -> Config {
    let seldom_wrong = FilterPolicyEntry::Bloom(BloomConstructionPolicy::FalsePositiveRate(0.0001));
    let small = FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(10.0));
    let in_parts = PartitioningPolicy::new([false, true]);
    Config::new(
        dir,
        SequenceNumberCounter::default(),
        SequenceNumberCounter::default(),
    )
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
        self.read_points.newest().get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.read_points.newest().pairs(range, reverse)
    }

    fn scan_owned(self: Arc<Self>, range: KeyRange, reverse: bool) -> Scan<'static> {
        self.read_points.newest().pairs(range, reverse)
    }
}

impl Engine for FjallEngine {
    fn write(&self, batch: Batch) -> Result<(), KvError> {
        self.workers.wait_for_capacity()?;
        self.read_points.write(in_one_allocation(batch));
        self.workers.flush_if_full();
        Ok(())
    }

    fn snapshot(&self) -> Result<Arc<dyn Read>, KvError> {
        Ok(Arc::new(self.read_points.newest()))
    }

    fn flush(&self) -> Result<(), KvError> {
        self.workers.flush()
    }

    fn lacks_space(&self) -> bool {
        self.workers.full().is_some()
    }

    fn must_wait(&self) -> bool {
        !self.workers.has_capacity()
    }

    fn memory_bytes(&self) -> u64 {
        self.cache.size() + self.read_points.active_bytes() + self.read_points.sealed_bytes()
    }
}

/// Classifies an error of the tree. All but I/O errors and unknown versions are damage.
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

    use lsm_tree::AbstractTree as _;
    use xxhash_rust::xxh3::xxh3_128;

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
        // An engine merges at its start, and each merge keeps one more change.
        let tree = config(dir.path(), &Arc::new(Cache::with_capacity_bytes(0)))
            .open()
            .unwrap();
        let points = ReadPoints::new(&tree);
        let rows_after = |values: std::ops::Range<u32>| {
            for value in values {
                let changes = vec![("lock".into(), Some(value.to_string().into()))];
                points.write(Batch { changes });
            }
            tree.active_memtable().len()
        };
        assert_eq!(rows_after(0..1000), 1);
        let snapshot = points.newest();
        assert_eq!(rows_after(1000..2000), 2, "one for the snapshot, and the newest");
        assert_eq!(snapshot.get(b"lock").unwrap().unwrap(), "999");
        assert_eq!(points.newest().get(b"lock").unwrap().unwrap(), "1999");
        drop(snapshot);
        assert_eq!(rows_after(2000..2002), 2);
    }

    #[test]
    fn a_change_hides_the_flushed_row() {
        let dir = crate::kv::test_dir();
        let engine = FjallEngine::open(dir.path(), &EngineOptions::default()).unwrap();
        put(&engine, "lock", 2001);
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
        while engine.workers.tree().table_count() == 0 {
            put(&engine, "lock", changes);
            changes += 1;
            std::thread::yield_now();
        }
        // Each change counts for more than 50 bytes.
        assert!(changes > 64 << 10 >> 7, "{changes}");
    }

    #[test]
    fn no_read_or_batch_waits_while_the_tree_saves_its_list_of_tables() {
        let dir = crate::kv::test_dir();
        let options = EngineOptions {
            write_buffer_bytes_max: 8 << 10,
            ..EngineOptions::default()
        };
        let engine = FjallEngine::open(dir.path(), &options).unwrap();
        put(&engine, "in a table", 1);
        engine.flush().unwrap();
        let (done, is_done) = mpsc::channel();
        thread::scope(|scope| {
            let _saving = engine.workers.tree().get_version_history_lock();
            scope.spawn(|| {
                while engine.read_points.active_bytes() < 2 * options.write_buffer_bytes_max {
                    put(&engine, "in memory", 2);
                }
                assert!(!engine.must_wait());
                assert_eq!(engine.get(b"in a table").unwrap().unwrap(), "1");
                done.send(engine.scan(crate::kv::prefix_range(b""), false).count())
            });
            assert_eq!(is_done.recv_timeout(Duration::from_secs(20)), Ok(2));
        });
    }

    #[test]
    fn readers_and_tables_get_whole_batches_during_flushes_and_merges() {
        let dir = crate::kv::test_dir();
        let options = EngineOptions {
            write_buffer_bytes_max: 4 << 10,
            ..EngineOptions::default()
        };
        let engine = FjallEngine::open(dir.path(), &options).unwrap();
        let number = |number: u32| Bytes::from(format!("{number:05}"));
        // Batch N adds the rows 2N and 2N + 1, removes the row 2N - 1, and sets "last".
        let check = |state: &dyn Read| {
            let last = state.get(b"last").unwrap()?;
            let last: u32 = str::from_utf8(&last).unwrap().parse().unwrap();
            assert_eq!(
                state.scan(crate::kv::prefix_range(b""), false).count() as u32,
                last + 2
            );
            for row in (2..2 * last).rev().take(200) {
                assert_eq!(
                    state.get(&number(row)).unwrap().is_some(),
                    row % 2 == 0,
                    "{row} after {last}"
                );
            }
            Some(last)
        };
        thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for batch in 1..=1500 {
                    let added = [number(2 * batch), number(2 * batch + 1), "last".into()];
                    let mut changes = Vec::from(added.map(|key| (key, Some(number(batch)))));
                    changes.push((number(2 * batch - 1), None));
                    engine.write(Batch { changes }).unwrap();
                }
            });
            while !writer.is_finished() {
                check(&*engine.snapshot().unwrap());
            }
        });
        assert_eq!(check(&engine), Some(1500));
        drop(engine);
        assert!(check(&FjallEngine::open(dir.path(), &options).unwrap()) > Some(1000));
    }

    #[test]
    fn small_flushes_do_not_rewrite_a_large_tree() {
        let dir = crate::kv::test_dir();
        let engine = FjallEngine::open(dir.path(), &EngineOptions::default()).unwrap();
        // Each row has a block of its own, and does not shrink.
        let noise = Bytes::from_iter((0..1024_u32).flat_map(|at| xxh3_128(&at.to_le_bytes()).to_le_bytes()));
        let rows = (0..1280).map(|row| (Bytes::from(format!("row {row:04}")), Some(noise.clone())));
        engine
            .write(Batch {
                changes: rows.collect(),
            })
            .unwrap();
        let tree = engine.workers.tree();
        let flush_and_merge = |unmerged_max| {
            engine.flush().unwrap();
            let has_merged = (0..6000).any(|_| {
                thread::sleep(Duration::from_millis(10));
                tree.l0_run_count() <= unmerged_max
            });
            assert!(has_merged);
        };
        let tables = || Vec::from_iter(tree.current_version().iter_tables().map(lsm_tree::Table::id));
        flush_and_merge(0);
        let large = tables();
        for round in 0..12 {
            put(&engine, "first", round);
            put(&engine, "the last", round);
            flush_and_merge(3);
        }
        assert!(
            large.iter().all(|table| tables().contains(table)),
            "{large:?} became {:?}",
            tables()
        );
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
            memtables.push(Arc::downgrade(&engine.workers.tree().active_memtable()));
            engine.flush().unwrap();
        }
        let kept = memtables
            .iter()
            .filter(|memtable| memtable.strong_count() > 0)
            .count();
        assert!(kept < 3, "{kept} of 20 flushed memtables are in memory");
        let values: Vec<_> = scan.map(|pair| pair.unwrap().1).collect();
        assert_eq!(values, ["0", "0"]);
    }
}
