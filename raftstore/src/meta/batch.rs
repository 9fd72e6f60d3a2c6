//! The parts of batches and flushes, with which a node commits the changes that it has made under leases.
//!
//! A node that holds a file's lease acknowledges changes from memory, and commits them later. A *batch*
//! ([`Op::Batch`]) puts many such changes into one log entry, so they share one sync. A *flush*
//! ([`Op::Flush`]) is the item of a batch that stands for any number of writes to one file: it has the
//! written ranges as [`Piece`]s, and the resulting attributes as a [`FileState`].
//!
//! The work of one log entry is limited, so `apply` can end a batch early, even within a flush. The node then
//! proposes the unfinished item and all later ones again. That is safe for a half-done flush, because it has
//! absolute offsets and attributes: the part that is done gets the same bytes again. The lease keeps other
//! nodes from writing the file in between.
//!
//! The log stores these types, so the order of their fields and variants must not change.

use serde::{Deserialize, Serialize};

use super::op::Op;
use super::types::*;
use crate::clock::Timestamp;

/// Most operations in an [`Op::Batch`].
pub const BATCH_ITEMS_MAX: usize = 4096;
/// Most pieces that `apply` accepts in an [`Op::Flush`].
pub const FLUSH_PIECES_MAX: usize = 4096;
/// Most pieces that a node puts into one [`Op::Flush`]. If a flush needs a second log entry, each piece that
/// is done already counts again as one of the extents that an entry may change (its *budget*). With as many
/// pieces as the budget has extents, the last one might never get further.
pub const PROPOSED_PIECES_MAX: usize = 2048;
/// Most inode numbers that one [`Op::ReserveInodes`] reserves.
pub const RESERVED_INODES_MAX: u32 = 65_536;

/// An operation in a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchItem {
    /// When the node acknowledged the operation. Used instead of the proposal's time.
    pub time: Timestamp,
    /// The operation. See [`Op::can_be_batched`].
    pub op: Op,
}

/// Where the bytes of a [`Piece`] are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PieceData {
    /// In the proposal's payload: the bytes that travel in the log entry itself.
    Inline {
        /// Offset of the first byte in the payload.
        offset: u32,
    },
    /// In a chunk that is durable already, on as many devices as make a majority of the voters.
    Chunk {
        id: ChunkId,
        /// Offset of the first byte in the chunk.
        offset: u32,
    },
}

/// A contiguous range of bytes written to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// Offset of the first byte in the file.
    pub offset: u64,
    /// Length in bytes, not 0.
    pub len: u32,
    /// Where the bytes are.
    pub data: PieceData,
}

/// The attributes that writing changes, as applications on the writing node have seen them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileState {
    /// Length in bytes.
    pub size: u64,
    /// Permission bits (0 to 0o7777).
    pub mode: u32,
    /// See [`Inode::mtime`].
    pub mtime: Timestamp,
    /// See [`Inode::ctime`].
    pub ctime: Timestamp,
    /// See [`Inode::contents_time`].
    pub contents_time: Timestamp,
    /// See [`Inode::data_version`].
    pub data_version: u64,
}

impl From<&Inode> for FileState {
    fn from(inode: &Inode) -> Self {
        Self {
            size: inode.size,
            mode: inode.mode,
            mtime: inode.mtime,
            ctime: inode.ctime,
            contents_time: inode.contents_time,
            data_version: inode.data_version,
        }
    }
}
