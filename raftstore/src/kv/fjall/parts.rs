//! Reads the metadata's LSM tree without taking the tree's lock.
//!
//! The tree (crate `lsm-tree`) locks its list of tables while it saves a new list after a flush or a merge.
//! That takes five syncs, and up to a second on a busy USB stick. Each ordinary call of the tree waits for
//! that lock, and so would each commit and each application.
//!
//! So `TreeParts` takes its own references to the tree's *memtables* (recent changes, in memory) and *tables*
//! (sorted files), and searches them itself. Only the threads that flush and merge call the tree, and they
//! publish new parts after each step. Old parts stay valid: tables never change, and the references keep
//! their files.
//!
//! Each change has a sequence number, and a read sees only those below the `seqno` that it passes. So later
//! writes into the same memtable do not disturb it.
//!
//! This uses items that the documentation of `lsm-tree` hides. Check it at each update of that crate.

use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, Memtable, SeqNo, Tree};

use super::to_kv;
use crate::kv::{KeyRange, KvError, Scan};

// These are closures, because `lsm-tree` does not export the types of its lists.
type TableSearch = dyn Fn(&[u8], SeqNo) -> lsm_tree::Result<Option<InternalValue>> + Send + Sync;
type ScanStart = dyn Fn(KeyRange, SeqNo, bool) -> Scan<'static> + Send + Sync;

/// The memtables and tables of the tree at one moment. If a merge replaces a table, its file stays until all
/// parts that refer to it are dropped.
pub(super) struct TreeParts {
    /// The memtable that takes new batches.
    pub(super) active: Arc<Memtable>,
    /// The previous memtable, while it waits for its flush.
    sealed: Option<Arc<Memtable>>,
    search_tables: Box<TableSearch>,
    start_scan: Box<ScanStart>,
}

impl TreeParts {
    /// Takes the tree's present parts. `sealed` is the memtable that may not be in a table yet. This takes
    /// the tree's lock, so it can wait for the device.
    pub(super) fn of(tree: &AnyTree, sealed: Option<Arc<Memtable>>) -> Self {
        let all = tree.get_version_history_lock().latest_version();
        let tables = tree.current_version();
        Self {
            active: Arc::clone(&all.active_memtable),
            sealed,
            search_tables: Box::new(move |key, seqno| {
                let hash = Builder::get_hash(key);

                // A run is a set of tables whose keys do not overlap, so at most one of them has the key.
                // Runs come from new to old, so the first change that is found counts.
                let mut newest_first = tables.iter_levels().flat_map(|level| level.iter());
                newest_first
                    .find_map(|run| run.get_for_key(key)?.get(key, seqno, hash).transpose())
                    .transpose()
            }),
            start_scan: Box::new(move |range, seqno, reverse| {
                let rows = Tree::create_internal_range(all.clone(), &range, seqno, None);
                let pairs = rows.map(|row| {
                    row.map(|row| (row.key.user_key.into(), row.value.into()))
                        .map_err(to_kv)
                });
                if reverse {
                    Box::new(pairs.rev())
                } else {
                    Box::new(pairs)
                }
            }),
        }
    }

    /// The value of `key` after all changes below `seqno`. The newest change counts, and may be a deletion.
    /// The search goes from new to old (the active memtable, the sealed one, the tables), so the first change
    /// that it finds is the newest.
    pub(super) fn get(&self, key: &[u8], seqno: SeqNo) -> Result<Option<Bytes>, KvError> {
        let mut memtables = std::iter::once(&self.active).chain(&self.sealed);
        let newest = match memtables.find_map(|memtable| memtable.get(key, seqno)) {
            None => (self.search_tables)(key, seqno).map_err(to_kv)?,
            found => found,
        };
        Ok(newest
            .filter(|row| !row.is_tombstone())
            .map(|row| row.value.into()))
    }

    /// The rows in `range` after all changes below `seqno`.
    pub(super) fn scan(&self, range: KeyRange, seqno: SeqNo, reverse: bool) -> Scan<'static> {
        (self.start_scan)(range, seqno, reverse)
    }
}
