//! Keeps the use of projects exact, enforces their quotas, and checks their borders.
//!
//! A *project* is a directory tree whose use is counted, as in XFS: a volume, a directory with a quota, or a
//! snapshot. Each inode stores the number of its project, or `NO_PROJECT`. An operation adds up its charges
//! in [`Projects`], and [`Projects::finish`] writes each record once and compares it with the limits. So only
//! the net change counts, and an operation that frees space succeeds also above the limit.
//!
//! The counts stay exact without a walk of the tree, because no rename or link takes an inode out of its
//! project. They get EXDEV at a project's *border*, as between filesystems. `check_link_border` has two
//! exceptions for links, in which the file still counts for only one project. The kind of a project also
//! decides whether applications may change its inodes at all.
//!
//! Two transitions take many log entries. In an *adoption*, a directory is becoming a project, and some of
//! its inodes lack the number. A *dissolving* project is becoming plain again, and some inodes still have it.

use std::collections::BTreeMap;

use crate::meta::keys;
use crate::meta::levels::SURVIVOR_LINKS_LEVEL;
use crate::meta::types::*;
use crate::meta::{NO_PROJECT, Project, ProjectId, ProjectKind, Refusal, Txn, tables, value, volume_tables};

use super::step::{Fail, Step, add_to_total, unfit};
use crate::kv::KvError;

/// The projects that an operation reads or changes. [`Projects::finish`] writes them once at the end.
#[derive(Default)]
pub(super) struct Projects(BTreeMap<ProjectId, PendingProject>);

/// What the operation has done to one project so far. The numbers are changes, not totals.
#[derive(Default)]
struct PendingProject {
    record: Option<Project>,
    /// The operation has changed `record`.
    edited: bool,
    inodes: i64,
    bytes: i64,
    names: i64,
    /// The part of `bytes` that is charged for names and extents.
    row_bytes: i64,
}

impl Projects {
    /// Returns the collected changes of a project and its record, or `None` if it has no record.
    fn load(
        &mut self,
        txn: &Txn<'_>,
        id: ProjectId,
    ) -> Result<(&mut PendingProject, Option<Project>), KvError> {
        let pending = self.0.entry(id).or_default();
        if pending.record.is_none() {
            pending.record = volume_tables::project(txn, id)?;
        }
        let record = pending.record.clone();
        Ok((pending, record))
    }

    pub(super) fn record(&mut self, txn: &Txn<'_>, id: ProjectId) -> Result<Option<Project>, KvError> {
        Ok(self.load(txn, id)?.1)
    }

    /// Adds inodes and bytes to a project's use. Negative numbers subtract.
    pub(super) fn charge(&mut self, id: ProjectId, inodes: i64, bytes: i64) {
        if id != NO_PROJECT {
            let pending = self.0.entry(id).or_default();
            pending.inodes = pending.inodes.saturating_add(inodes);
            pending.bytes = pending.bytes.saturating_add(bytes);
        }
    }

    /// Adds the charge for rows to a project's use. `names` of these rows are names.
    pub(super) fn charge_rows(&mut self, id: ProjectId, names: i64, bytes: i64) {
        self.charge(id, 0, bytes);
        let pending = self.0.entry(id).or_default();
        pending.names += names;
        pending.row_bytes += bytes;
    }

    /// Writes the collected changes. With `enforces_limits`, refuses changes that raise a project's use to
    /// above its limits, where 0 means no limit. `apply` then rolls the whole operation back. The flag is off
    /// for changes that a node has already checked and acknowledged to an application, because a refusal
    /// would lose them.
    pub(super) fn finish(mut self, txn: &mut Txn<'_>, enforces_limits: bool) -> Result<(), Fail> {
        for id in self.0.keys().copied().collect::<Vec<_>>() {
            let (pending, project) = self.load(txn, id)?;
            if (pending.inodes, pending.bytes, pending.edited) == (0, 0, false) {
                continue;
            }
            let Some(mut project) = project else {
                tracing::warn!(project = id, "a project is gone, but has inodes");
                continue;
            };
            if project.kind == ProjectKind::Dissolving {
                // A dissolving project counts nothing. Its record stays until the dissolution deletes it,
                // because the uncommitted changes of a node may still have its number.
                txn.put(keys::project(id).into(), value::encode(&project)?);
                continue;
            }
            let usage = &mut project.usage;
            usage.inodes = add_to_total("inodes of a project", usage.inodes, pending.inodes);
            usage.allocated_bytes = add_to_total("bytes of a project", usage.allocated_bytes, pending.bytes);

            let limits = project.limits;
            let too_many = pending.inodes > 0 && limits.inodes > 0 && usage.inodes > limits.inodes;
            // An operation that adds neither data nor a name gets a higher limit. It only splits an extent or
            // lengthens a name, and applications expect that to work on a full disk.
            let is_rewrite = pending.bytes <= pending.row_bytes && pending.names <= 0;
            let bytes_max = if is_rewrite {
                limits.rewrite_bytes_max()
            } else {
                limits.bytes
            };
            let too_much = pending.bytes > 0 && bytes_max > 0 && usage.allocated_bytes > bytes_max;
            if enforces_limits && (too_many || too_much) {
                return Err(Refusal::QuotaExceeded.into());
            }
            // The top directory is removed, and now the last inode has gone, too.
            if project.root == 0 && usage.inodes == 0 {
                delete_record(txn, id)?;
            } else {
                txn.put(keys::project(id).into(), value::encode(&project)?);
            }
        }
        Ok(())
    }
}

/// Deletes a project's record, and the rows that only its number identifies.
pub(super) fn delete_record(txn: &mut Txn<'_>, id: ProjectId) -> Result<(), KvError> {
    txn.delete(keys::project(id).into());
    for table in [keys::Table::CrossProjectFiles, keys::Table::LastOutside] {
        let key = keys::of_project(table, id);
        if txn.get(&key)?.is_some() {
            txn.delete(key.into());
        }
    }
    Ok(())
}

impl Step<'_, '_> {
    /// The project, including changes of this operation, except those of its use.
    pub(super) fn project(&mut self, id: ProjectId) -> Result<Project, Fail> {
        match self.projects.record(self.txn, id)? {
            Some(project) => Ok(project),
            // The operation runs before its commit, on this node's uncommitted changes. These still have an
            // inode of a project that the log has removed.
            None if self.context.speculative => Err(Refusal::Stale.into()),
            None => Err(unfit(format!("project {id} is gone, but has inodes"))),
        }
    }

    /// Changes a project's record, but not its use: `usage` must be the stored one.
    pub(super) fn put_project(&mut self, project: Project) {
        let pending = self.projects.0.entry(project.id).or_default();
        pending.record = Some(project);
        pending.edited = true;
    }

    /// Adds bytes of extended attributes or of a symlink's target to the use of an inode's project. Inodes
    /// that are older than this rule are never charged for them.
    pub(super) fn charge_metadata(&mut self, inode: &Inode, bytes: i64) -> Result<(), Fail> {
        if bytes != 0 && inode.project != NO_PROJECT && tables::is_charged(self.txn, inode.ino)? {
            self.projects.charge(inode.project, 0, bytes);
        }
        Ok(())
    }

    /// EROFS if applications must not change the inode.
    pub(super) fn check_writable(&mut self, inode: &Inode) -> Result<(), Fail> {
        if inode.project != NO_PROJECT
            && self
                .project(inode.project)?
                .is_read_only(inode, self.context.level)
        {
            return Err(Refusal::ReadOnly.into());
        }
        Ok(())
    }

    /// Checks the entry `found` of `directory` before it is renamed or removed. EBUSY if it is a volume's
    /// directory, and EROFS if it is a snapshot or contains snapshots. The records of volumes and snapshots
    /// refer to these names.
    pub(super) fn check_no_volume(&mut self, found: Dirent, directory: &Inode) -> Result<(), Fail> {
        if found.kind != FileKind::Directory {
            return Ok(());
        }

        let inode = self.inode(found.ino)?;
        if inode.project != directory.project && inode.project != NO_PROJECT {
            let project = self.project(inode.project)?;
            match project.kind {
                _ if project.root != found.ino => {}
                ProjectKind::Directory | ProjectKind::Dissolving => {}
                ProjectKind::Volume => return Err(Refusal::Busy.into()),
                ProjectKind::Snapshot
                | ProjectKind::Snapshots
                | ProjectKind::Removed
                | ProjectKind::Replaced
                | ProjectKind::Copy => {
                    return Err(Refusal::ReadOnly.into());
                }
            }
        }
        Ok(())
    }

    /// Call this when a directory is removed. If it was the top of a project, the project loses its root, and
    /// its record is deleted with its last inode.
    pub(super) fn clear_project_root(&mut self, inode: &Inode) -> Result<(), Fail> {
        if inode.project == NO_PROJECT || self.context.speculative {
            return Ok(());
        }
        let project = self.project(inode.project)?;
        if project.root == inode.ino {
            self.put_project(Project { root: 0, ..project });
        }
        Ok(())
    }

    /// EXDEV if the two directories lie in different projects.
    pub(super) fn check_rename_border(&mut self, from: &Inode, to: &Inode) -> Result<(), Fail> {
        if from.ino != to.ino {
            let project = self.enclosing_project(from)?;
            if project.is_none() || project != self.enclosing_project(to)? {
                return Err(Refusal::CrossesProjects.into());
            }
        }
        Ok(())
    }

    /// EXDEV if the file and the directory belong to different projects.
    ///
    /// There are two exceptions. A project that is being adopted does not count yet: a file has no parent
    /// that tells on which side of the new border it lies, so that is unknown until the adoption ends. And a
    /// file that has outlived its volume counts as a plain one.
    pub(super) fn check_link_border(&mut self, file: &Inode, directory: &Inode) -> Result<(), Fail> {
        if file.project == directory.project {
            return Ok(());
        }

        let own = if self.has_outlived_project(file)? {
            NO_PROJECT
        } else {
            self.border_of(file.project)?
        };
        for project in [own, self.border_of(directory.project)?] {
            if project != NO_PROJECT && !self.is_adopting(project)? {
                return Err(Refusal::CrossesProjects.into());
            }
        }
        Ok(())
    }

    /// Whether the file's volume was removed, and a hard link outside has kept the file. It stays in the
    /// removed project only because the volume's snapshots need its old rows, so it counts as a plain file
    /// for new links.
    fn has_outlived_project(&mut self, file: &Inode) -> Result<bool, Fail> {
        if self.context.level < SURVIVOR_LINKS_LEVEL
            || file.project == NO_PROJECT
            || !file.may_have_outside_name()
        {
            return Ok(false);
        }

        let kind = self.project(file.project)?.kind;
        Ok(matches!(kind, ProjectKind::Removed | ProjectKind::Replaced))
    }
}
