//! Clones and restores: copies a snapshot in many log entries, into a directory tree that has no name yet.
//!
//! The copy gets new inodes and names, and its extents refer to the same chunks as the snapshot's. Chunks
//! never change, and `put_extent` counts each new reference, so the copy keeps its bytes after the snapshot
//! has gone. A volume can have far more rows than one log entry may write. So the node that runs the command
//! proposes [`begin`], and then [`proceed`] until it is done. The snapshot shows the same files throughout,
//! and `apply` refuses to remove it while a copy reads it. One last operation takes the tree (`take_copy`)
//! and gives it a name, so no application sees half a copy.
//!
//! The new inodes belong to a new *project*: a directory tree whose use is counted. Each one whose extended
//! attributes, extents or names are not all copied has a [`CopyTask`] row with its progress. New inodes get
//! ever higher numbers, so these rows form a queue.
//!
//! Each log entry has a *budget* of rows. A snapshot is read from its volume's present rows and their saved
//! old versions, so a scan also meets rows that the snapshot does not show. It *skips* them, and that counts
//! for the budget, too.
//!
//! After each log entry, the copy is a valid tree with exact counts. So [`discard`] can remove it like any
//! other. If the node that makes the copy loses its session, as after a crash, any node proposes that
//! removal.

use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::kv::prefix_range;
use crate::meta::history::{self, RowPage, RowScanKind, row_ino};
use crate::meta::keys::{self, Table};
use crate::meta::*;

use super::step::{Fail, Step, malformed, signed};
use super::tree::missing;
use super::tree_page::TreePage;

/// Inodes, names, extents and attributes that one log entry copies.
const STEP_ROWS_MAX: usize = 2048;
/// Extents or names that are read at once.
const PAGE_ROWS: usize = 256;
/// To skip this many rows that the snapshot does not show costs as much of the budget as to copy one.
const SKIPPED_PER_ROW: usize = 8;

/// An inode of the copy whose other rows are not complete.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct CopyTask {
    /// The inode in the snapshot.
    original: Ino,
    /// Number of attributes that are copied. `None` once all are.
    xattrs_done: Option<u32>,
    /// The last row that was copied or skipped: the end of an extent, or the cookie (the position in the
    /// listing) of a name. `u64::MAX` if all extents were copied with the inode.
    contents_done: u64,
}

impl Step<'_, '_> {
    fn find_tree_copy(&self, project: ProjectId) -> Result<Option<TreeCopy>, Fail> {
        let key = keys::of_project(Table::TreeCopy, project);
        Ok(tables::get(self.txn, "a copy", &key)?)
    }

    fn tree_copy(&self, project: ProjectId) -> Result<TreeCopy, Fail> {
        Ok(self.find_tree_copy(project)?.ok_or(VolumeError::CopyDropped)?)
    }

    fn put_tree_copy(&mut self, copy: &TreeCopy) -> Result<(), Fail> {
        let key = keys::of_project(Table::TreeCopy, copy.project);
        self.txn.put(key.into(), value::encode(copy)?);
        Ok(())
    }

    fn put_task(&mut self, ino: Ino, task: &CopyTask) -> Result<(), Fail> {
        let key = keys::copy_task(self.edit(ino)?.project, ino);
        self.txn.put(key.into(), value::encode(task)?);
        Ok(())
    }

    /// The task with the lowest inode number.
    fn next_task(&self, copy: &TreeCopy) -> Result<Option<(Ino, CopyTask)>, Fail> {
        let key = |ino| Bound::Included(keys::copy_task(copy.project, ino));
        let Some(pair) = self.txn.scan((key(copy.next_task), key(Ino::MAX)), false).next() else {
            return Ok(None);
        };
        let (key, coded) = pair?;
        let ino = tables::number("a copy's task", &key, key.len().saturating_sub(size_of::<Ino>()))?;
        Ok(Some((ino, value::decode("a copy's task", &coded)?)))
    }

    /// Creates the copy of an inode, with the link count of one name, and returns its number. Its other rows
    /// follow now, or get a task.
    fn copy_inode(
        &mut self,
        original: Inode,
        parent: Ino,
        project: ProjectId,
        page: &mut TreePage,
    ) -> Result<Ino, Fail> {
        let ino = self.number_for_inode(None)?;
        let is_directory = original.kind == FileKind::Directory;
        let read_ahead = page.take_extents(original.ino);
        let extents = if is_directory { None } else { read_ahead };
        let mut task = CopyTask {
            original: original.ino,
            xattrs_done: original.has_xattrs.then_some(0),
            contents_done: if extents.is_some() { u64::MAX } else { 0 },
        };

        // The counts start empty, and grow with each row that is copied.
        let inode = Inode {
            ino,
            project,
            nlink: if is_directory { 2 } else { 1 },
            parent: if is_directory { parent } else { 0 },
            size: if is_directory { 0 } else { original.size },
            allocated_bytes: 0,
            has_xattrs: false,
            ..original
        };
        self.spend(1);
        self.spend_for_value(inode.target.len());
        self.charge_metadata(&inode, signed(inode.target.len()))?;
        self.add_inode(inode);
        for (key, coded) in extents.unwrap_or_default() {
            self.spend(1);
            self.put_extent(ino, tables::extent(&key, &coded)?)?;
        }

        let is_complete = task.xattrs_done.is_none() && task.contents_done == u64::MAX;
        // A directory always gets a task. To copy its entries here would recurse as deep as the tree.
        if !is_complete && (is_directory || !self.work_on(ino, &mut task)?) {
            self.put_task(ino, &task)?;
        }
        Ok(ino)
    }

    /// Copies rows of an inode until the budget is used up. Returns whether all are copied.
    fn work_on(&mut self, ino: Ino, task: &mut CopyTask) -> Result<bool, Fail> {
        if !self.copy_xattrs(ino, task)? {
            return Ok(false);
        }
        match self.edit(ino)?.kind {
            FileKind::Directory => self.copy_entries(ino, task),
            _ => self.copy_extents(ino, task),
        }
    }

    /// Copies extended attributes until the budget is used up. Returns whether all are copied.
    fn copy_xattrs(&mut self, ino: Ino, task: &mut CopyTask) -> Result<bool, Fail> {
        let Some(done) = task.xattrs_done else {
            return Ok(true);
        };

        // This scan needs no limit of its own, because the attributes of one inode are limited.
        let range = prefix_range(&keys::xattr(row_ino(task.original), b""));
        let page = RowPage::read(self.txn, task.original, range, usize::MAX, usize::MAX)?;
        for (count, (key, coded)) in (0..).zip(page.rows).filter(|(count, _)| *count >= done) {
            if !self.has_budget() {
                task.xattrs_done = Some(count);
                return Ok(false);
            }
            let key = keys::xattr(ino, &key[9..]);
            self.spend(1);
            self.spend_for_value(coded.len());
            self.edit(ino)?.has_xattrs = true;
            let inode = self.inode(ino)?;
            self.charge_metadata(&inode, signed(tables::xattr_row_bytes(&key, &coded)))?;
            self.txn.put(key.into(), coded);
        }

        self.spend_for_skipped(page.skipped);
        task.xattrs_done = None;
        Ok(true)
    }

    /// How many rows that the snapshot does not show a scan may skip with the remaining budget.
    fn skipped_max(&self) -> usize {
        if self.context.level >= BOUNDED_WALKS_LEVEL {
            self.budget.saturating_mul(SKIPPED_PER_ROW)
        } else {
            usize::MAX
        }
    }

    /// Takes the skipped rows from the budget. Callers copy the rows of a page before this, or a log entry
    /// could spend its whole budget on skipping and make no progress.
    fn spend_for_skipped(&mut self, skipped: usize) {
        if self.context.level >= BOUNDED_WALKS_LEVEL {
            self.spend(skipped / SKIPPED_PER_ROW);
        }
    }

    /// Copies extents until the budget is used up. Returns whether all are copied.
    fn copy_extents(&mut self, ino: Ino, task: &mut CopyTask) -> Result<bool, Fail> {
        // `contents_done` may be the end of a skipped row, which can lie in the middle of the snapshot's next
        // extent. So only the copy's last extent tells which bytes it has.
        let copied_end = match task.contents_done {
            0 => 0,
            _ => tables::last_extents(self.txn, ino, (0, u64::MAX), 1)?
                .first()
                .map_or(0, Extent::end),
        };

        while self.has_budget() {
            let rows_max = PAGE_ROWS.min(self.budget);
            let range = keys::extents_ending_after(row_ino(task.original), task.contents_done);
            let page = RowPage::read(self.txn, task.original, range, rows_max, self.skipped_max())?;
            for (key, coded) in &page.rows {
                let extent = tables::extent(key, coded)?;
                // Since the last log entry, the leader may have moved the bytes of this extent to another
                // chunk, and joined it with one that is copied already.
                self.put_extent(ino, extent.clip(copied_end, u64::MAX))?;
                task.contents_done = extent.end();
            }
            self.spend(page.rows.len());
            self.spend_for_skipped(page.skipped);
            if let Some(key) = page.stopped_at {
                task.contents_done = tables::number("an extent", &key, 9)?;
            } else if page.rows.len() < rows_max {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Copies the entries of a directory, with their inodes, until the budget is used up. Returns whether all
    /// are copied.
    fn copy_entries(&mut self, directory: Ino, task: &mut CopyTask) -> Result<bool, Fail> {
        let (snapshot, original) = history::split_ino(task.original).unwrap_or((NO_PROJECT, task.original));
        let bound = |cookie| Bound::Excluded(keys::entry_by_cookie(original, cookie));
        // The new directory has the original's `next_cookie`. All names from there on are newer than the
        // snapshot.
        let end = self.edit(directory)?.next_cookie;
        loop {
            // A small file costs three rows: its name, its inode and an extent. With the `+ 1`, each round
            // reads a name, also when the budget is nearly used up.
            let items_max = PAGE_ROWS.min(self.budget / 3 + 1);
            let range = (bound(task.contents_done), bound(end));
            let names = RowPage::read(self.txn, task.original, range, items_max, self.skipped_max())?;
            let mut items: Vec<_> = names
                .rows
                .iter()
                .map(tables::dir_item)
                .collect::<Result<_, _>>()?;
            for item in &mut items {
                item.entry.ino = history::snapshot_ino(snapshot, item.entry.ino);
            }

            let wanted = items.iter().map(|item| item.entry.ino).collect();
            let mut page = TreePage::read(self.txn, &wanted, self.skipped_max())?;
            for item in &items {
                if !self.has_budget() {
                    return Ok(false);
                }
                self.copy_entry(directory, item, &mut page)?;
                task.contents_done = item.entry.cookie;
            }

            self.spend_for_skipped(names.skipped + page.skipped);
            if let Some(key) = names.stopped_at {
                task.contents_done = tables::number("a directory entry", &key, 9)?;
                return Ok(false);
            }
            if items.len() < items_max {
                return Ok(true);
            }
        }
    }

    /// Copies one name into the new `directory`, under its old cookie, together with its inode.
    fn copy_entry(
        &mut self,
        directory: Ino,
        DirItem { name, entry }: &DirItem,
        page: &mut TreePage,
    ) -> Result<(), Fail> {
        let original = match page.take_inode(entry.ino) {
            None => tables::inode(self.txn, entry.ino)?,
            found => found,
        };
        let original = original.ok_or_else(|| missing(entry.ino))?;
        let is_directory = original.kind == FileKind::Directory;

        let parent = self.edit(directory)?;
        parent.size = parent.size.saturating_add(1);
        parent.nlink = parent.nlink.saturating_add(u32::from(is_directory));
        let project = parent.project;

        let ino = if is_directory || original.nlink == 1 {
            self.copy_inode(original, directory, project, page)?
        } else {
            self.copy_link(original, project, page)?
        };
        self.spend(1);
        self.charge_row(project, &keys::entry_by_name(directory, name), 1)?;
        self.put_entry_rows(directory, name, Dirent { ino, ..*entry })
    }

    /// Copies a file with several names at its first name, and counts a link at each further one.
    fn copy_link(&mut self, original: Inode, project: ProjectId, page: &mut TreePage) -> Result<Ino, Fail> {
        let key = keys::copied_link(project, original.ino);
        if let Some(ino) = tables::get(self.txn, "a copied link", &key)? {
            self.count_link(ino, 1)?;
            return Ok(ino);
        }
        let ino = self.copy_inode(original, 0, project, page)?;
        self.txn.put(key.into(), value::encode(&ino)?);
        Ok(ino)
    }

    /// Deletes the record of a copy, and the snapshot that was taken only for it. The leader deletes its
    /// other working rows in the background.
    fn end_copy(&mut self, copy: &TreeCopy) -> Result<(), Fail> {
        if copy.owns_source {
            self.end_snapshot(copy.source)?;
        }
        self.txn
            .delete(keys::of_project(Table::TreeCopy, copy.project).into());
        self.begin_row_scan(copy.project, RowScanKind::Copy)
    }

    /// Turns a complete copy into the project of a volume. Returns its top directory, which the caller adds
    /// to `parent`.
    pub(super) fn take_copy(
        &mut self,
        project: ProjectId,
        parent: Ino,
        limits: ProjectLimits,
    ) -> Result<Ino, Fail> {
        let copy = self.tree_copy(project)?;
        if self.next_task(&copy)?.is_some() {
            return Err(malformed("the copy is not complete"));
        }

        let record = self.project(project)?;
        let exceeds = |used: u64, limit: u64| limit > 0 && used > limit;
        let Usage {
            inodes,
            allocated_bytes,
        } = record.usage;
        if self.context.enforces_limits
            && (exceeds(allocated_bytes, limits.bytes) || exceeds(inodes, limits.inodes))
        {
            return Err(Refusal::QuotaExceeded.into());
        }

        self.end_copy(&copy)?;
        self.edit(copy.root)?.parent = parent;
        self.put_project(Project {
            kind: ProjectKind::Volume,
            limits,
            ..record
        });
        Ok(copy.root)
    }
}

/// Begins a copy: creates its project and its top directory. For a volume, this first takes a snapshot
/// without a name.
pub(super) fn begin(step: &mut Step<'_, '_>, source: &TreeSource) -> Result<Reply, Fail> {
    if history::copies(step.txn)?.len() >= COPIES_MAX {
        return Err(VolumeError::TooManyCopies.into());
    }

    let (snapshot, original) = match source {
        TreeSource::Snapshot { volume, name } => {
            let snapshot = step.snapshot(volume, name)?;
            (snapshot.project, snapshot.root)
        }
        TreeSource::Directory { volume, name, root } => {
            let snapshot = step.snapshot(volume, name)?;
            let top = step.directory(*root)?;
            if step.context.level < UNDO_LEVEL || top.project != snapshot.project {
                return Err(malformed("the directory is no part of the snapshot"));
            }
            (snapshot.project, *root)
        }
        TreeSource::Volume(name) => {
            let volume = step.volume(name)?;
            // The snapshot of this volume would itself have to copy all rows in one log entry.
            if !history::can_share_rows(step.txn, volume.project)? {
                return Err(VolumeError::TooLarge.into());
            }
            let snapshot = step.number_for_project()?;
            // The parent 0 means that the snapshot appears in no directory.
            let top = step.begin_snapshot(snapshot, (volume.project, volume.root), 0)?;
            (snapshot, top)
        }
        TreeSource::Copy(_) => return Err(malformed("a copy cannot be copied")),
    };

    let project = step.new_project(ProjectKind::Copy, ProjectLimits::default())?;
    let original = step.inode(original)?;
    let root = step.copy_inode(original, 0, project, &mut TreePage::default())?;
    step.set_root(project, root)?;
    step.put_tree_copy(&TreeCopy {
        project,
        session: step.context.session,
        root,
        source: snapshot,
        owns_source: matches!(source, TreeSource::Volume(_)),
        next_task: root,
    })?;
    Ok(Reply::Project(step.project(project)?))
}

/// Works on the tasks in their order, for up to `rows_max` rows. Answers `Done` once none is left.
pub(super) fn proceed(step: &mut Step<'_, '_>, project: ProjectId, rows_max: u32) -> Result<Reply, Fail> {
    let mut copy = step.tree_copy(project)?;
    step.budget = STEP_ROWS_MAX.min(usize::try_from(rows_max).unwrap_or(usize::MAX));
    let reply = loop {
        let Some((ino, mut task)) = step.next_task(&copy)? else {
            break Reply::Done;
        };
        copy.next_task = ino;
        if !step.has_budget() || !step.work_on(ino, &mut task)? {
            step.put_task(ino, &task)?;
            break Reply::Partial { reached: ino };
        }
        step.spend(1);
        step.txn.delete(keys::copy_task(project, ino).into());
    };
    step.put_tree_copy(&copy)?;
    Ok(reply)
}

/// Gives a copy up, complete or not. The leader removes its tree in the background.
pub(super) fn discard(step: &mut Step<'_, '_>, project: ProjectId) -> Result<Reply, Fail> {
    if let Some(copy) = step.find_tree_copy(project)? {
        step.end_copy(&copy)?;
        step.doom(copy.root)?;
    }
    Ok(Reply::Done)
}
