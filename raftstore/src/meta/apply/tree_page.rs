//! Reads the inodes and extents of many files with few scans. Starting a scan costs an engine more than the
//! rows it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::kv::{KvError, Pair, Read};
use crate::meta::history::{self, SnapshotView};
use crate::meta::types::*;
use crate::meta::{keys, value};

/// Largest difference between neighbouring inode numbers in one scan.
const GAP_MAX: u64 = 4;
/// Extents that a scan reads, on average for each requested inode.
const EXTENTS_EACH: usize = 4;

/// The number in the keys of an inode's rows.
fn row_ino(ino: Ino) -> Ino {
    history::split_ino(ino).map_or(ino, |(_, ino)| ino)
}

/// The inodes and extents that were read.
#[derive(Default)]
pub(super) struct TreePage {
    inodes: BTreeMap<Ino, Inode>,
    extents: BTreeMap<Ino, Vec<Pair>>,
}

impl TreePage {
    /// Reads the `wanted` inodes. Includes extents only of files with few of them.
    /// They must be all in one snapshot, or all in none.
    pub(super) fn read(kv: &dyn Read, wanted: &BTreeSet<Ino>) -> Result<Self, KvError> {
        if let Some(first) = wanted.first().filter(|ino| history::split_ino(**ino).is_some()) {
            let wanted = wanted.iter().map(|ino| row_ino(*ino)).collect();
            let page = SnapshotView::read(kv, *first, |view, _| Self::read(view, &wanted))?;
            return Ok(page.unwrap_or_default());
        }
        let mut page = Self::default();
        let mut run: Vec<Ino> = Vec::new();
        for ino in wanted {
            if run.last().is_some_and(|last| ino - last > GAP_MAX) {
                page.read_run(kv, &run)?;
                run.clear();
            }
            run.push(*ino);
        }
        page.read_run(kv, &run)?;
        Ok(page)
    }

    fn read_run(&mut self, kv: &dyn Read, run: &[Ino]) -> Result<(), KvError> {
        let (Some(first), Some(last)) = (run.first(), run.last()) else {
            return Ok(());
        };
        let wanted: BTreeSet<Ino> = run.iter().copied().collect();
        let range = (
            Bound::Included(keys::inode(*first)),
            Bound::Included(keys::inode(*last)),
        );
        for pair in kv.scan(range, false) {
            let (key, coded) = pair?;
            if let Some(ino) = keys::u64_at(&key, 1).filter(|ino| wanted.contains(ino)) {
                self.inodes.insert(ino, value::decode_inode(&coded)?);
            }
        }
        let range = (
            Bound::Included(keys::extent(*first, 0)),
            Bound::Included(keys::extent(*last, u64::MAX)),
        );
        let rows_max = run.len() * EXTENTS_EACH;
        let rows: Result<Vec<Pair>, KvError> = kv.scan(range, false).take(rows_max).collect();
        let rows = rows?;
        // The scan may have stopped in the middle of the last file's extents.
        let cut_at = rows.last().filter(|_| rows.len() == rows_max);
        let complete_below = cut_at.map_or(u64::MAX, |(key, _)| keys::u64_at(key, 1).unwrap_or(0));
        for ino in wanted.iter().filter(|ino| **ino < complete_below) {
            self.extents.insert(*ino, Vec::new());
        }
        for (key, coded) in rows {
            let file = keys::u64_at(&key, 1).and_then(|ino| self.extents.get_mut(&ino));
            if let Some(found) = file {
                found.push((key, coded));
            }
        }
        Ok(())
    }

    /// Returns an inode once, if it was read. Its parent and project are those in its row.
    pub(super) fn take_inode(&mut self, ino: Ino) -> Option<Inode> {
        self.inodes
            .remove(&row_ino(ino))
            .map(|inode| Inode { ino, ..inode })
    }

    /// Returns all extents of a file once, if they were read.
    pub(super) fn take_extents(&mut self, ino: Ino) -> Option<Vec<Pair>> {
        self.extents.remove(&row_ino(ino))
    }
}
