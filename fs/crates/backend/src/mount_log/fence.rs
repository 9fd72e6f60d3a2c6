//! A mount ends with its session if its applications rely on that session.
//!
//! Another node may run their successors. An error for each old descriptor would not keep them out, because a database
//! recovers and opens its files again. After the end of a mount, the kernel also refuses its working directories and its
//! bind mounts.

use std::fmt;

use raftstore::meta::Ino;

use super::MountLog;

/// What the applications of a mount had when its session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceCause {
    Writer,
    Lock,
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
    /// From now on, this daemon refuses all calls, and no other daemon continues the mount.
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
