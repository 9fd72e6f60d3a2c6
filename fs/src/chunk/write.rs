//! Writes a chunk to the devices of a majority of its nodes before any file refers to it.
//!
//! If this node should store the chunk, it writes its own copy. At the same time it sends the data along a
//! chain of the other nodes, so that each network link carries it once. A node that does not answer in time
//! gets the data directly.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId, NodeId, SessionId};
use tokio::task::JoinSet;

use super::ids::ChunkNamer;
use super::replicator::{ChunkReplicator, permits_for};
use super::silent::SilentNodes;
use super::store::ChunkStoreError;
use super::transport::TransportError;
use crate::backend::{BackendError, ChunkGuard};
use crate::task::{self, SpawnBoxed as _};

/// Names to try until the chunk's nodes can be reached. The name decides which nodes store a chunk, so with
/// four nodes or more another name often means other nodes.
const NAMES_TRIED_MAX: usize = 32;

/// Result of one copy: the node that was asked, and the nodes that now have the chunk.
type Copied = (NodeId, Result<Vec<NodeId>, CopyError>);

/// Why a copy failed.
#[derive(Debug)]
enum CopyError {
    Full,
    /// This node's own store has failed.
    Stopped(String),
    Other(String),
}

impl ChunkReplicator {
    /// Stores `data` (1 to [`CHUNK_BYTES_MAX`] bytes) as a new chunk named by `namer`. When this returns
    /// `Ok`, a majority of the chunk's nodes has it on its device. Keep the guard until the op that refers to
    /// the chunk has been answered. Waits while no majority can be reached; drop the future to give up.
    ///
    /// # Errors
    /// [`BackendError::NoSpace`] if too many nodes are full for a majority. [`BackendError::Stopped`] if a
    /// majority needs this node, whose own store has failed.
    pub async fn write(&self, namer: &Arc<ChunkNamer>, data: Bytes) -> Result<ChunkGuard, BackendError> {
        if data.is_empty() || data.len() > CHUNK_BYTES_MAX as usize {
            return Err(BackendError::stopped(ChunkStoreError::BadLength(data.len())));
        }
        if namer.session() == SessionId::SYSTEM {
            // Session 0 is reserved for the names of log payloads.
            return Err(BackendError::stopped("this node has no session yet"));
        }
        let _foreground = self.foreground();
        let permits = permits_for(data.len());
        let _room = self.inflight.acquire_many(permits).await.map_err(|_| closed())?;
        self.replicate(namer, data).await
    }

    async fn replicate(&self, namer: &Arc<ChunkNamer>, data: Bytes) -> Result<ChunkGuard, BackendError> {
        let mut guard = self.reachable_name(namer)?.unwrap_or_else(|| namer.name());
        let mut state = Replication::default();
        let mut backoff = self.options.backoff_min;
        let mut is_first = true;
        loop {
            let id = guard.id;
            let nodes = self.homes(id)?;
            let majority = nodes.len() / 2 + 1;
            if is_first {
                self.start_chain(&mut state, &nodes, majority, id, &data);
            } else {
                self.start_direct(&mut state, &nodes, id, &data);
            }
            let hedge = tokio::time::sleep(self.options.put_hedge_after);
            tokio::pin!(hedge);
            loop {
                let copied = tokio::select! {
                    copied = state.copies.join_next() => copied,
                    () = &mut hedge => break,
                };
                let Some(copied) = copied else { break };
                state.note(id, copied.ok(), &self.silent);
                if state.durable_among(&nodes) >= majority && !nodes.is_empty() {
                    self.finish_in_background(state.copies, data.len());
                    return Ok(guard);
                }
                if nodes.len() - state.unable_among(&nodes) < majority {
                    return Err(state.stopped.map_or(BackendError::NoSpace, BackendError::stopped));
                }
            }
            let late = state.asked.iter().filter(|node| **node != self.node);
            late.for_each(|node| self.silent.add(*node));
            if is_first {
                // The first node of the chain may still wait for those behind it. Ask it again for its own
                // copy only.
                state.asked.retain(|node| *node == self.node);
            } else if let Some(other) = self.other_name(&nodes, namer)? {
                tracing::debug!(
                    chunk = %id,
                    as_chunk = %other.id,
                    "no majority answers; writing to other nodes"
                );
                (guard, state, is_first) = (other, Replication::default(), true);
                continue;
            }
            is_first = false;
            if state.copies.is_empty() {
                tokio::time::sleep(backoff).await;
                backoff = next_backoff(backoff, self.options.backoff_max);
            }
        }
    }

    /// A name that puts the chunk on other nodes; `None` if a majority of `nodes` answers.
    fn other_name(
        &self,
        nodes: &[NodeId],
        namer: &Arc<ChunkNamer>,
    ) -> Result<Option<ChunkGuard>, BackendError> {
        if is_reachable(nodes, &self.silent.list()) {
            return Ok(None);
        }
        self.reachable_name(namer)
    }

    /// A name for which, as far as is known, a majority of the chunk's nodes answers; `None` if none was
    /// found.
    fn reachable_name(&self, namer: &Arc<ChunkNamer>) -> Result<Option<ChunkGuard>, BackendError> {
        let silent = self.silent.list();
        for _ in 0..NAMES_TRIED_MAX {
            let guard = namer.name();
            if silent.is_empty() || is_reachable(&self.homes(guard.id)?, &silent) {
                return Ok(Some(guard));
            }
        }
        Ok(None)
    }

    /// Starts this node's own copy, and the chain of the other nodes.
    fn start_chain(
        &self,
        state: &mut Replication,
        nodes: &[NodeId],
        majority: usize,
        id: ChunkId,
        data: &Bytes,
    ) {
        let is_home = nodes.contains(&self.node);
        if is_home {
            self.start_local(state, id, data);
        }
        let others: Vec<_> = nodes.iter().copied().filter(|node| *node != self.node).collect();
        let (mut chain, silent) = (self.transport.nearest(&others), self.silent.list());
        // At the head of the chain, a node that hangs would delay every chunk.
        chain.sort_by_key(|node| silent.contains(node));
        let mut chain = chain.into_iter();
        if let Some(first) = chain.next() {
            let enough = (majority - usize::from(is_home && majority > 1)) as u32;
            self.start_remote(state, first, chain.collect(), enough, id, data);
        }
    }

    /// Sends the chunk to every node that lacks it and has no pending request.
    fn start_direct(&self, state: &mut Replication, nodes: &[NodeId], id: ChunkId, data: &Bytes) {
        let missing: Vec<_> = nodes.iter().copied().filter(|node| state.lacks(*node)).collect();
        for node in missing {
            state.unable.remove(&node);
            if node == self.node {
                self.start_local(state, id, data);
            } else {
                self.start_remote(state, node, Vec::new(), 1, id, data);
            }
        }
    }

    fn start_local(&self, state: &mut Replication, id: ChunkId, data: &Bytes) {
        let (node, store, data) = (self.node, Arc::clone(&self.store), data.clone());
        state.asked.insert(node);
        state.copies.spawn_boxed(async move {
            let result = match store.put(id, data).await {
                Ok(()) => Ok(vec![node]),
                Err(ChunkStoreError::NoSpace) => Err(CopyError::Full),
                Err(error) => Err(CopyError::Stopped(error.to_string())),
            };
            (node, result)
        });
    }

    fn start_remote(
        &self,
        state: &mut Replication,
        to: NodeId,
        chain: Vec<NodeId>,
        enough: u32,
        id: ChunkId,
        data: &Bytes,
    ) {
        let (transport, data) = (Arc::clone(&self.transport), data.clone());
        let timeout = self.options.put_timeout;
        state.asked.insert(to);
        state.copies.spawn_boxed(async move {
            let put = transport.put(to, id, data, chain, enough);
            let result = match tokio::time::timeout(timeout, put).await {
                Ok(Ok(nodes)) => Ok(nodes),
                Ok(Err(TransportError::NoSpace(_))) => Err(CopyError::Full),
                Ok(Err(error)) => Err(CopyError::Other(error.to_string())),
                Err(_) => Err(CopyError::Other(format!("no answer within {timeout:?}"))),
            };
            (to, result)
        });
    }

    /// Lets the remaining copies finish in the background, within `laggard_bytes_max`. Beyond that they are
    /// cancelled, and the slow nodes repair them later.
    pub(super) fn finish_in_background<T: Send + 'static>(&self, mut copies: JoinSet<T>, len: usize) {
        if copies.is_empty() {
            return;
        }
        match Arc::clone(&self.laggards).try_acquire_many_owned(permits_for(len)) {
            Ok(room) => {
                task::spawn(async move {
                    while copies.join_next().await.is_some() {}
                    drop(room);
                });
            }
            Err(_) => {
                self.counters
                    .skipped_copies
                    .fetch_add(copies.len() as u64, Ordering::Relaxed);
            }
        }
    }
}

/// Progress of writing one chunk.
#[derive(Default)]
struct Replication {
    durable: BTreeSet<NodeId>,
    /// Nodes that cannot store the chunk: their device is full, or this node's own store has failed.
    unable: BTreeSet<NodeId>,
    /// Why this node's own store has failed. Other nodes may still store the chunk.
    stopped: Option<String>,
    /// Nodes that have not answered yet.
    asked: BTreeSet<NodeId>,
    /// Dropping this cancels the copies.
    copies: JoinSet<Copied>,
}

impl Replication {
    fn note(&mut self, id: ChunkId, copied: Option<Copied>, silent: &SilentNodes) {
        let Some((node, result)) = copied else {
            return;
        };
        self.asked.remove(&node);
        match result {
            Ok(nodes) => {
                nodes.iter().for_each(|node| silent.remove(*node));
                self.durable.extend(nodes);
            }
            Err(CopyError::Full) => {
                self.unable.insert(node);
            }
            Err(CopyError::Stopped(reason)) => {
                self.unable.insert(node);
                self.stopped = Some(reason);
            }
            Err(CopyError::Other(reason)) => {
                tracing::debug!(chunk = %id, node, reason, "a copy failed");
                silent.add(node);
            }
        }
    }

    fn lacks(&self, node: NodeId) -> bool {
        !self.durable.contains(&node) && !self.asked.contains(&node)
    }

    fn durable_among(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().filter(|node| self.durable.contains(node)).count()
    }

    fn unable_among(&self, nodes: &[NodeId]) -> usize {
        nodes
            .iter()
            .filter(|node| self.unable.contains(node) && !self.durable.contains(node))
            .count()
    }
}

/// Whether a majority of `nodes` is not in `silent`.
fn is_reachable(nodes: &[NodeId], silent: &[NodeId]) -> bool {
    let answering = nodes.iter().filter(|node| !silent.contains(node)).count();
    answering > nodes.len() / 2
}

fn closed() -> BackendError {
    BackendError::stopped("the node is shutting down")
}

/// Doubles a wait, up to `max`.
pub(super) fn next_backoff(wait: Duration, max: Duration) -> Duration {
    (wait * 2).min(max)
}
