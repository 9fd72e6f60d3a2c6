//! A cache in memory of the committed file locks, so that a lock request need not scan their rows.
//!
//! The thread that applies the log writes each *batch*, the changed rows of some log entries, through
//! [`CommittedLocks::write`], which updates the files that the cache has. Any thread that misses a file reads
//! its rows from the engine, and adds it.
//!
//! Both may wait for the device, so neither holds the mutex while it uses the engine. A reader could thus add
//! rows that a batch has just replaced. A counter prevents that, as in a seqlock: it is odd while a batch
//! with locks is being written, and a reader adds its result only if the counter was even and has not
//! changed. While a batch is being written, the cache still answers with the earlier locks. That is correct,
//! because the node reports these entries as applied only after `write` has updated the cache.
//!
//! Each cached file carries a version: the counter's value when it was read or last changed. The overlay,
//! which has this node's uncommitted changes, caches the committed locks with its own on top. It compares
//! that version to tell whether its result is still valid. The counter only grows, so the same version of a
//! file always means the same locks. A result that was not added to the cache has no version, and matches
//! none.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{FileLocks, LockIndex, LockSource, locked_inode};
use crate::kv::{Batch, Engine, KvError, Read};
use crate::meta::Ino;

/// The cache of the committed locks. One thread writes, and all threads read.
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

    /// Empties the cache, after a Raft snapshot has replaced the state. The counter keeps its parity, and its
    /// change stops readers of the old state from adding their results.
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
