//! The last step of a restore outside of volumes: a restored directory or file takes the name of the present
//! one.
//!
//! The restored data is complete by then, so the swap is one log entry, and a failure rolls all of it back.
//! Applications may still have the old files open, and their writes must not succeed unseen. So the old
//! inodes end up in a read-only *project* (a counted directory tree) of the kind `Replaced`, as those of a
//! restored volume do. A write through an old file descriptor fails, and each node can find the processes
//! that hold one. An old file that still has another name stays writable, and so does one whose name goes to
//! a directory.
//!
//! One log entry cannot change all inodes of a tree. So the command first makes the old directory a project,
//! and the swap only changes that project's kind.

use bytes::Bytes;

use crate::meta::*;

use super::namespace::{check_name, rmdir, unlink};
use super::quota::{INSIDE_PROJECT, bad_location};
use super::rename::rename;
use super::step::{Fail, Step};

/// Gives the name to `copy`, the project of a tree that `copies.rs` has built from a snapshot. A file of that
/// name is unlinked. A directory of that name must be the top of a complete project (EBUSY otherwise), and
/// the copy gets its limits.
pub(super) fn directory(
    step: &mut Step<'_, '_>,
    (parent, name): (Ino, &Bytes),
    copy: ProjectId,
) -> Result<Reply, Fail> {
    check_name(name)?;
    let above = step.directory(parent)?;
    if step.enclosing_project(&above)? != Some(NO_PROJECT) {
        return Err(bad_location(INSIDE_PROJECT));
    }

    // A snapshot of a full directory can exceed the quota, and must still be restorable.
    step.context.enforces_limits = false;
    if step
        .entry(parent, name)?
        .is_some_and(|old| old.kind != FileKind::Directory)
    {
        unlink(step, parent, name)?;
    }

    let Some(old) = step.entry(parent, name)? else {
        let root = take_plain_copy(step, copy, parent, ProjectLimits::default())?;
        step.name_directory(parent, name, root)?;
        step.events.push(Event::Restored { ino: root });
        return Ok(Reply::Done);
    };

    let id = step.inode(old.ino)?.project;
    let project = step.projects.record(step.txn, id)?;
    let project = project.filter(|project| project.kind == ProjectKind::Directory && project.root == old.ino);
    let limits = match project {
        Some(project) if !step.is_adopting(id)? => project.limits,
        _ => return Err(Refusal::Busy.into()),
    };
    let root = take_plain_copy(step, copy, parent, limits)?;
    // Earlier snapshots of the files outside of volumes still show the old tree, and need its rows saved.
    step.leave_outside_history(id)?;
    step.replace_tree((parent, name), old, root)?;
    Ok(Reply::Done)
}

/// Ends a complete copy, and makes its project that of a directory and not of a volume. Returns its top
/// directory.
fn take_plain_copy(
    step: &mut Step<'_, '_>,
    copy: ProjectId,
    parent: Ino,
    limits: ProjectLimits,
) -> Result<Ino, Fail> {
    let root = step.take_copy(copy, parent, limits)?;
    let record = step.project(copy)?;
    step.put_project(Project {
        kind: ProjectKind::Directory,
        ..record
    });
    Ok(root)
}

/// Renames the restored file `from` to `to`. Each is a directory and a name in it.
pub(super) fn file(step: &mut Step<'_, '_>, to: (Ino, &Bytes), from: (Ino, &Bytes)) -> Result<Reply, Fail> {
    // For a bind mount of a missing file, Docker creates an empty directory in its place.
    if step
        .entry(to.0, to.1)?
        .is_some_and(|old| old.kind == FileKind::Directory)
    {
        rmdir(step, to.0, to.1)?;
    }

    let old = step.entry(to.0, to.1)?;
    rename(step, from, to, RenameMode::Replace)?;
    let ino = step.entry(to.0, to.1)?.ok_or(Refusal::NotFound)?.ino;
    step.events.push(Event::Restored { ino });

    let old = old.map(|old| step.inode(old.ino)).transpose()?;
    // The replaced file gets a project of its own, which makes it read-only. A file with another name lives
    // on unchanged.
    if let Some(old) = old.filter(|old| old.nlink == 0 && old.project == NO_PROJECT) {
        let project = step.new_project(ProjectKind::Replaced, ProjectLimits::default())?;
        step.leave_outside_history(project)?;
        step.adopt(project, old.ino)?;
        step.begin_recount(project..project.saturating_add(1))?;
    }
    Ok(Reply::Done)
}
