//! The memtables and tables of the tree at one moment.
//!
//! The tree locks its list of tables while it saves a new list, which takes five syncs. Each call of the tree waits for
//! that lock. So readers and batches use their own references to the parts, and only the workers call the tree.

use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::table::filter::standard_bloom::Builder;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, Memtable, SeqNo, Tree};

use super::to_kv;
use crate::kv::{KeyRange, KvError, Scan};

// These are closures, because `lsm-tree` does not export the types of its lists.
type TableSearch = dyn Fn(&[u8], SeqNo) -> lsm_tree::Result<Option<InternalValue>> + Send + Sync;
type ScanStart = dyn Fn(KeyRange, SeqNo, bool) -> Scan<'static> + Send + Sync;

/// The file of a merged table stays until the last of these is dropped.
pub(super) struct TreeParts {
    pub(super) active: Arc<Memtable>,
    sealed: Option<Arc<Memtable>>,
    search_tables: Box<TableSearch>,
    start_scan: Box<ScanStart>,
}

impl TreeParts {
    /// `sealed` is the memtable that may not be in a table yet. This call can wait for the device.
    pub(super) fn of(tree: &AnyTree, sealed: Option<Arc<Memtable>>) -> Self {
        let all = tree.get_version_history_lock().latest_version();
        let tables = tree.current_version();
        Self {
            active: Arc::clone(&all.active_memtable),
            sealed,
            search_tables: Box::new(move |key, seqno| {
                let hash = Builder::get_hash(key);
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

    /// Sees the changes below `seqno`.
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

    pub(super) fn scan(&self, range: KeyRange, seqno: SeqNo, reverse: bool) -> Scan<'static> {
        (self.start_scan)(range, seqno, reverse)
    }
}
