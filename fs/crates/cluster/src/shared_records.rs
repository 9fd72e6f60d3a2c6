//! Reads and changes *shared records*: small named JSON values in the replicated state, in which services
//! such as backups and alerts keep what all nodes must know.
//!
//! A caller takes a copy of a record, changes its value, and commits it. Each record has a version, and the
//! state machine refuses a write unless its version is the next after the stored one. So no writer replaces a
//! value that it has not read. A writer with an outdated copy gets `Busy`, and must read the record again.
//!
//! If an answer gets lost, the node sends the write again. The state machine accepts a write that equals the
//! stored record, version included, and changes nothing. So a repeat is harmless. But if another writer has
//! come in between, the repeat gets `Busy`, although the first attempt has succeeded.

use raftstore::meta::{MetaError, RecordCopy, RecordValue, SharedRecord};

use super::client::wire::WireError;
use super::system_changes::SystemChanges;

/// Access to the shared records. Callers use the typed methods on `dyn SharedRecords` below.
#[async_trait::async_trait]
pub trait SharedRecords: Send + Sync + 'static {
    /// Reads this node's copy. That needs no quorum, but the copy may be out of date.
    fn read(&self, name: &str) -> Result<SharedRecord, WireError>;

    /// Brings this node's copy up to date.
    async fn refresh(&self) -> Result<(), WireError>;

    /// Proposes a new version. The outer error says that no answer came, so the write may still commit. The
    /// inner one says that the state machine has refused the write.
    async fn write(&self, name: &str, record: SharedRecord) -> Result<Result<(), MetaError>, WireError>;
}

#[async_trait::async_trait]
impl SharedRecords for SystemChanges {
    fn read(&self, name: &str) -> Result<SharedRecord, WireError> {
        Ok(self.meta.reader().shared_record(name)?)
    }

    async fn refresh(&self) -> Result<(), WireError> {
        self.catch_up().await
    }

    async fn write(&self, name: &str, record: SharedRecord) -> Result<Result<(), MetaError>, WireError> {
        self.answer_to(record.into_op(name)).await
    }
}

impl dyn SharedRecords {
    /// Decodes this node's copy of the record, for reading or changing.
    pub fn copy<T: RecordValue>(&self, name: &'static str) -> Result<RecordCopy<T>, WireError> {
        Ok(RecordCopy::decode(name, self.read(name)?)?)
    }

    /// Commits the value if it has changed.
    pub async fn commit<T: RecordValue>(&self, copy: &mut RecordCopy<T>) -> Result<(), WireError> {
        Ok(self.try_commit(copy).await??)
    }

    /// Like `commit`, but returns the state machine's refusal. That is `Busy` if another writer was first.
    pub async fn try_commit<T: RecordValue>(
        &self,
        copy: &mut RecordCopy<T>,
    ) -> Result<Result<(), MetaError>, WireError> {
        let Some(change) = copy.change()? else {
            return Ok(Ok(()));
        };
        let answer = self.write(copy.name, change.clone()).await?;
        Ok(answer.map(|()| copy.confirm(change)))
    }
}
