//! Two operations that walk a whole directory tree within one log entry.
//!
//! [`copy`] clones a tree: it writes new inodes, names, extended attributes and extents, and only the chunks
//! are shared. Usually, a snapshot copies nothing and shows its volume's rows, and a clone or a restore takes
//! many entries (`copies.rs`). `copy` is for the rare volumes where that cannot work, mainly because of hard
//! links to files of other volumes, and for the entries of older releases.
//!
//! [`assign_to_project`] turns a small directory into a *project*: a tree whose use is counted, as a volume
//! or a quota needs it. A large directory takes many entries (`adoption.rs`).
//!
//! The node applies nothing else meanwhile, so both walks have a [`Budget`]. If the tree exceeds it, they
//! fail with `TooLarge`, and the caller rolls back all rows that they have written.
//!
//! Both write inodes straight to the transaction, past the `Step` that otherwise counts changes and saves old
//! rows for snapshots. No snapshot is harmed: `copy` writes only inodes with new numbers, and
//! `assign_to_project` changes only an inode's project and its mark for hard links, which applications do not
//! see. But both must charge the project themselves. Its use has three parts:
//!
//! - Inodes and their allocated bytes, once for each inode, however many names it has.
//! - *Metadata*: the bytes of extended attributes and symlink targets, also once for each inode.
//! - *Rows*: a charge for each name and each extent (`charge_row`).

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
        let bytes = if context.has_entry_limits() {
            TREE_BYTES_MAX
        } else {
            usize::MAX
        };
        let rows = TREE_ROWS_MAX;
        Self { rows, bytes }
    }

    /// Subtracts a row whose name or value has `bytes`.
    fn take(&mut self, bytes: usize) -> Result<(), Fail> {
        if self.rows == 0 || bytes > self.bytes {
            return Err(VolumeError::TooLarge.into());
        }
        self.rows -= 1;
        self.bytes -= bytes;
        Ok(())
    }

    /// Reads a scan to its end, because the transaction cannot be written during it. Fails if the rows exceed
    /// the budget, but does not subtract them.
    fn collect(&self, scan: Scan<'_>) -> Result<Vec<Pair>, Fail> {
        let mut rows = Vec::new();
        let mut bytes = 0;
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

/// The error for a directory entry whose inode does not exist.
pub(super) fn missing(ino: Ino) -> Fail {
    unfit(format!("inode {ino} is gone, but has a name"))
}

/// Copies the directory `root` and all that it contains, with new inodes in `project`. The copy shares the
/// chunks of the original. It has no name yet: the caller adds it to `parent`.
pub(super) fn copy(step: &mut Step<'_, '_>, root: Ino, parent: Ino, project: ProjectId) -> Result<Ino, Fail> {
    // This inode number belongs to a snapshot that shares its volume's rows. The scans below would not find
    // these rows under it.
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

    // The copier has used consecutive numbers from `first` on. Take them from the counter, and charge the
    // sums.
    let count = copier.next - first;
    let bytes = copier.bytes;
    let metadata_bytes = copier.metadata_bytes;
    let count = u32::try_from(count).map_err(|_| VolumeError::TooLarge)?;
    step.take_numbers(Counter::NextIno, FIRST_INO, count)?;
    step.count_usage(project, i64::from(count), bytes);
    // Inodes from a certain number on are charged for their metadata, so the first one tells for all.
    if tables::is_charged(step.txn, copied)? {
        step.projects.charge(project, 0, signed(metadata_bytes));
    }
    Ok(copied)
}

/// The state of one [`copy`].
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
    /// The allocated bytes of the files that are copied so far.
    bytes: i64,
    /// The bytes of their extended attributes and symlink targets.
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
            self.copy_xattrs(old.ino, ino)?;
        }

        if old.allocated_bytes > 0 {
            let rows = match page.take_extents(old.ino) {
                Some(rows) => rows,
                None => {
                    // The table's byte and the inode number: the prefix of all extents of the file.
                    let prefix = &keys::extent(old.ino, 0)[..9];
                    self.budget
                        .collect(self.step.txn.scan(prefix_range(prefix), false))?
                }
            };
            self.put_extents(ino, rows)?;
            let bytes = i64::try_from(old.allocated_bytes).unwrap_or(i64::MAX);
            self.bytes = self.bytes.saturating_add(bytes);
        }

        let from = old.ino;
        let links = old.nlink;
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

    /// Writes the files with several names, whose link counts are final now.
    fn put_links(&mut self) -> Result<(), Fail> {
        for inode in std::mem::take(&mut self.links).into_values() {
            self.put(&inode)?;
        }
        Ok(())
    }

    /// Copies the entries of the directory `from` into its copy `to`, under the same cookies (positions in
    /// the listing), and the inodes that they name. Subdirectories are only queued.
    fn copy_entries(&mut self, from: Ino, to: Ino) -> Result<(), Fail> {
        let mut after = 0;
        loop {
            let items = tables::list(self.step.txn, from, after, PAGE_ENTRIES)?;
            let is_last_page = items.len() < PAGE_ENTRIES;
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
            if is_last_page {
                return Ok(());
            }
        }
    }

    /// Copies all extended attributes of the inode `original` to the inode `copy`.
    fn copy_xattrs(&mut self, original: Ino, copy: Ino) -> Result<(), Fail> {
        let old_prefix = keys::xattr(original, b"");
        for (key, value) in self
            .budget
            .collect(self.step.txn.scan(prefix_range(&old_prefix), false))?
        {
            self.budget.take(value.len())?;
            self.metadata_bytes += tables::xattr_row_bytes(&key, &value);
            let key = keys::xattr(copy, &key[old_prefix.len()..]);
            self.step.txn.put(key.into(), value);
        }
        Ok(())
    }

    /// Adds the extents of the original to a copy, and counts their chunk references. No events are needed:
    /// the original refers to the same chunks.
    fn put_extents(&mut self, to: Ino, rows: Vec<Pair>) -> Result<(), Fail> {
        let mut referenced_bytes: BTreeMap<ChunkId, u64> = BTreeMap::new();
        for (key, coded) in rows {
            self.budget.take(coded.len())?;
            let extent @ Extent { len, source, .. } = tables::extent(&key, &coded)?;
            self.step.count_reservation((self.project, to), extent, 1)?;
            if let Source::Chunk { id, .. } = source {
                let bytes = referenced_bytes.entry(id).or_default();
                *bytes = bytes.saturating_add(len);
            }
            let key = keys::extent(to, extent.end());
            self.step.charge_row(self.project, &key, 1)?;
            self.step.txn.put(key.into(), coded);
        }

        for (id, bytes) in referenced_bytes {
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

    /// Charges a project for an inode that has just joined it. The extents may be too many to count now, so
    /// the file is listed for the leader's recount in the background.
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

    // The top directory.
    budget.take(0)?;
    step.edit(root)?.project = project;
    step.projects.charge(project, 1, 0);
    let inode = step.inode(root)?;
    step.charge_xattrs(&inode)?;

    // Before this feature level, the recount in the background charged the names, too.
    let charges_names = step.context.level >= BOUNDED_WALKS_LEVEL;
    let mut directories = vec![root];
    while let Some(directory) = directories.pop() {
        let mut after = 0;
        loop {
            let items = tables::list(step.txn, directory, after, PAGE_ENTRIES)?;
            let is_last_page = items.len() < PAGE_ENTRIES;
            for item in items {
                after = item.entry.cookie;
                let ino = item.entry.ino;
                let inode = tables::inode(step.txn, ino)?.ok_or_else(|| missing(ino))?;
                budget.take(inode.target.len())?;
                if charges_names {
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
            if is_last_page {
                break;
            }
        }
    }
    Ok(())
}
