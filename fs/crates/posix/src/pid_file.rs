//! Makes PostgreSQL's lock file work across nodes and containers.
//!
//! A server creates `postmaster.pid` with O_EXCL. A second server on another node or in another container
//! cannot see the process that the file names, so it takes the file for stale and removes it. If that removal
//! fails, the second server ends before it has changed anything (`CreateLockFile`). So the node holds a
//! cluster-wide lock of the file for its creator, until that process ends, and each unlink of that name needs
//! this lock. If the creator's node dies, the lock ends with that node's *session*, its connection to the
//! cluster, and the stale file can be removed. If that node was only cut off, the loss of the lock ends its
//! mount, so its server cannot write any more.
//!
//! The lock belongs to an inode, but the unlink names the file. So both the creator and a remover check,
//! after they have the lock, that the inode still has the name. From then on, no other unlink can take the
//! name away. So two successors cannot remove each other's new file. A rename does not need the lock.

use bramble_backend::mount_log::repeated_request;
use raftstore::meta::{Ino, LockKind, NewInode, Refusal};

use super::lock_table::PID_FILE_HANDLE;
use super::vfs::LOOKUP_TRIES;
use super::{FsError, LockRange, LockRequest, OpenFlags, OpenedFile, Vfs};

pub const PID_FILE_NAME: &[u8] = b"postmaster.pid";

/// Whether a server creates its lock file. An application that copies or restores the file opens it only for
/// writing.
#[must_use]
pub fn claims_pid_file(name: &[u8], flags: OpenFlags) -> bool {
    name == PID_FILE_NAME && flags.exclusive && flags.read && flags.write
}

fn lock_for(ino: Ino, pid: u32) -> LockRequest {
    LockRequest {
        ino,
        handle: PID_FILE_HANDLE,
        token: pid.into(),
        // This kind conflicts with no lock that an application takes itself.
        kind: LockKind::Execution,
        pid,
        exclusive: true,
        range: LockRange::WHOLE,
    }
}

impl Vfs {
    /// As [`Vfs::create`], and locks the file for the process `pid`. The caller must call
    /// [`Vfs::unlock_pid_files`] when that process has ended.
    pub async fn create_pid_file(
        &self,
        parent: Ino,
        new: NewInode,
        flags: OpenFlags,
        pid: u32,
    ) -> Result<OpenedFile, FsError> {
        let file = self.create(parent, PID_FILE_NAME, new, flags).await?;
        let error = match self.lock_pid_file(parent, file.inode.ino, pid).await {
            Ok(true) => return Ok(file),
            // Another server has taken the new file for a stale one, and has locked or removed it first.
            // After EEXIST, PostgreSQL begins again.
            Ok(false) | Err(FsError::PidFileInUse) => Refusal::Exists.into(),
            Err(error) => error,
        };
        self.release(file.inode.ino, file.handle).await?;
        Err(error)
    }

    /// As [`Vfs::unlink`], but EBUSY while another process holds the file's lock. It locks the file for
    /// `pid`, so the caller must call [`Vfs::unlock_pid_files`] when that process has ended.
    pub async fn remove_pid_file(&self, parent: Ino, pid: u32) -> Result<(), FsError> {
        for _ in 0..LOOKUP_TRIES {
            let Some(ino) = self.pid_file_in(parent).await? else {
                // If the kernel repeats this request, the last daemon may have removed the file for it
                // already. That counts as success.
                return repeated_request().map(drop).ok_or(Refusal::NotFound.into());
            };
            if self.lock_pid_file(parent, ino, pid).await? {
                let removed = self.unlink(parent, PID_FILE_NAME).await;
                return removed.and(self.unlock(&lock_for(ino, pid)).await);
            }
        }
        Err(FsError::PidFileInUse)
    }

    /// The processes on this node that hold such a lock.
    #[must_use]
    pub fn pid_file_holders(&self) -> Vec<u32> {
        let holders = self.locks.holders_with(PID_FILE_HANDLE).into_iter();
        holders
            .filter_map(|holder| holder.token.try_into().ok())
            .collect()
    }

    pub async fn unlock_pid_files(&self, pid: u32) -> Result<(), FsError> {
        for holder in self.locks.holders_with(PID_FILE_HANDLE) {
            if holder.token == u64::from(pid) {
                self.unlock(&lock_for(holder.ino, pid)).await?;
            }
        }
        Ok(())
    }

    async fn pid_file_in(&self, parent: Ino) -> Result<Option<Ino>, FsError> {
        Ok(self
            .find_name(parent, PID_FILE_NAME)
            .await?
            .map(|found| found.inode.ino))
    }

    /// Locks `ino`, and checks that it is still the `postmaster.pid` of `parent`. Returns false, and keeps no
    /// lock, if it has lost that name meanwhile.
    async fn lock_pid_file(&self, parent: Ino, ino: Ino, pid: u32) -> Result<bool, FsError> {
        match self.lock(lock_for(ino, pid), false).await {
            Err(FsError::WouldBlock) => return Err(FsError::PidFileInUse),
            Err(FsError::Refused(Refusal::Stale)) => return Ok(false),
            locked => locked?,
        }

        let has_name = self.pid_file_in(parent).await? == Some(ino);
        if !has_name {
            self.unlock(&lock_for(ino, pid)).await?;
        }
        Ok(has_name)
    }
}
