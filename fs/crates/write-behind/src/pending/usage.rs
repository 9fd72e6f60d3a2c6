//! Counts how much the pending changes can add to each project, for its quota.
//!
//! A *project* is a directory tree whose *usage* (inodes and bytes) is counted and can be limited. The
//! committed usage lacks the *pending* changes, which this node has acknowledged and not committed yet. An
//! acknowledged change must never be refused later, so `quota.rs` checks each new change against the
//! committed usage plus this count.
//!
//! The count is an upper bound: a removal frees nothing here, and a replaced value counts in full. That errs
//! on the safe side. If a change fails only because of this count, the node commits and checks again.
//!
//! `Pending` calls [`effect_of`] once for each change, stores the result with the change in the queue, and
//! subtracts the same value when the change has committed. By then, this node has applied the change, so the
//! committed usage has it. In between, the change counts twice, but it is never missing from both. The
//! pending changes of other nodes are not counted, so several nodes together can pass a limit by that much.

use raftstore::kv::KvError;
use raftstore::meta::{
    EXTENT_CHARGE_BYTES, NO_PROJECT, Op, ProjectId, Reader, Reply, Usage, name_charge_bytes,
};

use super::as_u64;
use crate::dirty::RANGE_OVERHEAD_BYTES;
use crate::dirty_file::Sizes;

// The quota charges for each *extent*, the row that says where a range of a file is stored. A written range
// adds up to two: its own, and one more if it splits an older extent. `Pending::growth_bytes_max` needs no
// count of its own for them. It takes the ranges' estimated memory, which is their bytes plus
// `RANGE_OVERHEAD_BYTES` for each. The assertion ensures that this overhead covers the charge for two
// extents.
const _: () = assert!(RANGE_OVERHEAD_BYTES >= 2 * EXTENT_CHARGE_BYTES);

/// The pending changes of one project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PendingUsage {
    /// The uncommitted bytes of the project's files, and their estimated memory. `Pending::edit` keeps it up
    /// to date.
    pub(super) files: Sizes,
    /// Number of the project's changes in the queue, including those that add nothing. `Pending::affects`
    /// needs those too, because a commit of a removal lowers the usage.
    pub(super) changes: usize,
    /// The most that these changes add.
    pub(super) queued: Usage,
}

impl PendingUsage {
    /// A change that adds at most `added` enters the queue.
    pub(super) fn enqueue(&mut self, added: Usage) {
        self.changes += 1;
        self.queued.inodes += added.inodes;
        self.queued.allocated_bytes += added.allocated_bytes;
    }

    /// A change has committed. `added` must be the value that [`PendingUsage::enqueue`] has got for it.
    pub(super) fn dequeue(&mut self, added: Usage) {
        self.changes -= 1;
        self.queued.inodes -= added.inodes;
        self.queued.allocated_bytes -= added.allocated_bytes;
    }
}

/// The project whose usage a change affects, and the most that the change adds. `reply` is the answer that
/// this node has given from memory, and `reader` shows the state after the change.
///
/// `None` for a change outside of all projects, and for ops that are not counted here: writes and truncations
/// count through [`PendingUsage::files`], and locks and other attributes take no space.
pub(super) fn effect_of(
    op: &Op,
    reply: &Reply,
    reader: &Reader,
) -> Result<Option<(ProjectId, Usage)>, KvError> {
    // The project of the inode in the reply pays. If the reply has no inode, that of `charged` does. A name
    // is charged by its length, and so is a symlink's target (`new.target`). A rename stays within one
    // project, because `apply` refuses others with EXDEV. So it adds only the difference, if the new name is
    // longer.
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
