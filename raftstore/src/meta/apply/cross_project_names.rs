//! Lists the names that a project has for files of other projects.
//!
//! Such hard links date from before a directory became a project. While one exists, a snapshot of the project must be
//! a copy. Below [`CROSS_PROJECT_NAMES_LEVEL`], a project only gets a mark, which outlasts the names.

use crate::kv::Pair;
use crate::meta::history::{self, RowScanKind};
use crate::meta::keys::{self, Table};
use crate::meta::*;

use super::step::{Fail, Step};

impl Step<'_, '_> {
    /// The project of `directory`, if the entry's file belongs to another one.
    fn host_project(&mut self, directory: Ino, entry: Dirent) -> Result<Option<ProjectId>, Fail> {
        let project = self.find(directory)?.map_or(NO_PROJECT, |inode| inode.project);
        let project = self.border_of(project)?;
        let is_cross_project = project != NO_PROJECT
            && entry.kind != FileKind::Directory
            && self.find(entry.ino)?.is_some_and(|file| file.project != project);
        Ok(is_cross_project.then_some(project))
    }

    /// The key under which the entry is listed while it exists.
    pub(super) fn cross_project_name_key(
        &mut self,
        directory: Ino,
        entry: Dirent,
    ) -> Result<Option<Vec<u8>>, Fail> {
        if self.context.speculative || self.context.level < CROSS_PROJECT_NAMES_LEVEL {
            return Ok(None);
        }
        let project = self.host_project(directory, entry)?;
        Ok(project.map(|project| keys::cross_project_name(project, directory, entry.cookie)))
    }

    /// Records that an entry of `project` names a file of another project.
    pub(super) fn note_cross_project_name(
        &mut self,
        project: ProjectId,
        directory: Ino,
        entry: Dirent,
    ) -> Result<(), Fail> {
        let key = match self.context.level {
            CROSS_PROJECT_NAMES_LEVEL.. => keys::cross_project_name(project, directory, entry.cookie),
            SAVED_ROWS_LEVEL => keys::of_project(Table::CrossProjectFiles, project),
            _ => return Ok(()),
        };
        self.txn.put(key.into(), value::encode(&())?);
        Ok(())
    }

    /// Checks one row of the table of names, for a row scan.
    pub(super) fn check_for_cross_project_name(&mut self, (key, coded): &Pair) -> Result<(), Fail> {
        let entry: Dirent = value::decode("a directory entry", coded)?;
        let directory = tables::number("a directory entry", key, 1)?;
        self.mark_outside_name(directory, entry.ino)?;
        match self.host_project(directory, entry)? {
            // An adoption lists its names itself, and may still assign this file.
            Some(project) if !self.is_adopting(project)? => {
                self.note_cross_project_name(project, directory, entry)
            }
            _ => Ok(()),
        }
    }

    /// Removes the marks of whole projects, once a row scan has listed all names.
    pub(super) fn end_cross_project_search(&mut self) -> Result<(), Fail> {
        if self.context.level >= CROSS_PROJECT_NAMES_LEVEL {
            for project in volume_tables::projects(self.txn)? {
                let mark = keys::of_project(Table::CrossProjectFiles, project.id);
                if self.txn.get(&mark)?.is_some() {
                    self.txn.delete(mark.into());
                }
            }
        }
        Ok(())
    }
}

/// Begins the first search, when the cluster reaches [`SAVED_ROWS_LEVEL`].
pub(super) fn begin_search(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    if volume_tables::projects(step.txn)?.len() > 1 {
        step.begin_row_scan(NO_PROJECT, RowScanKind::CrossProjectFiles)?;
    }
    Ok(())
}

/// Begins to replace the marks with names, when the cluster reaches [`CROSS_PROJECT_NAMES_LEVEL`].
pub(super) fn replace_marks(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    search_again(step, Table::CrossProjectFiles)
}

/// Begins to mark the files that have a name outside of their project, when the cluster reaches [`UNDO_LEVEL`].
pub(super) fn begin_marking(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    search_again(step, Table::Project)
}

/// Scans all names, unless an empty `table` shows that the row scan would find nothing.
fn search_again(step: &mut Step<'_, '_>, table: Table) -> Result<(), Fail> {
    if history::is_searching_cross_project_files(step.txn)? {
        // The first search has applied the rules of an earlier level to the rows that it has passed.
        step.begin_row_scan(NO_PROJECT, RowScanKind::CrossProjectFiles)
    } else if history::has_rows(step.txn, &keys::table(table))? {
        step.begin_row_scan(NO_PROJECT, RowScanKind::CrossProjectNames)
    } else {
        Ok(())
    }
}
