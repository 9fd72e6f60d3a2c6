//! A cache of recently read rows, in front of every key-value engine, of 2 MiB by default. It also remembers
//! that a row does not exist.
//!
//! An engine looks a row up in several sorted files, and each step misses the processor's cache. That adds
//! up, because one page of a website reads hundreds of rows.
//!
//! Only `get` of the newest state uses this cache. Snapshots (views that later writes do not change) and
//! scans go to the engine. So a scan costs much more than a `get`, the more so as it cannot skip files by
//! their Bloom filters.
//!
//! The cache must never return a value that is older than the engine's, although readers run beside the one
//! writer. Two rules ensure that:
//!
//! - The writer removes a batch's keys from the cache before the engine changes, and puts their new values in
//!   afterwards. In between, readers of those keys ask the engine.
//! - A reader caches what it has read only if no batch was in progress at any time during its read. A counter
//!   shows that, as in a seqlock.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::{Batch, Engine, KeyRange, KvError, Read, Scan};

/// Estimated memory of a row in addition to its key and value.
const ROW_OVERHEAD_BYTES: usize = 128;
/// Estimated average, from which the cache computes its first size.
const ROW_BYTES: usize = 256;

/// An engine with a cache. Only one thread may write.
pub(super) struct RowCache {
    engine: Arc<dyn Engine>,
    /// `None` means that the engine has no such row.
    rows: Cache<Bytes, Option<Bytes>, RowWeighter>,
    /// Grows by one before and after each batch, so it is odd while one is in progress. Its lock also keeps a
    /// batch from beginning between a reader's check of the counter and its insertion.
    writes: RwLock<u64>,
}

#[derive(Clone)]
struct RowWeighter;

impl Weighter<Bytes, Option<Bytes>> for RowWeighter {
    fn weight(&self, key: &Bytes, value: &Option<Bytes>) -> u64 {
        (key.len() + value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD_BYTES) as u64
    }
}

impl RowCache {
    pub(super) fn new(engine: Arc<dyn Engine>, bytes_max: u64) -> Self {
        let rows = usize::try_from(bytes_max).unwrap_or(usize::MAX) / ROW_BYTES;
        Self {
            engine,
            rows: Cache::with_weighter(rows, bytes_max, RowWeighter),
            writes: RwLock::default(),
        }
    }

    /// Stores a copy, because the original may be a small part of a large block.
    fn store(&self, key: &[u8], value: Option<&Bytes>) {
        let value = value.map(|value| Bytes::copy_from_slice(value));
        self.rows.insert(Bytes::copy_from_slice(key), value);
    }
}

impl Read for RowCache {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        if let Some(value) = self.rows.get(key) {
            return Ok(value);
        }

        let before = *self.writes.read();
        let value = self.engine.get(key)?;
        let writes = self.writes.read();

        // If a batch has overlapped with the read, the value may be outdated already. Do not cache it.
        if *writes == before && before.is_multiple_of(2) {
            self.store(key, value.as_ref());
        }
        Ok(value)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.engine.scan(range, reverse)
    }

    fn scan_owned(self: Arc<Self>, range: KeyRange, reverse: bool) -> Scan<'static> {
        self.engine.clone().scan_owned(range, reverse)
    }
}

impl Engine for RowCache {
    fn write(&self, batch: Batch) -> Result<(), KvError> {
        // The new values of those rows that were cached. A write adds no other row to the cache.
        let mut changed = Vec::new();
        {
            let mut writes = self.writes.write();
            *writes += 1;

            // From the end: only the first removal of a key finds it, and the key's last change must count.
            for (key, value) in batch.changes.iter().rev() {
                changed.extend(
                    self.rows
                        .remove(key)
                        .map(|(key, _)| (key, value.as_deref().map(Bytes::copy_from_slice))),
                );
            }
        }

        let written = self.engine.write(batch);
        let mut writes = self.writes.write();
        *writes += 1;
        // After an error, the keys stay out of the cache, so readers get whatever the engine has.
        if written.is_ok() {
            for (key, value) in changed {
                self.rows.insert(key, value);
            }
        }
        written
    }

    fn snapshot(&self) -> Result<Arc<dyn Read>, KvError> {
        self.engine.snapshot()
    }

    fn flush(&self) -> Result<(), KvError> {
        self.engine.flush()
    }

    fn lacks_space(&self) -> bool {
        self.engine.lacks_space()
    }

    fn must_wait(&self) -> bool {
        self.engine.must_wait()
    }

    fn memory_bytes(&self) -> u64 {
        self.engine.memory_bytes() + self.rows.weight()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::kv::MemoryEngine;

    /// Counts the rows that are read.
    struct Counting(MemoryEngine, AtomicU64);

    impl Read for Counting {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
            self.1.fetch_add(1, Ordering::Relaxed);
            self.0.get(key)
        }
        fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
            self.0.scan(range, reverse)
        }
    }

    impl Engine for Counting {
        fn write(&self, batch: Batch) -> Result<(), KvError> {
            self.0.write(batch)
        }
        fn snapshot(&self) -> Result<Arc<dyn Read>, KvError> {
            self.0.snapshot()
        }
        fn flush(&self) -> Result<(), KvError> {
            self.0.flush()
        }
        fn memory_bytes(&self) -> u64 {
            self.0.memory_bytes()
        }
    }

    fn number(value: u64) -> Bytes {
        Bytes::copy_from_slice(&value.to_be_bytes())
    }

    fn put(key: u64, value: u64) -> Batch {
        Batch {
            changes: vec![(number(key), Some(number(value)))],
        }
    }

    #[test]
    fn rows_are_read_once_and_memory_is_limited() {
        let engine = Arc::new(Counting(MemoryEngine::default(), AtomicU64::new(0)));
        let cached = RowCache::new(engine.clone(), 64 << 10);
        for _ in 0..3 {
            assert_eq!(cached.get(&number(1)).unwrap(), None);
        }
        assert_eq!(engine.1.load(Ordering::Relaxed), 1);
        cached.write(put(1, 7)).unwrap();
        assert_eq!(cached.get(&number(1)).unwrap(), Some(number(7)));
        assert_eq!(
            engine.1.load(Ordering::Relaxed),
            1,
            "the write has updated the row"
        );
        // The last change of a key counts.
        let mut twice = put(1, 8);
        twice.changes.push((number(1), None));
        cached.write(twice).unwrap();
        assert_eq!(cached.get(&number(1)).unwrap(), None);
        for key in 0..10_000 {
            cached.get(&number(key)).unwrap();
        }
        assert!(cached.rows.weight() <= 64 << 10);
    }

    #[test]
    fn readers_never_see_an_older_value_again() {
        let cached = Arc::new(RowCache::new(Arc::new(MemoryEngine::default()), 1 << 20));
        let keys = 4;
        let last = 20_000;
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    let mut seen = vec![0; keys as usize];
                    while seen.iter().any(|value| *value < last) {
                        for (key, seen) in seen.iter_mut().enumerate() {
                            let value = cached.get(&number(key as u64)).unwrap();
                            let value = value
                                .map_or(0, |value| u64::from_be_bytes(value.as_ref().try_into().unwrap()));
                            assert!(value >= *seen, "{value} after {seen}");
                            *seen = value;
                        }
                    }
                });
            }
            for value in 1..=last {
                for key in 0..keys {
                    cached.write(put(key, value)).unwrap();
                }
            }
        });
    }
}
