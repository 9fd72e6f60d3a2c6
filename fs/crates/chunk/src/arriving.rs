//! Chunks (pieces of file data) that this node has fetched from another node to replace a missing or damaged
//! copy, and is still writing to its device.
//!
//! That write can take long on a slow device. Meanwhile, readers take the chunk from this map, so they
//! neither wait for the write nor fetch the chunk again. `read.rs` adds the chunks, and holds an [`Arrival`]
//! for as long as each write runs. Chunks are immutable, so an entry is never stale.
//!
//! Two tasks can add the same chunk, and the first that finishes removes the entry. That does no harm: a
//! reader that finds no entry reads the device, or fetches the chunk again.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::meta::ChunkId;

type FetchedChunks = Arc<Mutex<HashMap<ChunkId, Bytes>>>;

/// The whole contents of the fetched chunks that are not on the device yet.
#[derive(Default)]
pub(super) struct Arriving(FetchedChunks);

/// Removes its chunk from [`Arriving`] when it is dropped.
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

    /// Makes the chunk readable. Drop the result once the chunk is on the device, or cannot be written.
    pub(super) fn add(&self, id: ChunkId, whole: Bytes) -> Arrival {
        let mut chunks = self.0.lock();
        chunks.insert(id, whole);
        Arrival {
            id,
            chunks: Arc::clone(&self.0),
        }
    }
}
