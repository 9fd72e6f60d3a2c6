//! Lets the crate `chunk` read file data that is still in the journal.
//!
//! The bytes of a small write travel as the *payload* of a Raft log entry, and files refer to them by the
//! entry's index. The chunk replicator reads such data like any chunk, through [`PayloadSource`], and knows
//! nothing of the journal.

use std::sync::Arc;

use bramble_chunk::{PayloadError, PayloadSource};
use bytes::Bytes;
use raftstore::journal::{Journal, JournalError};

/// Payloads of small writes, from this node's journal.
pub struct JournalPayloads(pub Arc<Journal>);

impl PayloadSource for JournalPayloads {
    /// `None` if the journal has no such payload. A damaged one has an error of its own, to tell it from a
    /// failed read.
    fn payload(&self, log_index: u64) -> Result<Option<Bytes>, PayloadError> {
        match self.0.payload(log_index) {
            Err(JournalError::Damaged { .. }) => Err(PayloadError::Damaged(log_index)),
            Err(error) => Err(PayloadError::Io(error.to_string())),
            // An entry without payload is not a chunk.
            Ok(payload) => Ok(payload.filter(|payload| !payload.is_empty())),
        }
    }

    fn cached_payload(&self, log_index: u64) -> Option<Bytes> {
        self.0.cached_payload(log_index)
    }

    fn has_payload(&self, log_index: u64) -> Result<bool, PayloadError> {
        Ok(self.0.has_payload(log_index))
    }
}
