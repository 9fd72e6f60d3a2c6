//! The position of the metadata in Raft's log: the last applied entry, and the last membership.
//!
//! The store writes these two records in the same atomic engine batch as the changes of the entries. So after
//! a crash, they tell exactly which entries Raft must apply again. Their keys begin with a zero byte, the
//! table that is local to a node.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::kv::{KvError, Pair, Read};
use crate::raft::{LogId, SnapshotMeta, StoredMembership};

/// Key of the last applied log entry's ID.
const LAST_KEY: &[u8] = b"\0applied";
/// Key of the last applied membership.
const MEMBERSHIP_KEY: &[u8] = b"\0membership";

/// The position of the state in Raft's log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// ID of the last applied log entry. `None` if there is none yet.
    pub last: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
}

impl AppliedState {
    /// Index of the last applied log entry. 0 if there is none yet: Raft's first entry changes no metadata.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.last.as_ref().map_or(0, |last| last.index)
    }

    /// Converts it to a snapshot's metadata.
    #[must_use]
    pub fn to_meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last,
            last_membership: self.membership.clone(),
        }
    }

    /// Converts a snapshot's metadata.
    #[must_use]
    pub fn from_meta(meta: &SnapshotMeta) -> Self {
        Self {
            last: meta.last_log_id,
            membership: meta.last_membership.clone(),
        }
    }

    /// Reads the records in `kv`.
    pub(crate) fn read(kv: &dyn Read) -> Result<Self, KvError> {
        let last: Option<Option<LogId>> = read(kv, LAST_KEY)?;
        let membership = read(kv, MEMBERSHIP_KEY)?;
        Ok(Self {
            last: last.flatten(),
            membership: membership.unwrap_or_default(),
        })
    }

    /// The record to store for `last`.
    pub(crate) fn last_record(&self) -> Result<Pair, KvError> {
        record(LAST_KEY, &self.last)
    }

    /// The record to store for `membership`.
    pub(crate) fn membership_record(&self) -> Result<Pair, KvError> {
        record(MEMBERSHIP_KEY, &self.membership)
    }
}

/// Reads one of the node's own records. Unlike replicated rows, they have no version byte.
pub(super) fn read<T: DeserializeOwned>(kv: &dyn Read, key: &[u8]) -> Result<Option<T>, KvError> {
    let Some(value) = kv.get(key)? else {
        return Ok(None);
    };
    postcard::from_bytes(&value).map(Some).map_err(|error| {
        KvError::Damaged(format!(
            "the record {:?}: {error:?}",
            key.escape_ascii().to_string()
        ))
    })
}

/// Encodes one of the node's own records.
pub(super) fn record<T: Serialize>(key: &'static [u8], value: &T) -> Result<Pair, KvError> {
    let value = postcard::to_vec(value).map_err(|error| KvError::Io(error.to_string()))?;
    Ok((Bytes::from_static(key), value.into()))
}
