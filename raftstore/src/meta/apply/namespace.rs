//! Applies create, link, unlink and rmdir, and has the helpers with which all operations change directory
//! entries.
//!
//! A directory entry has two rows: one by name, for lookups, and one by *cookie*, its position for readdir.
//! An inode that loses its last name becomes an *orphan*. It keeps its data until the leader finds that no
//! node has it open (`reap.rs`).
//!
//! An operation usually runs twice. A node first runs it *ahead of the log* (`speculative`), under leases and
//! on its own uncommitted changes, and acknowledges it. Every node then runs it from the log. The results
//! agree, because the node keeps its leases until then, so no other node changes what the operation has
//! checked. If an operation fails at any point, `apply` rolls back all rows that it has written.
//!
//! A *project* is a directory tree whose use is counted, such as a volume. A new inode gets the project of
//! its directory, each name is charged to that project, and a hard link cannot cross its border
//! (`check_link_border` has the exceptions). Conditions on `level` keep the rules of older releases for their
//! log entries (`levels.rs`).
//!
//! # Invariants
//! - The two rows of an entry are written and deleted together.
//! - The cookies of a directory only grow, and its size is the number of its entries.
//! - A directory has 2 links plus one for each subdirectory, and 0 once it is removed. Exactly the inodes
//!   without links are orphans.

use bytes::Bytes;

use crate::meta::keys::{self, Counter};
use crate::meta::levels::*;
use crate::meta::tables::{self, NamedEntry};
use crate::meta::types::*;
use crate::meta::{Event, NewInode, RESERVED_INODES_MAX, Refusal, Reply, value};

use super::step::{Fail, Step, add, malformed, signed, unfit};
use super::xattr;

/// Refuses invalid names of entries. An application can cause a name that is too long, so that gets an errno.
/// The kernel never passes the other invalid names on, so they are a defect of the proposer.
pub(super) fn check_name(name: &[u8]) -> Result<(), Fail> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Refusal::NameTooLong.into());
    }
    if name.is_empty() || name == b"." || name == b".." || name.iter().any(|b| matches!(b, b'/' | 0)) {
        return Err(malformed("not a name of a directory entry"));
    }
    Ok(())
}

/// What has happened to a directory entry, for [`Event::Entry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryChange {
    Added,
    Removed,
}

/// The lowest inode number after the root's.
pub(super) const FIRST_INO: Ino = ROOT_INO + 1;

impl Step<'_, '_> {
    /// The number for a new inode: the `reserved` one after a check, or else the next free one.
    ///
    /// A node reserves numbers through the log. It needs one to create an inode ahead of the log, because
    /// another node might take the next free number first.
    pub(super) fn number_for_inode(&mut self, reserved: Option<Ino>) -> Result<Ino, Fail> {
        let Some(ino) = reserved else {
            if self.context.speculative {
                return Err(malformed("an inode has no reserved number"));
            }
            return self.take_numbers(Counter::NextIno, FIRST_INO, 1);
        };

        let next = tables::counter(self.txn, Counter::NextIno)?.unwrap_or(FIRST_INO);
        // Ahead of the log, this node's state may not include the log entry that has reserved the number yet.
        if ino < FIRST_INO || (ino >= next && !self.context.speculative) {
            return Err(malformed("an inode's number was never reserved"));
        }
        if self.find(ino)?.is_some() {
            return Err(malformed("an inode's number is taken"));
        }
        Ok(ino)
    }

    pub(super) fn entry(&self, parent: Ino, name: &[u8]) -> Result<Option<Dirent>, Fail> {
        Ok(tables::entry(self.txn, parent, name)?)
    }

    /// Writes the rows of an entry. The directory's record does not change.
    pub(super) fn put_entry_rows(&mut self, parent: Ino, name: &Bytes, entry: Dirent) -> Result<(), Fail> {
        let named = NamedEntry {
            name: name.clone(),
            ino: entry.ino,
            kind: entry.kind,
        };
        self.txn
            .put(keys::entry_by_name(parent, name).into(), value::encode(&entry)?);
        self.txn.put(
            keys::entry_by_cookie(parent, entry.cookie).into(),
            value::encode(&named)?,
        );
        Ok(())
    }

    /// Adds the event that tells caches and inotify watchers about an entry.
    pub(super) fn report_entry(&mut self, parent: Ino, name: &Bytes, entry: Dirent, change: EntryChange) {
        self.events.push(Event::Entry {
            parent,
            name: name.clone(),
            entry,
            is_removed: change == EntryChange::Removed,
            by: self.context.session,
        });
    }

    /// Writes an entry, and does what each new name needs. If the directory is just becoming a project, the
    /// inode joins that. If the file belongs to another project, the name is listed as crossing a border.
    fn put_entry(&mut self, parent: Ino, name: &Bytes, entry: Dirent) -> Result<(), Fail> {
        self.put_entry_rows(parent, name, entry)?;
        self.adopt_if_needed(parent, entry.ino)?;
        if let Some(key) = self.cross_project_name_key(parent, entry)? {
            self.txn.put(key.into(), value::encode(&())?);
        }
        self.report_entry(parent, name, entry, EntryChange::Added);
        self.contents_changed(parent)
    }

    /// Adds an entry at the end of the directory's order.
    pub(super) fn add_entry(
        &mut self,
        parent: Ino,
        name: &Bytes,
        ino: Ino,
        kind: FileKind,
    ) -> Result<(), Fail> {
        let directory = self.edit(parent)?;
        let cookie = directory.next_cookie;
        directory.next_cookie = add("a directory's next cookie", cookie, 1)?;
        directory.size = directory.size.saturating_add(1);
        self.charge_name(parent, name, cookie, 1)?;
        self.put_entry(parent, name, Dirent { ino, kind, cookie })
    }

    /// Makes an entry refer to another inode. Its position in the directory's order does not change.
    pub(super) fn replace_entry(
        &mut self,
        parent: Ino,
        name: &Bytes,
        old: Dirent,
        new: Dirent,
    ) -> Result<(), Fail> {
        if let Some(key) = self.cross_project_name_key(parent, old)? {
            self.txn.delete(key.into());
        }
        self.put_entry(
            parent,
            name,
            Dirent {
                cookie: old.cookie,
                ..new
            },
        )
    }

    /// Removes an entry from its directory. The caller changes the link counts.
    pub(super) fn remove_entry(&mut self, parent: Ino, name: &Bytes, entry: Dirent) -> Result<(), Fail> {
        if let Some(key) = self.cross_project_name_key(parent, entry)? {
            self.txn.delete(key.into());
        }
        self.txn.delete(keys::entry_by_name(parent, name).into());
        self.txn
            .delete(keys::entry_by_cookie(parent, entry.cookie).into());
        let directory = self.edit(parent)?;
        directory.size = directory.size.saturating_sub(1);
        self.charge_name(parent, name, entry.cookie, -1)?;
        self.report_entry(parent, name, entry, EntryChange::Removed);
        self.contents_changed(parent)
    }

    /// Adds to an inode's link count, and returns the new count.
    pub(super) fn count_link(&mut self, ino: Ino, delta: i32) -> Result<u32, Fail> {
        let inode = self.edit(ino)?;
        let nlink = inode.nlink.checked_add_signed(delta);
        inode.nlink = nlink.ok_or_else(|| unfit(format!("inode {ino} has {} links", inode.nlink)))?;
        Ok(inode.nlink)
    }

    /// Removes one link. An inode without links becomes an orphan.
    pub(super) fn drop_link(&mut self, ino: Ino) -> Result<(), Fail> {
        self.attributes_changed(ino)?;
        if self.count_link(ino, -1)? == 0 {
            self.orphan(ino)?;
        }
        Ok(())
    }

    /// Removes an empty directory. The caller has removed or replaced its entry.
    pub(super) fn drop_directory(&mut self, ino: Ino) -> Result<(), Fail> {
        self.attributes_changed(ino)?;
        let inode = self.edit(ino)?;
        inode.nlink = 0;
        inode.parent = 0;
        let inode = inode.clone();
        self.clear_project_root(&inode)?;
        self.orphan(ino)
    }

    /// Lists an inode without links, so that the leader frees it later.
    fn orphan(&mut self, ino: Ino) -> Result<(), Fail> {
        self.txn.put(keys::orphan(ino).into(), value::encode(&())?);
        self.events.push(Event::Orphaned {
            ino,
            by: self.context.session,
        });
        Ok(())
    }
}

/// Creates an inode in `parent`. With an empty name, it creates an orphan that can be linked later
/// (O_TMPFILE).
pub(super) fn create(
    step: &mut Step<'_, '_>,
    parent: Ino,
    name: &Bytes,
    new: &NewInode,
    exclusive: bool,
    reserved: Option<Ino>,
) -> Result<Reply, Fail> {
    let is_unnamed =
        name.is_empty() && new.kind == FileKind::Regular && step.context.level >= UNNAMED_FILES_LEVEL;
    if !is_unnamed {
        check_name(name)?;
    }

    let directory = step.directory(parent)?;
    if let Some(entry) = step.entry(parent, name)? {
        if exclusive {
            return Err(Refusal::Exists.into());
        }
        return Ok(Reply::Existing(step.inode(entry.ino)?));
    }

    step.check_writable(&directory)?;
    check_target(new)?;
    if new.kind == FileKind::Directory && directory.nlink >= LINKS_MAX {
        return Err(Refusal::TooManyLinks.into());
    }

    // The depth is checked before a node acknowledges the mkdir, and not again in its batch. Other nodes may
    // have moved directories above it meanwhile, and an acknowledged change must not be refused.
    if new.kind == FileKind::Directory && step.context.enforces_limits && step.context.has_entry_limits() {
        step.check_depth(parent)?;
    }

    let ino = step.number_for_inode(reserved)?;
    let inode = Inode {
        project: step.border_of(directory.project)?,
        ..new_inode(step, ino, &directory, new)
    };
    step.charge_metadata(&inode, signed(new.target.len()))?;
    step.add_inode(inode);
    xattr::inherit_acls(step, &directory, ino, new.umask)?;

    if is_unnamed {
        let inode = step.edit(ino)?;
        inode.nlink = 0;
        // Only directories need a next cookie. In a file, 0 is the mark of `Inode::awaits_name`.
        inode.next_cookie = 0;
        step.orphan(ino)?;
    } else {
        step.add_entry(parent, name, ino, new.kind)?;
    }

    if new.kind == FileKind::Directory {
        step.count_link(parent, 1)?;
    }
    Ok(Reply::Inode(step.inode(ino)?))
}

/// Reserves `count` inode numbers, with which the proposer can create inodes ahead of the log.
pub(super) fn reserve(step: &mut Step<'_, '_>, count: u32) -> Result<Reply, Fail> {
    if count == 0 || count > RESERVED_INODES_MAX {
        return Err(malformed("that many inode numbers cannot be reserved"));
    }
    Ok(Reply::Reserved {
        first: step.take_numbers(Counter::NextIno, FIRST_INO, count)?,
    })
}

/// Checks the target of a symlink, with the errors of symlink(2). Other inodes must have none.
fn check_target(new: &NewInode) -> Result<(), Fail> {
    if new.kind != FileKind::Symlink {
        return if new.target.is_empty() {
            Ok(())
        } else {
            Err(malformed("only a symlink has a target"))
        };
    }

    if new.target.is_empty() {
        return Err(Refusal::NotFound.into());
    }
    if new.target.len() > SYMLINK_BYTES_MAX {
        return Err(Refusal::NameTooLong.into());
    }
    if new.target.contains(&0) {
        return Err(malformed("a symlink's target has a NUL"));
    }
    Ok(())
}

/// The record of a new inode in `directory`. The umask and the default ACL are not applied yet.
pub(super) fn new_inode(step: &Step<'_, '_>, ino: Ino, directory: &Inode, new: &NewInode) -> Inode {
    let is_directory = new.kind == FileKind::Directory;
    let setgid_parent = directory.mode & 0o2000 != 0;
    let mode = match new.kind {
        FileKind::Symlink => 0o777,
        FileKind::Directory if setgid_parent => new.mode & 0o7777 | 0o2000,
        _ => new.mode & 0o7777,
    };
    let is_device = matches!(new.kind, FileKind::CharDevice | FileKind::BlockDevice);
    let time = step.time();
    Inode {
        ino,
        kind: new.kind,
        mode,
        uid: new.uid,
        gid: if setgid_parent { directory.gid } else { new.gid },
        nlink: if is_directory { 2 } else { 1 },
        rdev: if is_device { new.rdev } else { 0 },
        size: new.target.len() as u64,
        allocated_bytes: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        parent: if is_directory { directory.ino } else { 0 },
        target: new.target.clone(),
        next_cookie: FIRST_COOKIE,
        has_xattrs: false,
        data_version: 0,
        contents_time: time,
        project: directory.project,
    }
}

pub(super) fn link(step: &mut Step<'_, '_>, ino: Ino, parent: Ino, name: &Bytes) -> Result<Reply, Fail> {
    check_name(name)?;
    let directory = step.directory(parent)?;
    if step.entry(parent, name)?.is_some() {
        return Err(Refusal::Exists.into());
    }

    step.check_writable(&directory)?;
    let inode = step.find(ino)?.ok_or(Refusal::NotFound)?;
    if inode.kind == FileKind::Directory {
        return Err(Refusal::NotPermitted.into());
    }

    // A file from O_TMPFILE gets its first name. Any other orphan stays one.
    if inode.awaits_name() {
        step.edit(ino)?.next_cookie = FIRST_COOKIE;
        step.txn.delete(keys::orphan(ino).into());
    } else if inode.nlink == 0 {
        return Err(Refusal::NotFound.into());
    }
    if inode.nlink >= LINKS_MAX {
        return Err(Refusal::TooManyLinks.into());
    }
    step.check_link_border(&inode, &directory)?;

    // The count must rise before the entry is added. If the directory is just becoming a project, `add_entry`
    // takes the file into it. A count above 1 then tells it that the file may also have a name outside, where
    // snapshots can show it.
    step.count_link(ino, 1)?;
    step.add_entry(parent, name, ino, inode.kind)?;
    step.mark_outside_name(parent, ino)?;
    step.attributes_changed(ino)?;
    Ok(Reply::Inode(step.inode(ino)?))
}

pub(super) fn unlink(step: &mut Step<'_, '_>, parent: Ino, name: &Bytes) -> Result<Reply, Fail> {
    check_name(name)?;
    let directory = step.directory(parent)?;
    let entry = step.entry(parent, name)?.ok_or(Refusal::NotFound)?;
    step.check_writable(&directory)?;
    if entry.kind == FileKind::Directory {
        return Err(Refusal::IsDirectory.into());
    }
    step.remove_entry(parent, name, entry)?;
    step.drop_link(entry.ino)?;
    Ok(Reply::Inode(step.inode(entry.ino)?))
}

pub(super) fn rmdir(step: &mut Step<'_, '_>, parent: Ino, name: &Bytes) -> Result<Reply, Fail> {
    check_name(name)?;
    let directory = step.directory(parent)?;
    let entry = step.entry(parent, name)?.ok_or(Refusal::NotFound)?;
    step.check_writable(&directory)?;
    if entry.kind != FileKind::Directory {
        return Err(Refusal::NotDirectory.into());
    }

    step.check_no_volume(entry, &directory)?;
    if step.inode(entry.ino)?.size > 0 {
        return Err(Refusal::NotEmpty.into());
    }

    step.remove_entry(parent, name, entry)?;
    step.drop_directory(entry.ino)?;
    step.count_link(parent, -1)?;
    Ok(Reply::Done)
}
