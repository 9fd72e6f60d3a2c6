//! The requests about chunks that this node sends to other nodes.
//!
//! The crate `cluster` implements them with gRPC, which this crate thus need not know. On the other node,
//! `serve.rs` answers them.
//!
//! After an error, the caller cannot know whether the other node has done the request. It may repeat each
//! one: a chunk's name is never used for other bytes, so a second put stores the same chunk or nothing.

use async_trait::async_trait;
use bytes::Bytes;
use raftstore::meta::{ChunkId, NodeId};

use super::store::ChunkOrigin;

/// Why a request to another node failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TransportError {
    /// The node cannot be reached, or did not answer in time.
    #[error("node {0} cannot be reached: {1}")]
    Unreachable(NodeId, String),
    /// The node does not have the chunk, or has no good copy of it.
    #[error("node {0} has no good copy of chunk {1}")]
    NotThere(NodeId, ChunkId),
    /// The node's device is full.
    #[error("the device of node {0} is full")]
    NoSpace(NodeId),
    /// The node refused or failed.
    #[error("node {0}: {1}")]
    Failed(NodeId, String),
}

/// Sends requests to other nodes: over gRPC, or in memory in tests.
#[async_trait]
pub trait ChunkTransport: Send + Sync + 'static {
    /// Stores a chunk on `to`, which passes it on along `chain`. Returns the nodes that made it durable, as
    /// soon as there are `enough` (0: all). It returns fewer if the others have failed or are late. The rest
    /// of the chain usually gets the chunk afterwards, but the caller may count only on the returned nodes.
    async fn put(
        &self,
        to: NodeId,
        id: ChunkId,
        data: Bytes,
        chain: Vec<NodeId>,
        enough: u32,
        origin: ChunkOrigin,
    ) -> Result<Vec<NodeId>, TransportError>;
    /// Verified bytes of that node's own copy; `len` 0 means to the end.
    async fn get(&self, from: NodeId, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, TransportError>;
    /// Which of `ids` the node has. It promises to keep these copies for a while, so that the caller can drop
    /// its own.
    async fn has(&self, on: NodeId, ids: Vec<ChunkId>) -> Result<Vec<ChunkId>, TransportError>;
    /// `nodes` without the other nodes that are known to be unreachable or far slower than the rest, nearest
    /// first.
    fn nearest(&self, nodes: &[NodeId]) -> Vec<NodeId>;
}
