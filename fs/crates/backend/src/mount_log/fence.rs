//! Fences a mount: ends it for good when the node has lost a session on which its applications rely.
//!
//! A *session* is a node's connection to the cluster. When it ends, its file locks and its permissions to
//! change files (*leases*) go to other nodes, which may already run new instances of this node's
//! applications. The old applications must not write any more. An error for each old descriptor would not
//! keep them out, because a database recovers and opens its files again. After the end of a mount, the kernel
//! also refuses the working directories in it, and its bind mounts in containers.
//!
//! The layer that finds a [`FenceCause`] calls [`MountLog::fence`]. That is a method of the *mount log*, the
//! memory that outlives the daemon, because the log would otherwise carry the mount over to the next daemon.
//! Then:
//!
//! 1. The log is invalidated, so that no daemon continues the mount, even if this one crashes now.
//! 2. The daemon refuses each call, because [`MountLog::is_fenced`] is true.
//! 3. The task that waits in [`MountLog::fenced`] aborts the FUSE connection, and the daemon starts again
//!    with a new mount.
//!
//! If the daemon crashes before step 1, the mount log still has the open files, locks and changes of the
//! ended session. The next daemon finds the cause in them, and fences the mount itself.
//!
//! A mount on which applications only read, and hold no lock, is not fenced, and goes on under a new session.

use std::fmt;

use raftstore::meta::Ino;

use super::MountLog;

/// What the applications of a mount had when its session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceCause {
    /// A file that was open for writing.
    Writer,
    /// A file lock.
    Lock,
    /// An acknowledged change that had not committed.
    LostChange,
}

impl fmt::Display for FenceCause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Writer => "a program has the file open for writing",
            Self::Lock => "a program has lost its lock of the file",
            Self::LostChange => "an unsynced change of the file is lost",
        })
    }
}

impl MountLog {
    /// From now on, this daemon refuses all calls, and no other daemon continues the mount. `ino` is a file
    /// to which the `cause` applies, for the message to the administrator.
    pub fn fence(&self, cause: FenceCause, ino: Ino) {
        self.disable();
        // The first cause stays.
        let _ = self.fence.set((cause, ino));
    }

    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.fence.initialized()
    }

    /// Waits for [`MountLog::fence`], and returns its arguments.
    pub async fn fenced(&self) -> (FenceCause, Ino) {
        *self.fence.wait().await
    }
}
