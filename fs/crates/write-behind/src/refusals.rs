//! Decides whether an acknowledged change is lost if the cluster refuses it later.
//!
//! The node answers a change from memory by running `apply`, the function of the replicated state machine.
//! The cluster runs `apply` again at the commit, and should come to the same result, because the node's
//! *leases* keep other nodes from changing what `apply` reads. A refusal then is a loss, of which
//! applications must learn at their next fsync.
//!
//! There is one exception. The cluster deletes files that have no name, or whose volume is removed, without
//! their leases. A change of such a file would have been deleted with it, so its refusal is no loss. That
//! needs all inodes that the change names to be deleted: if one still exists, an application could miss the
//! change there. Inode numbers are never used again, so a later state cannot show another file under the same
//! number.
//!
//! The task that commits the node's changes asks here for each refused one. So does a daemon that repeats the
//! uncommitted changes of an earlier one.

use bramble_backend::{BackendError, Losses};
use raftstore::kv::KvError;
use raftstore::meta::{Ino, MetaError, Op, Reader};

use super::pending::inodes_of;

/// The inodes that have lost `op`, and whether it was a change of names or attributes. `None` if there is no
/// loss. `reader` has the state that has refused it, or a later one.
pub(super) fn loss_of(reader: &Reader, op: &Op, error: &MetaError) -> Option<(Vec<Ino>, bool)> {
    let (inodes, changes_names) = match op {
        Op::Write { ino, .. } | Op::Flush { ino, .. } | Op::Lock { ino, .. } | Op::Unlock { ino, .. } => {
            (vec![*ino], false)
        }
        op => (inodes_of(op), true),
    };

    // An inode that cannot be read counts as existing, so that no loss goes unreported.
    let is_deleted = |ino: &Ino| matches!(is_deleted(reader, *ino), Ok(true));
    // `Refused` is the kind of error that a missing file causes. Any other kind counts as a loss.
    let is_harmless = matches!(error, MetaError::Refused(_)) && inodes.iter().all(is_deleted);
    (!is_harmless).then_some((inodes, changes_names))
}

/// Records the [loss](loss_of) of `op`, if there is one.
pub(super) fn note(losses: &Losses, reader: &Reader, op: &Op, error: MetaError) {
    let Some((inodes, changes_names)) = loss_of(reader, op, &error) else {
        return;
    };

    tracing::error!(op = op.to_string(), %error, "the cluster has refused a change that this node had acknowledged");
    // An application that has lost a lock gets the error, too: another one may have changed the file.
    losses.add(inodes, changes_names, BackendError::Meta(error));
}

/// Whether the inode is gone, or belongs to a removed volume and is about to go.
fn is_deleted(reader: &Reader, ino: Ino) -> Result<bool, KvError> {
    let Some(inode) = reader.inode(ino)? else {
        return Ok(true);
    };
    Ok(reader
        .project(inode.project)?
        .is_some_and(|project| project.kind.is_removed()))
}
