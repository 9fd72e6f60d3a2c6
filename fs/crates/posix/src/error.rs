//! Why a request failed, and the errno for it. The layers below know no errnos. `fuse` chooses its own only
//! for the requests that it answers by itself.

use bramble_backend::BackendError;
use raftstore::kv::KvError;
use raftstore::meta::{MetaError, Refusal, Reply};

/// Why a request failed. [`FsError::errno`] is what the application gets.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FsError {
    /// The filesystem's rules do not allow it.
    #[error("{0}")]
    Refused(Refusal),
    /// The cluster could not do it.
    #[error(transparent)]
    Backend(BackendError),
    /// EAGAIN: another lock owner holds a conflicting lock, and the caller did not want to wait.
    #[error("a conflicting lock is held")]
    WouldBlock,
    /// EDEADLK: the caller would wait for its own lock.
    #[error("waiting for this lock would be a deadlock")]
    Deadlock,
    /// ENOLCK: this node's lock table is full, or the journals, which hold the Raft log, are too full for an
    /// exclusive lock.
    #[error("this node has too many lock owners, or the journals are too full for an exclusive lock")]
    NoLocks,
    /// EIO: the node has lost its session, and with it its leases and locks. So other nodes may have changed
    /// the same files since the call began.
    #[error("this node has lost its session during the call")]
    SessionLost,
    /// ENOSPC, EDQUOT, or EIO: a change was lost after it was acknowledged.
    #[error("a change was lost after it was acknowledged: {0}")]
    Lost(BackendError),
    /// EINTR: a signal came while the request waited.
    #[error("interrupted by a signal")]
    Interrupted,
    /// ETXTBSY: a process on another node runs the binary that the caller wants to change.
    #[error("another node runs this file as a program")]
    Running,
    /// EBUSY: a running PostgreSQL holds the lock of the `postmaster.pid` that the caller wants to remove.
    #[error("a running PostgreSQL has created the postmaster.pid of this directory: stop that server first")]
    PidFileInUse,
    /// ENXIO: there is no data (or no hole) at or after this offset.
    #[error("no such data or hole at or after the offset")]
    BeyondEnd,
    /// ERANGE: the caller's buffer is too small for the value, or the name of an extended attribute is too
    /// long.
    #[error("the buffer is too small")]
    BufferTooSmall,
    /// EIO: this operation cannot have such a reply. This is a bug.
    #[error("unexpected reply of the state machine: {0}")]
    UnexpectedReply(String),
    /// EIO: the file changed faster than it could be read.
    #[error("the file kept changing while it was read")]
    Unstable,
    /// EIO: the bytes of a queued write were moved to a temporary file, and cannot be read back.
    #[error("the data of a waiting write cannot be read from its temporary file: {0}")]
    Spill(std::io::ErrorKind),
}

impl FsError {
    #[must_use]
    pub fn errno(&self) -> i32 {
        match self {
            Self::Refused(refusal) => refusal_errno(*refusal),
            Self::Backend(error) => backend_errno(error),
            Self::Lost(cause) => match backend_errno(cause) {
                errno @ (libc::ENOSPC | libc::EDQUOT) => errno,
                // The cluster may have refused a name, for example with EEXIST. An application that calls
                // fsync cannot interpret that.
                _ => libc::EIO,
            },
            Self::WouldBlock => libc::EAGAIN,
            Self::Deadlock => libc::EDEADLK,
            Self::NoLocks => libc::ENOLCK,
            Self::Interrupted => libc::EINTR,
            Self::PidFileInUse => libc::EBUSY,
            Self::Running => libc::ETXTBSY,
            Self::BeyondEnd => libc::ENXIO,
            Self::BufferTooSmall => libc::ERANGE,
            Self::UnexpectedReply(_) | Self::Unstable | Self::Spill(_) | Self::SessionLost => libc::EIO,
        }
    }

    /// Whether the call failed because this daemon cannot go on.
    #[must_use]
    pub fn is_end_of_daemon(&self) -> bool {
        matches!(self, Self::Backend(error) | Self::Lost(error) if error.is_end_of_daemon())
    }

    /// For a reply that the operation cannot have.
    pub(super) fn unexpected(reply: &Reply) -> Self {
        Self::UnexpectedReply(format!("{reply:?}"))
    }
}

fn refusal_errno(refusal: Refusal) -> i32 {
    match refusal {
        Refusal::NotFound => libc::ENOENT,
        Refusal::Exists => libc::EEXIST,
        Refusal::NotDirectory => libc::ENOTDIR,
        Refusal::IsDirectory => libc::EISDIR,
        Refusal::NotEmpty => libc::ENOTEMPTY,
        Refusal::Invalid => libc::EINVAL,
        Refusal::NotPermitted => libc::EPERM,
        Refusal::NameTooLong => libc::ENAMETOOLONG,
        Refusal::TooManyLinks => libc::EMLINK,
        Refusal::TooLarge => libc::EFBIG,
        Refusal::NoAttribute => libc::ENODATA,
        Refusal::AttributeTooLarge => libc::E2BIG,
        Refusal::Stale => libc::ESTALE,
        Refusal::QuotaExceeded => libc::EDQUOT,
        Refusal::NoSpace => libc::ENOSPC,
        Refusal::NoLocks => libc::ENOLCK,
        Refusal::NotSupported => libc::EOPNOTSUPP,
        Refusal::CrossesProjects => libc::EXDEV,
        Refusal::ReadOnly => libc::EROFS,
        Refusal::Busy => libc::EBUSY,
    }
}

fn backend_errno(error: &BackendError) -> i32 {
    match error {
        BackendError::NoSpace => libc::ENOSPC,
        BackendError::Meta(MetaError::Refused(refusal)) => refusal_errno(*refusal),
        // The change needs more work than one log entry may take.
        BackendError::Meta(MetaError::TooCostly) => libc::EFBIG,
        BackendError::Meta(_)
        | BackendError::ChunkGone(_)
        | BackendError::ChunkLost(_)
        | BackendError::Fenced
        | BackendError::NoQuorum(_)
        | BackendError::Kv(_)
        | BackendError::Stopped(_) => libc::EIO,
    }
}

impl From<Refusal> for FsError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<BackendError> for FsError {
    fn from(error: BackendError) -> Self {
        match error {
            BackendError::Meta(MetaError::Refused(refusal)) => Self::Refused(refusal),
            other => Self::Backend(other),
        }
    }
}

impl From<KvError> for FsError {
    fn from(error: KvError) -> Self {
        Self::Backend(BackendError::Kv(error))
    }
}
