//! The lock with which a node holds an exclusive volume. A volume is a directory that containers mount, and
//! only one node at a time may use an exclusive one.
//!
//! It is an exclusive lock on the volume's directory. It has the kind `Execution`, like the marks of running
//! binaries, so no flock or fcntl lock of an application conflicts with it. Like an application's lock, it
//! outlives a restart of the daemon, and ends with the node's *session*, its connection to the cluster.
//! Another node may use the volume then, so that loss also ends this node's mount. The cluster refuses the
//! changes of an ended session, so a node that was cut off cannot write to the volume before it notices the
//! loss.
//!
//! The lock belongs to the node, and has the same token for all its containers. So taking it again is
//! harmless, and one unlock releases it for all of them.

use raftstore::meta::{Ino, LockKind, NodeId, Reader};

use super::lock_table::VOLUME_HANDLE;
use super::{FsError, LockRange, LockRequest, Vfs};

fn lock_for(root: Ino) -> LockRequest {
    LockRequest {
        ino: root,
        handle: VOLUME_HANDLE,
        token: 0,
        kind: LockKind::Execution,
        pid: 0,
        exclusive: true,
        range: LockRange::WHOLE,
    }
}

/// The node that has the lock of the volume whose directory is `root`. `reader` may be out of date, so the
/// answer does not replace [`Vfs::lock_volume`].
pub fn volume_holder(reader: &Reader, root: Ino) -> Result<Option<NodeId>, FsError> {
    let locks = reader.locks(root)?;
    match locks.iter().find(|lock| lock.owner.kind == LockKind::Execution) {
        Some(lock) => Ok(reader.session(lock.owner.session)?.map(|session| session.node)),
        None => Ok(None),
    }
}

impl Vfs {
    /// Fails with [`FsError::WouldBlock`] if another node has the lock. If that node does not answer any
    /// more, this ends its session, and gets the lock.
    pub async fn lock_volume(&self, root: Ino) -> Result<(), FsError> {
        self.lock(lock_for(root), false).await
    }

    pub async fn unlock_volume(&self, root: Ino) -> Result<(), FsError> {
        self.unlock(&lock_for(root)).await
    }

    /// The directories of the volumes that this node may have locked.
    #[must_use]
    pub fn locked_volumes(&self) -> Vec<Ino> {
        let holders = self.locks.holders_with(VOLUME_HANDLE);
        holders.into_iter().map(|holder| holder.ino).collect()
    }
}
