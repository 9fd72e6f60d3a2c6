//! Errors of the journal, the write-ahead log with Raft's entries and votes, and their conversion from and to
//! `io::Error`. A *segment* is one of the journal's files.

use std::io;

use super::StoreIdentity;
use crate::disk;

/// An error of the journal. A correct caller never gets [`JournalError::TooLarge`] or
/// [`JournalError::NotConsecutive`]. If the read of a payload (the file data in an entry) fails, other nodes
/// still have it. All other errors mean that this node cannot take part in the cluster in its present state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JournalError {
    /// Acknowledged records are lost or changed. A power cut does not cause this: it can tear only the last
    /// write, which was not acknowledged yet. Unless only the read of a payload has found it, the node must
    /// rejoin with an empty store and a new id. Under its old id, the others would count on votes and entries
    /// that it has forgotten, and Raft could lose a committed change.
    #[error(
        "the journal is damaged in {segment} at byte {offset}: {detail}; \
         take this node out of the cluster and let it join again with an empty store"
    )]
    Damaged {
        /// File name of the segment, in the journal's directory.
        segment: String,
        /// Offset in the file.
        offset: u64,
        /// What is wrong there.
        detail: String,
    },
    /// A later release wrote this journal.
    #[error(
        "the journal has format version {found}, and this release knows versions up to {supported}: \
         install the release that wrote it, or a later one"
    )]
    NewerVersion {
        /// The journal's version.
        found: u32,
        /// The newest version known here.
        supported: u32,
    },
    /// The journal belongs to another store.
    #[error("the journal belongs to {found}, not to {expected}: check the store's path")]
    OtherStore {
        /// The store that the journal belongs to.
        found: StoreIdentity,
        /// The expected store.
        expected: StoreIdentity,
    },
    /// The store must have a journal, but there is none in this directory.
    #[error(
        "there is no journal in {0}, but this store had one: if it is lost, \
         let this node join again with an empty store"
    )]
    Missing(String),
    /// The device failed while the journal was opened or read.
    #[error("the journal cannot {what}: {error}")]
    Io {
        /// The operation that failed.
        what: String,
        /// The system's error.
        error: String,
    },
    /// The write or sync that the text names has failed earlier. Since then, the contents of the device are
    /// unknown. So the journal accepts no more changes.
    #[error(
        "the journal stopped after its device failed to {0}: check the device, then start the node again"
    )]
    Poisoned(String),
    /// The current segment is full, and the device has no free space for another one.
    #[error("the journal is full and its device has no room for another segment ({0}): free some space")]
    Full(String),
    /// One record does not fit into a segment.
    #[error("a record of {bytes} bytes does not fit into a segment, which takes {bytes_max}")]
    TooLarge {
        /// The record's size.
        bytes: usize,
        /// The largest size that fits.
        bytes_max: usize,
    },
    /// An appended entry does not follow the last one.
    #[error("entry {got} was appended where entry {expected} must follow")]
    NotConsecutive {
        /// The index of the next entry.
        expected: u64,
        /// The index of the appended entry.
        got: u64,
    },
    /// The journal lacks an entry that the cluster has committed and this node must apply.
    #[error("the journal has lost log entry {index}, which the cluster has committed")]
    Lost {
        /// The entry's index.
        index: u64,
    },
    /// The options are invalid.
    #[error("journal options: {0}")]
    Options(String),
    /// The journal was shut down.
    #[error("the journal is shut down")]
    Closed,
}

impl JournalError {
    /// Wraps an error of the device.
    pub(super) fn io(what: impl Into<String>, error: &io::Error) -> Self {
        Self::Io {
            what: what.into(),
            error: error.to_string(),
        }
    }

    /// Wraps an error of the device in a segment that is needed. A bad sector there means that records are
    /// lost, so it counts as damage. Other errors say nothing about the contents.
    pub(super) fn in_segment(segment: String, offset: u64, error: &io::Error) -> Self {
        if disk::is_unreadable(error) {
            return Self::Damaged {
                segment,
                offset,
                detail: format!("the device fails there: {error}"),
            };
        }
        Self::io(format!("use {segment}"), error)
    }
}

impl From<JournalError> for io::Error {
    /// The result contains the journal's error, for `downcast`.
    fn from(error: JournalError) -> Self {
        let kind = match error {
            JournalError::Damaged { .. } => io::ErrorKind::InvalidData,
            JournalError::Full(_) => io::ErrorKind::StorageFull,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}
