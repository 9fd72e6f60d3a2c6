//! Checks quotas on this node, before it acknowledges a change.
//!
//! A quota limits the bytes and inodes of a *project*, which is a directory tree. The node answers a change
//! from memory, and the cluster must not refuse it later, so the commit checks no quota. The check has to
//! happen here: the committed usage, this node's *pending* (acknowledged, but uncommitted) changes and the
//! new change must fit the limit together. `state.rs` calls [`WriteBehindState::check_quota`] before it makes
//! a change in memory. It holds one lock over both steps, so two changes on this node cannot both take the
//! last free bytes.
//!
//! Pending changes count with an upper bound. If a change fails only because of them, the node commits them,
//! which gives the exact usage, and checks again.
//!
//! The node does not see the pending changes of other nodes, so together they can pass a limit by the amount
//! of those changes. To keep that small, each node commits soon while a project is close to its limit.
//!
//! Applications expect that they can overwrite and rename files on a full disk. So bytes that replace others
//! are free. The quota also charges a few bytes for each name, and for each *extent*, the row that says where
//! a range of a file is stored. A change that only splits an extent or lengthens a name may go up to twice
//! the limit (`rewrite_bytes_max`).

use std::time::Duration;

use bramble_backend::{BackendError, uncovered_ranges};
use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{
    EXTENT_CHARGE_BYTES, Ino, Inode, MetaError, NO_PROJECT, Op, Project, ProjectId, Reader, Refusal, Usage,
    WriteAt, name_charge_bytes,
};

use super::state::{Attempt, RequestedChange, WriteBehindState};

/// A project whose usage is this close to its limit is *close*: its pending changes are committed soon. The
/// margin is several times what one node can have pending. So the nodes of a small cluster begin to commit
/// early before their pending bytes together could pass the limit.
const CLOSE_BYTES: u64 = 64 << 20;
/// As [`CLOSE_BYTES`], for the number of inodes.
const CLOSE_INODES: u64 = 65_536;
/// Pending changes of a close project are committed when they are this old and the *flusher*, the task that
/// commits, checks them.
const CLOSE_AGE_MAX: Duration = Duration::from_millis(250);
/// Extents that are read to find out how much new space a write takes. If the range has more of them, it
/// counts as new as a whole, which errs towards a refusal.
const EXTENTS_MAX: usize = 256;
/// An overwrite of whole sectors is always free. Such writes cannot split a file into more than one extent
/// for each sector.
const SECTOR_BYTES: u64 = 512;

impl WriteBehindState {
    /// Checks the change against its project's quota. `None` if it may be made. Otherwise returns the
    /// refusal, or the flush after which the caller must try again.
    pub(super) fn check_quota(
        &self,
        requested: &RequestedChange<'_>,
    ) -> Result<Option<Attempt>, BackendError> {
        match requested.op {
            Op::Write { ino, at, .. } => {
                let Some((inode, project)) = self.limited_project(*ino)? else {
                    return Ok(None);
                };
                let offset = match at {
                    WriteAt::Offset(offset) => *offset,
                    WriteAt::Append => inode.size,
                };
                let len = u64::try_from(requested.payload.len()).unwrap_or(u64::MAX);
                Ok(self.check_bytes(&inode, &project, offset, len)?)
            }
            Op::Create {
                parent, name, new, ..
            } => {
                let Some(project) = self.project_of_new_name(*parent, name)? else {
                    return Ok(None);
                };
                let pending = self.pending.project_usage(project.id).inodes;
                let limit = project.limits.inodes;
                if limit > 0 && project.usage.inodes.saturating_add(pending) >= limit {
                    return Ok(Some(self.quota_exceeded(project.id, pending > 0)));
                }

                let more = name_charge_bytes(name) + new.target.len();
                Ok(self.check_growth(&project, more as u64, project.limits.bytes))
            }
            Op::Link { parent, name, .. } => {
                let Some(project) = self.project_of_new_name(*parent, name)? else {
                    return Ok(None);
                };
                let more = name_charge_bytes(name);
                Ok(self.check_growth(&project, more as u64, project.limits.bytes))
            }
            Op::Rename {
                name,
                new_parent,
                new_name,
                ..
            } if new_name.len() > name.len() => {
                let Some(project) = self.project_of_new_name(*new_parent, new_name)? else {
                    return Ok(None);
                };
                let more = name_charge_bytes(new_name) - name_charge_bytes(name);
                Ok(self.check_growth(&project, more as u64, project.limits.rewrite_bytes_max()))
            }
            Op::SetXattr { ino, name, value, .. } => {
                let Some((_, project)) = self.limited_project(*ino)? else {
                    return Ok(None);
                };
                let old = self.reader_ref().xattr(*ino, name)?;
                let old_bytes = old.map_or(0, |old| name.len() + old.len());
                let more = (name.len() + value.len()).saturating_sub(old_bytes);
                Ok(self.check_growth(&project, more as u64, project.limits.bytes))
            }
            _ => Ok(None),
        }
    }

    /// Checks that `bytes` more stay within `limit`. `None` if they do. A limit of 0 allows everything. A
    /// change that adds nothing is allowed even above the limit.
    fn check_growth(&self, project: &Project, bytes: u64, limit: u64) -> Option<Attempt> {
        let without_pending = project.usage.allocated_bytes.saturating_add(bytes);
        let with_pending = without_pending.saturating_add(self.pending.growth_bytes_max(project.id));
        (limit > 0 && bytes > 0 && with_pending > limit)
            .then(|| self.quota_exceeded(project.id, without_pending <= limit))
    }

    /// The project of `parent`, if it has a limit and `name` does not exist yet. With an existing name, the
    /// change adds no entry.
    fn project_of_new_name(&self, parent: Ino, name: &[u8]) -> Result<Option<Project>, KvError> {
        Ok(match self.limited_project(parent)? {
            Some((_, project)) if self.reader_ref().lookup(parent, name)?.is_none() => Some(project),
            _ => None,
        })
    }

    /// The inode and its project, if the project has a limit.
    pub(super) fn limited_project(&self, ino: Ino) -> Result<Option<(Inode, Project)>, KvError> {
        let reader = self.reader_ref();
        let Some(inode) = reader.inode(ino)?.filter(|inode| inode.project != NO_PROJECT) else {
            return Ok(None);
        };
        let project = reader.project(inode.project)?;
        let limited_project = project.filter(|project| project.limits.any());
        Ok(limited_project.map(|project| (inode, project)))
    }

    /// Checks a write of `len` bytes at `offset`. It reads the file's extents only if the write would not fit
    /// as entirely new bytes.
    fn check_bytes(
        &self,
        inode: &Inode,
        project: &Project,
        offset: u64,
        len: u64,
    ) -> Result<Option<Attempt>, KvError> {
        if self.check_growth(project, len, project.limits.bytes).is_none() {
            return Ok(None);
        }

        // Bytes that replace others take no more space. Most writes of a database do that.
        let end = offset.saturating_add(len);
        let written = self.pending.unflushed(inode.ino, offset, end);
        let more = new_bytes(self.reader_ref(), inode.ino, (offset, end), written.written())?;
        if more > 0 || offset.is_multiple_of(SECTOR_BYTES) && len.is_multiple_of(SECTOR_BYTES) {
            return Ok(self.check_growth(project, more, project.limits.bytes));
        }

        // An unaligned overwrite adds no data, but up to two extents: its own, and one more if it splits
        // another. The quota charges for each, or tiny writes could fill the devices with rows.
        let split = 2 * EXTENT_CHARGE_BYTES;
        Ok(self.check_growth(project, split as u64, project.limits.rewrite_bytes_max()))
    }

    /// The outcome for a change that would exceed the limit. `may_fit_after_flush` says that the pending
    /// changes, which count with their upper bound, may be the only reason. Then they are flushed (committed)
    /// first, to get the exact usage.
    fn quota_exceeded(&self, project: ProjectId, may_fit_after_flush: bool) -> Attempt {
        if may_fit_after_flush {
            Attempt::Flush(self.pending.files_of_project(project))
        } else {
            Attempt::Refused(MetaError::Refused(Refusal::QuotaExceeded))
        }
    }

    /// Whether a close project has changes that must be committed now, so that other nodes see how little of
    /// the quota is left.
    pub(super) fn is_quota_flush_due(&self, now: Moment) -> Result<bool, KvError> {
        for (id, since) in self.pending.projects() {
            if now.since(since) < CLOSE_AGE_MAX {
                continue;
            }
            let pending = self.pending.project_usage(id);
            if self
                .reader_ref()
                .project(id)?
                .is_some_and(|project| is_close(&project, pending))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether the usage, with this node's `pending` changes, is within the margin of one of the limits.
fn is_close(project: &Project, pending: Usage) -> bool {
    let close = |limit: u64, used: u64, pending: u64, margin: u64| {
        limit > 0 && used.saturating_add(pending).saturating_add(margin) > limit
    };
    let Project { limits, usage, .. } = project;
    close(
        limits.bytes,
        usage.allocated_bytes,
        pending.allocated_bytes,
        CLOSE_BYTES,
    ) || close(limits.inodes, usage.inodes, pending.inodes, CLOSE_INODES)
}

/// How many bytes of `start..end` are neither in the file's extents nor in `written` (offsets and lengths).
fn new_bytes(
    reader: &Reader,
    ino: Ino,
    (start, end): (u64, u64),
    written: impl Iterator<Item = (u64, u64)>,
) -> Result<u64, KvError> {
    let extents = reader.extents(ino, start, end, EXTENTS_MAX)?;
    if extents.len() >= EXTENTS_MAX {
        return Ok(end - start);
    }

    let there = extents.iter().map(|extent| (extent.offset, extent.len));
    let gaps = uncovered_ranges(start..end, there.chain(written));
    Ok(gaps.iter().map(|gap| gap.end - gap.start).sum())
}
