//! Stores chunks (immutable pieces of file data) on other nodes and reads them, over gRPC.
//!
//! The crate `chunk` decides which nodes get a chunk, and knows the network only as the trait
//! [`ChunkTransport`]. This module implements it, and `server/chunk.rs` answers. Data travels with a CRC-32
//! in both directions, which the receiver checks.
//!
//! The transport also tells `chunk` which nodes are worth asking first. It leaves out a node that a call has
//! just failed to reach, and any other node that is fail-slow (it answers, but far more slowly than the
//! others). That is only advice: `chunk` never needs fewer copies because of it.
//!
//! A call whose outcome is unknown fails as *unreachable*, although the node may have done it. That is safe,
//! because a writer counts only the copies that an answer names, and a repeated put of the same chunk changes
//! nothing. TLS checks the node's id on these connections, so another node that has taken over the address
//! cannot answer in its place.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bramble_chunk::store::ChunkOrigin;
use bramble_chunk::{ChunkTransport, TransportError};
use bramble_proto::chunk_client::ChunkClient;
use bramble_proto::{ChunkName, GetChunkRequest, HasChunksRequest, PutChunkRequest};
use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::clock::{Clock, Moment};
use raftstore::meta::{ChunkId, NodeId};
use tonic::transport::Channel;

use super::directory::Directory;
use super::peers::{Lane, MESSAGE_BYTES_MAX, Peers};
use super::wire::WireError;
use crate::ClusterParts;
use crate::fail_slow::FailSlowDetector;

/// A node that takes longer to store or send a chunk counts as unreachable.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// After a call has not reached a node, `nearest` leaves the node out for this long.
const UNREACHABLE_FOR: Duration = Duration::from_secs(2);

/// Sends chunk requests over the connections for chunks.
pub struct GrpcChunkTransport {
    id: NodeId,
    peers: Arc<Peers>,
    directory: Arc<Directory>,
    clock: Arc<dyn Clock>,
    fail_slow: Arc<FailSlowDetector>,
    /// The nodes that their last call has not reached, each with the time of that failure.
    unreachable: Mutex<HashMap<NodeId, Moment>>,
}

impl GrpcChunkTransport {
    #[must_use]
    pub fn new(parts: ClusterParts, fail_slow: Arc<FailSlowDetector>) -> Self {
        Self {
            id: parts.id,
            peers: parts.peers,
            directory: parts.directory,
            clock: parts.clock,
            fail_slow,
            unreachable: Mutex::default(),
        }
    }

    fn client(&self, node: NodeId) -> Result<ChunkClient<Channel>, TransportError> {
        let listen = self.directory.listen(node);
        let listen = listen.ok_or_else(|| TransportError::Unreachable(node, "it is not a member".into()))?;

        let channel = self
            .peers
            .channel(&listen, Lane::Chunks(node))
            .map_err(|error| transport_error(node, None, error))?;
        Ok(ChunkClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Awaits a call to `node` with a timeout, and records whether it has reached the node. `chunk` is only
    /// for the error.
    async fn call<T>(
        &self,
        node: NodeId,
        chunk: Option<ChunkId>,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, TransportError> {
        let result = match tokio::time::timeout(CHUNK_TIMEOUT, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(transport_error(node, chunk, status.into())),
            Err(_) => Err(TransportError::Unreachable(node, "no answer in time".into())),
        };

        let mut unreachable = self.unreachable.lock();
        if matches!(result, Err(TransportError::Unreachable(..))) {
            unreachable.insert(node, self.clock.monotonic());
        } else {
            unreachable.remove(&node);
        }
        result
    }
}

fn transport_error(node: NodeId, chunk: Option<ChunkId>, error: WireError) -> TransportError {
    match (error, chunk) {
        (WireError::NotThere, Some(chunk)) => TransportError::NotThere(node, chunk),
        (WireError::NoSpace, _) => TransportError::NoSpace(node),
        (WireError::Unreachable(why) | WireError::Unknown(why), _) => TransportError::Unreachable(node, why),
        (error, _) => TransportError::Failed(node, error.to_string()),
    }
}

/// Converts a chunk's id to its name on the wire.
#[must_use]
pub fn name_of(id: ChunkId) -> ChunkName {
    ChunkName {
        session: id.session,
        seq: id.seq,
    }
}

/// Converts a chunk's name on the wire to its id.
#[must_use]
pub fn id_of(name: &ChunkName) -> ChunkId {
    ChunkId {
        session: name.session,
        seq: name.seq,
    }
}

#[async_trait]
impl ChunkTransport for GrpcChunkTransport {
    /// Sends the chunk to `to`, which forwards it to the nodes in `chain`. Returns the nodes that have it on
    /// their devices, once they are `enough` or all have finished.
    async fn put(
        &self,
        to: NodeId,
        id: ChunkId,
        data: Bytes,
        chain: Vec<NodeId>,
        enough: u32,
        origin: ChunkOrigin,
    ) -> Result<Vec<NodeId>, TransportError> {
        let mut client = self.client(to)?;
        let crc = crc32fast::hash(&data);
        let bytes = data.len();
        let request = PutChunkRequest {
            name: Some(name_of(id)),
            data,
            crc,
            chain,
            enough,
            from_cleaner: origin == ChunkOrigin::Cleaner,
            frees_journal: origin == ChunkOrigin::Journal,
        };

        let response = self.call(to, Some(id), client.put(request)).await?;
        self.fail_slow.note_traffic(to, bytes);
        Ok(response.durable)
    }

    async fn get(&self, from: NodeId, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, TransportError> {
        let mut client = self.client(from)?;
        let request = GetChunkRequest {
            name: Some(name_of(id)),
            offset,
            len,
        };

        let response = self.call(from, Some(id), client.get(request)).await?;
        if crc32fast::hash(&response.data) != response.crc {
            return Err(TransportError::Failed(
                from,
                "the data was damaged in transit".into(),
            ));
        }

        self.fail_slow.note_traffic(from, response.data.len());
        Ok(response.data)
    }

    async fn has(&self, on: NodeId, ids: Vec<ChunkId>) -> Result<Vec<ChunkId>, TransportError> {
        let mut client = self.client(on)?;
        let request = HasChunksRequest {
            names: ids.into_iter().map(name_of).collect(),
        };
        let response = self.call(on, None, client.has(request)).await?;
        Ok(response.present.iter().map(id_of).collect())
    }

    fn nearest(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let now = self.clock.monotonic();
        let unreachable = self.unreachable.lock();
        let reachable = |node: &NodeId| {
            unreachable
                .get(node)
                .is_none_or(|at| now.since(*at) >= UNREACHABLE_FOR)
        };

        let mut near: Vec<NodeId> = nodes.iter().copied().filter(reachable).collect();
        near.retain(|node| *node == self.id || !self.fail_slow.is_slow(*node));

        // This node comes first; all others are equally near.
        near.sort_by_key(|node| *node != self.id);
        near
    }
}
