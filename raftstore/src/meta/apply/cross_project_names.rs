//! Keeps a list of the hard links from one project to files of other projects.
//!
//! A *project* is a directory tree whose use is counted, such as a volume, and each inode belongs to one. A
//! new hard link cannot cross a project's border. But a link can date from before the directory had
//! completely become a project. Such links matter for snapshots: `apply` saves the old rows of a file only
//! for the snapshots of its own project. So while a project has a name for another project's file, its
//! snapshots must be full copies.
//!
//! [`Table::CrossProjectFiles`] has a row for each such name. The operations on names add and delete these
//! rows, so the project gets cheap snapshots again when its last such name goes.
//!
//! The rest of this file serves upgrades. At feature level 6, the table had only one row for a whole project
//! (its *project mark*), which outlasted the names. When the cluster reaches a level that needs more, the
//! leader reads all names in the background (a *row scan*). That scan also sets a mark in each file of a
//! project that has a name outside, so that the snapshots of the files outside of volumes get that file's old
//! rows.
//!
//! Applications may change names during the scan. The operations keep the list from
//! [`CROSS_PROJECT_NAMES_LEVEL`] on, wherever the scan is, and a name that both list gets the same row twice.
//! The project marks go only at the scan's end, so no project seems free of such names too early.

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

    /// The key under which this entry of `directory` is listed. `None` if it does not belong in the list, and
    /// while a node runs an operation before it commits, because the list is not kept there.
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
            // This level has only the project mark.
            SAVED_ROWS_LEVEL => keys::of_project(Table::CrossProjectFiles, project),
            _ => return Ok(()),
        };
        self.txn.put(key.into(), value::encode(&())?);
        Ok(())
    }

    /// Handles one directory entry for the row scan: lists it if it crosses a border, and marks its file as
    /// having a name outside of its project.
    pub(super) fn check_for_cross_project_name(&mut self, (key, coded): &Pair) -> Result<(), Fail> {
        let entry: Dirent = value::decode("a directory entry", coded)?;
        let directory = tables::number("a directory entry", key, 1)?;
        self.mark_outside_name(directory, entry.ino)?;
        match self.host_project(directory, entry)? {
            // A project that is still taking over its inodes (an adoption) may yet get this file, and lists
            // its names itself.
            Some(project) if !self.is_adopting(project)? => {
                self.note_cross_project_name(project, directory, entry)
            }
            _ => Ok(()),
        }
    }

    /// Removes the project marks, once a row scan has listed all names.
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
    // A link between projects needs two of them.
    if volume_tables::projects(step.txn)?.len() > 1 {
        step.begin_row_scan(NO_PROJECT, RowScanKind::CrossProjectFiles)?;
    }
    Ok(())
}

/// Begins to replace the project marks with names, when the cluster reaches [`CROSS_PROJECT_NAMES_LEVEL`].
pub(super) fn replace_marks(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    search_again(step, Table::CrossProjectFiles)
}

/// Begins to mark the files that have a name outside of their project, when the cluster reaches
/// [`UNDO_LEVEL`].
pub(super) fn begin_marking(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    search_again(step, Table::Project)
}

/// Scans all names, unless an empty `table` shows that the row scan would find nothing.
fn search_again(step: &mut Step<'_, '_>, table: Table) -> Result<(), Fail> {
    if history::is_searching_cross_project_files(step.txn)? {
        // The first search is still running, and has handled its rows so far by the rules of an earlier
        // level. So it starts again.
        step.begin_row_scan(NO_PROJECT, RowScanKind::CrossProjectFiles)
    } else if history::has_rows(step.txn, &keys::table(table))? {
        step.begin_row_scan(NO_PROJECT, RowScanKind::CrossProjectNames)
    } else {
        Ok(())
    }
}
