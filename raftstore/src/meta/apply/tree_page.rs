//! Reads ahead for the copy of a directory: the inodes and extents of many files, with few scans.
//!
//! To start a scan costs the engine more than the few rows of a small file. The files of a directory often
//! have neighbouring inode numbers, so their rows are neighbours, too. [`TreePage`] splits the wanted numbers
//! into runs without large gaps, and reads each run with one scan for the inodes and one for the extents.
//!
//! This is only a cache. If it lacks an inode or the extents of a file, the caller reads them itself. But it
//! never returns only a part of a file's extents. Nor does it notice later changes. It need not, because a
//! page lasts only within one log entry, in which the copy writes the rows of new inodes and leaves the
//! originals alone.
//!
//! A snapshot has no rows of its own. A scan of it reads the volume's present rows and their saved old
//! versions, and *skips* those that the snapshot does not show. These can be any number, so the caller sets a
//! limit on them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::kv::{KvError, Pair, Read};
use crate::meta::history::{RowPage, row_ino};
use crate::meta::types::*;
use crate::meta::{keys, value};

/// Largest difference between neighbouring inode numbers in one scan.
const GAP_MAX: u64 = 4;
/// Extents that a scan reads, on average for each requested inode.
const EXTENTS_EACH: usize = 4;

/// The inodes and extents that were read.
#[derive(Default)]
pub(super) struct TreePage {
    inodes: BTreeMap<Ino, Inode>,
    /// The rows of each file's extents, each a key and its encoded value.
    extents: BTreeMap<Ino, Vec<Pair>>,
    /// The rows that the scans of a snapshot have skipped, because it does not show them. The caller counts
    /// them as work.
    pub(super) skipped: usize,
}

impl TreePage {
    /// Reads the `wanted` inodes. These inodes must be all in one snapshot, or all in none. The files of a
    /// run share one limit of extents. The file at which the scan reaches it gets no extents, nor do the
    /// files after it. Stops early after `skipped_max` skipped rows.
    pub(super) fn read(kv: &dyn Read, wanted: &BTreeSet<Ino>, skipped_max: usize) -> Result<Self, KvError> {
        let mut page = Self::default();
        let mut run: Vec<Ino> = Vec::new();
        for ino in wanted {
            if run.last().is_some_and(|last| ino - last > GAP_MAX) {
                page.read_run(kv, &run, skipped_max)?;
                run.clear();
            }
            run.push(*ino);
        }
        page.read_run(kv, &run, skipped_max)?;
        Ok(page)
    }

    /// Reads the inodes of one sorted run of numbers, and the extents of as many of them as the limit allows.
    fn read_run(&mut self, kv: &dyn Read, run: &[Ino], skipped_max: usize) -> Result<(), KvError> {
        let Some((first, last)) = run.first().zip(run.last()) else {
            return Ok(());
        };
        if self.skipped > skipped_max {
            return Ok(());
        }

        let mut read = |start, end, rows_max| {
            let range = (Bound::Included(start), Bound::Included(end));
            RowPage::read(
                kv,
                *first,
                range,
                rows_max,
                skipped_max.saturating_sub(self.skipped),
            )
            .inspect(|page| self.skipped += page.skipped)
        };

        // An inode of a snapshot has the snapshot's number in its high bits. The keys of its rows have only
        // the rest, which is its number in the volume.
        let wanted: BTreeSet<Ino> = run.iter().copied().map(row_ino).collect();
        let first = row_ino(*first);
        let last = row_ino(*last);
        // A key begins with one byte for its table. The inode's number follows, at offset 1.
        for (key, coded) in read(keys::inode(first), keys::inode(last), usize::MAX)?.rows {
            if let Some(ino) = keys::u64_at(&key, 1).filter(|ino| wanted.contains(ino)) {
                self.inodes.insert(ino, value::decode_inode(&coded)?);
            }
        }

        let rows_max = run.len() * EXTENTS_EACH;
        let RowPage { rows, stopped_at, .. } =
            read(keys::extent(first, 0), keys::extent(last, u64::MAX), rows_max)?;

        // If the scan has stopped at a limit, it may be in the middle of a file. Only the files before that
        // one are complete.
        let cut_at = stopped_at.as_ref().or(rows.get(rows_max - 1).map(|(key, _)| key));
        let complete_below = cut_at.map_or(u64::MAX, |key| keys::u64_at(key, 1).unwrap_or(0));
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

    /// Returns an inode once, if it was read. Only its number is changed to `ino`. Its parent and its
    /// *project* (the volume or quota that it counts for) stay as its row has them, so for a snapshot's inode
    /// they are those in the volume.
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
