//! The gRPC service with which other nodes store, read and look for chunks (immutable pieces of file data) on
//! this node. `client/chunk_transport.rs` is the caller.
//!
//! This file only checks sizes and the checksum of the transfer, and converts errors. [`ChunkReplicator`]
//! does the work. `listen.rs` admits only members.
//!
//! Callers rely on these guarantees of the replicator. A chunk's name is never used for other bytes, so a
//! caller may repeat a `put`: the store keeps a good copy, and replaces a damaged one. A node that reports a
//! chunk in `has` promises to keep it for a while, because the caller may then drop its own copy.

use std::sync::Arc;

use bramble_chunk::store::ChunkOrigin;
use bramble_chunk::{ChunkReplicator, TransportError};
use bramble_proto::chunk_server::Chunk;
use bramble_proto::{
    ChunkName, GetChunkRequest, GetChunkResponse, HasChunksRequest, HasChunksResponse, PutChunkRequest,
    PutChunkResponse,
};
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId};
use tonic::{Request, Response, Status};

use crate::client::chunk_transport::{id_of, name_of};
use crate::client::wire::WireError;

/// The most chunks that one `has` request may ask about.
const NAMES_MAX: usize = 65_536;

pub struct ChunkService {
    chunks: Arc<ChunkReplicator>,
}

impl ChunkService {
    #[must_use]
    pub fn new(chunks: Arc<ChunkReplicator>) -> Self {
        Self { chunks }
    }
}

fn name(name: Option<&ChunkName>) -> Result<ChunkId, WireError> {
    name.map(id_of)
        .ok_or_else(|| WireError::Malformed("the chunk has no name".into()))
}

fn wire_error(error: TransportError) -> WireError {
    match error {
        TransportError::NotThere(..) => WireError::NotThere,
        TransportError::NoSpace(_) => WireError::NoSpace,
        error => WireError::NotNow(error.to_string()),
    }
}

#[tonic::async_trait]
impl Chunk for ChunkService {
    /// Stores a chunk, and forwards it along `chain`, the nodes that still need it. Answers with the nodes
    /// that have it durably, once they are `enough` or all have finished.
    async fn put(&self, request: Request<PutChunkRequest>) -> Result<Response<PutChunkResponse>, Status> {
        let request = request.into_inner();
        let id = name(request.name.as_ref())?;
        if request.data.len() > CHUNK_BYTES_MAX as usize {
            return Err(WireError::Malformed("the chunk is too large".into()).into());
        }
        if crc32fast::hash(&request.data) != request.crc {
            return Err(WireError::NotNow("the data was damaged in transit".into()).into());
        }

        // The cleaner rewrites chunks to free the space of old ones, and the journal moves its data into
        // chunks to shrink. Both may use a part of the device's reserve, so the store must know their origin.
        let origin = if request.from_cleaner {
            ChunkOrigin::Cleaner
        } else if request.frees_journal {
            ChunkOrigin::Journal
        } else {
            ChunkOrigin::Application
        };

        let durable = self
            .chunks
            .serve_put(id, request.data, request.chain, request.enough, origin)
            .await;
        Ok(Response::new(PutChunkResponse {
            durable: durable.map_err(wire_error)?,
        }))
    }

    /// Returns verified bytes of a chunk. A `len` of 0 means up to its end.
    async fn get(&self, request: Request<GetChunkRequest>) -> Result<Response<GetChunkResponse>, Status> {
        let request = request.into_inner();
        let id = name(request.name.as_ref())?;
        let data = self
            .chunks
            .serve_get(id, request.offset, request.len)
            .await
            .map_err(wire_error)?;

        let crc = crc32fast::hash(&data);
        Ok(Response::new(GetChunkResponse { data, crc }))
    }

    /// Returns those of the named chunks that this node has, as far as it knows without reading them.
    async fn has(&self, request: Request<HasChunksRequest>) -> Result<Response<HasChunksResponse>, Status> {
        let names = request.into_inner().names;
        if names.len() > NAMES_MAX {
            return Err(WireError::Malformed("too many names in one request".into()).into());
        }

        let present = self
            .chunks
            .serve_has(names.iter().map(id_of).collect())
            .await
            .map_err(wire_error)?;
        Ok(Response::new(HasChunksResponse {
            present: present.into_iter().map(name_of).collect(),
        }))
    }
}
