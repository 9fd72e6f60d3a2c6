//! Writes batches into the metadata's LSM tree, and gives each reader a state that has only whole batches and
//! never changes.
//!
//! A batch goes into the *active* memtable, a sorted map in memory. For a flush, that memtable is *sealed*
//! and a new one takes its place. All changes of a batch have one sequence number. A `ReadPoint` is such a
//! number together with references to the memtables and tables (sorted files), and sees only changes with
//! lower numbers. The writer inserts a batch first, and then publishes a read point that includes it.
//!
//! Some rows change very often: a database can take the same file lock a thousand times a second. With a new
//! number for each batch, the memtable would keep all versions of that row, and each scan would have to pass
//! them. So if no reader can see the last batch's number, the next batch uses it again, and its changes
//! replace the old versions.
//!
//! Invariants:
//!
//! - What a read point shows never changes while a reader holds it.
//! - A batch goes into one memtable as a whole, so a flush never writes a part of one.
//! - Neither readers nor batches call the tree, whose lock can be held during syncs. Only the threads that
//!   flush and merge do, through `seal`, `note_flush` and `note_merge`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, Memtable, SeqNo, ValueType};
use parking_lot::Mutex;

use super::parts::TreeParts;
use crate::kv::{Batch, KeyRange, KvError, Read, Scan, is_empty_range};

/// A flush starts when the memtable's size exceeds a limit, the *write buffer*. A change that a later one has
/// replaced takes no memory, so alone it would never cause a flush. But a start after a crash must apply it
/// again. So the size counts as at least the bytes of all changes divided by this. A flush then starts at the
/// latest when the changes amount to four write buffers, which limits that replay.
const REPLACED_CHANGE_PARTS: u64 = 4;

/// A state of the tree, which later batches do not change. It keeps only its own memtables and tables alive,
/// not later ones. The count of the `Arc` tells the writer whether anyone reads this state.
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

    /// Scans `range` in this state.
    pub(super) fn pairs(self, range: KeyRange, reverse: bool) -> Scan<'static> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        let pairs = self.0.parts.scan(range, self.0.seqno, reverse);

        // The closure owns this read point, so that the writer sees a reader until the scan is dropped.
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

/// What the writer remembers of earlier batches.
#[derive(Default)]
struct BatchHistory {
    /// Changes of the active memtable, including those that later ones have replaced.
    changes: u64,
    /// The last batch has created the newest read point, or has reused its number. Only then does the count
    /// of that read point's `Arc` show all readers of the number. After a flush or a merge, `publish` makes a
    /// second read point with the same number, and readers may still hold the first.
    is_only_read_point: bool,
}

/// The newest read point, and the means to advance it. The locks are taken in the order of the fields. Only
/// the first one is held during a call of the tree, and readers and batches never take it.
pub(super) struct ReadPoints {
    sealed: Mutex<Option<Arc<Memtable>>>,
    batches: Mutex<BatchHistory>,
    newest: Mutex<ReadPoint>,
    active_bytes: AtomicU64,
    sealed_bytes: AtomicU64,
}

impl ReadPoints {
    pub(super) fn new(tree: &AnyTree) -> Self {
        // A read point sees only lower numbers, so it needs one above all that the tables have.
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

    /// The size of the memtable that takes the batches, as it counts against the write buffer.
    pub(super) fn active_bytes(&self) -> u64 {
        self.active_bytes.load(Ordering::Relaxed)
    }

    /// The size of the memtable that waits for its flush.
    pub(super) fn sealed_bytes(&self) -> u64 {
        self.sealed_bytes.load(Ordering::Relaxed)
    }

    /// Inserts a batch into the active memtable. Readers see all of it when this returns, and no part of it
    /// before.
    pub(super) fn write(&self, batch: Batch) {
        let mut batches = self.batches.lock();
        batches.changes += batch.changes.len() as u64;

        let mut newest = self.newest.lock();
        let seqno = newest.0.seqno;
        let parts = Arc::clone(&newest.0.parts);
        if batches.is_only_read_point && Arc::get_mut(&mut newest.0).is_some() {
            // No reader can see the last batch's number, so use it again. It is one below that of the read
            // point, which sees only lower numbers. Readers get a read point only through `newest`, which
            // stays locked, so that no new reader sees a part of this batch.
            insert_batch(&parts.active, batch, seqno - 1);
        } else {
            // No read point sees the new number yet, so readers can go on during the insertion.
            drop(newest);
            insert_batch(&parts.active, batch, seqno);
            *self.newest.lock() = ReadPoint::new(seqno + 1, Arc::clone(&parts));
            batches.is_only_read_point = true;
        }

        // The memtable's size includes replaced changes. What it really holds is estimated as the average
        // size of a change times its number of rows.
        let changed_bytes = parts.active.size();
        let held_bytes = changed_bytes / batches.changes.max(1) * parts.active.len() as u64;
        self.active_bytes.store(
            held_bytes.max(changed_bytes / REPLACED_CHANGE_PARTS),
            Ordering::Relaxed,
        );
    }

    /// Begins a new memtable, so that the next flush writes all earlier batches. Returns false, and does
    /// nothing, if a sealed memtable is left over from a failed flush.
    ///
    /// Batches still write into the old memtable until this returns, so its flush must not begin earlier.
    /// That is why only the thread that flushes may call this.
    pub(super) fn seal(&self, tree: &AnyTree) -> bool {
        let mut sealed = self.sealed.lock();
        if sealed.is_some() {
            return false;
        }
        *sealed = tree.rotate_memtable();
        self.publish(TreeParts::of(tree, sealed.clone()));
        true
    }

    /// Publishes the tree after a flush, whose new table takes the place of the sealed memtable.
    pub(super) fn note_flush(&self, tree: &AnyTree) {
        let mut sealed = self.sealed.lock();
        *sealed = None;
        self.publish(TreeParts::of(tree, None));
        self.sealed_bytes.store(0, Ordering::Relaxed);
    }

    /// Publishes the tree after a merge, so that new readers use the merged tables.
    pub(super) fn note_merge(&self, tree: &AnyTree) {
        let sealed = self.sealed.lock();
        self.publish(TreeParts::of(tree, sealed.clone()));
    }

    /// Makes `parts` those of the newest read point, between two batches. The visible rows stay the same.
    fn publish(&self, parts: TreeParts) {
        let mut batches = self.batches.lock();
        let old = self.newest();
        if !Arc::ptr_eq(&parts.active, &old.0.parts.active) {
            batches.changes = 0;
            self.sealed_bytes
                .store(self.active_bytes.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        }

        // This gives the next batch a new number. So it also never shares one with a batch of a sealed
        // memtable.
        batches.is_only_read_point = false;
        *self.newest.lock() = ReadPoint::new(old.0.seqno, Arc::new(parts));

        // Unlock before `old` is dropped. That can delete the files of merged tables, and no batch may wait
        // for it.
        drop(batches);
    }
}

/// Inserts all changes with one sequence number. So if a key occurs twice, the later change replaces the
/// other.
fn insert_batch(memtable: &Memtable, batch: Batch, seqno: SeqNo) {
    for (key, value) in batch.changes {
        memtable.insert(match value {
            Some(value) => InternalValue::from_components(key, value, seqno, ValueType::Value),
            None => InternalValue::new_tombstone(key, seqno),
        });
    }
}
