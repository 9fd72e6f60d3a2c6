//! Operations on whole directory trees: copies them by reference, and assigns them to projects.

use std::collections::BTreeMap;

use crate::kv::{Pair, Scan, prefix_range};
use crate::meta::keys::{self, Counter};
use crate::meta::levels::*;
use crate::meta::tables::{self, NamedEntry};
use crate::meta::types::*;
use crate::meta::{
    ADOPTION_ROWS_MAX, NO_PROJECT, ProjectId, TREE_BYTES_MAX, TREE_ROWS_MAX, VolumeError, history, value,
};

use super::namespace::FIRST_INO;
use super::quota::{CONTAINS_PROJECT, bad_location};
use super::step::{Context, Fail, Step, add, malformed, signed, unfit};
use super::tree_page::TreePage;

/// Directory entries that are read at once.
const PAGE_ENTRIES: usize = 512;

/// Rows and bytes that the operation may still copy or change.
struct Budget {
    rows: usize,
    bytes: usize,
}

impl Budget {
    fn new(context: &Context) -> Self {
        let bytes = if context.is_limited() {
            TREE_BYTES_MAX
        } else {
            usize::MAX
        };
        let rows = TREE_ROWS_MAX;
        Self { rows, bytes }
    }

    /// Subtracts a row whose name or value has `bytes`.
    fn take(&mut self, bytes: usize) -> Result<(), Fail> {
        let left = self.rows.checked_sub(1).zip(self.bytes.checked_sub(bytes));
        (self.rows, self.bytes) = left.ok_or(VolumeError::TooLarge)?;
        Ok(())
    }

    /// Reads the rows of one inode before any is written. Fails if they exceed the budget.
    fn collect(&self, scan: Scan<'_>) -> Result<Vec<Pair>, Fail> {
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for pair in scan {
            let pair = pair?;
            bytes += pair.1.len();
            rows.push(pair);
            if rows.len() > self.rows || bytes > self.bytes {
                return Err(VolumeError::TooLarge.into());
            }
        }
        Ok(rows)
    }
}

impl From<VolumeError> for Fail {
    fn from(error: VolumeError) -> Self {
        Self::Refused(error.into())
    }
}

pub(super) fn missing(ino: Ino) -> Fail {
    unfit(format!("inode {ino} is gone, but has a name"))
}

/// Copies the directory `root` and all that it contains, with new inodes in `project`. The copy shares the
/// chunks of the original. It has no name yet: the caller adds it to `parent`.
pub(super) fn copy(step: &mut Step<'_, '_>, root: Ino, parent: Ino, project: ProjectId) -> Result<Ino, Fail> {
    if history::split_ino(root).is_some() {
        return Err(malformed(
            "a snapshot without rows of its own must be copied in steps",
        ));
    }
    let first = tables::counter(step.txn, Counter::NextIno)?.unwrap_or(FIRST_INO);
    let budget = Budget::new(&step.context);
    let mut copier = Copier {
        step,
        project,
        budget,
        next: first,
        links: BTreeMap::new(),
        directories: Vec::new(),
        bytes: 0,
        metadata_bytes: 0,
    };
    let inode = tables::inode(copier.step.txn, root)?.ok_or_else(|| missing(root))?;
    let copied = copier.add(inode, parent, &mut TreePage::default())?;
    while let Some((from, to)) = copier.directories.pop() {
        copier.copy_entries(from, to)?;
    }
    copier.put_links()?;
    let (count, bytes, metadata_bytes) = (copier.next - first, copier.bytes, copier.metadata_bytes);
    let count = u32::try_from(count).map_err(|_| VolumeError::TooLarge)?;
    step.take_numbers(Counter::NextIno, FIRST_INO, count)?;
    step.count_inodes(project, i64::from(count), bytes);
    if tables::is_charged(step.txn, copied)? {
        step.projects.charge(project, 0, signed(metadata_bytes));
    }
    Ok(copied)
}

struct Copier<'s, 'a, 'b> {
    step: &'s mut Step<'a, 'b>,
    project: ProjectId,
    budget: Budget,
    /// Number of the next new inode.
    next: Ino,
    /// Copies of files with several names, by the original's inode number. Their link counts are the names
    /// found so far.
    links: BTreeMap<Ino, Inode>,
    /// Directories whose entries are not copied yet: original and copy.
    directories: Vec<(Ino, Ino)>,
    bytes: i64,
    /// Bytes of attributes and link targets.
    metadata_bytes: usize,
}

impl Copier<'_, '_, '_> {
    /// Copies an inode with its attributes and extents. Returns the number of the copy.
    fn add(&mut self, old: Inode, parent: Ino, page: &mut TreePage) -> Result<Ino, Fail> {
        self.budget.take(old.target.len())?;
        self.metadata_bytes += old.target.len();
        let ino = self.next;
        self.next = add("the next inode's number", ino, 1)?;
        let is_directory = old.kind == FileKind::Directory;
        if is_directory {
            self.directories.push((old.ino, ino));
        }
        if old.has_xattrs {
            self.copy_rows(&keys::xattr(old.ino, b""), &keys::xattr(ino, b""))?;
        }
        if old.allocated_bytes > 0 {
            let rows = match page.take_extents(old.ino) {
                Some(rows) => rows,
                None => {
                    let prefix = &keys::extent(old.ino, 0)[..9];
                    self.budget
                        .collect(self.step.txn.scan(prefix_range(prefix), false))?
                }
            };
            self.put_extents(ino, rows)?;
            let bytes = i64::try_from(old.allocated_bytes).unwrap_or(i64::MAX);
            self.bytes = self.bytes.saturating_add(bytes);
        }
        let (from, links) = (old.ino, old.nlink);
        let copy = Inode {
            ino,
            parent: if is_directory { parent } else { 0 },
            project: self.project,
            ..old
        };
        if !is_directory && links > 1 {
            // The number of its names in this directory tree is only known at the end.
            self.links.insert(from, Inode { nlink: 1, ..copy });
        } else {
            self.put(&copy)?;
        }
        Ok(ino)
    }

    fn put(&mut self, inode: &Inode) -> Result<(), Fail> {
        let key = keys::inode(inode.ino).into();
        self.step.txn.put(key, value::encode_inode(inode)?);
        Ok(())
    }

    fn put_links(&mut self) -> Result<(), Fail> {
        for inode in std::mem::take(&mut self.links).into_values() {
            self.put(&inode)?;
        }
        Ok(())
    }

    fn copy_entries(&mut self, from: Ino, to: Ino) -> Result<(), Fail> {
        let mut after = 0;
        loop {
            let items = tables::list(self.step.txn, from, after, PAGE_ENTRIES)?;
            let complete = items.len() < PAGE_ENTRIES;
            let found = items.iter().map(|item| item.entry.ino);
            let wanted = found.filter(|ino| !self.links.contains_key(ino)).collect();
            let mut page = TreePage::read(self.step.txn, &wanted, usize::MAX)?;
            for item in items {
                self.budget.take(item.name.len())?;
                let Dirent { ino, kind, cookie } = item.entry;
                after = cookie;
                let ino = match self.links.get_mut(&ino) {
                    Some(link) => {
                        link.nlink += 1;
                        link.ino
                    }
                    None => {
                        let old = match page.take_inode(ino) {
                            Some(old) => old,
                            None => tables::inode(self.step.txn, ino)?.ok_or_else(|| missing(ino))?,
                        };
                        self.add(old, to, &mut page)?
                    }
                };
                let by_name = value::encode(&Dirent { ino, kind, cookie })?;
                let key = keys::entry_by_name(to, &item.name);
                self.step.charge_row(self.project, &key, 1)?;
                let txn = &mut *self.step.txn;
                txn.put(key.into(), by_name);
                let name = item.name;
                let by_cookie = value::encode(&NamedEntry { name, ino, kind })?;
                txn.put(keys::entry_by_cookie(to, cookie).into(), by_cookie);
            }
            if complete {
                return Ok(());
            }
        }
    }

    /// Copies all rows with the prefix `from`, and gives them the prefix `to`.
    fn copy_rows(&mut self, from: &[u8], to: &[u8]) -> Result<(), Fail> {
        for (key, value) in self
            .budget
            .collect(self.step.txn.scan(prefix_range(from), false))?
        {
            self.budget.take(value.len())?;
            self.metadata_bytes += tables::xattr_row_bytes(&key, &value);
            let key = [to, &key[from.len()..]].concat();
            self.step.txn.put(key.into(), value);
        }
        Ok(())
    }

    /// Adds the extents of the original to a copy, and counts their chunk references. No events are needed:
    /// the original refers to the same chunks.
    fn put_extents(&mut self, to: Ino, rows: Vec<Pair>) -> Result<(), Fail> {
        let mut shown: BTreeMap<ChunkId, u64> = BTreeMap::new();
        for (key, coded) in rows {
            self.budget.take(coded.len())?;
            let extent @ Extent { len, source, .. } = tables::extent(&key, &coded)?;
            self.step.count_reservation((self.project, to), extent, 1)?;
            if let Source::Chunk { id, .. } = source {
                let bytes = shown.entry(id).or_default();
                *bytes = bytes.saturating_add(len);
            }
            let key = keys::extent(to, extent.end());
            self.step.charge_row(self.project, &key, 1)?;
            self.step.txn.put(key.into(), coded);
        }
        for (id, bytes) in shown {
            let key = keys::chunk_ref(id, to).into();
            self.step.txn.put(key, value::encode(&bytes)?);
        }
        Ok(())
    }
}

impl Step<'_, '_> {
    /// Adds all attributes of an inode to the use of its project.
    fn charge_xattrs(&mut self, inode: &Inode) -> Result<(), Fail> {
        if !inode.has_xattrs {
            return Ok(());
        }
        let bytes = tables::xattr_bytes(self.txn, inode.ino)?;
        self.spend_for_value(bytes);
        self.charge_metadata(inode, signed(bytes))
    }

    /// Charges the project of an inode that had none.
    pub(super) fn charge_assigned(&mut self, inode: &Inode) -> Result<(), Fail> {
        let bytes = i64::try_from(inode.allocated_bytes).unwrap_or(i64::MAX);
        self.projects.charge(inode.project, 1, bytes);
        self.charge_metadata(inode, signed(inode.target.len()))?;
        if self.context.level >= BOUNDED_WALKS_LEVEL && bytes > 0 {
            self.put_uncounted(inode.project, inode.ino, 0)?;
        }
        self.charge_xattrs(inode)
    }
}

/// Assigns a directory and everything below it to a project. Files that already belong to another project
/// stay there: they have names in that one, too.
pub(super) fn assign_to_project(step: &mut Step<'_, '_>, root: Ino, project: ProjectId) -> Result<(), Fail> {
    let mut budget = Budget::new(&step.context);
    if step.context.level >= ADOPTIONS_LEVEL {
        budget.rows = ADOPTION_ROWS_MAX;
    }
    budget.take(0)?;
    step.edit(root)?.project = project;
    step.projects.charge(project, 1, 0);
    let inode = step.inode(root)?;
    step.charge_xattrs(&inode)?;
    let lists_files = step.context.level >= BOUNDED_WALKS_LEVEL;
    let mut directories = vec![root];
    while let Some(directory) = directories.pop() {
        let mut after = 0;
        loop {
            let items = tables::list(step.txn, directory, after, PAGE_ENTRIES)?;
            let complete = items.len() < PAGE_ENTRIES;
            for item in items {
                after = item.entry.cookie;
                let ino = item.entry.ino;
                let inode = tables::inode(step.txn, ino)?.ok_or_else(|| missing(ino))?;
                budget.take(inode.target.len())?;
                if lists_files {
                    step.charge_row(project, &keys::entry_by_name(directory, &item.name), 1)?;
                }
                if inode.kind == FileKind::Directory {
                    if inode.project != NO_PROJECT {
                        return Err(bad_location(CONTAINS_PROJECT));
                    }
                    directories.push(ino);
                }
                if inode.project == NO_PROJECT {
                    let parent = step.parent_in_project(&inode);
                    let given = Inode {
                        project,
                        parent,
                        ..inode
                    };
                    step.charge_assigned(&given)?;
                    step.txn
                        .put(keys::inode(ino).into(), value::encode_inode(&given)?);
                } else if inode.project != project {
                    step.note_cross_project_name(project, directory, item.entry)?;
                }
            }
            if complete {
                break;
            }
        }
    }
    Ok(())
}
