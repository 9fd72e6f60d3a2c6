//! Small named values that all nodes share, such as the addresses for alerts. The state machine does not interpret them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Ino, ROOT_INO, Reader, SNAPSHOTS_DIRECTORY, keys, tables};
use crate::kv::KvError;

/// Longest value of a [`SharedRecord`].
pub const SHARED_RECORD_BYTES_MAX: usize = 256 << 10;

/// `true` if the root's listing leaves [`SNAPSHOTS_DIRECTORY`] out.
pub const HIDDEN_SNAPSHOTS_RECORD: &str = "snapshots-hidden";

/// A value, and how often it was written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedRecord {
    /// Each write raises this by one, so that a writer cannot replace a value that it has not read.
    pub version: u64,
    /// Empty at version 0.
    pub value: Bytes,
}

impl Reader {
    /// Whether listings and inotify leave this name out. A lookup still finds it.
    pub fn is_hidden(&self, parent: Ino, name: &[u8]) -> Result<bool, KvError> {
        if parent != ROOT_INO
            || name != SNAPSHOTS_DIRECTORY
            || self.shared_record(HIDDEN_SNAPSHOTS_RECORD)?.value != "true"
        {
            return Ok(false);
        }
        // Before the first snapshot, a program can take this name for its own files.
        let inode = self
            .lookup(parent, name)?
            .map(|entry| self.inode(entry.ino))
            .transpose()?
            .flatten();
        let project = inode
            .map(|inode| self.project(inode.project))
            .transpose()?
            .flatten();
        Ok(project.is_some_and(|project| project.kind == super::ProjectKind::Snapshots))
    }

    /// A record that was never written has version 0.
    pub fn shared_record(&self, name: &str) -> Result<SharedRecord, KvError> {
        Ok(tables::get(self.kv(), "a shared record", &keys::shared_record(name))?.unwrap_or_default())
    }
}
