//! An alternative key-value engine for the metadata: sled 0.34, a log-structured B-tree. It is not the
//! default, but keeps the engines' traits independent of one library.
//!
//! sled has atomic batches, but no snapshots: views that later writes do not change. Each scan needs one,
//! too. So Bramble adds them with an undo log ([`super::old_values`]). Before a batch changes sled, the
//! writer records the values that it replaces. A snapshot reads sled's newest state first, and then corrects
//! it with the recorded values. In this order, it finds the old value of each change that it may have seen.
//!
//! A scan does the same for one page of pairs at a time, so its memory is bounded.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sled::{Db, IVec, Mode};

use super::contain::{Panicked, contain};
use super::old_values::{OldValues, OpenSnapshot};
use super::scan::rest_after;
use super::{Batch, Engine, EngineOptions, KeyRange, KvError, Pair, Read, Scan, is_empty_range, written};

/// Maximum number of pairs in a page of a scan.
const PAGE_PAIRS_MAX: usize = 128;
/// Interval between attempts to get the lock of sled's files. With the next constant, they go on for 5
/// seconds.
const LOCK_POLL: Duration = Duration::from_millis(20);
const LOCK_POLLS_MAX: u32 = 250;

pub(super) struct SledEngine {
    db: Db,
    old: Arc<OldValues>,
    /// Locked while a batch is written and while a snapshot is taken, so that no snapshot contains half a
    /// batch.
    writing: Mutex<()>,
    cache_bytes_max: u64,
}

impl SledEngine {
    /// Opens or creates a database in `dir`.
    pub(super) fn open(dir: &Path, options: &EngineOptions) -> Result<Self, KvError> {
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(options.cache_bytes_max)
            .mode(Mode::LowSpace)
            // No flushes in the background, so that an idle node writes nothing.
            .flush_every_ms(None);

        let db = contain(|| open_when_unlocked(&config))
            .map_err(Panicked::into_damage)?
            .map_err(to_kv)?;
        Ok(Self {
            db,
            old: Arc::new(OldValues::new(options.old_values_bytes_max)),
            writing: Mutex::new(()),
            cache_bytes_max: options.cache_bytes_max,
        })
    }

    /// Opens a snapshot, between two batches.
    fn view(&self) -> SledSnapshot {
        let _writing = self.writing.lock();
        SledSnapshot {
            db: self.db.clone(),
            old_values: self.old.open_snapshot(),
        }
    }
}

impl Read for SledEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        get(&self.db, key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Arc::new(self.view()).scan_owned(range, reverse)
    }

    fn scan_owned(self: Arc<Self>, range: KeyRange, reverse: bool) -> Scan<'static> {
        Arc::new(self.view()).scan_owned(range, reverse)
    }
}

impl Engine for SledEngine {
    fn write(&self, batch: Batch) -> Result<(), KvError> {
        written::count(&batch);
        let _writing = self.writing.lock();
        self.old
            .begin(batch.changes.iter().map(|(key, _)| key), |key| get(&self.db, key))?;

        let mut writes = sled::Batch::default();
        for (key, value) in batch.changes {
            match value {
                Some(value) => writes.insert(IVec::from(&*key), IVec::from(&*value)),
                None => writes.remove(IVec::from(&*key)),
            }
        }
        self.db.apply_batch(writes).map_err(to_kv)
    }

    fn snapshot(&self) -> Result<Arc<dyn Read>, KvError> {
        Ok(Arc::new(self.view()))
    }

    fn flush(&self) -> Result<(), KvError> {
        self.db.flush().map(drop).map_err(to_kv)
    }

    fn memory_bytes(&self) -> u64 {
        self.cache_bytes_max + self.old.bytes()
    }
}

/// The state at one moment: sled's newest state, and the values that have been replaced since.
struct SledSnapshot {
    db: Db,
    old_values: OpenSnapshot,
}

impl Read for SledSnapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        // The engine must be read before the old values, see `old_values`.
        let newest = get(&self.db, key)?;
        Ok(self.old_values.get(key)?.unwrap_or(newest))
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Box::new(SledScan {
            snapshot: self,
            rest: Some(range),
            reverse,
            page: Vec::new(),
        })
    }

    fn scan_owned(self: Arc<Self>, range: KeyRange, reverse: bool) -> Scan<'static> {
        Box::new(SledScan {
            snapshot: self,
            rest: Some(range),
            reverse,
            page: Vec::new(),
        })
    }
}

impl SledSnapshot {
    /// Returns the first pairs of `range` in scan order, and the rest of the range, if there is any. The page
    /// can be empty although the range goes on: all its keys may be newer than the snapshot.
    fn page(&self, range: KeyRange, reverse: bool) -> Result<(Vec<Pair>, Option<KeyRange>), KvError> {
        let newest = self.newest(&range, reverse)?;

        // A full page covers the range only up to its last key.
        let mut covered = range.clone();
        let mut rest = None;
        if newest.len() == PAGE_PAIRS_MAX
            && let Some((last, _)) = newest.last()
        {
            rest = Some(rest_after(range, last, reverse));
            let end = Bound::Included(last.to_vec());
            if reverse { covered.0 = end } else { covered.1 = end }
        }

        // Undo the later changes in that part: restore changed and deleted rows, and remove added ones.
        let mut pairs: BTreeMap<Bytes, Bytes> = newest.into_iter().collect();
        for (key, before) in self.old_values.range(covered)? {
            match before {
                Some(value) => pairs.insert(key, value),
                None => pairs.remove(&key),
            };
        }

        let mut page: Vec<Pair> = pairs.into_iter().collect();
        if reverse {
            page.reverse();
        }
        Ok((page, rest))
    }

    /// Returns the first pairs of `range` in the engine's newest state.
    fn newest(&self, range: &KeyRange, reverse: bool) -> Result<Vec<Pair>, KvError> {
        let iter = self.db.range::<Vec<u8>, _>(range.clone());
        let pair = |pair: sled::Result<(IVec, IVec)>| {
            pair.map(|(key, value)| (to_bytes(&key), to_bytes(&value)))
                .map_err(to_kv)
        };
        if reverse {
            iter.rev().take(PAGE_PAIRS_MAX).map(pair).collect()
        } else {
            iter.take(PAGE_PAIRS_MAX).map(pair).collect()
        }
    }
}

/// A scan of a snapshot. `S` is a reference to the snapshot or an `Arc` of it.
struct SledScan<S> {
    snapshot: S,
    rest: Option<KeyRange>,
    reverse: bool,
    /// The current page, in reverse order.
    page: Vec<Pair>,
}

impl<S: std::ops::Deref<Target = SledSnapshot>> Iterator for SledScan<S> {
    type Item = Result<Pair, KvError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.page.is_empty() {
            let range = self.rest.take()?;
            if is_empty_range(&range) {
                return None;
            }
            match self.snapshot.page(range, self.reverse) {
                Ok((page, rest)) => {
                    self.page = page;
                    self.page.reverse();
                    self.rest = rest;
                }
                Err(error) => return Some(Err(error)),
            }
        }
        self.page.pop().map(Ok)
    }
}

/// Opens the database as soon as it is unlocked. sled's threads keep the lock for a moment after the last
/// handle is dropped.
fn open_when_unlocked(config: &sled::Config) -> sled::Result<Db> {
    for _ in 0..LOCK_POLLS_MAX {
        match config.open() {
            Err(sled::Error::Io(error)) if error.to_string().contains("could not acquire lock") => {
                thread::sleep(LOCK_POLL);
            }
            other => return other,
        }
    }
    config.open()
}

fn get(db: &Db, key: &[u8]) -> Result<Option<Bytes>, KvError> {
    Ok(db.get(key).map_err(to_kv)?.as_ref().map(to_bytes))
}

fn to_bytes(bytes: &IVec) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// Classifies an error of sled.
fn to_kv(error: sled::Error) -> KvError {
    match error {
        sled::Error::Io(error) => match super::io_error(&error) {
            // After any error of its device, sled refuses all calls. So unlike the other engines, it cannot
            // wait for free space, and a full device is a failure.
            KvError::Full(why) => KvError::Io(why),
            other => other,
        },
        // This includes sled's error for an unknown version. There will hardly be a later version, so the
        // cause is damage.
        other => KvError::Damaged(other.to_string()),
    }
}
