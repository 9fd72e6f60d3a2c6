//! Fetched chunks that are not on the device yet. Reads take them from memory.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::meta::ChunkId;

type FetchedChunks = Arc<Mutex<HashMap<ChunkId, Bytes>>>;

#[derive(Default)]
pub(super) struct Arriving(FetchedChunks);

/// Keeps a fetched chunk readable until it is dropped.
pub(super) struct Arrival {
    id: ChunkId,
    chunks: FetchedChunks,
}

impl Drop for Arrival {
    fn drop(&mut self) {
        let mut chunks = self.chunks.lock();
        chunks.remove(&self.id);
    }
}

impl Arriving {
    pub(super) fn get(&self, id: ChunkId) -> Option<Bytes> {
        let chunks = self.0.lock();
        chunks.get(&id).cloned()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Drop the result once the chunk is on the device, or cannot be written.
    pub(super) fn add(&self, id: ChunkId, whole: Bytes) -> Arrival {
        let mut chunks = self.0.lock();
        chunks.insert(id, whole);
        Arrival {
            id,
            chunks: Arc::clone(&self.0),
        }
    }
}
