//! Removes the incomplete tables (sorted files) that a failed flush or merge of the metadata's LSM tree
//! leaves behind. The tree would remove them only when it is next opened. On a full device, they would until
//! then take the very space that another attempt needs.
//!
//! The tree does not say which files a failed call has created, but it numbers its tables in rising order. So
//! this module notes the next number when a flush or merge begins while no other one runs. When none is
//! running any more and one has failed, it deletes each file from that number on that has never belonged to
//! the tree.
//!
//! It must not delete earlier: the other thread may still be writing a table that is not in the tree yet.

use std::collections::BTreeSet;
use std::path::PathBuf;

use lsm_tree::{AbstractTree, AnyTree, TableId};
use parking_lot::{Mutex, MutexGuard};

use crate::kv::KvError;

/// Keeps track of flushes and merges, and removes the incomplete files of failed ones.
pub(super) struct Leftovers {
    /// The tree's directory of tables.
    dir: PathBuf,
    state: Mutex<LeftoversState>,
}

#[derive(Default)]
struct LeftoversState {
    /// Number of running flushes and merges.
    writers: usize,
    /// Id of the first table that the running flushes and merges can have started.
    first: TableId,
    /// Tables from `first` on that have belonged to the tree. Their files must stay, because readers may
    /// still use a table that was replaced.
    used: BTreeSet<TableId>,
    /// One of the flushes and merges has failed.
    failed: bool,
}

impl LeftoversState {
    /// Adds the tree's present tables to `used`.
    fn note_used(&mut self, tree: &AnyTree) {
        let tables = tree.current_version();
        let tables = tables.iter_tables().map(lsm_tree::Table::id);
        self.used.extend(tables.filter(|table| *table >= self.first));
    }
}

impl Leftovers {
    pub(super) fn new(tree_dir: PathBuf) -> Self {
        Self {
            dir: tree_dir.join(lsm_tree::file::TABLES_FOLDER),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, LeftoversState> {
        self.state.lock()
    }

    /// Must be called before each flush and merge.
    pub(super) fn begin(&self, tree: &AnyTree) {
        let mut state = self.state();
        if state.writers == 0 {
            *state = LeftoversState {
                first: tree.next_table_id(),
                ..LeftoversState::default()
            };
        }
        state.note_used(tree);
        state.writers += 1;
    }

    /// Must be called after each flush and merge. Once none is running, this removes the files of failed
    /// ones.
    pub(super) fn end<T>(&self, tree: &AnyTree, outcome: &Result<T, KvError>) {
        let mut state = self.state();
        state.note_used(tree);
        state.failed |= outcome.is_err();
        state.writers -= 1;
        if state.writers > 0 || !state.failed {
            return;
        }

        for table in (state.first..tree.next_table_id()).filter(|table| !state.used.contains(table)) {
            // Most of these ids never had a file.
            let _ = std::fs::remove_file(self.dir.join(table.to_string()));
        }
    }
}
