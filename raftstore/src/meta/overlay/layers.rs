//! The storage of the overlay: the rows of the metadata that this node has changed and not committed yet, in
//! memory and on top of the committed state (the *base*).
//!
//! One thread adds and drops changes, the log changes the base, and any thread reads, all at the same time.
//! No lock covers both layers. Reads are right because of their order: they look at the changes first, and at
//! the base afterwards. Unless the node gives all its changes up, one is only dropped once the base contains
//! it, so a read that misses it in the first layer finds it in the second. A change that is still here cannot
//! hide a newer committed row, because the node's leases keep other nodes from changing that row.
//!
//! A scan must not hold the lock of the changes while its caller works. So it copies them in pages, and
//! merges each page with a new scan of the base. Each page is copied before its scan of the base begins, so
//! the same argument holds for each row. But the rows of a scan need not belong to one moment.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::kv::{KeyRange, KvError, Pair, Read, Scan, is_empty_range, rest_after};
use crate::meta::lock_index::{self, FileLocks, LockIndex, LockSource};
use crate::meta::txn::{KeyChange, Merged};
use crate::meta::{Ino, Reader};

/// Estimated memory of a row in addition to the bytes of its key and value: entries in two maps, and two
/// allocations.
const ROW_OVERHEAD_BYTES: usize = 192;
/// Number of changes that a scan copies at once.
const PAGE_ROWS: usize = 128;

/// The last change of a key.
pub(super) struct Row {
    /// The number that the overlay's caller has given to the change.
    pub(super) number: u64,
    /// The new value, or `None` if the key was deleted.
    pub(super) value: Option<Bytes>,
}

impl Row {
    pub(super) fn bytes(&self, key: &Bytes) -> usize {
        ROW_OVERHEAD_BYTES + key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// All changes by key.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) rows: BTreeMap<Bytes, Row>,
    /// Estimate of their memory.
    pub(super) bytes: usize,
    /// A cache of file locks: those of the base, with the changes on top.
    pub(super) locks: Mutex<LockIndex>,
}

impl Changes {
    /// Stores a change. Returns false if the key's previous change has the same number, so that the caller
    /// has listed the key under that number already.
    pub(super) fn put(&mut self, key: Bytes, row: Row) -> bool {
        let number = row.number;
        self.locks.get_mut().follow(&key, row.value.as_ref());
        self.bytes += row.bytes(&key);
        let Some(old) = self.rows.insert(key.clone(), row) else {
            return true;
        };
        self.bytes -= old.bytes(&key);
        old.number != number
    }

    pub(super) fn remove(&mut self, key: &Bytes) {
        self.locks.get_mut().forget(key);
        if let Some(old) = self.rows.remove(key) {
            self.bytes -= old.bytes(key);
        }
    }

    /// The first `rows_max` changes in `range`.
    fn page(&self, range: &KeyRange, reverse: bool, rows_max: usize) -> Vec<KeyChange> {
        let bounds: (Bound<&[u8]>, Bound<&[u8]>) = (
            range.0.as_ref().map(Vec::as_slice),
            range.1.as_ref().map(Vec::as_slice),
        );
        let rows = self.rows.range::<[u8], _>(bounds);
        let change = |(key, row): (&Bytes, &Row)| (key.clone(), row.value.clone());
        if reverse {
            rows.rev().take(rows_max).map(change).collect()
        } else {
            rows.take(rows_max).map(change).collect()
        }
    }
}

/// The base with the changes on top. Each read must look at the changes first.
pub(super) struct Layers {
    base: Reader,
    changes: RwLock<Changes>,
}

impl Layers {
    pub(super) fn new(base: Reader) -> Self {
        Self {
            base,
            changes: RwLock::default(),
        }
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, Changes> {
        self.changes.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Changes> {
        self.changes.write()
    }
}

impl LockSource for Layers {
    fn file_locks(&self, ino: Ino) -> Result<FileLocks, KvError> {
        let changes = self.read();
        let mut rows = lock_index::rows_of(&changes.rows, ino).peekable();
        if rows.peek().is_none() {
            // The base may have to read the device. Release the lock first, so that the writer need not wait.
            drop(rows);
            drop(changes);
            return self.base.file_locks(ino);
        }

        // The cached locks are only valid for the version of the committed locks that they were built on. The
        // base may contain some of the changes already. To apply these again does no harm, because each sets
        // or deletes a whole row.
        let committed = self.base.file_locks(ino)?;
        let mut index = changes.locks.lock();
        match index.get_based_on(ino, &committed) {
            Some(locks) => Ok(locks),
            None => index.build(ino, committed, rows.map(|(key, row)| (key, &row.value))),
        }
    }
}

impl Read for Layers {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        let change = self.read().rows.get(key).map(|row| row.value.clone());
        match change {
            Some(value) => Ok(value),
            None => self.base.kv().get(key),
        }
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Box::new(LayeredScan {
            layers: self,
            rest: Some(range),
            reverse,
            page: Box::new(std::iter::empty()),
        })
    }

    fn pin_committed(&self) -> Result<Option<std::sync::Arc<dyn Read>>, KvError> {
        self.base.kv().pin_committed()
    }
}

/// A scan that works in pages, because it copies a limited number of changes at once. Each page ends at the
/// last change that was copied for it.
struct LayeredScan<'a> {
    layers: &'a Layers,
    /// The range after the current page. `None` at the end.
    rest: Option<KeyRange>,
    reverse: bool,
    page: Scan<'a>,
}

impl LayeredScan<'_> {
    /// Reads the next page. Returns false at the end.
    fn next_page(&mut self) -> bool {
        let Some(range) = self.rest.take().filter(|range| !is_empty_range(range)) else {
            return false;
        };

        let changes = self.layers.read().page(&range, self.reverse, PAGE_ROWS);
        let page = match changes.last() {
            Some((last, _)) if changes.len() == PAGE_ROWS => {
                self.rest = Some(rest_after(range.clone(), last, self.reverse));
                range_to(range, last, self.reverse)
            }
            _ => range,
        };

        let base = self.layers.base.kv().scan(page, self.reverse);
        self.page = if changes.is_empty() {
            base
        } else {
            Box::new(Merged::new(base, changes.into_iter(), self.reverse))
        };
        true
    }
}

impl Iterator for LayeredScan<'_> {
    type Item = Result<Pair, KvError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(pair) = self.page.next() {
                return Some(pair);
            }
            if !self.next_page() {
                return None;
            }
        }
    }
}

/// The part of `range` that a scan covers up to and including `last`.
fn range_to(range: KeyRange, last: &Bytes, reverse: bool) -> KeyRange {
    let bound = Bound::Included(last.to_vec());
    if reverse {
        (bound, range.1)
    } else {
        (range.0, bound)
    }
}
