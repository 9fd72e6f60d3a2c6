//! The effect that pending changes can have on the use of their projects.

use raftstore::kv::KvError;
use raftstore::meta::{
    EXTENT_CHARGE_BYTES, NO_PROJECT, Op, ProjectId, Reader, Reply, Usage, name_charge_bytes,
};

use super::as_u64;
use crate::dirty::RANGE_OVERHEAD_BYTES;
use crate::dirty_file::Sizes;

// The memory of a written range covers the charges for its own extent and for the one that it splits.
const _: () = assert!(RANGE_OVERHEAD_BYTES >= 2 * EXTENT_CHARGE_BYTES);

/// The pending changes of one project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PendingUsage {
    /// Total of its dirty files.
    pub(super) files: Sizes,
    /// Number of its queued changes.
    pub(super) changes: usize,
    /// The most that these changes add.
    pub(super) queued: Usage,
}

impl PendingUsage {
    pub(super) fn enqueue(&mut self, added: Usage) {
        self.changes += 1;
        self.queued.inodes += added.inodes;
        self.queued.allocated_bytes += added.allocated_bytes;
    }

    pub(super) fn dequeue(&mut self, added: Usage) {
        self.changes -= 1;
        self.queued.inodes -= added.inodes;
        self.queued.allocated_bytes -= added.allocated_bytes;
    }
}

/// The project whose use a queued change affects, and the most that it adds.
pub(super) fn effect_of(
    op: &Op,
    reply: &Reply,
    reader: &Reader,
) -> Result<Option<(ProjectId, Usage)>, KvError> {
    let (charged, inodes, bytes) = match (op, reply) {
        (
            Op::Create {
                parent, name, new, ..
            },
            Reply::Inode(_),
        ) => (parent, 1, name_charge_bytes(name) + new.target.len()),
        (Op::Link { parent, name, .. }, _) => (parent, 0, name_charge_bytes(name)),
        (
            Op::Rename {
                parent,
                name,
                new_name,
                ..
            },
            _,
        ) => (
            parent,
            0,
            name_charge_bytes(new_name).saturating_sub(name_charge_bytes(name)),
        ),
        (Op::Unlink { parent, .. } | Op::Rmdir { parent, .. }, _) => (parent, 0, 0),
        (Op::SetXattr { ino, name, value, .. }, _) => (ino, 0, name.len() + value.len()),
        (Op::RemoveXattr { ino, .. }, _) => (ino, 0, 0),
        _ => return Ok(None),
    };
    let project = match reply {
        Reply::Inode(inode) => inode.project,
        _ => reader.inode(*charged)?.map_or(NO_PROJECT, |inode| inode.project),
    };
    let allocated_bytes = as_u64(bytes);
    Ok((project != NO_PROJECT).then_some((
        project,
        Usage {
            inodes,
            allocated_bytes,
        },
    )))
}
