//! Puts a restored directory or file in the place of one that lies outside of volumes.
//!
//! `apply` leaves the old inodes in a read-only project of the kind `Replaced`, as for a restored volume. So a write through
//! an old file descriptor fails, and each node can find the processes that hold one.

use bytes::Bytes;

use crate::meta::*;

use super::namespace::{check_name, rmdir, unlink};
use super::quota::{INSIDE_PROJECT, bad_location};
use super::rename::rename;
use super::step::{Fail, Step};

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
    // The snapshot of a full directory can exceed the limit.
    step.context.enforced = false;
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
    step.leave_outside_history(id)?;
    step.replace_tree((parent, name), old, root)?;
    Ok(Reply::Done)
}

fn take_plain_copy(
    step: &mut Step<'_, '_>,
    copy: ProjectId,
    parent: Ino,
    limits: ProjectLimits,
) -> Result<Ino, Fail> {
    let root = step.take_copy(copy, parent, limits)?;
    let (record, kind) = (step.project(copy)?, ProjectKind::Directory);
    step.put_project(Project { kind, ..record });
    Ok(root)
}

pub(super) fn file(step: &mut Step<'_, '_>, to: (Ino, &Bytes), from: (Ino, &Bytes)) -> Result<Reply, Fail> {
    // Docker creates an empty directory in place of a missing file.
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
    // A file with another name lives on.
    if let Some(old) = old.filter(|old| old.nlink == 0 && old.project == NO_PROJECT) {
        let project = step.new_project(ProjectKind::Replaced, ProjectLimits::default())?;
        step.leave_outside_history(project)?;
        step.adopt(project, old.ino)?;
        step.begin_recount(project..project.saturating_add(1))?;
    }
    Ok(Reply::Done)
}
