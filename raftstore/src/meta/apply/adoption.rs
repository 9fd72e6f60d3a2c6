//! Makes a large directory a project in steps, while applications change it.
//!
//! [`Table::UnreadDirectory`] lists the directories of the project whose entries are not all assigned. An inode that gets
//! a name in a directory of the project is assigned at once. So no rename can take an inode behind the walk.

use std::ops::Bound;

use crate::kv::{Pair, prefix_range};
use crate::meta::keys::{self, Table};
use crate::meta::volume_tables::Recount;
use crate::meta::*;

use super::quota::{CONTAINS_PROJECT, INSIDE_PROJECT, bad_location};
use super::rename::DEPTH_MAX;
use super::step::{Fail, Step};

/// Most unfinished adoptions. A command needs the leases of all of them in one request.
const ADOPTIONS_MAX: usize = 64;

impl Step<'_, '_> {
    pub(super) fn is_adopting(&mut self, project: ProjectId) -> Result<bool, Fail> {
        Ok(project != NO_PROJECT && self.adoption_position(project)?.is_some())
    }

    fn adoption_position(&mut self, project: ProjectId) -> Result<Option<Vec<u8>>, Fail> {
        let mut recounts = self.recounts()?.iter();
        let adoption = recounts.find(|recount| recount.is_adoption() && recount.projects.start == project);
        Ok(adoption.map(|adoption| adoption.next_key.clone()))
    }

    fn move_recount(&mut self, project: ProjectId, next_key: Vec<u8>) -> Result<(), Fail> {
        let mut recounts = self.recounts()?.to_vec();
        if let Some(recount) = recounts
            .iter_mut()
            .find(|recount| recount.projects.start == project)
        {
            recount.next_key = next_key;
        }
        self.put_recounts(recounts)
    }

    /// The project that a directory has once all adoptions have ended. No step of an adoption changes it. `None` if the
    /// directory is too deep, or if a node without leases has read a parent that was removed meanwhile.
    pub(super) fn enclosing_project(&mut self, directory: &Inode) -> Result<Option<ProjectId>, Fail> {
        if directory.project != NO_PROJECT || !self.recounts()?.iter().any(Recount::is_adoption) {
            return self.border_of(directory.project).map(Some);
        }
        let top = self.first_above(directory.ino, |above| above.project != NO_PROJECT)?;
        Ok(top.map(|top| top.project))
    }

    /// Goes up from a directory until `is_wanted`, or to the root directory.
    fn first_above(
        &mut self,
        mut at: Ino,
        is_wanted: impl Fn(&Inode) -> bool,
    ) -> Result<Option<Inode>, Fail> {
        for _ in 0..=DEPTH_MAX {
            match self.find(at)? {
                Some(inode) if at != ROOT_INO && !is_wanted(&inode) => at = inode.parent,
                found => return Ok(found),
            }
        }
        Ok(None)
    }

    /// Called when `ino` gets a name in `directory`.
    pub(super) fn adopt_if_needed(&mut self, directory: Ino, ino: Ino) -> Result<(), Fail> {
        let project = self.edit(directory)?.project;
        if !self.context.speculative && self.is_adopting(project)? {
            self.adopt(project, ino)?;
        }
        Ok(())
    }

    /// Assigns an inode to `project` if it has none. Returns its project.
    pub(super) fn adopt(&mut self, project: ProjectId, ino: Ino) -> Result<ProjectId, Fail> {
        let inode = self.inode(ino)?;
        if inode.project != NO_PROJECT {
            return Ok(inode.project);
        }
        self.edit(ino)?.project = project;
        self.edit(ino)?.parent = self.parent_in_project(&inode);
        if inode.kind == FileKind::Directory && inode.size > 0 {
            self.put_unread(project, ino, 0)?;
        }
        self.charge_assigned(&Inode { project, ..inode })?;
        Ok(project)
    }

    fn put_unread(&mut self, project: ProjectId, directory: Ino, after_cookie: u64) -> Result<(), Fail> {
        self.txn.put(
            keys::unread_directory(project, directory).into(),
            value::encode(&after_cookie)?,
        );
        Ok(())
    }

    /// The first unread directory from `position` on. A directory can have a lower number than its parent, so the search
    /// wraps around.
    fn next_unread(&self, project: ProjectId, position: &[u8]) -> Result<Option<Pair>, Fail> {
        let (start, end) = prefix_range(&keys::of_project(Table::UnreadDirectory, project));
        let first = |start| self.txn.scan((start, end.clone()), false).next();
        Ok(first(Bound::Included(position.to_vec()))
            .or_else(|| first(start))
            .transpose()?)
    }
}

pub(super) fn begin(step: &mut Step<'_, '_>, directory: Ino) -> Result<Reply, Fail> {
    let inode = step.directory(directory)?;
    if step.has_dissolutions()? {
        return Err(Refusal::Busy.into());
    }
    if inode.project != NO_PROJECT && step.project(inode.project)?.root == directory {
        return Ok(Reply::Project(step.project(inode.project)?));
    }
    if directory == ROOT_INO || step.enclosing_project(&inode)? != Some(NO_PROJECT) {
        return Err(bad_location(INSIDE_PROJECT));
    }
    for other in volume_tables::projects(step.txn)? {
        if matches!(other.kind, ProjectKind::Directory | ProjectKind::Volume)
            && other.root != 0
            && step
                .first_above(other.root, |above| above.ino == directory)?
                .is_none_or(|top| top.ino == directory)
        {
            return Err(bad_location(CONTAINS_PROJECT));
        }
    }
    if volume_tables::adoptions(step.txn)?.len() >= ADOPTIONS_MAX {
        return Err(Refusal::Busy.into());
    }
    let project = step.new_project(ProjectKind::Directory, ProjectLimits::default())?;
    step.set_root(project, directory)?;
    step.begin_recount(project..project.saturating_add(1))?;
    step.move_recount(project, keys::unread_directory(project, 0))?;
    step.adopt(project, directory)?;
    Ok(Reply::Project(step.project(project)?))
}

pub(super) fn proceed(step: &mut Step<'_, '_>, project: ProjectId, rows_max: u32) -> Result<Reply, Fail> {
    let Some(mut position) = step.adoption_position(project)? else {
        return Ok(Reply::Done);
    };
    step.budget = usize::try_from(rows_max).unwrap_or(0).min(ADOPTION_ROWS_MAX);
    while step.has_budget() {
        let Some((key, coded)) = step.next_unread(project, &position)? else {
            return Ok(Reply::Done);
        };
        let directory = tables::number("an unread directory", &key, 1 + size_of::<ProjectId>())?;
        let mut cookie = value::decode("an unread directory", &coded)?;
        for item in tables::list(step.txn, directory, cookie, step.budget)? {
            // Large attributes use the budget up early.
            if !step.has_budget() {
                break;
            }
            step.spend(1);
            cookie = item.entry.cookie;
            step.charge_row(project, &keys::entry_by_name(directory, &item.name), 1)?;
            if step.adopt(project, item.entry.ino)? != project {
                step.note_cross_project_name(project, directory, item.entry)?;
            }
        }
        position = key.to_vec();
        if step.has_budget() {
            step.spend(1);
            step.txn.delete(key);
        } else {
            step.put_unread(project, directory, cookie)?;
        }
    }
    step.move_recount(project, position)?;
    Ok(Reply::Partial { reached: 0 })
}

pub(super) fn end(step: &mut Step<'_, '_>, project: ProjectId) -> Result<Reply, Fail> {
    if let Some(position) = step.adoption_position(project)? {
        if step.next_unread(project, &position)?.is_some() {
            return Err(Refusal::Busy.into());
        }
        step.move_recount(project, keys::uncounted_file(project, 0))?;
    }
    Ok(Reply::Done)
}
