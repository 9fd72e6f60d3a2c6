//! Writes batches into the memtable, and gives readers the state after the last complete one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, Memtable, SeqNo, ValueType};
use parking_lot::Mutex;

use super::parts::TreeParts;
use crate::kv::{Batch, KeyRange, KvError, Read, Scan, is_empty_range};

/// A change that a later one has replaced takes no memory, but a start after a crash replays it. So it counts with one
/// part in this many.
const REPLACED_CHANGE_PARTS: u64 = 4;

/// A state of the tree, which later batches do not change. It keeps only its own memtables and tables.
#[derive(Clone)]
pub(super) struct ReadPoint(Arc<NumberedParts>);

struct NumberedParts {
    /// The state contains all changes with lower sequence numbers.
    seqno: SeqNo,
    parts: Arc<TreeParts>,
}

impl ReadPoint {
    fn new(seqno: SeqNo, parts: Arc<TreeParts>) -> Self {
        Self(Arc::new(NumberedParts { seqno, parts }))
    }

    pub(super) fn pairs(self, range: KeyRange, reverse: bool) -> Scan<'static> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        let pairs = self.0.parts.scan(range, self.0.seqno, reverse);
        // The scan is a reader until it is dropped.
        Box::new(pairs.inspect(move |_| {
            let _reader = &self;
        }))
    }
}

impl Read for ReadPoint {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.0.parts.get(key, self.0.seqno)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.clone().pairs(range, reverse)
    }

    fn scan_owned(self: Arc<Self>, range: KeyRange, reverse: bool) -> Scan<'static> {
        Self::clone(&self).pairs(range, reverse)
    }
}

#[derive(Default)]
struct BatchHistory {
    /// Changes of the active memtable, including those that later ones have replaced.
    changes: u64,
    /// The last batch wrote into the present parts. So only the newest read point can see its sequence number.
    has_same_parts: bool,
}

/// The locks are taken in the order of the fields. Only the first one is held during a call of the tree.
pub(super) struct ReadPoints {
    sealed: Mutex<Option<Arc<Memtable>>>,
    batches: Mutex<BatchHistory>,
    newest: Mutex<ReadPoint>,
    active_bytes: AtomicU64,
    sealed_bytes: AtomicU64,
}

impl ReadPoints {
    pub(super) fn new(tree: &AnyTree) -> Self {
        let seqno = tree.get_highest_seqno().map_or(0, |highest| highest + 1);
        Self {
            sealed: Mutex::default(),
            batches: Mutex::default(),
            newest: Mutex::new(ReadPoint::new(seqno, Arc::new(TreeParts::of(tree, None)))),
            active_bytes: AtomicU64::new(0),
            sealed_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn newest(&self) -> ReadPoint {
        self.newest.lock().clone()
    }

    /// The size of the memtable that takes the batches.
    pub(super) fn active_bytes(&self) -> u64 {
        self.active_bytes.load(Ordering::Relaxed)
    }

    /// The size of the memtable that waits for its flush.
    pub(super) fn sealed_bytes(&self) -> u64 {
        self.sealed_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn write(&self, batch: Batch) {
        let mut batches = self.batches.lock();
        batches.changes += batch.changes.len() as u64;
        let mut newest = self.newest.lock();
        let (seqno, parts) = (newest.0.seqno, Arc::clone(&newest.0.parts));
        if batches.has_same_parts && Arc::get_mut(&mut newest.0).is_some() {
            // With the last batch's number, a change replaces the row's previous one. Otherwise each scan would pass
            // all changes of a lock that a database takes a thousand times a second. New readers wait meanwhile.
            insert_batch(&parts.active, batch, seqno - 1);
        } else {
            drop(newest);
            insert_batch(&parts.active, batch, seqno);
            *self.newest.lock() = ReadPoint::new(seqno + 1, Arc::clone(&parts));
            batches.has_same_parts = true;
        }
        let changed_bytes = parts.active.size();
        let held_bytes = changed_bytes / batches.changes.max(1) * parts.active.len() as u64;
        self.active_bytes.store(
            held_bytes.max(changed_bytes / REPLACED_CHANGE_PARTS),
            Ordering::Relaxed,
        );
    }

    /// Begins a new memtable, so that the next flush writes all earlier batches. Returns false, and does nothing, if the
    /// last flush has failed. Only the thread that flushes may call this: batches still write into the old memtable
    /// until this returns.
    pub(super) fn seal(&self, tree: &AnyTree) -> bool {
        let mut sealed = self.sealed.lock();
        if sealed.is_some() {
            return false;
        }
        *sealed = tree.rotate_memtable();
        self.publish(TreeParts::of(tree, sealed.clone()));
        true
    }

    pub(super) fn note_flush(&self, tree: &AnyTree) {
        let mut sealed = self.sealed.lock();
        *sealed = None;
        self.publish(TreeParts::of(tree, None));
        self.sealed_bytes.store(0, Ordering::Relaxed);
    }

    pub(super) fn note_merge(&self, tree: &AnyTree) {
        let sealed = self.sealed.lock();
        self.publish(TreeParts::of(tree, sealed.clone()));
    }

    fn publish(&self, parts: TreeParts) {
        let mut batches = self.batches.lock();
        let old = self.newest();
        if !Arc::ptr_eq(&parts.active, &old.0.parts.active) {
            batches.changes = 0;
            self.sealed_bytes
                .store(self.active_bytes.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        }
        batches.has_same_parts = false;
        *self.newest.lock() = ReadPoint::new(old.0.seqno, Arc::new(parts));
        // The end of `old` can delete files, and no batch may wait for that.
        drop(batches);
    }
}

/// If a key occurs twice, the later change replaces the other one.
fn insert_batch(memtable: &Memtable, batch: Batch, seqno: SeqNo) {
    for (key, value) in batch.changes {
        memtable.insert(match value {
            Some(value) => InternalValue::from_components(key, value, seqno, ValueType::Value),
            None => InternalValue::new_tombstone(key, seqno),
        });
    }
}
