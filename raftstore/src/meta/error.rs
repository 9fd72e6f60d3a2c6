//! Why the state machine refused a proposal.
//!
//! Every node refuses the same proposals for the same reasons, so these errors are part of the replicated
//! state, and the order of their variants is the stored format. A failure of one node's device is a `KvError`
//! instead.
//!
//! `apply` rolls a refused operation back, so an error means that it has changed no file.
//! [`MetaError::EntryFull`] and [`MetaError::Stale`] are the exceptions: after the first, a part may be done,
//! and the second does not tell what became of the original proposal.

use serde::{Deserialize, Serialize};

use super::types::SessionId;
use super::volume::VolumeError;

/// An operation's answer if it failed.
///
/// Answers are stored in the replicated state, for repeats of the proposal. So the texts in the variants must
/// be the same on all nodes: changing one needs a new feature level, which takes effect only once all nodes
/// support it (`levels.rs`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MetaError {
    /// A POSIX error. Maps to one errno.
    #[error("{0}")]
    Refused(Refusal),
    /// The session has expired, and the operation was not done. The node must open another session.
    #[error("session {} has expired", .0.0)]
    SessionExpired(SessionId),
    /// The proposal repeats a number below the session's `ack_low_watermark`. The proposer had confirmed the
    /// answer, so `apply` has deleted it. A repeat also gets this if its stored answer has an old format.
    #[error("this proposal was answered long ago")]
    Stale,
    /// The join token does not exist, was used, or has expired.
    #[error("the token is wrong, was used already, or has expired")]
    BadToken,
    /// The proposal is invalid. This is a defect of the proposer.
    #[error("malformed proposal: {0}")]
    Malformed(String),
    /// A volume operation was refused.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The log entry has reached its limit. This item of the batch and all later ones were not done, or only
    /// in part. Propose them again, in the same order. Only a flush or a truncation can be done in part. Both
    /// set absolute values, so to repeat the finished part does no harm.
    #[error("the log entry is full")]
    EntryFull,
    /// This change alone exceeds the limit of a log entry.
    #[error("the change touches more than one log entry may change")]
    TooCostly,
    /// The change contradicts the state: for example, a counter would leave its range. All nodes find the
    /// same and refuse the change. This is a defect of the binary, not damage of a node's store.
    #[error("the change does not fit the state: {0}")]
    Unfit(String),
    /// The leader has suspended the session because its node was silent, and the operation was not done.
    /// Propose it again under the same number: `apply` does not store this answer.
    #[error("the session is suspended")]
    SessionSuspended,
}

impl From<Refusal> for MetaError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// The POSIX errors that the state machine returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// ENOENT
    #[error("no such file or directory")]
    NotFound,
    /// EEXIST
    #[error("file exists")]
    Exists,
    /// ENOTDIR
    #[error("not a directory")]
    NotDirectory,
    /// EISDIR
    #[error("is a directory")]
    IsDirectory,
    /// ENOTEMPTY
    #[error("directory not empty")]
    NotEmpty,
    /// EINVAL
    #[error("invalid argument")]
    Invalid,
    /// EPERM
    #[error("operation not permitted")]
    NotPermitted,
    /// ENAMETOOLONG
    #[error("name too long")]
    NameTooLong,
    /// EMLINK
    #[error("too many links")]
    TooManyLinks,
    /// EFBIG
    #[error("file too large")]
    TooLarge,
    /// ENODATA
    #[error("no such attribute")]
    NoAttribute,
    /// ERANGE or E2BIG
    #[error("attribute too large")]
    AttributeTooLarge,
    /// ESTALE
    #[error("stale file handle")]
    Stale,
    /// EDQUOT
    #[error("disk quota exceeded")]
    QuotaExceeded,
    /// ENOSPC
    #[error("no space left")]
    NoSpace,
    /// EOPNOTSUPP
    #[error("operation not supported")]
    NotSupported,
    /// ENOLCK
    #[error("too many locks")]
    NoLocks,
    /// EXDEV: a rename or a hard link would cross the border of a volume or of a directory with a quota
    #[error("invalid cross-device link")]
    CrossesProjects,
    /// EROFS
    #[error("read-only file system")]
    ReadOnly,
    /// EBUSY: for example, the directory is a volume's, or another writer has changed a shared record first
    #[error("device or resource busy")]
    Busy,
}
