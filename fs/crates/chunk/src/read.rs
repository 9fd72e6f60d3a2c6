//! Reads a chunk in spite of faults: from this node if its copy is good, otherwise from another node.
//!
//! All other ways to read fall back to [`ChunkReplicator::read`]. It tries the local copy first. If that copy
//! is missing or damaged, it asks the other nodes: first the chunk's *replicas* (the nodes that should store
//! it), and then all others, because nothing records which node has a handoff copy (a copy kept in place of a
//! replica). Each step is *hedged*: if an answer is unusually late, the next copy is asked too, and the first
//! good answer wins. So a stalled device costs a reader only a short wait.
//!
//! A replica whose copy is missing or damaged also repairs itself. It fetches the whole chunk, answers from
//! memory, and writes its copy in the background. Without memory or space for that, it leaves the copy to the
//! repair in `maintenance/repair.rs`.
//!
//! - Only verified bytes are returned. The node that reads a device checks them. No copy can be stale,
//!   because a chunk never changes, and its name is never used for other bytes.
//! - A read that finds no good copy fails with `ChunkGone` if no file refers to the chunk any more, and with
//!   `ChunkLost` if a file does. Only the second is an I/O error for the application.
//! - A read restores a copy only after it has seen that a file refers to the chunk. If the chunk loses its
//!   last reference meanwhile, a later pass over all local chunks drops the copy (`maintenance/reclaim.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_backend::BackendError;
use bramble_base::backoff::next_backoff;
use bramble_base::task::{self, SpawnBoxed as _};
use bytes::Bytes;
use raftstore::kv::KvError;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId, NodeId};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::replicator::{ChunkReplicator, Counters, permits_for, slice};
use super::store::{ChunkStore, ReadError};
use super::transport::TransportError;

impl ChunkReplicator {
    /// Returns verified bytes of a chunk or log payload; `len` 0 means to the end. If this node should store
    /// the chunk but has no good copy, it fetches one and writes it in the background. If this node's device
    /// hangs, another node is asked.
    ///
    /// # Errors
    /// [`BackendError::ChunkGone`] if no copy was found, and no file refers to the chunk any more: the caller
    /// must look up the file's chunks again. [`BackendError::ChunkLost`] if no node has a good copy. While
    /// some node cannot be reached, the read retries for `read_patience` first.
    pub async fn read(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        let _foreground = self.foreground();
        let here = self.read_here(id, offset, len);
        tokio::pin!(here);

        // If an earlier read of the device is late already, this one will be late too.
        let hedge_after = self.hedge_after(self.node, len);
        let local_wait = if self.local_reads.is_hanging(hedge_after) {
            Duration::ZERO
        } else {
            hedge_after
        };

        let found = match tokio::time::timeout(local_wait, &mut here).await {
            Ok(found) => found,
            // The local read is late. It goes on, and races against the other nodes.
            Err(_) => tokio::select! {
                found = &mut here => found,
                fetched = self.read_elsewhere(id, offset, len) => match fetched {
                    // No other node has a good copy, so wait for this node's device.
                    Err(BackendError::ChunkLost(_)) => here.await,
                    fetched => return fetched,
                },
            },
        };

        match found {
            Ok(bytes) => return Ok(bytes),
            // All copies have the same length, so no other node has these bytes either.
            Err(ReadError::Range { .. }) => return Err(self.gone_or_lost(id)?),
            Err(ReadError::Bad(_)) => self.request_repair(id),
            Err(ReadError::Missing(_)) => {}
        }

        // Only a live chunk is restored: garbage must not come back.
        if self.is_replica(id)? && self.view.is_live(id)? {
            self.read_and_restore(id, offset, len).await
        } else {
            self.read_elsewhere(id, offset, len).await
        }
    }

    /// The time after which a read from `node` is late, so that another copy is asked too.
    pub(super) fn hedge_after(&self, node: NodeId, len: u32) -> Duration {
        match len {
            // 0 means "to the end", so the balancer has no size to estimate. Only repairs read like that.
            0 => self.options.read_hedge_after,
            _ => self
                .balancer
                .late_after(node, len)
                .min(self.options.read_hedge_after),
        }
    }

    /// Reads a payload (the data of a small write) from the journal if it is there, and everything else from
    /// the chunk store.
    async fn read_here(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, ReadError> {
        if let Some(log_index) = id.payload_index()
            && let Some(bytes) = self.read_journal(log_index, offset, len).await
        {
            return Ok(bytes);
        }
        self.read_local(id, offset, len).await
    }

    async fn read_elsewhere(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        let bytes = self.fetch(id, offset, len, self.options.read_patience).await?;
        self.counters.remote_reads.fetch_add(1, Ordering::Relaxed);
        Ok(bytes)
    }

    /// Fetches a whole chunk that this node should store, returns the requested bytes, and writes the chunk
    /// in the background. If there is no memory or free space for another copy, it fetches only the requested
    /// bytes and leaves the copy to repair.
    async fn read_and_restore(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        let lost = BackendError::ChunkLost(id);
        let lock = self.fetch_lock(id);
        let only_one = lock.lock().await;

        // Another task may have fetched the chunk while this one waited for the lock.
        if let Some(whole) = self.arriving.get(id) {
            return slice(&whole, offset, len).ok_or(lost);
        }
        if self.store.is_good(id)
            && let Ok(bytes) = self.read_local(id, offset, len).await
        {
            return Ok(bytes);
        }

        // The background write needs memory for the whole chunk, whose length is not known yet. `laggards`
        // limits the memory of all such writes.
        let permit = Arc::clone(&self.laggards).try_acquire_many_owned(permits_for(CHUNK_BYTES_MAX as usize));
        let permit = permit.ok();
        let can_store = permit.is_some() && !self.store.is_full();
        if !can_store {
            drop(permit);
            drop(only_one);
            return self.read_elsewhere(id, offset, len).await;
        }

        let whole = self.fetch(id, 0, 0, self.options.read_patience).await?;
        let arrival = self.arriving.add(id, whole.clone());
        let store = Arc::clone(&self.store);
        let counters = Arc::clone(&self.counters);
        let copy = whole.clone();
        task::spawn(async move {
            store_repaired(&store, &counters, id, copy).await;
            drop((arrival, permit));
        });
        slice(&whole, offset, len).ok_or(lost)
    }

    /// Returns a whole chunk. Unless this node has a good copy by now, it is fetched from another node and
    /// written here. If it cannot be written, the bytes are returned anyway.
    ///
    /// # Errors
    /// As for [`ChunkReplicator::read`].
    pub(super) async fn restore(&self, id: ChunkId, patience: Duration) -> Result<Bytes, BackendError> {
        let (whole, _arrival) = {
            let lock = self.fetch_lock(id);
            let _only_one = lock.lock().await;
            if self.store.is_good(id)
                && let Ok(bytes) = self.read_local(id, 0, 0).await
            {
                return Ok(bytes);
            }

            let whole = match self.arriving.get(id) {
                Some(whole) => whole,
                None => self.fetch(id, 0, 0, patience).await?,
            };
            // Readers take the chunk from memory until it is on the device.
            let arrival = self.arriving.add(id, whole.clone());
            (whole, arrival)
        };

        store_repaired(&self.store, &self.counters, id, whole.clone()).await;
        Ok(whole)
    }

    /// Fetches bytes of a chunk from another node. Retries for `patience` while some node has not answered.
    async fn fetch(
        &self,
        id: ChunkId,
        offset: u32,
        len: u32,
        patience: Duration,
    ) -> Result<Bytes, BackendError> {
        let started = Instant::now();
        let mut backoff = self.options.backoff_min;
        loop {
            let nodes = self.sources(id)?;
            let lacking = match self.ask_around(&nodes, id, offset, len).await {
                Ok(bytes) => return Ok(bytes),
                Err(lacking) => lacking,
            };

            // Another round can help only if the chunk is still needed, and some node has not said that it
            // lacks it.
            let verdict = self.gone_or_lost(id)?;
            let all_lack_it = nodes.iter().all(|node| lacking.contains(node));
            if matches!(verdict, BackendError::ChunkGone(_)) || all_lack_it || started.elapsed() >= patience {
                return Err(verdict);
            }

            tokio::time::sleep(backoff).await;
            backoff = next_backoff(backoff, self.options.backoff_min, self.options.backoff_max);
        }
    }

    /// All other nodes, in the order in which to ask them: those that should store the chunk, then the rest,
    /// each nearest first. Nodes that are known to be unreachable come last.
    fn sources(&self, id: ChunkId) -> Result<Vec<NodeId>, KvError> {
        // Each node should have each payload, so none is preferred.
        let replicas = if id.payload_index().is_some() {
            Vec::new()
        } else {
            self.replicas(id)?
        };
        let all = self.view.nodes()?;

        let mut ordered = Vec::with_capacity(all.len());
        // `nearest` leaves out the unreachable nodes. The plain lists add them at the end.
        let groups = [
            self.transport.nearest(&replicas),
            self.transport.nearest(&all),
            replicas,
            all,
        ];
        for node in groups.into_iter().flatten() {
            if node != self.node && !ordered.contains(&node) {
                ordered.push(node);
            }
        }
        Ok(ordered)
    }

    /// Asks `nodes` in their order until one delivers the bytes. The next node is asked when a request fails
    /// or is late, and the earlier requests keep running. The error lists the nodes that said that they have
    /// no good copy.
    async fn ask_around(
        &self,
        nodes: &[NodeId],
        id: ChunkId,
        offset: u32,
        len: u32,
    ) -> Result<Bytes, BTreeSet<NodeId>> {
        let mut asked: JoinSet<(NodeId, Result<Bytes, TransportError>)> = JoinSet::new();
        let mut lacking = BTreeSet::new();
        let mut waiting = nodes.iter().copied();
        loop {
            let next = waiting.next();
            let has_asked_all = next.is_none();
            if let Some(node) = next {
                let transport = Arc::clone(&self.transport);
                let timeout = self.options.put_timeout;
                asked.spawn_boxed(async move {
                    let get = transport.get(node, id, offset, len);
                    let answer = tokio::time::timeout(timeout, get).await;
                    (
                        node,
                        answer.unwrap_or_else(|_| Err(TransportError::Unreachable(node, "slow".into()))),
                    )
                });
            } else if asked.is_empty() {
                return Err(lacking);
            }

            // Wait until one request ends or the newest is late, and then ask the next node. With no node
            // left to ask, wait for all requests.
            let hedge = tokio::time::sleep(next.map_or(Duration::ZERO, |node| self.hedge_after(node, len)));
            tokio::pin!(hedge);
            loop {
                let answer = tokio::select! {
                    answer = asked.join_next() => answer,
                    () = &mut hedge, if !has_asked_all => break,
                };
                match answer {
                    Some(Ok((_, Ok(bytes)))) if len == 0 || bytes.len() == len as usize => return Ok(bytes),
                    Some(Ok((node, Err(TransportError::NotThere(..))))) => {
                        lacking.insert(node);
                    }
                    Some(Ok((node, Err(error)))) => {
                        tracing::debug!(chunk = %id, node, %error, "cannot fetch a chunk");
                    }
                    Some(Ok((node, Ok(_)))) => {
                        tracing::warn!(chunk = %id, node, "a node sent a wrong number of bytes of a chunk")
                    }
                    Some(Err(_)) => {}
                    None => break,
                }
                if !has_asked_all {
                    break;
                }
            }
        }
    }

    /// The error for a chunk that could not be read, by whether a file still refers to it. This node's
    /// metadata can lag behind that of the nodes which have dropped the chunk. So `read_for_application`
    /// catches up with the log, and asks again, before it passes `ChunkLost` on.
    pub(super) fn gone_or_lost(&self, id: ChunkId) -> Result<BackendError, KvError> {
        Ok(if self.view.is_live(id)? {
            BackendError::ChunkLost(id)
        } else {
            BackendError::ChunkGone(id)
        })
    }
}

/// Writes a fetched chunk to this node's store, and counts the repair. A failure is only logged.
async fn store_repaired(store: &ChunkStore, counters: &Counters, id: ChunkId, whole: Bytes) {
    let was_damaged = store.contains(id) && !store.is_good(id);
    match store.put_repaired(id, whole).await {
        Ok(()) => {
            tracing::info!(chunk = %id, "repaired a chunk from another node");
            counters.repaired_chunks.fetch_add(1, Ordering::Relaxed);
            counters
                .damage_repairs
                .fetch_add(was_damaged.into(), Ordering::Relaxed);
        }
        Err(error) => tracing::warn!(chunk = %id, %error, "cannot write a repaired chunk"),
    }
}
