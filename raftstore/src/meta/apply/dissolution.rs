//! Makes the directory of an unused project plain again, in steps.
//!
//! The border falls with the first entry. A row scan then reads the table of inodes, which also finds orphans and moved
//! files. Adoptions and dissolutions exclude each other, so no adoption meets an inode of a dissolving project.

use crate::kv::Pair;
use crate::meta::history::RowScanKind;
use crate::meta::keys::{self, Table};
use crate::meta::*;

use super::quota::bad_location;
use super::step::{Fail, Step};

/// A changed inode costs as much of the budget as this many read ones.
const CHANGED_INODE_COST: usize = 8;

impl Step<'_, '_> {
    /// The project whose border surrounds an inode with this number.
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

    /// Checks one row of the table of inodes, for a row scan.
    pub(super) fn release_inode(&mut self, project: ProjectId, (_, coded): &Pair) -> Result<(), Fail> {
        let inode = value::decode_inode(coded)?;
        if inode.project == project {
            self.spend(CHANGED_INODE_COST);
            let plain = self.edit(inode.ino)?;
            plain.project = NO_PROJECT;
            if plain.kind != FileKind::Directory {
                plain.parent = 0;
            }
        }
        Ok(())
    }
}

pub(super) fn dissolve(step: &mut Step<'_, '_>, id: ProjectId) -> Result<Reply, Fail> {
    match volume_tables::project(step.txn, id)? {
        None => return Ok(Reply::Done),
        Some(project) if project.kind != ProjectKind::Dissolving => begin(step, project)?,
        Some(_) if history::row_scan(step.txn, id)?.is_some() => {}
        Some(_) => {
            // The scan of the inodes has replaced the scan after the copy that the project may have been.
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

/// Returns whether none is left.
fn delete_rows(step: &mut Step<'_, '_>, table: Table, project: ProjectId) -> Result<bool, Fail> {
    let prefix = keys::of_project(table, project);
    let rows: Vec<Pair> = tables::prefixed(step.txn, &prefix)
        .take(step.budget)
        .collect::<Result<_, _>>()?;
    let is_last_page = rows.len() < step.budget;
    rows.into_iter().for_each(|(key, _)| step.txn.delete(key));
    Ok(is_last_page)
}
