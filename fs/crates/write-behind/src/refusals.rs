//! Decides whether an acknowledged change is lost if `apply` refuses it later.
//!
//! Leases protect all that `apply` reads, with one exception: the cluster deletes files that have no name, or whose
//! volume is removed, without their leases. A change of such a file would be deleted with it, so it is no loss.

use bramble_backend::{BackendError, Losses};
use raftstore::kv::KvError;
use raftstore::meta::{Ino, MetaError, Op, ProjectKind, Reader};

use super::pending::inodes_of;

/// Records the loss of `op`, if there is one. `reader` has the state that has refused it, or a later one.
pub(super) fn note(losses: &Losses, reader: &Reader, op: &Op, error: MetaError) {
    let (inodes, names) = match op {
        Op::Write { ino, .. } | Op::Flush { ino, .. } | Op::Lock { ino, .. } | Op::Unlock { ino, .. } => {
            (vec![*ino], false)
        }
        op => (inodes_of(op), true),
    };
    let is_deleted = |ino: &Ino| matches!(is_deleted(reader, *ino), Ok(true));
    if matches!(error, MetaError::Refused(_)) && inodes.iter().all(is_deleted) {
        return;
    }
    tracing::error!(op = op.to_string(), %error, "the cluster has refused a change that this node had acknowledged");
    // A program that has lost a lock gets the error, too: another one may have changed the file.
    losses.add(inodes, names, BackendError::Meta(error));
}

fn is_deleted(reader: &Reader, ino: Ino) -> Result<bool, KvError> {
    let Some(inode) = reader.inode(ino)? else {
        return Ok(true);
    };
    Ok(reader
        .project(inode.project)?
        .is_some_and(|project| project.kind == ProjectKind::Removed))
}
