//! Small named values that all nodes share, such as the addresses for alerts. The state machine does not interpret them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Reader, keys, tables};
use crate::kv::KvError;

/// Longest value of a [`SharedRecord`].
pub const SHARED_RECORD_BYTES_MAX: usize = 256 << 10;

/// A value, and how often it was written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedRecord {
    /// Each write raises this by one, so that a writer cannot replace a value that it has not read.
    pub version: u64,
    /// Empty at version 0.
    pub value: Bytes,
}

impl Reader {
    /// A record that was never written has version 0.
    pub fn shared_record(&self, name: &str) -> Result<SharedRecord, KvError> {
        Ok(tables::get(self.kv(), "a shared record", &keys::shared_record(name))?.unwrap_or_default())
    }
}
