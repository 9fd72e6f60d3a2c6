//! Answers the three requests that other nodes send about chunks. The gRPC server calls these methods.
//!
//! - *put* stores a new chunk. A writer usually sends the chunk only once, with a *chain* of further nodes.
//!   Each node passes it on to the next while it writes its own copy, and reports which nodes have made it
//!   durable.
//! - *get* returns verified bytes of this node's own copy. It never asks a third node: the caller does that.
//! - *has* tells which chunks this node has. The caller may then drop its own copies, so this node promises
//!   to keep those that it names for a while (`promises.rs`). Without that promise, two nodes could each drop
//!   a copy because the other has one.
//!
//! A chunk's *replicas* are the nodes that should store it. Another node may keep a *handoff copy* in place
//! of one that is full or away. A *payload* is the data of a small write in a Raft log entry. It counts as a
//! chunk, and is usually in the *journal*, the files of that log.
//!
//! A caller may repeat each request after a lost answer. A chunk's name is never used for other bytes, and
//! the store writes nothing if it has a good copy already. A put that fails can still leave copies behind.
//! Each node drops those later by itself, once no file can refer to the chunk any more.

use std::sync::Arc;

use bramble_base::task::SpawnBoxed as _;
use bytes::Bytes;
use raftstore::kv::KvError;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId, NodeId};
use tokio::task::JoinSet;

use super::replicator::{ChunkReplicator, CopyRole};
use super::store::{ChunkCaching, ChunkOrigin, ChunkStoreError, ReadError};
use super::transport::{ChunkTransport, TransportError};

/// Nodes that stored the chunk: this one, or those of the chain.
type StoredNodes = Result<Vec<NodeId>, TransportError>;

impl ChunkReplicator {
    /// Stores a chunk here, and at the same time passes it on along `chain`. A node that fails is skipped.
    /// Returns the nodes that have the chunk on their device, as soon as there are `enough` (0: all), or all
    /// have been tried. If a node is late, the answer reports fewer, so that the writer can ask another node
    /// for a handoff copy.
    ///
    /// # Errors
    /// If no node could store the chunk.
    pub async fn serve_put(
        &self,
        id: ChunkId,
        data: Bytes,
        chain: Vec<NodeId>,
        enough: u32,
        origin: ChunkOrigin,
    ) -> Result<Vec<NodeId>, TransportError> {
        if data.is_empty() || data.len() > CHUNK_BYTES_MAX as usize {
            let error = ChunkStoreError::BadLength(data.len());
            return Err(TransportError::Failed(self.node, error.to_string()));
        }

        let failed = |error: KvError| TransportError::Failed(self.node, error.to_string());
        let is_replica = self.is_replica(id).map_err(failed)?;
        // A node that is no replica would keep a handoff copy. A temporary node, which stands in for one
        // whose device has failed, has its store in memory, and a leaving one will soon be gone. The writer
        // avoids both, but may not know the change yet.
        if !is_replica && self.view.transient_nodes().map_err(failed)?.contains(&self.node) {
            let why = "a temporary or leaving node takes no handoff copies";
            return Err(TransportError::Failed(self.node, why.into()));
        }

        let len = data.len();
        let enough = if enough == 0 {
            chain.len() + 1
        } else {
            enough as usize
        };

        let mut copies: JoinSet<StoredNodes> = JoinSet::new();
        if !chain.is_empty() {
            let transport = Arc::clone(&self.transport);
            // This node supplies one copy. The rest of the chain must still report at least one.
            let rest = enough.saturating_sub(1).max(1) as u32;
            copies.spawn_boxed(pass_on(transport, id, data.clone(), chain, rest, origin));
        }

        let node = self.node;
        let role = if is_replica {
            CopyRole::Replica
        } else {
            CopyRole::Handoff
        };
        let stored = self.store_new(id, data, role, origin, ChunkCaching::WithinBudget);
        copies.spawn_boxed(async move {
            match stored.await {
                Ok(()) => Ok(vec![node]),
                Err(ChunkStoreError::NoSpace) => Err(TransportError::NoSpace(node)),
                Err(error) => Err(TransportError::Failed(node, error.to_string())),
            }
        });

        let mut durable = Vec::new();
        // This error remains only if no task returns a result.
        let mut failure = TransportError::Failed(node, "shutting down".into());
        while durable.len() < enough {
            // Once some copy is durable, wait only briefly for the others. Each missing copy adds to that
            // time. So a node further down the chain, which awaits fewer copies, gives up first, and its
            // answer still arrives here in time.
            let patience = self.options.handoff_after * (enough - durable.len()) as u32;
            let copy = tokio::select! {
                copy = copies.join_next() => copy,
                () = tokio::time::sleep(patience), if !durable.is_empty() => None,
            };
            match copy {
                Some(Ok(Ok(nodes))) => durable.extend(nodes),
                Some(Ok(Err(error))) => failure = error,
                Some(Err(_)) => {}
                None => break,
            }
        }

        // The unfinished copies go on if memory allows, and are cancelled otherwise. The answer names none of
        // them, so the writer does not count on them.
        self.finish_in_background(copies, len);
        if durable.is_empty() {
            Err(failure)
        } else {
            Ok(durable)
        }
    }

    /// Verified bytes of a chunk or payload from this node's own devices; `len` 0 means to the end.
    ///
    /// # Errors
    /// [`TransportError::NotThere`] if there is no good copy here. A damaged copy is queued for repair.
    pub async fn serve_get(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, TransportError> {
        if self.local_reads.is_hanging(self.options.read_hedge_after) {
            // After an error the caller asks the next node at once.
            let why = "its device is not responding".to_owned();
            return Err(TransportError::Failed(self.node, why));
        }

        if let Some(log_index) = id.payload_index() {
            // An entry that this node has not applied may differ from the committed one. Whether a file still
            // refers to the payload is not checked: the caller may have applied less of the log, and still
            // need it.
            if log_index > self.view.applied() {
                return Err(TransportError::NotThere(self.node, id));
            }
            if let Some(bytes) = self.read_journal(log_index, offset, len).await {
                return Ok(bytes);
            }
        }

        // The kernel's read-ahead helps only a sequential reader. For the others, it would fetch bytes that
        // the caller reads from other nodes.
        let is_sequential = len == 0 || self.sequential_reads.note(id, offset, len);
        let read = if let Some(bytes) = self.read_memory(id, offset, len) {
            Ok(bytes)
        } else if is_sequential {
            self.read_local(id, offset, len).await
        } else {
            self.read_local_exactly(id, offset, len).await
        };

        match read {
            Ok(bytes) => Ok(bytes),
            Err(ReadError::Range { .. }) => Err(TransportError::Failed(
                self.node,
                format!("no such range in chunk {id}"),
            )),
            Err(ReadError::Missing(_)) => Err(TransportError::NotThere(self.node, id)),
            Err(ReadError::Bad(_)) => {
                self.request_repair(id);
                Err(TransportError::NotThere(self.node, id))
            }
        }
    }

    /// Returns those of `ids` that this node has, as far as it knows without reading them. It promises to
    /// keep the reported copies in its chunk store for `promise_time`. If it has too many promises already,
    /// it reports no further copies, which only makes the caller keep its own. A payload in the journal needs
    /// no promise, because the journal keeps it while a file refers to it.
    pub async fn serve_has(self: &Arc<Self>, ids: Vec<ChunkId>) -> Result<Vec<ChunkId>, TransportError> {
        let node = self.node;
        let replicator = Arc::clone(self);
        let present = move || {
            let mut present = Vec::new();
            for id in ids {
                // `make` checks and promises under the lock that the drop of a surplus copy takes, too. So no
                // such drop can come between the two.
                let here = replicator.promises.make(id, || replicator.store.is_good(id))
                    || match id.payload_index() {
                        Some(index) => {
                            replicator.view.is_live(id)?
                                && replicator.payloads.has_payload(index).unwrap_or(false)
                        }
                        None => false,
                    };
                if here {
                    present.push(id);
                }
            }
            Ok::<_, KvError>(present)
        };

        match tokio::task::spawn_blocking(present).await {
            Ok(Ok(present)) => Ok(present),
            Ok(Err(error)) => Err(TransportError::Failed(node, error.to_string())),
            Err(_) => Err(TransportError::Failed(node, "shutting down".into())),
        }
    }
}

/// Sends a chunk to the first node of the chain that accepts it. That node passes it on to the rest.
async fn pass_on(
    transport: Arc<dyn ChunkTransport>,
    id: ChunkId,
    data: Bytes,
    chain: Vec<NodeId>,
    enough: u32,
    origin: ChunkOrigin,
) -> StoredNodes {
    let mut chain = chain.into_iter();
    let mut failure = None;
    while let Some(next) = chain.next() {
        match transport
            .put(next, id, data.clone(), chain.as_slice().to_vec(), enough, origin)
            .await
        {
            Ok(durable) => return Ok(durable),
            Err(error) => {
                tracing::debug!(chunk = %id, node = next, %error, "skipping a node of the chain");
                failure = Some(error);
            }
        }
    }
    failure.map_or(Ok(Vec::new()), Err)
}
