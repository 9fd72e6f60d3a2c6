//! How this crate reads payloads: the data of small writes, which travels in a Raft log entry.
//!
//! A payload counts as a chunk whose name is its log index. Its bytes are in each node's *journal*, the files
//! of the Raft log, until the leader moves them into an ordinary chunk (`merger.rs`).
//!
//! Raft can replace an entry that is not committed, but never a committed one. A file refers to a payload
//! only once its entry has been applied, and so committed. So the index in such a reference always names the
//! same bytes.

use bytes::Bytes;

/// Why the journal could not return a payload.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PayloadError {
    #[error("the payload of log entry {0} is damaged in the journal")]
    Damaged(u64),
    #[error("the journal cannot be read: {0}")]
    Io(String),
}

/// The part of the journal that chunk storage needs. Calls may block on the device.
pub trait PayloadSource: Send + Sync + 'static {
    /// Verified payload of the entry at `log_index`; `None` if the journal does not hold that entry.
    ///
    /// # Errors
    /// [`PayloadError`]. The caller then uses another node's copy.
    fn payload(&self, log_index: u64) -> Result<Option<Bytes>, PayloadError>;

    /// As [`PayloadSource::payload`], but only from memory. Does not block.
    fn cached_payload(&self, _log_index: u64) -> Option<Bytes> {
        None
    }

    /// Whether the journal holds the payload. Implementations need not read its bytes.
    fn has_payload(&self, log_index: u64) -> Result<bool, PayloadError> {
        Ok(self.payload(log_index)?.is_some())
    }
}
