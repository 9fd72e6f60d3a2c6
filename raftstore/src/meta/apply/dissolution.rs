//! Dissolution: makes the directory of an unused project a plain directory again, in many log entries.
//!
//! A *project* is a directory tree whose use is counted. Renames and hard links cannot cross its *border*.
//! Once it has no volume, no limits and no snapshots, that border only gets in the way. But each of its
//! inodes stores the project's number, and one log entry cannot change them all. A node proposes [`dissolve`]
//! until it answers `Done`:
//!
//! 1. The first entry gives the project the kind `Dissolving`. From then on, `border_of` treats its inodes as
//!    plain ones, and nothing is counted for it.
//! 2. A background pass over the table of inodes (a *row scan*) clears the number. Unlike a walk of the tree,
//!    this also finds open files without a name, and files that were moved out meanwhile. One pass is enough,
//!    because a new inode gets its number from `border_of`, and so never that of a dissolving project.
//! 3. The last entries delete the project's remaining rows, and then its record.
//!
//! An adoption does the opposite, and turns a directory into a project. The two exclude each other, so no
//! adoption meets an inode of a dissolving project. All progress is replicated state, so after an
//! interruption the next [`dissolve`] continues it.

use crate::kv::Pair;
use crate::meta::history::RowScanKind;
use crate::meta::keys::{self, Table};
use crate::meta::*;

use super::quota::bad_location;
use super::step::{Fail, Step};

/// A changed inode costs as much of the budget as this many read ones.
const CHANGED_INODE_COST: usize = 8;

impl Step<'_, '_> {
    /// The project that counts for the border checks of an inode which stores `project`. That is none if the
    /// project is dissolving.
    pub(super) fn border_of(&mut self, project: ProjectId) -> Result<ProjectId, Fail> {
        let is_dissolving = project != NO_PROJECT
            && self.context.level >= DISSOLUTIONS_LEVEL
            && self
                .projects
                .record(self.txn, project)?
                .is_some_and(|record| record.kind == ProjectKind::Dissolving);
        Ok(if is_dissolving { NO_PROJECT } else { project })
    }

    pub(super) fn has_dissolutions(&self) -> Result<bool, Fail> {
        let projects = volume_tables::projects(self.txn)?;
        Ok(projects
            .iter()
            .any(|project| project.kind == ProjectKind::Dissolving))
    }

    /// Handles one row of the table of inodes for the row scan: makes the inode plain if it belongs to
    /// `project`.
    pub(super) fn release_inode(&mut self, project: ProjectId, (_, coded): &Pair) -> Result<(), Fail> {
        let inode = value::decode_inode(coded)?;
        if inode.project == project {
            self.spend(CHANGED_INODE_COST);
            let plain = self.edit(inode.ino)?;
            plain.project = NO_PROJECT;
            // A file uses this field for the mark that it has a name outside of its project.
            if plain.kind != FileKind::Directory {
                plain.parent = 0;
            }
        }
        Ok(())
    }
}

/// Begins the dissolution, waits for its row scan, or finishes it. Answers `Done` once the project is gone.
pub(super) fn dissolve(step: &mut Step<'_, '_>, id: ProjectId) -> Result<Reply, Fail> {
    match volume_tables::project(step.txn, id)? {
        None => return Ok(Reply::Done),
        Some(project) if project.kind != ProjectKind::Dissolving => begin(step, project)?,
        Some(_) if history::row_scan(step.txn, id)?.is_some() => {}
        Some(_) => {
            // If a restore has made this project, another row scan was to delete the rows that tracked its
            // progress (`CopyWork`). A project has only one row scan, so that of the dissolution may have
            // replaced it. These rows are therefore deleted here.
            let is_copy_cleaned_up =
                step.context.level < UNDO_LEVEL || delete_rows(step, Table::CopyWork, id)?;
            if is_copy_cleaned_up && delete_rows(step, Table::CrossProjectFiles, id)? {
                super::projects::delete_record(step.txn, id)?;
                return Ok(Reply::Done);
            }
        }
    }
    Ok(Reply::Partial { reached: 0 })
}

fn begin(step: &mut Step<'_, '_>, project: Project) -> Result<(), Fail> {
    if !project.is_unused() || history::has_snapshots(step.txn, project.id)? {
        return Err(bad_location("the directory has a volume, a quota or snapshots"));
    }

    // Waits for all adoptions, and until the leader has counted the extents that this project began with.
    let mut recounts = step.recounts()?.iter();
    if recounts.any(|recount| recount.is_adoption() || recount.projects.contains(&project.id)) {
        return Err(Refusal::Busy.into());
    }

    step.begin_row_scan(project.id, RowScanKind::Project)?;
    step.put_project(Project {
        root: 0,
        kind: ProjectKind::Dissolving,
        usage: Usage::default(),
        ..project
    });
    Ok(())
}

/// Deletes as many of the project's rows in `table` as one entry may. Returns whether none is left.
fn delete_rows(step: &mut Step<'_, '_>, table: Table, project: ProjectId) -> Result<bool, Fail> {
    let prefix = keys::of_project(table, project);
    let rows: Vec<Pair> = tables::prefixed(step.txn, &prefix)
        .take(step.budget)
        .collect::<Result<_, _>>()?;
    let is_last_page = rows.len() < step.budget;
    for (key, _) in rows {
        step.txn.delete(key);
    }
    Ok(is_last_page)
}
