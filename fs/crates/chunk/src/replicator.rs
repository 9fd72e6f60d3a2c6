//! The state with which one node reads, writes and serves the chunks of the whole cluster.
//!
//! A chunk is an immutable piece of file data. The nodes that should store it are its *replicas*. The leader
//! chooses them for each *placement group*, and a chunk's name selects its group. A *payload* is the data of
//! a small write in a Raft log entry. It counts as a chunk that every node should have, usually in its
//! *journal*, the files of that log.
//!
//! This file has [`ChunkReplicator`], and the small steps that its methods share: who should store a chunk,
//! and the reads and writes of this node's own copy. The mechanisms are in other files:
//!
//! - `write.rs` and `replication.rs` make a new chunk durable.
//! - `read.rs` finds a good copy, and `balanced_read.rs` the fastest one.
//! - `serve.rs` answers the requests of other nodes.
//!
//! Two rules protect copies from being dropped too early, and each has state here:
//!
//! - A node that has told another one about its copy keeps it for a while (`promises.rs`).
//! - A writer stores a chunk before it commits the reference to it. So a chunk without references stays until
//!   its writer has committed a *low watermark*: a chunk number below which it adds no first reference
//!   (`low_watermark.rs`).
//!
//! All this state is only in memory. After a restart, the background work compares the store with the
//! metadata, and so finds the missing and the needless copies again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, Ino, NodeId};
use tokio::sync::{Notify, Semaphore, mpsc};

use super::arriving::Arriving;
use super::balancer::Balancer;
use super::handoff::HandoffCopies;
use super::local_reads::LocalReads;
use super::options::ReplicatorOptions;
use super::payload::PayloadSource;
use super::promises::Promises;
use super::sequential_reads::SequentialReads;
use super::silent::SilentNodes;
use super::store::{ChunkCaching, ChunkOrigin, ChunkStore, ChunkStoreError, ReadError};
use super::transport::ChunkTransport;
use super::view::StateView;

/// Bytes for each permit of a semaphore that counts bytes.
const PERMIT_BYTES: usize = 1024;

/// Damaged chunks that can wait for repair. Scrubbing or the next read finds the others again.
const REPAIR_REQUESTS_MAX: usize = 1024;

/// Reads of the page cache that run on blocking threads at a time. They need only a processor, so a few are
/// enough.
const CACHE_READS_MAX: usize = 4;

/// The largest read from memory that the calling thread does itself. It copies and verifies this many bytes
/// in less time than it takes to wake another thread. A larger read would delay its other requests or tasks.
pub(super) const MEMORY_READ_BYTES_MAX: u32 = 64 << 10;

/// Why this node stores a new chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyRole {
    /// It is in the chunk's replica set.
    Replica,
    /// It keeps the chunk for a full, silent or slow replica, until all replicas have it.
    Handoff,
}

/// What a [`ChunkReplicator`] needs from the rest of the node.
#[derive(Clone)]
pub struct ReplicatorParts {
    /// This node.
    pub node: NodeId,
    /// Its chunks.
    pub store: Arc<ChunkStore>,
    /// Its copy of the metadata.
    pub view: Arc<dyn StateView>,
    /// The other nodes.
    pub transport: Arc<dyn ChunkTransport>,
    /// Its journal.
    pub payloads: Arc<dyn PayloadSource>,
}

/// Counters since the node started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReplicatorStats {
    /// Bad or missing copies on this node that were replaced from another node.
    pub repaired_chunks: u64,
    /// The bad ones of these. A missing copy says nothing about the device: the node may have been off.
    pub damage_repairs: u64,
    /// Reads that were answered by another node.
    pub remote_reads: u64,
    /// Copies that were given up because a node was too slow. That node repairs them later.
    pub skipped_copies: u64,
}

/// The running values of [`ReplicatorStats`].
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) repaired_chunks: AtomicU64,
    pub(super) damage_repairs: AtomicU64,
    pub(super) remote_reads: AtomicU64,
    pub(super) skipped_copies: AtomicU64,
}

/// Reads, writes and serves chunks. Each node has one.
pub struct ChunkReplicator {
    pub(super) node: NodeId,
    pub(super) store: Arc<ChunkStore>,
    pub(super) view: Arc<dyn StateView>,
    pub(super) transport: Arc<dyn ChunkTransport>,
    pub(super) payloads: Arc<dyn PayloadSource>,
    pub(super) options: ReplicatorOptions,
    /// Limits the memory of the chunks that applications are writing.
    pub(super) inflight: Arc<Semaphore>,
    /// Limits the memory of copies that finish in the background, after their write or read has returned.
    pub(super) laggards: Arc<Semaphore>,
    pub(super) local_reads: LocalReads,
    /// Reads of the page cache. They have their own limit, so they do not wait behind reads of the device.
    pub(super) cache_reads: LocalReads,
    /// Estimates which node will answer a read first.
    pub(super) balancer: Balancer,
    /// Recognises small reads of neighbouring chunks, which the kernel's read-ahead on one device serves
    /// best.
    pub(super) sequential_reads: SequentialReads,
    /// Locks that let only one task at a time fetch a chunk. The others wait, and then find it on this node.
    fetching: Mutex<HashMap<ChunkId, Weak<tokio::sync::Mutex<()>>>>,
    /// Fetched chunks that are not on the device yet.
    pub(super) arriving: Arriving,
    /// The nodes that have recently failed to store a copy in time.
    pub(super) silent: SilentNodes,
    /// About the longest time that recent chunks have needed for their first copy on another node. A write
    /// compares with it to tell that a replica is late.
    pub(super) copy_time: Mutex<Duration>,
    /// Counts the copies that this node keeps although it is no replica.
    pub(super) handoff: Arc<HandoffCopies>,
    /// The copies that this node has told other nodes about, and must keep for a while.
    pub(super) promises: Promises,
    /// Notified when a chunk without references waits for its writer's low watermark. `low_watermark.rs` then
    /// commits this node's mark. That helps if this node is the writer. Any other writer does the same for
    /// its chunks.
    pub(super) low_watermark_needed: Notify,
    /// This node has written a chunk that only other nodes store. Its background work never meets that chunk,
    /// and so would not notice that the chunk waits for this node's low watermark. With this flag,
    /// `low_watermark.rs` regularly checks whether the mark is behind.
    pub(super) has_unwatched_chunks: AtomicBool,
    /// The number of running reads and writes, to which repair, scrubbing and compaction give way. It counts
    /// the applications' writes and all calls of `read`, also those that copy data in order to gain space.
    foreground: AtomicUsize,
    /// Damaged local copies that reads have found. The repair loop takes the receiver when it starts.
    repair_requests: mpsc::Sender<ChunkId>,
    repair_receiver: Mutex<Option<mpsc::Receiver<ChunkId>>>,
    /// See [`ChunkReplicator::damaged_files`].
    damaged_files: Mutex<BTreeSet<Ino>>,
    pub(super) counters: Arc<Counters>,
}

impl ChunkReplicator {
    #[must_use]
    pub fn new(parts: ReplicatorParts, options: ReplicatorOptions) -> Arc<Self> {
        // At least 2 MiB, whatever the options say. A semaphore must have the permits for a whole chunk.
        let permits = |bytes: usize| Arc::new(Semaphore::new((bytes / PERMIT_BYTES).max(2048)));
        let (repair_requests, repair_receiver) = mpsc::channel(REPAIR_REQUESTS_MAX);
        Arc::new(Self {
            node: parts.node,
            store: parts.store,
            view: parts.view,
            transport: parts.transport,
            payloads: parts.payloads,
            inflight: permits(options.inflight_bytes_max),
            laggards: permits(options.laggard_bytes_max),
            local_reads: LocalReads::new(options.local_reads_max),
            cache_reads: LocalReads::new(CACHE_READS_MAX),
            balancer: Balancer::new(parts.node),
            sequential_reads: SequentialReads::default(),
            fetching: Mutex::default(),
            arriving: Arriving::default(),
            silent: SilentNodes::default(),
            copy_time: Mutex::default(),
            handoff: Arc::default(),
            promises: Promises::new(options.promise_time),
            low_watermark_needed: Notify::new(),
            has_unwatched_chunks: AtomicBool::new(false),
            foreground: AtomicUsize::new(0),
            repair_requests,
            repair_receiver: Mutex::new(Some(repair_receiver)),
            damaged_files: Mutex::default(),
            counters: Arc::default(),
            options,
        })
    }

    #[must_use]
    pub fn store(&self) -> &Arc<ChunkStore> {
        &self.store
    }

    #[must_use]
    pub fn stats(&self) -> ReplicatorStats {
        ReplicatorStats {
            repaired_chunks: self.counters.repaired_chunks.load(Ordering::Relaxed),
            damage_repairs: self.counters.damage_repairs.load(Ordering::Relaxed),
            remote_reads: self.counters.remote_reads.load(Ordering::Relaxed),
            skipped_copies: self.counters.skipped_copies.load(Ordering::Relaxed),
        }
    }

    /// Files with a payload in the log of which no node has a good copy. Only the leader knows them: it
    /// copies payloads into ordinary chunks, so that the log can be deleted, and so finds the unreadable
    /// ones.
    #[must_use]
    pub fn damaged_files(&self) -> Vec<Ino> {
        let files = self.damaged_files.lock();
        files.iter().copied().collect()
    }

    pub(super) fn set_damaged_files(&self, files: BTreeSet<Ino>) {
        *self.damaged_files.lock() = files;
    }

    /// Whether a read or write is running that counts in `foreground`. Background work then waits briefly.
    #[must_use]
    pub(super) fn is_busy(&self) -> bool {
        self.foreground.load(Ordering::Relaxed) > 0
    }

    /// Makes this node count as busy until the result is dropped.
    pub(super) fn foreground(&self) -> Foreground<'_> {
        self.foreground.fetch_add(1, Ordering::Relaxed);
        Foreground(&self.foreground)
    }

    /// The nodes of the chunk's placement group, which should store it. It makes no exception for payloads,
    /// unlike [`ChunkReplicator::is_replica`].
    pub(super) fn replicas(&self, id: ChunkId) -> Result<Vec<NodeId>, KvError> {
        self.view.group_nodes(id.placement_group())
    }

    /// Whether this node should store the chunk. Every node should have every payload.
    pub(super) fn is_replica(&self, id: ChunkId) -> Result<bool, KvError> {
        Ok(id.payload_index().is_some() || self.replicas(id)?.contains(&self.node))
    }

    /// As [`ChunkReplicator::replicas`], for many chunks.
    pub(super) fn group_replicas(&self) -> GroupReplicas<'_> {
        GroupReplicas {
            replicator: self,
            groups: BTreeMap::new(),
        }
    }

    /// Writes this node's copy of a new chunk, as a replica or as a handoff node. `origin` decides how much
    /// space the device must keep free, and `caching` whether the chunk stays in the page cache.
    pub(super) fn store_new(
        &self,
        id: ChunkId,
        data: Bytes,
        role: CopyRole,
        origin: ChunkOrigin,
        caching: ChunkCaching,
    ) -> impl Future<Output = Result<(), ChunkStoreError>> + use<> {
        let store = Arc::clone(&self.store);
        let handoff = Arc::clone(&self.handoff);
        async move {
            store.put_from(origin, caching, id, data).await?;
            if role == CopyRole::Handoff {
                handoff.add();
            }
            Ok(())
        }
    }

    /// Drops this node's copy of a chunk that all its replicas have. Returns false, and keeps the copy, if
    /// this node has recently told another node about it (`promises.rs`).
    pub(super) fn drop_surplus(&self, id: ChunkId) -> bool {
        self.promises.drop_unless_made(id, || {
            // The simulation checks each such event. The field `promise` names the rule that it checks, and
            // is unrelated to `promises`.
            tracing::trace!(promise = "chunk surplus", id.session, id.seq);
            self.store.remove(id);
        })
    }

    /// Queues this node's damaged copy of a chunk for repair. A full queue drops the request, so that no read
    /// waits for repair.
    pub(super) fn request_repair(&self, id: ChunkId) {
        let _ = self.repair_requests.try_send(id);
    }

    /// The queue of damaged chunks, for the repair loop. `None` if it was taken before.
    pub(super) fn take_repair_requests(&self) -> Option<mpsc::Receiver<ChunkId>> {
        self.repair_receiver.lock().take()
    }

    /// Answers a small read on the calling thread, if its bytes are in this node's memory. A `len` of 0,
    /// which means "to the end", is left to the ordinary read, because the size is not known here.
    pub(super) fn read_memory(&self, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        if !(1..=MEMORY_READ_BYTES_MAX).contains(&len) {
            return None;
        }

        if let Some(log_index) = id.payload_index()
            && let Some(payload) = self.payloads.cached_payload(log_index)
        {
            return slice(&payload, offset, len);
        }
        self.store.read_cached(id, offset, len)
    }

    /// Reads this node's chunk store on a blocking thread. `LocalReads::run` returns `None` while the node
    /// shuts down. Here and below, the copy then counts as missing.
    pub(super) async fn read_local(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, ReadError> {
        if !self.store.contains(id) {
            return Err(ReadError::Missing(id));
        }
        let store = Arc::clone(&self.store);
        let read = self.local_reads.run(move || store.read(id, offset, len));
        read.await.unwrap_or(Err(ReadError::Missing(id)))
    }

    /// As [`ChunkReplicator::read_local`], without the kernel's read-ahead.
    pub(super) async fn read_local_exactly(
        &self,
        id: ChunkId,
        offset: u32,
        len: u32,
    ) -> Result<Bytes, ReadError> {
        let store = Arc::clone(&self.store);
        let read = self.local_reads.run(move || store.read_exactly(id, offset, len));
        read.await.unwrap_or(Err(ReadError::Missing(id)))
    }

    /// As [`ChunkReplicator::read_local`], for the whole chunk, and from the device instead of the page
    /// cache.
    pub(super) async fn read_device(&self, id: ChunkId) -> Result<Bytes, ReadError> {
        let store = Arc::clone(&self.store);
        let read = self.local_reads.run(move || store.read_device(id));
        read.await.unwrap_or(Err(ReadError::Missing(id)))
    }

    /// Reads a range of a payload from this node's journal. `None` if the journal lacks it, or cannot read
    /// it.
    pub(super) async fn read_journal(&self, log_index: u64, offset: u32, len: u32) -> Option<Bytes> {
        let payloads = Arc::clone(&self.payloads);
        match self.local_reads.run(move || payloads.payload(log_index)).await? {
            Ok(payload) => slice(&payload?, offset, len),
            Err(error) => {
                tracing::warn!(log_index, %error, "cannot read a payload from this node's journal");
                None
            }
        }
    }

    /// The lock that a task holds while it fetches this chunk.
    pub(super) fn fetch_lock(&self, id: ChunkId) -> Arc<tokio::sync::Mutex<()>> {
        let mut fetching = self.fetching.lock();
        if let Some(lock) = fetching.get(&id).and_then(Weak::upgrade) {
            return lock;
        }

        // Forget the locks that no task uses any more.
        fetching.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::default();
        fetching.insert(id, Arc::downgrade(&lock));
        lock
    }
}

/// Remembers the replicas of each placement group, so that a pass over many chunks reads the metadata once
/// for each group, not for each chunk.
pub(super) struct GroupReplicas<'a> {
    replicator: &'a ChunkReplicator,
    groups: BTreeMap<u32, Vec<NodeId>>,
}

impl GroupReplicas<'_> {
    /// As [`ChunkReplicator::replicas`].
    pub(super) fn of(&mut self, id: ChunkId) -> Result<&[NodeId], KvError> {
        Ok(match self.groups.entry(id.placement_group()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(self.replicator.replicas(id)?),
        })
    }

    /// As [`ChunkReplicator::is_replica`].
    pub(super) fn is_here(&mut self, id: ChunkId) -> Result<bool, KvError> {
        let node = self.replicator.node;
        Ok(id.payload_index().is_some() || self.of(id)?.contains(&node))
    }
}

/// Counts a read or write as running until it is dropped.
pub(super) struct Foreground<'a>(&'a AtomicUsize);

impl Drop for Foreground<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Permits for `len` bytes.
pub(super) fn permits_for(len: usize) -> u32 {
    len.div_ceil(PERMIT_BYTES).max(1) as u32
}

/// Returns bytes `offset..offset + len`, or all from `offset` on if `len` is 0. `None` if `bytes` is too
/// short.
pub(super) fn slice(bytes: &Bytes, offset: u32, len: u32) -> Option<Bytes> {
    let start = offset as usize;
    let end = if len == 0 {
        bytes.len()
    } else {
        start.checked_add(len as usize)?
    };
    (start <= end && end <= bytes.len()).then(|| bytes.slice(start..end))
}
