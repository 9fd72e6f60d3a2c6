//! Removes whole directory trees in the background: removed volumes, replaced trees and dropped copies.
//!
//! A tree can be far too large for one log entry. So its removal only takes the name of the top directory,
//! and lists that directory as *doomed*. The tree is a *project*: each of its inodes stores the project's
//! number, and one record has the project's state. That record now makes all its directories read-only, so no
//! application adds a name meanwhile. The leader then proposes [`prune`] until the list is empty. Each log
//! entry unlinks a limited number of names, and dooms the subdirectories that it finds. A file that loses its
//! last name is freed like any other, once no node has it open.
//!
//! The list and the position in it are replicated state, so a new leader continues the work. The operation
//! names no directory, so a repeat only takes the next step. A directory leaves the list only when it is
//! empty, and all its subdirectories have been listed by then, so no part of the tree is forgotten.

use crate::meta::levels::*;
use crate::meta::types::*;
use crate::meta::{
    Event, NO_PROJECT, PRUNE_ENTRIES_MAX, Project, ProjectKind, ProjectLimits, Reply, keys, tables, value,
    volume_tables,
};

use super::step::{Fail, Step};

impl Step<'_, '_> {
    /// Schedules a directory for removal, with all that it contains. The caller has removed or replaced its
    /// entry.
    pub(super) fn doom(&mut self, root: Ino) -> Result<(), Fail> {
        self.attributes_changed(root)?;
        let inode = self.edit(root)?;
        inode.parent = 0;
        let project = inode.project;
        if project != NO_PROJECT {
            let record = self.project(project)?;
            if record.root == root {
                let keeps_limits = self.context.level < SURVIVING_FILES_LEVEL;
                self.put_project(Project {
                    root: 0,
                    kind: ProjectKind::Removed,
                    // A file can outlive the tree through a hard link, and no command could change its limits
                    // any more.
                    limits: if keeps_limits {
                        record.limits
                    } else {
                        ProjectLimits::default()
                    },
                    ..record
                });
            }
        }
        self.txn.put(keys::doomed(root).into(), value::encode(&())?);
        Ok(())
    }
}

/// Removes the limits of removed projects, when the cluster reaches [`SURVIVING_FILES_LEVEL`].
pub(super) fn lift_limits(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    for project in volume_tables::projects(step.txn)? {
        if project.kind == ProjectKind::Removed {
            let limits = ProjectLimits::default();
            step.put_project(Project { limits, ..project });
        }
    }
    Ok(())
}

/// Removes up to `entries_max` names and empty directories from the doomed trees.
pub(super) fn prune(step: &mut Step<'_, '_>, entries_max: u32) -> Result<Reply, Fail> {
    let mut left = usize::try_from(entries_max.min(PRUNE_ENTRIES_MAX)).unwrap_or(0);
    // The directory and the last removed cookie (position in its listing). Without them, each log entry would
    // have to skip all rows that earlier ones have deleted. `doomed` begins after a number, so it gets one
    // less to include this directory.
    let mut position = volume_tables::prune_position(step.txn)?.unwrap_or_default();
    for directory in volume_tables::doomed(step.txn, position.0.saturating_sub(1), left)? {
        if left == 0 {
            break;
        }
        // Keeps the cookie in the same directory, and starts at 0 in the next one.
        position = position.max((directory, 0));
        let items = tables::list(step.txn, directory, position.1, left)?;
        let is_emptied = items.len() < left;
        left -= items.len();
        for item in items {
            position.1 = item.entry.cookie;
            step.remove_entry(directory, &item.name, item.entry)?;
            if item.entry.kind == FileKind::Directory {
                step.count_link(directory, -1)?;
                step.doom(item.entry.ino)?;
            } else {
                step.drop_link(item.entry.ino)?;
            }
        }
        if is_emptied {
            left -= 1;
            step.txn.delete(keys::doomed(directory).into());
            step.drop_directory(directory)?;
        }
    }

    // Inotify watchers get no events for these names. Another tree may have the old one's path by now, and
    // they would take the removals for changes of that one.
    step.events.retain(|event| !matches!(event, Event::Entry { .. }));

    if step.context.level >= BOUNDED_WALKS_LEVEL {
        let key = keys::counter(keys::Counter::PrunePosition).into();
        match volume_tables::doomed(step.txn, position.0.saturating_sub(1), 1)?.first() {
            Some(next) => step.txn.put(key, value::encode(&position.max((*next, 0)))?),
            // Doomed directories with lower numbers may be left, so the next log entry starts from the
            // beginning.
            None => step.txn.delete(key),
        }
    }
    Ok(Reply::Done)
}
