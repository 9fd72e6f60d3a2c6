//! Decides whether an acknowledged change is lost if `apply` refuses it later.
//!
//! Leases protect all that `apply` reads, with one exception: the cluster deletes files that have no name, or whose
//! volume is removed, without their leases. A change of such a file would be deleted with it, so it is no loss.

use bramble_backend::{BackendError, Losses};
use raftstore::kv::KvError;
use raftstore::meta::{Ino, MetaError, Op, Reader};

use super::pending::inodes_of;

/// The inodes that have lost `op`, and whether it has changed names. `None` if there is no loss. `reader` has the state that
/// has refused it, or a later one.
pub(super) fn loss_of(reader: &Reader, op: &Op, error: &MetaError) -> Option<(Vec<Ino>, bool)> {
    let (inodes, names) = match op {
        Op::Write { ino, .. } | Op::Flush { ino, .. } | Op::Lock { ino, .. } | Op::Unlock { ino, .. } => {
            (vec![*ino], false)
        }
        op => (inodes_of(op), true),
    };
    let is_deleted = |ino: &Ino| matches!(is_deleted(reader, *ino), Ok(true));
    let is_harmless = matches!(error, MetaError::Refused(_)) && inodes.iter().all(is_deleted);
    (!is_harmless).then_some((inodes, names))
}

/// Records the [loss](loss_of) of `op`, if there is one.
pub(super) fn note(losses: &Losses, reader: &Reader, op: &Op, error: MetaError) {
    let Some((inodes, names)) = loss_of(reader, op, &error) else {
        return;
    };
    tracing::error!(op = op.to_string(), %error, "the cluster has refused a change that this node had acknowledged");
    // An application that has lost a lock gets the error, too: another one may have changed the file.
    losses.add(inodes, names, BackendError::Meta(error));
}

fn is_deleted(reader: &Reader, ino: Ino) -> Result<bool, KvError> {
    let Some(inode) = reader.inode(ino)? else {
        return Ok(true);
    };
    Ok(reader
        .project(inode.project)?
        .is_some_and(|project| project.kind.is_removed()))
}
