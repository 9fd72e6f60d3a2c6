//! The index of the committed locks.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{FileLocks, LockIndex, LockSource, locked_inode};
use crate::kv::{Batch, Engine, KvError, Read};
use crate::meta::Ino;

/// One thread writes, and all threads read.
pub(in crate::meta) struct CommittedLocks {
    kv: Arc<dyn Read>,
    state: Mutex<VersionedLocks>,
}

#[derive(Default)]
struct VersionedLocks {
    index: LockIndex,
    /// Grows before and after each batch with locks, so it is odd while the engine writes one.
    version: u64,
}

impl CommittedLocks {
    /// `kv` must always read the newest state.
    pub(in crate::meta) fn new(kv: Arc<dyn Read>) -> Self {
        Self {
            kv,
            state: Mutex::default(),
        }
    }

    /// Writes a batch to the engine, and follows its changes of locks.
    pub(in crate::meta) fn write(&self, engine: &dyn Engine, batch: Batch) -> Result<(), KvError> {
        let changes = batch
            .changes
            .iter()
            .filter_map(|row| Some((locked_inode(&row.0)?, row.clone())));
        let changes: Vec<_> = changes.collect();
        if changes.is_empty() {
            return engine.write(batch);
        }
        self.state.lock().version += 1;
        let written = engine.write(batch);
        let VersionedLocks { index, version } = &mut *self.state.lock();
        *version += 1;
        written?;
        for (ino, (key, value)) in changes {
            index.follow(&key, value.as_ref());
            if let Some(locks) = index.files.get_mut(&ino) {
                locks.version = Some(*version);
            }
        }
        Ok(())
    }

    /// A snapshot has replaced the state.
    pub(in crate::meta) fn reset(&self) {
        let mut state = self.state.lock();
        state.index = LockIndex::default();
        state.version += 2;
    }
}

impl LockSource for CommittedLocks {
    fn file_locks(&self, ino: Ino) -> Result<FileLocks, KvError> {
        let before = {
            let state = self.state.lock();
            if let Some(locks) = state.index.get(ino) {
                return Ok(locks);
            }
            state.version
        };
        let mut locks = super::read(&*self.kv, None, ino)?;
        let mut state = self.state.lock();
        // A batch that was written meanwhile may have changed the rows.
        if state.version == before && before.is_multiple_of(2) {
            locks.version = Some(before);
            state.index.insert(ino, locks.clone());
        }
        Ok(locks)
    }
}
