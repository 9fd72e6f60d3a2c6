//! Sends each read of an application to the copy that will answer first.
//!
//! A chunk (a piece of file data) is usually on three nodes, its *replicas*. If their devices are slow, one
//! reader can get the rate of all three. But a read from another node costs processor time on both nodes. So
//! the first of these cases that fits decides:
//!
//! 1. The bytes are in this node's memory: the page cache, or the journal's cache. They are read there. Up to
//!    64 KiB are read on the calling thread, because waking another thread would cost more than the copy.
//! 2. The bytes are a payload, the data of a small write in the journal (Raft's log). This node reads them,
//!    because each further node would read the whole payload for a part of it.
//! 3. This node has a good copy, and its recent reads were as fast as an SSD. This node reads, because others
//!    would add little.
//! 4. A small read continues an earlier one. This node reads, because the kernel's read-ahead probably has
//!    the bytes (`sequential_reads.rs`).
//! 5. Otherwise `balancer.rs` chooses the node with the shortest estimated wait.
//!
//! The daemon has a read-ahead of its own, which fetches the next parts of a file for a sequential reader
//! (`Urgency::Ahead`). It skips cases 3 and 4, and never reads on the calling thread. A node that is not a
//! replica of the chunk treats the nearest reachable replica as its local copy.
//!
//! Balancing only gains speed. If the chosen node fails, lacks the chunk or is late, the read falls back to
//! [`ChunkReplicator::read`], which handles all faults. Background work does not come here.
//!
//! Any copy may answer, even that of a node which lags behind the log. A chunk never changes, its name is
//! never used for other bytes, and the node that reads a copy verifies its checksums.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bramble_backend::BackendError;
use bytes::Bytes;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, NodeId};
use tokio::time::timeout;

use super::balancer::{Candidates, ReadOutcome, Urgency};
use super::replicator::ChunkReplicator;

impl ChunkReplicator {
    /// As [`ChunkReplicator::read`], for an application that waits.
    ///
    /// `catch_up` runs only if no node has the chunk. It must complete once this node has applied all entries
    /// that were committed when it was first polled.
    pub async fn read_for_application(
        &self,
        id: ChunkId,
        offset: u32,
        len: u32,
        catch_up: impl Future<Output = Result<(), BackendError>>,
    ) -> Result<Bytes, BackendError> {
        match self.read_balanced(id, offset, len, Urgency::Now).await {
            // The other nodes may have dropped the chunk because of an entry that this node has not applied
            // yet. So the chunk counts as lost only if a file still refers to it after this node has caught
            // up. Otherwise the caller gets `ChunkGone`, and reads the file's extents again.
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
        // The journal reads a whole payload for any part of it, so each further device would repeat that
        // work. A `len` of 0 means "to the end", which gives the balancer no size to estimate.
        let is_balanced = id.payload_index().is_none() && len > 0;
        let is_sequential =
            is_balanced && urgency == Urgency::Now && self.sequential_reads.note(id, offset, len);

        // Read-ahead fetches many pieces in one task, so it leaves their decoding to other threads.
        if urgency == Urgency::Now
            && let Some(bytes) = self.read_memory(id, offset, len)
        {
            if is_balanced {
                self.balancer.count_cache_hit(len);
            }
            return Ok(bytes);
        }

        let has_good_copy = is_balanced && self.store.is_good(id);
        let is_local_best = has_good_copy && urgency == Urgency::Now && !self.balancer.is_local_slow();
        let _foreground = self.foreground();
        if is_balanced && !is_local_best && !is_sequential {
            // The box keeps the future of all other reads small.
            let attempt = Box::pin(self.try_fastest(id, offset, len, urgency, has_good_copy));
            if let Some(bytes) = attempt.await? {
                return Ok(bytes);
            }
        }

        // The balancer times this local read too, so that it notices when the device becomes slow or fast.
        let queued = has_good_copy.then(|| self.balancer.enqueue(self.node, len, urgency));
        let busy_before = self.local_reads.busy_time();
        let read = self.read(id, offset, len).await;
        if let Some(queued) = queued {
            let outcome = ReadOutcome::of(read.as_ref().ok());
            queued.finish_local(outcome, self.local_reads.busy_time() - busy_before);
        }
        read
    }

    /// Reads from the page cache, or from the node that the balancer chooses. `None` means that this has not
    /// worked, and leaves the read to [`ChunkReplicator::read`].
    async fn try_fastest(
        &self,
        id: ChunkId,
        offset: u32,
        len: u32,
        urgency: Urgency,
        has_good_copy: bool,
    ) -> Result<Option<Bytes>, BackendError> {
        let patience = self.hedge_after(self.node, len);
        // The local device hangs. The ordinary read then asks another node at once.
        if self.local_reads.is_hanging(patience) {
            return Ok(None);
        }

        if has_good_copy
            && self.store.is_cached(id, offset, len)
            && let Ok(Some(bytes)) = timeout(patience, self.read_cached(id, offset, len)).await
        {
            self.balancer.count_cache_hit(len);
            return Ok(Some(bytes));
        }

        let Some(among) = self.candidates(id, has_good_copy)? else {
            return Ok(None);
        };
        let choice = self.balancer.choose(&among, len, urgency, || self.view.applied());
        // Read-ahead waits in `choose` until some node's queue has capacity. That never happens while the
        // reads in the queues hang, so the wait has a limit.
        let Ok(queued) = timeout(self.options.read_hedge_after, choice).await else {
            return Ok(None);
        };

        if queued.node == self.node {
            let busy_before = self.local_reads.busy_time();
            let read = timeout(patience, self.read_local_exactly(id, offset, len));
            let bytes = read.await.ok().and_then(Result::ok);
            let outcome = ReadOutcome::of(bytes.as_ref());
            queued.finish_local(outcome, self.local_reads.busy_time() - busy_before);
            return Ok(bytes);
        }

        // If the nearest copy is on another node, this node has none, and the ordinary read asks that node
        // first.
        let bytes = if queued.node == among.nearest {
            Some(self.read(id, offset, len).await?)
        } else {
            self.ask_once(queued.node, id, offset, len).await
        };
        queued.finish(ReadOutcome::of(bytes.as_ref()));
        Ok(bytes)
    }

    /// Reads bytes from the page cache on a blocking thread, without waiting behind reads of the device.
    async fn read_cached(&self, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        let store = Arc::clone(&self.store);
        self.cache_reads
            .run(move || store.read_cached(id, offset, len))
            .await?
    }

    /// The nodes among which the balancer may choose. `None` if this node is a replica without a good copy,
    /// because the ordinary read then restores that copy. Also `None` if no replica can be reached.
    fn candidates(&self, id: ChunkId, has_good_copy: bool) -> Result<Option<Candidates>, KvError> {
        let mut others = self.transport.nearest(&self.replicas(id)?);
        let nearest = match others.first() {
            _ if has_good_copy => self.node,
            // This node is no replica, so the nearest one stands in for the local copy.
            Some(&first) if !others.contains(&self.node) => first,
            _ => return Ok(None),
        };
        others.retain(|node| *node != nearest);
        Ok(Some(Candidates { nearest, others }))
    }

    /// Reads from one other node, with a short timeout and without a second try.
    async fn ask_once(&self, node: NodeId, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        let get = self.transport.get(node, id, offset, len);
        let answer = timeout(self.options.balanced_read_timeout, get).await.ok()?;
        let bytes = answer.ok().filter(|bytes| bytes.len() == len as usize)?;
        self.counters.remote_reads.fetch_add(1, Ordering::Relaxed);
        Some(bytes)
    }
}
