//! Writes a new chunk: names it, and makes it durable before any file refers to it.
//!
//! An application's large write comes here. So do the *merger*, which moves small writes out of Raft's log,
//! and the *cleaner*, which empties partly overwritten chunks.
//!
//! A chunk's name decides which nodes should store it, its *replicas*. So the write prefers a name whose
//! replicas answer. It then repeats attempts (`replication.rs`) until as many nodes have synced the chunk as
//! make a majority of Raft's voters, or more. So the chunk survives as many failures as the log entry that
//! will refer to it. All attempts send the same name and bytes, and a node that has them already stores
//! nothing. It returns at that moment, so the slowest replica delays no application. Only the cleaner waits
//! for the other copies, for a limited time. The remaining copies finish in the background, or the replicas
//! fetch them later (*repair*).
//!
//! - The write has no timeout. It waits while too few nodes can be reached, and fails only if nodes refuse
//!   the chunk or this node has a fault.
//! - The caller gets a guard with the chunk's name. While the guard lives, and the writer's session (its
//!   connection to the cluster) lasts, no node drops the chunk for lack of a reference (`ids.rs`). If the
//!   guard or the session ends and no file refers to the chunk, as after a failed or cancelled write, the
//!   nodes drop its copies. The state machine refuses the changes of an ended session, so a late change
//!   cannot refer to such a chunk.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bramble_backend::{BackendError, ChunkGuard};
use bramble_base::backoff::next_backoff;
use bramble_base::task;
use bytes::Bytes;
use raftstore::meta::{CHUNK_BYTES_MAX, NodeId, SessionId};
use tokio::task::JoinSet;

use super::ids::ChunkNamer;
use super::replication::Replication;
use super::replicator::{ChunkReplicator, permits_for};
use super::store::{ChunkOrigin, ChunkStoreError};

/// Names to try until the chunk's nodes can be reached. The name decides which nodes store a chunk, so with
/// four nodes or more another name often means other nodes.
const NAMES_TRIED_MAX: usize = 32;

impl ChunkReplicator {
    /// Stores `data` (1 to [`CHUNK_BYTES_MAX`] bytes) as a new chunk named by `namer`. When this returns
    /// `Ok`, [`ChunkReplicator::durable_copies`] devices have it. Keep the guard until the change of the
    /// metadata that refers to the chunk has been answered. Waits while too few nodes can be reached; drop
    /// the future to give up.
    ///
    /// # Errors
    /// [`BackendError::NoSpace`] if too few nodes have free space. [`BackendError::Stopped`] if the chunk needs this
    /// node, whose own store has failed.
    pub async fn write(&self, namer: &Arc<ChunkNamer>, data: Bytes) -> Result<ChunkGuard, BackendError> {
        if data.is_empty() || data.len() > CHUNK_BYTES_MAX as usize {
            return Err(BackendError::stopped(ChunkStoreError::BadLength(data.len())));
        }

        let _foreground = self.foreground();
        let permits = permits_for(data.len());
        let _permit = self.inflight.acquire_many(permits).await.map_err(|_| closed())?;
        Ok(self.replicate(namer, data, ChunkOrigin::Application).await?.0)
    }

    /// As [`ChunkReplicator::write`], without a limit of memory. Also returns whether all replicas have the chunk.
    pub(super) async fn replicate(
        &self,
        namer: &Arc<ChunkNamer>,
        data: Bytes,
        origin: ChunkOrigin,
    ) -> Result<(ChunkGuard, bool), BackendError> {
        if namer.session() == SessionId::SYSTEM {
            // Session 0 is reserved for the names of payloads, the data of small writes in the log.
            return Err(BackendError::stopped("this node has no session yet"));
        }

        // Without a good name, take any. The write then waits, or other nodes keep copies in place of the
        // replicas.
        let guard = self.reachable_name(namer)?.unwrap_or_else(|| namer.name());
        let mut replication = Replication::new(self, guard.id, data, origin);
        let mut backoff = self.options.backoff_min;
        loop {
            let targets = self.copy_targets(guard.id)?;
            let attempt = replication.attempt(&targets).await;
            // A refused chunk must not count as recently used space: the caller's retry has another name.
            let is_durable = attempt.inspect_err(|_| self.store.forget_intake(guard.id))?;
            if is_durable {
                return Ok((guard, replication.is_on_all(&targets.replicas)));
            }

            // While a request is running, the next attempt waits for it, and needs no pause.
            if replication.is_idle() {
                tokio::time::sleep(backoff).await;
                backoff = next_backoff(backoff, self.options.backoff_min, self.options.backoff_max);
            }
        }
    }

    /// A name for which a majority of the chunk's replicas has not recently failed to answer; `None` if none
    /// was found. The rejected names stay unused.
    fn reachable_name(&self, namer: &Arc<ChunkNamer>) -> Result<Option<ChunkGuard>, BackendError> {
        let silent = self.silent.list();
        for _ in 0..NAMES_TRIED_MAX {
            let guard = namer.name();
            if silent.is_empty() || is_reachable(&self.replicas(guard.id)?, &silent) {
                return Ok(Some(guard));
            }
        }
        Ok(None)
    }

    /// Lets the remaining copies finish in the background, within `laggard_bytes_max`. Beyond that they are
    /// cancelled, and the slow nodes repair them later.
    pub(super) fn finish_in_background<T: Send + 'static>(&self, mut copies: JoinSet<T>, len: usize) {
        if copies.is_empty() {
            return;
        }
        match Arc::clone(&self.laggards).try_acquire_many_owned(permits_for(len)) {
            Ok(permit) => {
                task::spawn(async move {
                    while copies.join_next().await.is_some() {}
                    drop(permit);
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

/// Whether a majority of `nodes` is not in `silent`.
fn is_reachable(nodes: &[NodeId], silent: &[NodeId]) -> bool {
    let answering = nodes.iter().filter(|node| !silent.contains(node)).count();
    answering > nodes.len() / 2
}

fn closed() -> BackendError {
    BackendError::stopped("the node is shutting down")
}
