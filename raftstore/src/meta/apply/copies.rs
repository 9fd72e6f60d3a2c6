//! Copies a snapshot in steps, into a directory tree that has no name yet.
//!
//! After each log entry, the copy is a valid tree with exact counts. So it can be removed like any other.

use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::meta::history::{self, SweepKind};
use crate::meta::keys::{self, Table};
use crate::meta::*;

use super::step::{Fail, Step, malformed, signed};
use super::tree::missing;
use super::tree_page::TreePage;

/// Inodes, names, extents and attributes that one log entry copies.
const STEP_ROWS_MAX: usize = 2048;
/// Extents or names that are read at once.
const PAGE_ROWS: usize = 256;

/// An inode of the copy whose other rows are not complete.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct CopyTask {
    original: Ino,
    /// Number of attributes that are copied. `None` once all are.
    xattrs_done: Option<u32>,
    /// The offset in a file, or the cookie in a directory, up to which the contents are copied.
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

    /// Copies an inode with one name. Its other rows follow now or in a later log entry.
    fn copy_inode(
        &mut self,
        original: Inode,
        parent: Ino,
        project: ProjectId,
        page: &mut TreePage,
    ) -> Result<Ino, Fail> {
        let ino = self.number_for_inode(None)?;
        let is_directory = original.kind == FileKind::Directory;
        let extents = page.take_extents(original.ino).filter(|_| !is_directory);
        let mut task = CopyTask {
            original: original.ino,
            xattrs_done: original.has_xattrs.then_some(0),
            contents_done: if extents.is_some() { u64::MAX } else { 0 },
        };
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
        // A directory always waits, so that the depth of the tree is not that of the stack.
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

    fn copy_xattrs(&mut self, ino: Ino, task: &mut CopyTask) -> Result<bool, Fail> {
        let Some(done) = task.xattrs_done else {
            return Ok(true);
        };
        let names = tables::xattr_names(self.txn, task.original)?;
        for (count, name) in (0..).zip(names).filter(|(count, _)| *count >= done) {
            if !self.has_budget() {
                task.xattrs_done = Some(count);
                return Ok(false);
            }
            let found = tables::xattr(self.txn, task.original, &name)?;
            let (key, coded) = (
                keys::xattr(ino, &name),
                value::encode(&found.unwrap_or_default())?,
            );
            self.spend(1);
            self.spend_for_value(coded.len());
            self.edit(ino)?.has_xattrs = true;
            let inode = self.inode(ino)?;
            self.charge_metadata(&inode, signed(tables::xattr_row_bytes(&key, &coded)))?;
            self.txn.put(key.into(), coded);
        }
        task.xattrs_done = None;
        Ok(true)
    }

    fn copy_extents(&mut self, ino: Ino, task: &mut CopyTask) -> Result<bool, Fail> {
        while self.has_budget() {
            let page = PAGE_ROWS.min(self.budget);
            let found = tables::extents(self.txn, task.original, task.contents_done, u64::MAX, page)?;
            for extent in &found {
                // A merge may have joined the extent with one that an earlier log entry has copied.
                self.put_extent(ino, extent.clip(task.contents_done, u64::MAX))?;
                task.contents_done = extent.end();
            }
            self.spend(found.len());
            if found.len() < page {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn copy_entries(&mut self, directory: Ino, task: &mut CopyTask) -> Result<bool, Fail> {
        loop {
            // A small file costs its name, its inode and an extent.
            let items_max = PAGE_ROWS.min(self.budget / 3 + 1);
            let items = tables::list(self.txn, task.original, task.contents_done, items_max)?;
            let mut page = TreePage::read(self.txn, &items.iter().map(|item| item.entry.ino).collect())?;
            for item in &items {
                if !self.has_budget() {
                    return Ok(false);
                }
                self.copy_entry(directory, item, &mut page)?;
                task.contents_done = item.entry.cookie;
            }
            if items.len() < items_max {
                return Ok(true);
            }
        }
    }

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

    fn end_copy(&mut self, copy: &TreeCopy) -> Result<(), Fail> {
        if copy.owns_source {
            self.end_snapshot(copy.source)?;
        }
        self.txn
            .delete(keys::of_project(Table::TreeCopy, copy.project).into());
        self.begin_sweep(copy.project, SweepKind::Copy)
    }

    /// Turns a complete copy into the project of a volume. Returns its top directory, which the caller adds to
    /// `parent`.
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
        if self.context.enforced && (exceeds(allocated_bytes, limits.bytes) || exceeds(inodes, limits.inodes))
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

pub(super) fn begin(step: &mut Step<'_, '_>, source: &TreeSource) -> Result<Reply, Fail> {
    if history::copies(step.txn)?.len() >= COPIES_MAX {
        return Err(VolumeError::TooManyCopies.into());
    }
    let (snapshot, original) = match source {
        TreeSource::Snapshot { volume, name } => {
            let snapshot = step.snapshot(volume, name)?;
            (snapshot.project, snapshot.root)
        }
        TreeSource::Volume(name) => {
            let volume = step.volume(name)?;
            if !history::is_available(step.txn, volume.project)? {
                return Err(VolumeError::TooLarge.into());
            }
            let snapshot = step.number_for_project()?;
            (snapshot, step.begin_snapshot(snapshot, &volume, 0)?)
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

pub(super) fn discard(step: &mut Step<'_, '_>, project: ProjectId) -> Result<Reply, Fail> {
    if let Some(copy) = step.find_tree_copy(project)? {
        step.end_copy(&copy)?;
        step.doom(copy.root)?;
    }
    Ok(Reply::Done)
}
