//! A cluster in one process, for tests: the real state machine in memory and chunks in a hash table, but no
//! Raft, network or device. Each backend is one node. All nodes share one copy of the metadata, and each
//! change is applied before its call returns, so nothing is ever stale or uncommitted.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use async_trait::async_trait;
use bramble_backend::{Backend, BackendError, ChunkGuard, ClusterSpace, Propose, ReadSet, SyncWhat};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raftstore::clock::{Clock, SystemClock};
use raftstore::kv::KvError;
use raftstore::meta::testing::LocalMeta;
use raftstore::meta::{
    ChunkId, FEATURE_LEVEL, MetaError, MetaStore, NodeId, Observer, Op, Proposal, Reader, Reply, SessionId,
};
use tokio::sync::watch;

use super::{PosixLimits, Vfs};

/// After this many stored chunks, payloads that nothing refers to are dropped. A *payload* is the data of a
/// small write, which travels with its change and is stored like a chunk.
const CLEANUP_CHUNKS: usize = 1024;

/// What all nodes of a local cluster share.
pub struct LocalCluster {
    meta: LocalMeta,
    chunks: Mutex<LocalChunks>,
    clock: Arc<dyn Clock>,
    space: Mutex<ClusterSpace>,
    /// While this is false, refreshes and changes wait.
    quorum: watch::Sender<bool>,
    /// While this is false, writes of chunks and counts of the space wait.
    chunks_flow: watch::Sender<bool>,
    is_full: AtomicBool,
    /// How many nodes were added.
    nodes: AtomicU64,
}

#[derive(Default)]
struct LocalChunks {
    bytes: HashMap<ChunkId, Bytes>,
    since_cleanup: usize,
    stored_bytes: u64,
    reads: u64,
}

impl LocalCluster {
    /// An empty filesystem with this capacity.
    pub fn new(capacity_bytes: u64) -> Result<Arc<Self>, KvError> {
        Self::at_level(capacity_bytes, FEATURE_LEVEL)
    }

    /// As [`LocalCluster::new`], with the feature level of an older release, as in the middle of an update.
    pub fn at_level(capacity_bytes: u64, level: u32) -> Result<Arc<Self>, KvError> {
        Ok(Arc::new(Self {
            meta: LocalMeta::at_level(level)?,
            chunks: Mutex::default(),
            clock: Arc::new(SystemClock),
            space: Mutex::new(ClusterSpace::of_device(capacity_bytes, capacity_bytes)),
            quorum: watch::Sender::new(true),
            chunks_flow: watch::Sender::new(true),
            is_full: AtomicBool::new(false),
            nodes: AtomicU64::new(0),
        }))
    }

    /// Adds a node with its own session.
    pub fn node(self: &Arc<Self>) -> Result<Arc<LocalBackend>, KvError> {
        let count = self.nodes.fetch_add(1, Ordering::Relaxed);
        let add = Op::AddNode {
            name: format!("node{count}"),
            listen: format!("127.0.0.1:{count}"),
            token_hash: None,
        };
        let node = match self.meta.system(add)?.1 {
            Ok(Reply::Node(node)) => node.id,
            other => return Err(KvError::Io(format!("{other:?}"))),
        };
        let session = self.open_session(node)?;
        Ok(Arc::new(LocalBackend {
            cluster: self.clone(),
            node,
            session: AtomicU64::new(session.0),
            seq: Mutex::new(0),
            chunk_seq: AtomicU64::new(1),
            failure: Mutex::default(),
        }))
    }

    fn open_session(&self, node: NodeId) -> Result<SessionId, KvError> {
        match self.meta.system(Op::OpenSession { node })?.1 {
            Ok(Reply::Session(session)) => Ok(session),
            other => Err(KvError::Io(format!("{other:?}"))),
        }
    }

    /// Adds a node, and returns its filesystem.
    pub fn vfs(self: &Arc<Self>, limits: PosixLimits) -> Result<Arc<Vfs>, KvError> {
        let vfs = Vfs::new(self.node()?, self.clock.clone(), limits, Arc::default());
        self.meta.store().observe(vfs.clone() as Arc<dyn Observer>);
        Ok(vfs)
    }

    #[must_use]
    pub fn store(&self) -> Arc<MetaStore> {
        self.meta.store()
    }

    #[must_use]
    pub fn reader(&self) -> Reader {
        self.meta.reader()
    }

    /// Removes or restores the quorum. Without it, refreshes, changes and writes of chunks wait.
    pub fn set_quorum(&self, there: bool) {
        self.quorum.send_replace(there);
    }

    /// Lets chunks be written and counted, or makes both wait as on a busy device.
    pub fn set_chunks_flow(&self, flow: bool) {
        self.chunks_flow.send_replace(flow);
    }

    /// Makes the devices refuse chunks. statfs does not show it, as in the first seconds on a real cluster.
    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Sets what statfs reports.
    pub fn set_space(&self, space: ClusterSpace) {
        *self.space.lock() = space;
    }

    /// Proposes as the leader does, for example to free inodes or to expire sessions.
    pub fn system(&self, op: Op) -> Result<Reply, BackendError> {
        Ok(self.meta.system(op)?.1?)
    }

    /// Bytes stored so far, in chunks and payloads.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.chunks().stored_bytes
    }

    /// Reads of chunks and payloads so far.
    #[must_use]
    pub fn chunk_reads(&self) -> u64 {
        self.chunks().reads
    }

    /// Number of stored chunks and payloads.
    #[must_use]
    pub fn chunk_count(&self) -> usize {
        self.chunks().bytes.len()
    }

    fn chunks(&self) -> MutexGuard<'_, LocalChunks> {
        self.chunks.lock()
    }

    async fn wait_for_quorum(&self) {
        // The sender lives as long as `self`, so this cannot fail.
        let _ = self.quorum.subscribe().wait_for(|there| *there).await;
    }

    fn store_chunk(&self, id: ChunkId, data: Bytes) {
        let mut chunks = self.chunks();
        chunks.stored_bytes += data.len() as u64;
        chunks.bytes.insert(id, data);
        chunks.since_cleanup += 1;
    }

    /// Drops payloads that nothing refers to. Other chunks stay: an op that refers to them may follow.
    fn drop_unused_chunks(&self) -> Result<(), KvError> {
        let mut chunks = self.chunks();
        if chunks.since_cleanup < CLEANUP_CHUNKS {
            return Ok(());
        }
        chunks.since_cleanup = 0;
        let reader = self.meta.reader();
        let mut dead = Vec::new();
        for id in chunks.bytes.keys() {
            if id.payload_index().is_some() && !reader.chunk_is_live(*id)? {
                dead.push(*id);
            }
        }
        for id in dead {
            chunks.bytes.remove(&id);
        }
        Ok(())
    }
}

/// One node of a [`LocalCluster`].
pub struct LocalBackend {
    cluster: Arc<LocalCluster>,
    node: NodeId,
    session: AtomicU64,
    /// The number of the session's last proposal.
    seq: Mutex<u64>,
    chunk_seq: AtomicU64,
    /// Why the node can no longer commit changes or store bytes.
    failure: Mutex<Option<BackendError>>,
}

impl LocalBackend {
    /// Makes each change and each write of a chunk fail with this error. `None` ends that.
    pub fn set_failure(&self, failure: Option<BackendError>) {
        *self.failure.lock() = failure;
    }

    fn check_device(&self) -> Result<(), BackendError> {
        self.failure.lock().clone().map_or(Ok(()), Err)
    }

    /// Applies an op at once. If `only` is given, fails unless that is still the node's session.
    fn propose(&self, only: Option<SessionId>, op: Op, payload: Bytes) -> Result<Reply, BackendError> {
        self.check_device()?;
        // Locked until the proposal is applied, so that proposals arrive in the order of their numbers.
        let mut seq = self.seq.lock();
        let session = self.session();
        if let Some(gone) = only.filter(|only| *only != session) {
            return Err(BackendError::Meta(MetaError::SessionExpired(gone)));
        }

        *seq += 1;
        let proposal = Proposal {
            session,
            seq: *seq,
            ack_low_watermark: *seq,
            chunk_low_watermark: 0,
            time: self.cluster.clock.wall(),
            op,
            payload: payload.clone(),
        };
        let (log_index, answer) = self.cluster.meta.propose(proposal)?;

        if !payload.is_empty() {
            self.cluster.store_chunk(ChunkId::payload(log_index), payload);
            self.cluster.drop_unused_chunks()?;
        }
        Ok(answer?)
    }

    /// Opens a new session if the node still has the lost one.
    fn replace_session(&self, lost: SessionId) -> Result<(), KvError> {
        let mut seq = self.seq.lock();
        if self.session() == lost {
            let session = self.cluster.open_session(self.node)?;
            self.session.store(session.0, Ordering::Relaxed);
            *seq = 0;
        }
        Ok(())
    }
}

#[async_trait]
impl Propose for LocalBackend {
    async fn submit(&self, op: Op, payload: Bytes) -> Result<Reply, BackendError> {
        loop {
            self.cluster.wait_for_quorum().await;
            match self.propose(None, op.clone(), payload.clone()) {
                Err(BackendError::Meta(MetaError::SessionExpired(lost))) => self.replace_session(lost)?,
                answer => return answer,
            }
        }
    }
}

#[async_trait]
impl Backend for LocalBackend {
    async fn refresh(&self, _read_set: ReadSet<'_>) -> Result<(), BackendError> {
        self.cluster.wait_for_quorum().await;
        Ok(())
    }

    fn reader(&self) -> Reader {
        self.cluster.meta.reader()
    }

    fn session(&self) -> SessionId {
        SessionId(self.session.load(Ordering::Relaxed))
    }

    async fn submit_within(
        &self,
        session: Option<SessionId>,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, BackendError> {
        let Some(session) = session else {
            return self.submit(op, payload).await;
        };
        self.cluster.wait_for_quorum().await;
        let answer = self.propose(Some(session), op, payload);
        if let Err(BackendError::Meta(MetaError::SessionExpired(lost))) = &answer {
            self.replace_session(*lost)?;
        }
        answer
    }

    async fn write_chunk(&self, data: Bytes) -> Result<ChunkGuard, BackendError> {
        self.cluster.wait_for_quorum().await;
        let _ = self.cluster.chunks_flow.subscribe().wait_for(|flow| *flow).await;
        self.check_device()?;
        if self.cluster.is_full.load(Ordering::Relaxed) {
            return Err(BackendError::NoSpace);
        }
        let id = ChunkId {
            session: self.session().0,
            seq: self.chunk_seq.fetch_add(1, Ordering::Relaxed),
        };
        self.cluster.store_chunk(id, data);
        Ok(ChunkGuard::new(id, Box::new(|| {})))
    }

    async fn read_chunk(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        let mut chunks = self.cluster.chunks();
        chunks.reads += 1;
        let bytes = chunks.bytes.get(&id).ok_or(BackendError::ChunkGone(id))?;
        let range = offset as usize..offset as usize + len as usize;
        if range.end > bytes.len() {
            return Err(BackendError::ChunkLost(id));
        }
        Ok(bytes.slice(range))
    }

    fn wants_read_ahead(&self) -> bool {
        true
    }

    async fn sync(&self, _what: SyncWhat) -> Result<(), BackendError> {
        Ok(())
    }

    async fn space(&self) -> Result<ClusterSpace, BackendError> {
        Ok(*self.cluster.space.lock())
    }

    async fn count_space(&self) {
        let _ = self.cluster.chunks_flow.subscribe().wait_for(|flow| *flow).await;
    }
}
