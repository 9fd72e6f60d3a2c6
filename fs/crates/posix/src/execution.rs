//! Keeps other nodes from changing a binary that runs on this node (ETXTBSY). Each kernel does that only for
//! the writers on its own node.
//!
//! When the kernel opens an ELF file to run it, the node takes a shared lock of the kind `Execution` on it,
//! which conflicts with no flock or fcntl lock. Locks are replicated, so all nodes see this *mark*. It ends
//! with the open file's handle, or with the node's *session*, its connection to the cluster. An open for
//! writing and a truncation fail if they find the mark of another session. Scripts get no mark, and neither
//! does a binary that starts while no lock can be taken (ENOLCK).
//!
//! The protection works in one direction only. A binary can start although another node has it open for
//! writing already, and that writer can go on through its handle.

use std::time::Duration;

use raftstore::meta::{Ino, Inode, LockKind};

use super::{FsError, LockRange, LockRequest, Vfs};

pub(super) const ELF_MAGIC: &[u8] = b"\x7fELF";
/// The kernel releases the handle of a binary in the background, so a mark can outlast its process for a
/// moment. A writer therefore checks this many times before it fails.
const BUSY_CHECKS_MAX: u32 = 5;
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Vfs {
    /// Marks the file as running, until `handle` is released or this node's session ends.
    pub(super) async fn mark_running(&self, ino: Ino, handle: u64, token: u64) -> Result<(), FsError> {
        // The kernel closes a script before its interpreter starts, so a mark would only cost time.
        if self.read(ino, 0, 4).await? != ELF_MAGIC {
            return Ok(());
        }

        let request = LockRequest {
            ino,
            handle,
            token,
            kind: LockKind::Execution,
            pid: 0,
            exclusive: false,
            range: LockRange::WHOLE,
        };
        match self.lock(request, false).await {
            // A full lock table must not keep a binary from starting.
            Err(error) if error.errno() == libc::ENOLCK => Ok(()),
            outcome => outcome,
        }
    }

    /// ETXTBSY if another node runs the file.
    pub(super) async fn check_not_running(&self, inode: &Inode) -> Result<(), FsError> {
        // Another node may have its mark only in memory, under a *lease*, its permission to use the file. So
        // the search for marks makes all other nodes return their leases of the file, which is slow. Only
        // executable ELF files can have marks, so spare the others, such as the many data files with the mode
        // 777. A file that cannot be read counts as a binary.
        let is_data = async || {
            self.read(inode.ino, 0, 4)
                .await
                .is_ok_and(|magic| magic != ELF_MAGIC)
        };
        if inode.mode & 0o111 == 0 || Box::pin(is_data()).await {
            return Ok(());
        }

        for _ in 0..BUSY_CHECKS_MAX {
            self.backend.refresh_shared_locks(inode.ino).await?;
            let session = self.backend.session();
            let locks = self.backend.reader().locks(inode.ino)?;
            let mut owners = locks.iter().map(|lock| lock.owner);
            let Some(runner) =
                owners.find(|owner| owner.kind == LockKind::Execution && owner.session != session)
            else {
                return Ok(());
            };

            // If that node does not answer any more, end its session, which removes the mark.
            self.backend.end_if_silent(runner.session).await?;
            tokio::time::sleep(BUSY_CHECK_INTERVAL).await;
        }
        Err(FsError::Running)
    }
}
