//! Applies rename in all its cases: a move, a replacement, and the exchange of two entries.
//!
//! `rename` makes the checks that all cases share, and then calls one function for the case. A later check
//! can still fail, because the caller rolls back all rows of a refused operation. Beyond POSIX, a rename
//! cannot cross the border of a volume or a quota (EXDEV), so the counts of their use need no correction. Nor
//! can it move a volume or a directory above one (EBUSY), because Docker finds a volume by its path.
//!
//! The log puts the renames of all nodes in one order, so the check for loops sees each earlier one, and two
//! nodes cannot move two directories into each other. A node also runs a rename in its memory, and
//! acknowledges it before it is in the log. It then holds leases that keep the moved directory and all
//! directories above the target under their parents. So the check has the same result when the log entry
//! follows.

use bytes::Bytes;

use crate::meta::types::*;
use crate::meta::{Refusal, RenameMode, Reply, tables};

use super::namespace::{EntryChange, check_name};
use super::step::{Fail, Step, unfit};

/// Most levels of directories above a new or a moved one. The levels inside a moved directory are not
/// checked, so a tree can become deeper. Moving a directory reads all directories above its new parent, while
/// everything else waits.
pub(super) const DEPTH_MAX: u64 = 4096;

/// The location of an entry: its directory and its name.
type NameInDirectory<'a> = (Ino, &'a Bytes);

pub(super) fn rename(
    step: &mut Step<'_, '_>,
    from: NameInDirectory<'_>,
    to: NameInDirectory<'_>,
    mode: RenameMode,
) -> Result<Reply, Fail> {
    check_name(from.1)?;
    check_name(to.1)?;
    let old_directory = step.directory(from.0)?;
    let new_directory = step.directory(to.0)?;
    let moved = step.entry(from.0, from.1)?.ok_or(Refusal::NotFound)?;
    let found = step.entry(to.0, to.1)?;
    match (mode, found) {
        (RenameMode::NoReplace, Some(_)) => return Err(Refusal::Exists.into()),
        (RenameMode::Exchange, None) => return Err(Refusal::NotFound.into()),
        // Both names belong to the same inode. POSIX requires that nothing happens.
        (_, Some(found)) if found.ino == moved.ino => return Ok(Reply::Done),
        _ => {}
    }

    step.check_writable(&old_directory)?;
    step.check_writable(&new_directory)?;
    step.check_rename_border(&old_directory, &new_directory)?;
    step.check_no_volume(moved, &old_directory)?;
    step.check_above_no_volume(&old_directory, from.1, moved)?;

    if let Some(found) = found {
        step.check_no_volume(found, &new_directory)?;
        if mode == RenameMode::Exchange {
            step.check_above_no_volume(&new_directory, to.1, found)?;
        }
    }

    if from.0 != to.0 {
        check_no_loop(step, moved, to.0)?;
    }

    match (mode, found) {
        (RenameMode::Exchange, Some(found)) => exchange(step, from, moved, to, found)?,
        (_, Some(found)) => replace(step, from, moved, to, found)?,
        (_, None) => {
            check_link_capacity(step, moved, from.0, to.0)?;
            step.remove_entry(from.0, from.1, moved)?;
            step.add_entry(to.0, to.1, moved.ino, moved.kind)?;
            move_directory(step, moved, from.0, to.0)?;
        }
    }
    step.attributes_changed(moved.ino)?;
    Ok(Reply::Done)
}

/// Refuses to move a directory into itself or below itself (EINVAL). ENAMETOOLONG if `into` has too many
/// levels above it to find out.
fn check_no_loop(step: &mut Step<'_, '_>, moved: Dirent, into: Ino) -> Result<(), Fail> {
    if moved.kind != FileKind::Directory {
        return Ok(());
    }

    let mut at = into;
    let depth_max = if step.context.has_entry_limits() || step.context.speculative {
        DEPTH_MAX
    } else {
        // Log entries of the first release have no limit, but no path has more levels than there are inodes.
        // That bound would be wrong for a rename that a node runs before its commit (`speculative`), because
        // uncommitted inodes are not counted.
        tables::usage(step.txn)?.inodes
    };
    for _ in 0..=depth_max {
        if at == moved.ino {
            return Err(Refusal::Invalid.into());
        }
        if at == ROOT_INO {
            return Ok(());
        }
        if at == 0 {
            // `into` is in a directory tree that was removed.
            return Err(Refusal::NotFound.into());
        }
        at = step.parent(at)?;
    }
    Err(Refusal::NameTooLong.into())
}

impl Step<'_, '_> {
    /// The stored parent of a directory.
    fn parent(&self, directory: Ino) -> Result<Ino, Fail> {
        let inode = tables::inode(self.txn, directory)?;
        inode.map(|inode| inode.parent).ok_or_else(|| {
            unfit(format!(
                "directory {directory} has no inode, but one below it refers to it"
            ))
        })
    }

    /// ENAMETOOLONG if a new directory in `directory` would be too deep. Directories that other nodes move at
    /// the same time may get a little deeper.
    pub(super) fn check_depth(&self, directory: Ino) -> Result<(), Fail> {
        let mut at = directory;
        for _ in 0..DEPTH_MAX {
            if at == ROOT_INO || at == 0 {
                return Ok(());
            }
            at = self.parent(at)?;
        }
        Err(Refusal::NameTooLong.into())
    }
}

/// EMLINK if `to` has no capacity for another subdirectory.
fn check_link_capacity(step: &mut Step<'_, '_>, moved: Dirent, from: Ino, to: Ino) -> Result<(), Fail> {
    if moved.kind == FileKind::Directory && from != to && step.directory(to)?.nlink >= LINKS_MAX {
        return Err(Refusal::TooManyLinks.into());
    }
    Ok(())
}

/// Changes the parent of a directory, and the link counts of both parents.
fn move_directory(step: &mut Step<'_, '_>, moved: Dirent, from: Ino, to: Ino) -> Result<(), Fail> {
    if moved.kind == FileKind::Directory && from != to {
        step.edit(moved.ino)?.parent = to;
        step.count_link(from, -1)?;
        step.count_link(to, 1)?;
    }
    Ok(())
}

/// Moves an entry onto a name that `found` has. That inode loses a link, or is removed if it is an empty
/// directory.
fn replace(
    step: &mut Step<'_, '_>,
    from: NameInDirectory<'_>,
    moved: Dirent,
    to: NameInDirectory<'_>,
    found: Dirent,
) -> Result<(), Fail> {
    match (
        moved.kind == FileKind::Directory,
        found.kind == FileKind::Directory,
    ) {
        (true, false) => return Err(Refusal::NotDirectory.into()),
        (false, true) => return Err(Refusal::IsDirectory.into()),
        (true, true) if step.inode(found.ino)?.size > 0 => return Err(Refusal::NotEmpty.into()),
        _ => {}
    }

    step.remove_entry(from.0, from.1, moved)?;
    step.replace_entry(to.0, to.1, found, moved)?;
    if found.kind == FileKind::Directory {
        step.drop_directory(found.ino)?;
        step.count_link(to.0, -1)?;
    } else {
        step.drop_link(found.ino)?;
    }
    move_directory(step, moved, from.0, to.0)
}

/// Swaps the inodes of two entries (RENAME_EXCHANGE).
fn exchange(
    step: &mut Step<'_, '_>,
    from: NameInDirectory<'_>,
    moved: Dirent,
    to: NameInDirectory<'_>,
    found: Dirent,
) -> Result<(), Fail> {
    if from.0 != to.0 {
        check_no_loop(step, found, from.0)?;
    }

    // A parent gains a subdirectory only if it gives a file in exchange.
    if found.kind != FileKind::Directory {
        check_link_capacity(step, moved, from.0, to.0)?;
    }

    if moved.kind != FileKind::Directory {
        check_link_capacity(step, found, to.0, from.0)?;
    }

    // Inotify watchers must see each inode leave its name, and `replace_entry` reports only the arrival.
    step.report_entry(from.0, from.1, moved, EntryChange::Removed);
    step.report_entry(to.0, to.1, found, EntryChange::Removed);
    step.replace_entry(from.0, from.1, moved, found)?;
    step.replace_entry(to.0, to.1, found, moved)?;
    move_directory(step, moved, from.0, to.0)?;
    move_directory(step, found, to.0, from.0)?;
    step.attributes_changed(found.ino)
}
