//! Inserts, cuts and joins the extents of a file, for writes, truncations and moves of its bytes.
//!
//! An extent maps a range of the file to a range of a chunk, or to allocated zeros. Chunks are immutable, so
//! an overwrite cuts its range out of the old extents, keeps what is left of them, and inserts a new one.
//! Neighbours that continue in the same chunk are joined. The key of an extent's row is its file and its
//! *end*, so one forward scan finds all extents that intersect a range.
//!
//! A file can have millions of extents, and a node applies nothing else during a log entry. So each operation
//! has a *budget* of extents. The functions here stop when it is used up, and return how far they came. A
//! later entry continues.
//!
//! # Invariants
//! - The extents of a file never overlap.
//! - Each row goes through `put_extent` or `remove_extent`, except when `tree.rs` copies a whole tree and
//!   counts for itself. These keep all counts exact: the chunk references, the file's allocated bytes, the
//!   part of them that is not written yet, and the charge to the file's volume or quota.
//! - Stopping early shows no application a hole where it had data. A truncation works backwards from the end,
//!   and an overwrite replaces exactly the part that it has cut.
//!
//! A node also runs writes and truncations before they commit (`speculative`). It keeps the written bytes in
//! memory, and has no extents for them. So only the file's allocated bytes change then, as an estimate.

use crate::meta::keys;
use crate::meta::tables::{self, ExtentValue};
use crate::meta::types::*;
use crate::meta::{Refusal, value};

use super::step::{Fail, Step};

/// Extents that are read at once. Limits the memory of an operation.
const PAGE_EXTENTS: usize = 256;

/// Converts a length to a signed change of a count. Lengths stay below [`FILE_BYTES_MAX`].
fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

impl Step<'_, '_> {
    /// Stores and counts an extent. Its range must be a hole.
    pub(super) fn put_extent(&mut self, ino: Ino, extent: Extent) -> Result<(), Fail> {
        let Extent { len, source, .. } = extent;
        let key = keys::extent(ino, extent.end());
        let project = self.edit(ino)?.project;
        self.charge_row(project, &key, 1)?;
        self.count_reservation((project, ino), extent, 1)?;
        self.txn
            .put(key.into(), value::encode(&ExtentValue { len, source })?);
        self.count_extent(ino, extent, signed(len))
    }

    fn remove_extent(&mut self, ino: Ino, extent: Extent) -> Result<(), Fail> {
        let key = keys::extent(ino, extent.end());
        let project = self.edit(ino)?.project;
        self.charge_row(project, &key, -1)?;
        self.count_reservation((project, ino), extent, -1)?;
        self.txn.delete(key.into());
        self.count_extent(ino, extent, -signed(extent.len))
    }

    /// Adds `bytes`, which are negative for a removed extent, to the file's reference to the chunk and to its
    /// allocated bytes.
    fn count_extent(&mut self, ino: Ino, extent: Extent, bytes: i64) -> Result<(), Fail> {
        if let Source::Chunk { id, .. } = extent.source {
            self.refs.change(id, ino, bytes);
        }
        self.add_allocated(ino, bytes)
    }

    /// Makes a hole of `start..end`. Works from the start until the budget is used up, and returns the end of
    /// the hole.
    pub(super) fn cut(&mut self, ino: Ino, mut start: u64, end: u64) -> Result<u64, Fail> {
        loop {
            let page = PAGE_EXTENTS.min(self.budget);
            let found = tables::extents(self.txn, ino, start, end, page)?;
            for extent in &found {
                self.cut_one(ino, *extent, start, end)?;
            }
            self.spend(found.len());
            if found.len() < page {
                return Ok(end);
            }
            start = found.last().map_or(start, Extent::end).min(end);
            if self.budget == 0 {
                return Ok(start);
            }
        }
    }

    /// Frees all extents after `size`, until the budget is used up. Returns the offset after which all
    /// extents are freed.
    ///
    /// It works backwards, so that the file only gets shorter. If the rest is never proposed, as after a
    /// crash, no old bytes follow a hole.
    pub(super) fn cut_tail(&mut self, ino: Ino, size: u64) -> Result<u64, Fail> {
        if self.context.speculative {
            let inode = self.edit(ino)?;
            inode.allocated_bytes = inode.allocated_bytes.min(size);
            return Ok(size);
        }

        // Each page ends where the previous one started. Scanning the freed extents again would take time.
        let mut end = u64::MAX;
        loop {
            let page = PAGE_EXTENTS.min(self.budget);
            let found = self.last_extents(ino, (size, end), page)?;
            for extent in &found {
                self.cut_one(ino, *extent, size, u64::MAX)?;
            }
            self.spend(found.len());
            if found.len() < page {
                return Ok(size);
            }
            if self.budget == 0 {
                return Ok(found.last().map_or(u64::MAX, |last| last.offset.max(size)));
            }
            end = found.last().map_or(end, Extent::end);
        }
    }

    /// Removes `start..end` from one extent, and keeps its parts before and after that range.
    fn cut_one(&mut self, ino: Ino, extent: Extent, start: u64, end: u64) -> Result<(), Fail> {
        self.remove_extent(ino, extent)?;
        for rest in [extent.clip(0, start), extent.clip(end, u64::MAX)] {
            if rest.len > 0 {
                self.put_extent(ino, rest)?;
            }
        }
        Ok(())
    }

    /// Frees a file's extents until the budget is used up. Returns whether all are freed.
    pub(super) fn free_extents(&mut self, ino: Ino) -> Result<bool, Fail> {
        let mut start = 0;
        while self.budget > 0 {
            let page = PAGE_EXTENTS.min(self.budget);
            let found = self.extents(ino, (start, u64::MAX), page)?;
            for extent in &found {
                self.remove_extent(ino, *extent)?;
            }
            self.spend(found.len());
            if found.len() < page {
                return Ok(true);
            }
            start = found.last().map_or(start, Extent::end);
        }
        Ok(self.extents(ino, (start, u64::MAX), 1)?.is_empty())
    }

    /// Inserts an extent into a hole. Joins it with its neighbours if their bytes continue in the same chunk.
    pub(super) fn insert(&mut self, ino: Ino, extent: Extent) -> Result<(), Fail> {
        if extent.len == 0 {
            return Ok(());
        }
        let start = extent.offset;
        let end = extent.end();
        // One more byte at each end finds the two neighbours, if they touch the hole.
        let around = tables::extents(self.txn, ino, start.saturating_sub(1), end.saturating_add(1), 2)?;
        self.join(ino, extent, around)
    }

    /// As [`Step::insert`], with the extents that touch the hole.
    fn join(
        &mut self,
        ino: Ino,
        mut extent: Extent,
        around: impl IntoIterator<Item = Extent>,
    ) -> Result<(), Fail> {
        for neighbour in around {
            if neighbour.continues_in(&extent) {
                self.remove_extent(ino, neighbour)?;
                extent = Extent {
                    len: neighbour.len + extent.len,
                    ..neighbour
                };
            } else if extent.continues_in(&neighbour) {
                self.remove_extent(ino, neighbour)?;
                extent.len += neighbour.len;
            }
        }
        self.put_extent(ino, extent)
    }

    /// Replaces a range with an extent. Works from the start until the budget is used up, and returns the end
    /// of the part with new bytes. The rest keeps the old bytes, so that readers never see a hole.
    pub(super) fn overwrite(&mut self, ino: Ino, extent: Extent) -> Result<u64, Fail> {
        if self.context.speculative {
            let inode = self.edit(ino)?;
            let size = inode.size.max(extent.end());
            // An estimate: extents that are replaced are not subtracted.
            let more = inode.allocated_bytes.saturating_add(extent.len);
            inode.allocated_bytes = more.min(size).max(inode.allocated_bytes);
            return Ok(extent.end());
        }

        let start = extent.offset;
        let end = extent.end();
        let page = PAGE_EXTENTS.min(self.budget);
        let affected = self.affected_by(ino, extent, page)?;
        if extent.len == 0 || affected.len() >= page {
            return self.overwrite_in_pages(ino, extent);
        }

        // The usual case: one read has found all extents that the write touches. This shortcut must write the
        // same rows and spend the same budget as `overwrite_in_pages`, which older binaries use for every
        // write.
        for old in affected
            .iter()
            .filter(|old| old.offset < end && old.end() > start)
        {
            self.cut_one(ino, *old, start, end)?;
            self.spend(1);
        }

        let rests = affected
            .iter()
            .flat_map(|old| [old.clip(0, start), old.clip(end, u64::MAX)]);
        self.join(ino, extent, rests.filter(|rest| rest.len > 0))?;
        Ok(end)
    }

    /// As [`Step::overwrite`], for a range with any number of extents.
    pub(super) fn overwrite_in_pages(&mut self, ino: Ino, extent: Extent) -> Result<u64, Fail> {
        let reached = self.cut(ino, extent.offset, extent.end())?;
        self.insert(ino, extent.clip(extent.offset, reached))?;
        Ok(reached)
    }

    /// Up to `extents_max` extents that `new` replaces, cuts or may join.
    fn affected_by(&mut self, ino: Ino, new: Extent, extents_max: usize) -> Result<Vec<Extent>, Fail> {
        let id = ChunkId::payload(self.context.log_index);
        // A shortcut for a database, which overwrites one page after another: it finds the old page without a
        // scan. It needs two things. The bytes of `new` travel in this log entry (its *payload*), and the
        // file has no other reference to that yet, so no neighbour can be joined. And one old extent covers
        // all of `new`, so no other one is cut.
        if matches!(new.source, Source::Chunk { id: source, .. } if source == id)
            && !self.refs.has_change(id, ino)
            && !self.txn.has_changed(&keys::chunk_ref(id, ino))
            && let Some(old) = tables::extent_ending_at(self.txn, ino, new.end())?
            && old.len >= new.len
        {
            return Ok(vec![old]);
        }

        // One more byte at each end also finds the neighbours.
        let start = new.offset.saturating_sub(1);
        let end = new.end().saturating_add(1);
        self.extents(ino, (start, end), extents_max)
    }

    /// Makes a whole extent refer to another location with the same bytes, in a file that snapshots may show.
    /// Unlike [`Step::overwrite`], this keeps the key of the row, so these snapshots follow the move.
    pub(super) fn repoint(&mut self, ino: Ino, old: Extent, mut new: Extent) -> Result<(), Fail> {
        self.remove_extent(ino, old)?;

        // Joins the left neighbour only if each snapshot shows both rows or neither, which holds if their
        // last old versions were saved for the same snapshot. A snapshot that shows only one would get a
        // hole, or extents that overlap.
        if let Some(left) = tables::extent_ending_at(self.txn, ino, new.offset)?
            && left.continues_in(&new)
            && self.last_saved_for(&keys::extent(ino, left.end()))?
                == self.last_saved_for(&keys::extent(ino, new.end()))?
        {
            self.remove_extent(ino, left)?;
            let len = left.len + new.len;
            new = Extent { len, ..left };
        }
        self.put_extent(ino, new)
    }

    /// As [`tables::extents`], but without a scan for most small files.
    pub(super) fn extents(
        &mut self,
        ino: Ino,
        (start, end): (u64, u64),
        extents_max: usize,
    ) -> Result<Vec<Extent>, Fail> {
        let Some(mut found) = self.extents_without_scan(ino)? else {
            return Ok(tables::extents(self.txn, ino, start, end, extents_max)?);
        };
        found.retain(|extent| extent.offset.max(start) < extent.end().min(end));
        found.truncate(extents_max);
        Ok(found)
    }

    /// As [`tables::last_extents`], but without a scan for most small files.
    pub(super) fn last_extents(
        &mut self,
        ino: Ino,
        (start, end): (u64, u64),
        extents_max: usize,
    ) -> Result<Vec<Extent>, Fail> {
        let Some(mut found) = self.extents_without_scan(ino)? else {
            return Ok(tables::last_extents(self.txn, ino, (start, end), extents_max)?);
        };
        found.retain(|extent| start < extent.end() && extent.end() < end);
        found.truncate(extents_max);
        Ok(found)
    }

    /// All extents of a file, if it has none, or only one at its start. `None` otherwise. This reads one key,
    /// whereas a scan would visit every level of the engine's LSM tree.
    fn extents_without_scan(&mut self, ino: Ino) -> Result<Option<Vec<Extent>>, Fail> {
        // `allocated_bytes` is the sum of all extents, so an extent of that length is the only one.
        Ok(match self.find(ino)?.map(|inode| inode.allocated_bytes) {
            Some(0) => Some(Vec::new()),
            Some(bytes) if bytes <= CHUNK_BYTES_MAX.into() => tables::extent_ending_at(self.txn, ino, bytes)?
                .filter(|extent| extent.len == bytes)
                .map(|extent| vec![extent]),
            _ => None,
        })
    }

    /// Allocates zeros in the holes of `start..end` until the budget is used up. Returns the offset before
    /// which no holes are left.
    pub(super) fn fill_holes(&mut self, ino: Ino, start: u64, end: u64) -> Result<u64, Fail> {
        let mut at = start;
        while at < end {
            let page = PAGE_EXTENTS.min(self.budget);
            let found = tables::extents(self.txn, ino, at, end, page)?;
            for extent in &found {
                self.fill_hole(ino, at, extent.offset)?;
                at = extent.end();
            }
            self.spend(found.len());
            if found.len() < page {
                break;
            }
            if self.budget == 0 {
                return Ok(at.min(end));
            }
        }
        self.fill_hole(ino, at, end)?;
        Ok(end)
    }

    /// Allocates zeros in the hole `start..end`, which may be empty.
    fn fill_hole(&mut self, ino: Ino, start: u64, end: u64) -> Result<(), Fail> {
        let zeros = Extent {
            offset: start,
            len: end.saturating_sub(start),
            source: Source::Zero,
        };
        self.insert(ino, zeros)
    }

    /// Sets a file's length as truncate does: frees bytes, or extends the file with a hole. If the budget is
    /// used up early, the file stays longer than requested. Returns `size`, or the larger offset down to
    /// which the extents are freed.
    pub(super) fn resize(&mut self, ino: Ino, size: u64) -> Result<u64, Fail> {
        if size > FILE_BYTES_MAX {
            return Err(Refusal::TooLarge.into());
        }

        let old_size = self.inode(ino)?.size;
        let mut reached = size;
        if size <= old_size {
            // Needed even if the size stays the same: fallocate may have allocated extents after the end.
            reached = self.cut_tail(ino, size)?;
        }

        self.edit(ino)?.size = if reached > size {
            reached.min(old_size)
        } else {
            size
        };
        self.contents_changed(ino)?;
        Ok(reached)
    }
}
