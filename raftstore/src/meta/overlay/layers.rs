//! Changes in memory on top of a base, and reads that combine the two.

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
    /// The base's locks with the changes on top.
    pub(super) locks: Mutex<LockIndex>,
}

impl Changes {
    /// Stores a change. Returns whether the key had no change with the same number.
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

/// The base with the changes on top. Both may change during a read, so each read checks the changes first: a
/// change is only dropped once the base contains it.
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
            // The base may have to read the device, and the writer need not wait for that.
            drop(rows);
            drop(changes);
            return self.base.file_locks(ino);
        }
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
