//! The reads of applications. Each goes to the copy that will answer first.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bramble_backend::BackendError;
use bytes::Bytes;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, NodeId};
use tokio::time::timeout;

use super::balancer::{Candidates, Urgency};
use super::replicator::ChunkReplicator;

impl ChunkReplicator {
    /// As [`ChunkReplicator::read`], for an application that waits. `catch_up` must complete once this node has applied all
    /// entries that were committed when it was first polled.
    pub async fn read_for_application(
        &self,
        id: ChunkId,
        offset: u32,
        len: u32,
        catch_up: impl Future<Output = Result<(), BackendError>>,
    ) -> Result<Bytes, BackendError> {
        match self.read_balanced(id, offset, len, Urgency::Now).await {
            // The other nodes may have dropped the chunk because of an entry that this node has not applied yet.
            Err(BackendError::ChunkLost(_)) => {
                catch_up.await?;
                Err(self.gone_or_lost(id)?)
            }
            read => read,
        }
    }

    /// Reads bytes that an application will probably need soon. Other reads go first.
    pub async fn read_ahead(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        self.read_balanced(id, offset, len, Urgency::Ahead).await
    }

    /// Whether this node's device is slow, so that a sequential reader gains from several devices.
    #[must_use]
    pub fn wants_read_ahead(&self) -> bool {
        self.balancer.is_local_slow()
    }

    async fn read_balanced(
        &self,
        id: ChunkId,
        offset: u32,
        len: u32,
        urgency: Urgency,
    ) -> Result<Bytes, BackendError> {
        // The journal reads a whole payload for any part of it. So each further device would repeat that work.
        let is_balanced = id.payload_index().is_none() && len > 0;
        let is_scan = is_balanced && urgency == Urgency::Now && self.scans.note(id, offset, len);

        // Read-ahead fetches many pieces in one task, so it leaves their decoding to other threads.
        if urgency == Urgency::Now
            && let Some(bytes) = self.read_memory(id, offset, len)
        {
            if is_balanced {
                self.balancer.count_cache_hit(len);
            }
            return Ok(bytes);
        }

        let is_here = is_balanced && self.store.is_good(id);
        let is_local_best = is_here && urgency == Urgency::Now && !self.balancer.is_local_slow();
        let _foreground = self.foreground();
        if is_balanced && !is_local_best && !is_scan {
            // The box keeps the future of all other reads small.
            let attempt = Box::pin(self.try_fastest(id, offset, len, urgency, is_here));
            if let Some(bytes) = attempt.await? {
                return Ok(bytes);
            }
        }

        let queued = is_here.then(|| self.balancer.enqueue(self.node, len, urgency));
        let busy_before = self.local_reads.busy_time();
        let read = self.read(id, offset, len).await;
        if let Some(queued) = queued {
            queued.finish_local(read.is_ok(), self.local_reads.busy_time() - busy_before);
        }
        read
    }

    /// `None` leaves the read to [`ChunkReplicator::read`], which handles all faults.
    async fn try_fastest(
        &self,
        id: ChunkId,
        offset: u32,
        len: u32,
        urgency: Urgency,
        is_here: bool,
    ) -> Result<Option<Bytes>, BackendError> {
        let patience = self.hedge_after(self.node, len);
        if self.local_reads.is_hanging(patience) {
            return Ok(None);
        }

        if is_here
            && self.store.is_cached(id, offset, len)
            && let Ok(Some(bytes)) = timeout(patience, self.read_cached(id, offset, len)).await
        {
            self.balancer.count_cache_hit(len);
            return Ok(Some(bytes));
        }

        let Some(among) = self.candidates(id, is_here)? else {
            return Ok(None);
        };
        let choice = self.balancer.choose(&among, len, urgency, || self.view.applied());
        // The queue of a node that hangs gets no capacity.
        let Ok(queued) = timeout(self.options.read_hedge_after, choice).await else {
            return Ok(None);
        };
        if queued.node == self.node {
            let busy_before = self.local_reads.busy_time();
            let read = timeout(patience, self.read_local_exactly(id, offset, len));
            let bytes = read.await.ok().and_then(Result::ok);
            queued.finish_local(bytes.is_some(), self.local_reads.busy_time() - busy_before);
            return Ok(bytes);
        }

        let bytes = if queued.node == among.nearest {
            Some(self.read(id, offset, len).await?)
        } else {
            self.ask_once(queued.node, id, offset, len).await
        };
        queued.finish(bytes.is_some());
        Ok(bytes)
    }

    async fn read_cached(&self, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        let store = Arc::clone(&self.store);
        self.cache_reads
            .run(move || store.read_cached(id, offset, len))
            .await?
    }

    /// `None` if this node must restore its copy, or reaches no node that has one.
    fn candidates(&self, id: ChunkId, is_here: bool) -> Result<Option<Candidates>, KvError> {
        let mut others = self.transport.nearest(&self.replicas(id)?);
        let nearest = match others.first() {
            _ if is_here => self.node,
            Some(&first) if !others.contains(&self.node) => first,
            _ => return Ok(None),
        };
        others.retain(|node| *node != nearest);
        Ok(Some(Candidates { nearest, others }))
    }

    async fn ask_once(&self, node: NodeId, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        let get = self.transport.get(node, id, offset, len);
        let answer = timeout(self.options.balanced_read_timeout, get).await.ok()?;
        let bytes = answer.ok().filter(|bytes| bytes.len() == len as usize)?;
        self.counters.remote_reads.fetch_add(1, Ordering::Relaxed);
        Some(bytes)
    }
}
