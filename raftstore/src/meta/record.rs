//! Shared records: small named values that all nodes share, such as the addresses for alerts.
//!
//! Other crates keep their cluster-wide settings here, so a new setting needs no change of `apply`, which
//! does not interpret the values. A write is a compare-and-swap: it carries the next version number, and
//! `apply` refuses it if another writer came first. The caller then reads the record again.
//!
//! [`RecordCopy`] wraps that cycle for a JSON value: read it, change `value`, propose the result of
//! [`RecordCopy::change`], and confirm it. The read is local, and may be stale. That loses no update, because
//! the version of the write is then refused.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Ino, Op, ROOT_INO, Reader, SNAPSHOTS_DIRECTORY, keys, tables};
use crate::kv::KvError;

/// Longest value of a [`SharedRecord`].
pub const SHARED_RECORD_BYTES_MAX: usize = 256 << 10;

/// The names of all shared records. Their values are JSON, unless a comment says otherwise.
pub mod record_names {
    pub const ALERT_ACKNOWLEDGEMENTS: &str = "alert-acknowledgements";
    pub const ALERT_HISTORY: &str = "alert-history";
    pub const ALERT_SETTINGS: &str = "alert-settings";
    pub const BACKUP_RESULTS: &str = "backup-results";
    pub const BACKUP_SETTINGS: &str = "backup-settings";
    /// Text, with the name of one node in each line.
    pub const NODES_WITHOUT_DATA: &str = "nodes_without_data";
    pub const REJOINS: &str = "rejoins";
    pub const SNAPSHOT_LEDGER: &str = "snapshot-ledger";
    pub const SNAPSHOT_NOTES: &str = "snapshot-notes";
    pub const SNAPSHOT_SCHEDULES: &str = "snapshot-schedules";
    /// `true` if the root's listing leaves the directory of the snapshots out.
    pub const SNAPSHOTS_HIDDEN: &str = "snapshots-hidden";
}

/// A value, and how often it was written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedRecord {
    /// Each write raises this by one, so that a writer cannot replace a value that it has not read.
    pub version: u64,
    /// Empty at version 0.
    pub value: Bytes,
}

impl SharedRecord {
    /// The next version. The state machine refuses it as busy if another writer has replaced this one first.
    #[must_use]
    pub fn successor(&self, value: impl Into<Bytes>) -> Self {
        Self {
            version: self.version + 1,
            value: value.into(),
        }
    }

    /// The operation that stores this record under `name`.
    #[must_use]
    pub fn into_op(self, name: &str) -> Op {
        Op::SetRecord {
            name: name.into(),
            record: self,
        }
    }
}

/// Why a shared record cannot be read or written as JSON.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error(transparent)]
    Unreadable(#[from] KvError),
    #[error("the shared record {0} is malformed: {1}")]
    Malformed(&'static str, serde_json::Error),
}

/// The type of a record's JSON. A record that was never written has the default value.
pub trait RecordValue: Clone + Default + PartialEq + Serialize + DeserializeOwned {}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> RecordValue for T {}

/// A decoded shared record. It remembers what is stored, to tell whether the caller has changed `value`.
pub struct RecordCopy<T> {
    pub value: T,
    pub name: &'static str,
    stored: SharedRecord,
    stored_value: T,
}

impl<T: RecordValue> RecordCopy<T> {
    /// Fails for malformed JSON, so that a writer does not replace it with the default value.
    pub fn decode(name: &'static str, stored: SharedRecord) -> Result<Self, RecordError> {
        let value: T = match stored.version {
            0 => T::default(),
            _ => {
                serde_json::from_slice(&stored.value).map_err(|error| RecordError::Malformed(name, error))?
            }
        };
        Ok(Self {
            stored_value: value.clone(),
            value,
            name,
            stored,
        })
    }

    #[must_use]
    pub fn version(&self) -> u64 {
        self.stored.version
    }

    /// The record that stores the value. `None` if the value has not changed.
    pub fn change(&self) -> Result<Option<SharedRecord>, RecordError> {
        if self.value == self.stored_value {
            return Ok(None);
        }
        let json = self
            .encode()
            .map_err(|error| RecordError::Malformed(self.name, error))?;
        Ok(Some(self.stored.successor(json)))
    }

    /// Encodes `value`, with the stored top-level fields that `T` does not know. A later release has written
    /// those, and they must survive a change by this one.
    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        let mut json = serde_json::to_value(&self.value)?;
        if let (Value::Object(fields), Ok(Value::Object(stored))) =
            (&mut json, serde_json::from_slice(&self.stored.value))
        {
            // A stored field is unknown if it gets lost in decoding. A field that the caller has removed is
            // known, and so stays removed.
            let known = serde_json::to_value(&self.stored_value)?;
            for (name, value) in stored.into_iter().filter(|(name, _)| known.get(name).is_none()) {
                fields.entry(name).or_insert(value);
            }
        }
        serde_json::to_vec(&json)
    }

    /// Notes that the result of [`Self::change`] has committed.
    pub fn confirm(&mut self, change: SharedRecord) {
        self.stored = change;
        self.stored_value = self.value.clone();
    }
}

impl Reader {
    pub fn record_copy<T: RecordValue>(&self, name: &'static str) -> Result<RecordCopy<T>, RecordError> {
        RecordCopy::decode(name, self.shared_record(name)?)
    }

    /// Whether listings and inotify leave this name out. Only `.snapshots` in the root directory can be
    /// hidden, by the record `SNAPSHOTS_HIDDEN`. A lookup still finds it.
    pub fn is_hidden(&self, parent: Ino, name: &[u8]) -> Result<bool, KvError> {
        if parent != ROOT_INO
            || name != SNAPSHOTS_DIRECTORY
            || self.shared_record(record_names::SNAPSHOTS_HIDDEN)?.value != "true"
        {
            return Ok(false);
        }

        // Before the first snapshot, an application can take this name for its own files. Those stay visible.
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
    struct EarlierSettings {
        known: u32,
    }

    fn copy_of<T: RecordValue>(json: &'static str) -> Result<RecordCopy<T>, RecordError> {
        RecordCopy::decode("settings", SharedRecord::default().successor(json))
    }

    #[test]
    fn each_change_keeps_the_fields_of_a_later_release() {
        let mut copy = copy_of::<EarlierSettings>(r#"{"known":1,"later":[2]}"#).unwrap();
        for version in 2..4 {
            assert_eq!(copy.change().unwrap(), None);
            copy.value.known += 1;
            let value = format!(r#"{{"known":{version},"later":[2]}}"#).into();
            let change = copy.change().unwrap().unwrap();
            assert_eq!(change, SharedRecord { version, value });
            copy.confirm(change);
        }
    }

    #[test]
    fn a_removed_entry_of_a_map_stays_removed() {
        let mut copy = copy_of::<BTreeMap<String, u32>>(r#"{"a":1,"b":2}"#).unwrap();
        copy.value.remove("a");
        assert_eq!(copy.change().unwrap().unwrap().value, r#"{"b":2}"#);
    }

    #[test]
    fn a_malformed_record_is_not_the_default() {
        assert!(matches!(
            copy_of::<bool>("{"),
            Err(RecordError::Malformed("settings", _))
        ));
    }
}
