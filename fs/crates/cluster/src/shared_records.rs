//! Reads and changes shared records whose values are JSON.

use raftstore::meta::{MetaError, RecordCopy, RecordValue, Refusal, SHARED_RECORDS_LEVEL, SharedRecord};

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
        self.commit(record.into_op(name)).await
    }
}

/// The error of a write that another writer has preceded.
#[must_use]
pub fn write_conflict() -> WireError {
    WireError::Refused(MetaError::Refused(Refusal::Busy).to_string())
}

impl dyn SharedRecords {
    pub fn copy<T: RecordValue>(&self, name: &'static str) -> Result<RecordCopy<T>, WireError> {
        Ok(RecordCopy::decode(name, self.read(name)?)?)
    }

    /// Commits the value if it has changed. Can fail with [`write_conflict`].
    pub async fn commit<T: RecordValue>(&self, copy: &mut RecordCopy<T>) -> Result<(), WireError> {
        if let Some(change) = copy.change()? {
            self.write(copy.name, change.clone()).await?;
            copy.confirm(change);
        }
        Ok(())
    }
}
