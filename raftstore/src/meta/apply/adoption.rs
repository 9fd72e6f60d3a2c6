//! Adoption: turns a large existing directory into a project, in many log entries and while applications
//! change it.
//!
//! A *project* is a directory tree whose use is counted, as a volume or a quota needs it. No rename may cross
//! its *border*, into it or out of it. Each inode stores the number of its project, so all inodes below the
//! directory must be *assigned*: they get the number, and the project is charged for them. One log entry may
//! do that for only 512 names. The *walk* below the directory therefore takes many.
//!
//! [`begin`] creates the project, and assigns its top directory. [`Table::UnreadDirectory`] lists the
//! assigned directories whose children are not all assigned, each with the position in its listing (the
//! *cookie*) that the walk has reached. [`proceed`] works through this list, and adds the subdirectories that
//! it finds. [`end`] starts the counting of the files' extents (`row_charges.rs`). That counting is a
//! `Recount`, a record with the key at which it continues. The record exists from the start and has the
//! walk's position first, so it also marks the project as being adopted. The volume or the limits come only
//! afterwards, so no snapshot or quota meets half a project.
//!
//! All progress is replicated state, so any node can propose the next step after an interruption. Two nodes
//! may do so at once: each [`proceed`] continues from the stored position, and [`end`] refuses while a
//! directory is unread.
//!
//! # Invariants
//! - An inode that gets a name in an assigned directory is assigned at once. So the walk misses no inode that
//!   a rename moves into a directory which the walk has already read.
//! - Renames cannot cross the project's border from the first log entry on, because `enclosing_project` finds
//!   the project of an unassigned directory through its parents. So no later log entry changes whether a
//!   rename succeeds, and the walk needs no leases.
//! - A file that belongs to another project through a hard link stays there.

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

    /// The key in [`Table::UnreadDirectory`] at which the walk continues. `None` if the project is not being
    /// adopted.
    fn adoption_position(&mut self, project: ProjectId) -> Result<Option<Vec<u8>>, Fail> {
        let mut recounts = self.recounts()?.iter();
        let adoption = recounts.find(|recount| recount.is_adoption() && recount.projects.start == project);
        Ok(adoption.map(|adoption| adoption.next_key.clone()))
    }

    /// Stores the position of the project's recount. The table of the key also tells whether the adoption
    /// still runs.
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

    /// The project that a directory will have once all adoptions have ended. That is the side of the border
    /// on which it lies, and no progress of an adoption changes it.
    ///
    /// `None` if the directory is too deep, or if a parent is missing. The latter can happen when a node runs
    /// an operation before it commits, because it reads the parents without their leases.
    pub(super) fn enclosing_project(&mut self, directory: &Inode) -> Result<Option<ProjectId>, Fail> {
        if directory.project != NO_PROJECT || !self.recounts()?.iter().any(Recount::is_adoption) {
            return self.border_of(directory.project).map(Some);
        }
        let top = self.first_above(directory.ino, |above| above.project != NO_PROJECT)?;
        Ok(top.map(|top| top.project))
    }

    /// The first directory from `at` upwards that `is_wanted`, or else the root directory. `None` if one is
    /// missing, or the tree is too deep.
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

    /// Assigns `ino`, which has just got a name in `directory`, if that directory's project is being adopted.
    /// A node that runs the operation before it commits (`speculative`) leaves this to the log entry.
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
        // Changes only files with several names: they get the mark that one may lie outside of the project.
        self.edit(ino)?.parent = self.parent_in_project(&inode);
        if inode.kind == FileKind::Directory && inode.size > 0 {
            self.put_unread(project, ino, 0)?;
        }
        self.charge_assigned(&Inode { project, ..inode })?;
        Ok(project)
    }

    /// Records that the walk must still read the entries of `directory` after this cookie.
    fn put_unread(&mut self, project: ProjectId, directory: Ino, after_cookie: u64) -> Result<(), Fail> {
        self.txn.put(
            keys::unread_directory(project, directory).into(),
            value::encode(&after_cookie)?,
        );
        Ok(())
    }

    /// The first unread directory from `position` on. A directory can have a lower number than its parent, so
    /// the search wraps around.
    fn next_unread(&self, project: ProjectId, position: &[u8]) -> Result<Option<Pair>, Fail> {
        let (start, end) = prefix_range(&keys::of_project(Table::UnreadDirectory, project));
        let first = |start| self.txn.scan((start, end.clone()), false).next();
        Ok(first(Bound::Included(position.to_vec()))
            .or_else(|| first(start))
            .transpose()?)
    }
}

/// Begins the adoption of `directory`, or returns its project if it is one. Projects cannot be nested.
pub(super) fn begin(step: &mut Step<'_, '_>, directory: Ino) -> Result<Reply, Fail> {
    let inode = step.directory(directory)?;
    // A dissolution makes a project plain again. Until it ends, inodes in this directory may still have its
    // number.
    if step.has_dissolutions()? {
        return Err(Refusal::Busy.into());
    }
    if inode.project != NO_PROJECT && step.project(inode.project)?.root == directory {
        return Ok(Reply::Project(step.project(inode.project)?));
    }
    if directory == ROOT_INO || step.enclosing_project(&inode)? != Some(NO_PROJECT) {
        return Err(bad_location(INSIDE_PROJECT));
    }

    // Refuses if another project lies below the directory, or if its parents cannot be followed.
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
    // A position in this table is what marks the project as being adopted.
    step.move_recount(project, keys::unread_directory(project, 0))?;
    step.adopt(project, directory)?;
    Ok(Reply::Project(step.project(project)?))
}

/// Assigns the inodes of up to `rows_max` names. Answers `Done` once no unread directory is left.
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
        // If budget is left, the listing has ended early, so the directory is complete.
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

/// Ends an adoption, unless it still has unread directories. Its recount then goes on with the files'
/// extents.
pub(super) fn end(step: &mut Step<'_, '_>, project: ProjectId) -> Result<Reply, Fail> {
    if let Some(position) = step.adoption_position(project)? {
        if step.next_unread(project, &position)?.is_some() {
            return Err(Refusal::Busy.into());
        }
        step.move_recount(project, keys::uncounted_file(project, 0))?;
    }
    Ok(Reply::Done)
}
