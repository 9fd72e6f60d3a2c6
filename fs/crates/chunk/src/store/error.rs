//! Errors of the local chunk store, which keeps this node's chunks (pieces of file data) in large files, the
//! *packs*.

use std::io;

use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId};

/// Why the store could not be opened, or could not store a chunk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkStoreError {
    /// The device is full. Stored chunks stay readable.
    #[error("the device under the chunk store is full: delete files or add room")]
    NoSpace,
    /// A write or sync failed earlier. The store writes nothing more until the node restarts.
    #[error(
        "the chunk store stopped writing after its device failed ({0}): check the device, then restart the node"
    )]
    Poisoned(String),
    /// A later version of Bramble wrote this store.
    #[error(
        "the chunk store has format {found}, this version reads up to {supported}: install a later version"
    )]
    NewerFormat {
        /// Format of the pack.
        found: u32,
        /// The newest format this build knows.
        supported: u32,
    },
    /// The packs were written by another cluster.
    #[error("pack {0} belongs to another cluster's store: point --store at this node's own directory")]
    OtherCluster(String),
    /// Not a length that a chunk may have.
    #[error("a chunk cannot have {0} bytes (1 to {CHUNK_BYTES_MAX} are allowed)")]
    BadLength(usize),
    /// An I/O error while the store was being opened.
    #[error("the chunk store cannot read its device: {0}")]
    Io(String),
    /// The store was closed.
    #[error("the chunk store is closed")]
    Closed,
}

/// Why a chunk could not be read here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// It is not in this store.
    #[error("this node does not have chunk {0}")]
    Missing(ChunkId),
    /// The bytes asked for are damaged on the device, or the device cannot read them.
    #[error("this node's copy of chunk {0} is damaged")]
    Bad(ChunkId),
    /// The range goes beyond the chunk's end.
    #[error("chunk {id} has {len} bytes, but the read ends at byte {end}")]
    Range {
        id: ChunkId,
        len: u32,
        /// One past the last byte asked for.
        end: u64,
    },
}

/// Whether an I/O error says that the device is full.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}
