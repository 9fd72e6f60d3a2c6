//! Reads and changes shared records whose values are JSON.

use raftstore::meta::{Op, SHARED_RECORDS_LEVEL, SharedRecord};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::wire::WireError;
use super::system_changes::SystemChanges;

#[async_trait::async_trait]
pub trait SharedRecords: Send + Sync + 'static {
    /// Whether the cluster's feature level has shared records.
    fn are_supported(&self) -> bool;

    /// Reads this node's copy, which needs no quorum.
    fn read(&self, name: &str) -> Result<SharedRecord, WireError>;

    /// Brings this node's copy up to date.
    async fn refresh(&self) -> Result<(), WireError>;

    async fn write(&self, name: &str, record: SharedRecord) -> Result<(), WireError>;
}

#[async_trait::async_trait]
impl SharedRecords for SystemChanges {
    fn are_supported(&self) -> bool {
        self.meta
            .reader()
            .feature_level()
            .is_ok_and(|level| level >= SHARED_RECORDS_LEVEL)
    }

    fn read(&self, name: &str) -> Result<SharedRecord, WireError> {
        Ok(self.meta.reader().shared_record(name)?)
    }

    async fn refresh(&self) -> Result<(), WireError> {
        self.catch_up().await
    }

    async fn write(&self, name: &str, record: SharedRecord) -> Result<(), WireError> {
        self.commit(Op::SetRecord {
            name: name.into(),
            record,
        })
        .await
    }
}

/// The JSON value of a shared record, for reading and changing.
pub struct RecordCopy<T> {
    pub value: T,
    name: &'static str,
    version: u64,
    committed: T,
}

impl<T: Clone + Default + PartialEq + Serialize + DeserializeOwned> RecordCopy<T> {
    pub fn read(records: &dyn SharedRecords, name: &'static str) -> Result<Self, WireError> {
        let SharedRecord { version, value } = records.read(name)?;
        let value = match version {
            0 => T::default(),
            _ => serde_json::from_slice(&value)
                .map_err(|error| WireError::Malformed(format!("{name}: {error}")))?,
        };
        Ok(Self {
            committed: value.clone(),
            value,
            name,
            version,
        })
    }

    /// Commits the value if it has changed. Fails if another writer came first.
    pub async fn commit(&mut self, records: &dyn SharedRecords) -> Result<(), WireError> {
        if self.value != self.committed {
            let value =
                serde_json::to_vec(&self.value).map_err(|error| WireError::Malformed(error.to_string()))?;
            let version = self.version + 1;
            records
                .write(
                    self.name,
                    SharedRecord {
                        version,
                        value: value.into(),
                    },
                )
                .await?;
            (self.version, self.committed) = (version, self.value.clone());
        }
        Ok(())
    }
}
