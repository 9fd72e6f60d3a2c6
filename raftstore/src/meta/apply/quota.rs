//! Creates projects, and sets the quotas of directories.
//!
//! A *project* is a directory tree whose use is counted, as in XFS. Each of its inodes stores the project's
//! number. A quota is a project with limits, and a volume is a project with a name. An inode has only one
//! such number, so volumes and quotas cannot be nested. `projects.rs` does the counting, and enforces the
//! limits.
//!
//! An existing directory becomes a project in this one log entry if it is small. Otherwise the answer is
//! `TooLarge`, and `apply` rolls the operation back, so no inode keeps the number. The proposer then converts
//! the directory in many entries (an *adoption*, `adoption.rs`), and repeats its operation, which now finds a
//! project and only sets its limits.

use crate::meta::history::OUTSIDE_NUMBERS;
use crate::meta::keys::Counter;
use crate::meta::levels::*;
use crate::meta::types::*;
use crate::meta::{NO_PROJECT, Project, ProjectId, ProjectKind, ProjectLimits, Refusal, Reply, VolumeError};

use super::step::{Fail, Step, malformed};
use super::tree;

pub(super) const CONTAINS_PROJECT: &str = "a directory in it is a volume or has a quota of its own";
pub(super) const INSIDE_PROJECT: &str =
    "the directory is inside of a volume, of a snapshot or of a directory with a quota";

/// Refuses a directory for a volume or a quota. The text is part of the stored answer: see [`malformed`].
pub(super) fn bad_location(what: &str) -> Fail {
    VolumeError::BadLocation(what.into()).into()
}

impl Step<'_, '_> {
    /// Takes an unused number of a project.
    pub(super) fn number_for_project(&mut self) -> Result<ProjectId, Fail> {
        let mut number = self.take_numbers(Counter::NextProject, 1, 1)?;
        // Snapshots have project numbers, too. Those of the files outside of volumes have a counter and a
        // range of their own, which this skips.
        if number >= u64::from(OUTSIDE_NUMBERS.start) && self.context.level >= UNDO_LEVEL {
            number += u64::from(OUTSIDE_NUMBERS.end - OUTSIDE_NUMBERS.start);
        }
        ProjectId::try_from(number).map_err(|_| malformed("there are no more numbers of projects"))
    }

    /// Creates a project without a directory, and returns its number.
    pub(super) fn new_project(
        &mut self,
        kind: ProjectKind,
        limits: ProjectLimits,
    ) -> Result<ProjectId, Fail> {
        let id = self.number_for_project()?;
        self.put_project(Project {
            id,
            root: 0,
            kind,
            limits,
            usage: Usage::default(),
        });
        Ok(id)
    }

    /// Sets the top directory of a project.
    pub(super) fn set_root(&mut self, project: ProjectId, root: Ino) -> Result<(), Fail> {
        let record = self.project(project)?;
        self.put_project(Project { root, ..record });
        Ok(())
    }

    /// Turns an existing directory into a project, even if it already exceeds the limits. Returns the
    /// project's number.
    pub(super) fn make_project(
        &mut self,
        inode: &Inode,
        kind: ProjectKind,
        limits: ProjectLimits,
    ) -> Result<ProjectId, Fail> {
        let enclosing = self.enclosing_project(inode)?.ok_or(Refusal::NameTooLong)?;
        if enclosing != NO_PROJECT {
            let project = self.project(enclosing)?;
            return match project.kind {
                // The proposer must finish the adoption first.
                _ if project.root == inode.ino && self.is_adopting(project.id)? => {
                    Err(VolumeError::TooLarge.into())
                }
                ProjectKind::Directory if project.root == inode.ino => {
                    self.put_project(Project {
                        kind,
                        limits,
                        ..project
                    });
                    Ok(project.id)
                }
                ProjectKind::Volume if project.root == inode.ino => Err(bad_location(
                    "the directory is a volume's: use `bramble volume set`",
                )),
                _ => Err(bad_location(INSIDE_PROJECT)),
            };
        }

        // Inodes in this directory may still have the number of a project that is becoming plain again. This
        // answer makes the proposer finish that work (a *dissolution*), and then adopt the directory.
        if self.has_dissolutions()? {
            return Err(VolumeError::TooLarge.into());
        }

        let id = self.new_project(kind, limits)?;
        self.set_root(id, inode.ino)?;
        // The directory may already use more than the limit.
        self.context.enforces_limits = false;
        tree::assign_to_project(self, inode.ino, id)?;
        // Even a few files can have too many extents for one entry, so the leader counts those in the
        // background.
        if self.context.level >= CHARGED_ROWS_LEVEL && inode.size > 0 {
            self.begin_recount(id..id.saturating_add(1))?;
        }
        Ok(id)
    }
}

/// Sets the quota of a directory.
pub(super) fn set(step: &mut Step<'_, '_>, directory: Ino, limits: ProjectLimits) -> Result<Reply, Fail> {
    let inode = step.directory(directory)?;
    if directory == ROOT_INO {
        return Err(bad_location("the root directory cannot have a quota"));
    }
    let id = step.make_project(&inode, ProjectKind::Directory, limits)?;
    Ok(Reply::Project(step.project(id)?))
}
