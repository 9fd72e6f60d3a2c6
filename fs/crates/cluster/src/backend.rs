//! Gives the POSIX layer access to the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bramble_backend::{Backend, BackendError, ChunkGuard, ClusterSpace, Propose, ReadSet, SyncWhat};
use bramble_chunk::ChunkReplicator;
use bytes::Bytes;
use raftstore::journal::JournalError;
use raftstore::meta::{ChunkId, MetaStore, Op, Reader, Reply, SessionId};
use tokio::sync::watch;

use super::client::leader_client::LeaderClient;
use super::client::wire::WireError;
use super::coalesce::Coalescer;
use super::proposer::Proposer;
use super::session::{SessionKeeper, SessionState};
use super::view::{space_of, space_with_stand_ins};

/// Implements [`Backend`] on Raft, the metadata store and the chunks.
pub struct NodeBackend {
    proposer: Arc<Proposer>,
    session: Arc<SessionKeeper>,
    meta: Arc<MetaStore>,
    chunks: Arc<ChunkReplicator>,
    journal_poison: watch::Receiver<Option<JournalError>>,
    reads: Coalescer<Result<u64, WireError>>,
    reserve_percent: u8,
}

pub struct NodeBackendParts {
    pub leader: Arc<LeaderClient>,
    pub proposer: Arc<Proposer>,
    pub session: Arc<SessionKeeper>,
    pub meta: Arc<MetaStore>,
    pub chunks: Arc<ChunkReplicator>,
    pub journal_poison: watch::Receiver<Option<JournalError>>,
    pub reserve_percent: u8,
}

impl NodeBackend {
    #[must_use]
    pub fn new(parts: NodeBackendParts) -> Self {
        let leader = parts.leader;
        let reads = Coalescer::spawn(move || {
            let leader = Arc::clone(&leader);
            async move { until_answered(&leader).await }
        });
        Self {
            proposer: parts.proposer,
            session: parts.session,
            meta: parts.meta,
            chunks: parts.chunks,
            journal_poison: parts.journal_poison,
            reads,
            reserve_percent: parts.reserve_percent,
        }
    }

    async fn caught_up(&self) -> Result<(), BackendError> {
        let index = self.reads.ask().await;
        let index = index.unwrap_or_else(|| Err(WireError::Stopped("the daemon is shutting down".into())));
        self.proposer
            .wait_applied(index.map_err(BackendError::stopped)?)
            .await
    }
}

/// Asks until a leader answers. A repeated question is still newer than all calls that wait for its answer.
async fn until_answered(leader: &LeaderClient) -> Result<u64, WireError> {
    loop {
        match leader.read_index().await {
            Err(error @ (WireError::Stopped(_) | WireError::Removed)) => return Err(error),
            Err(error) => {
                tracing::debug!(%error, "retrying a read index request");
                leader.pause().await;
            }
            index => return index,
        }
    }
}

#[async_trait]
impl Propose for NodeBackend {
    async fn submit(&self, op: Op, payload: Bytes) -> Result<Reply, BackendError> {
        self.proposer.submit(None, op, payload).await
    }
}

#[async_trait]
impl Backend for NodeBackend {
    async fn refresh(&self, _read_set: ReadSet<'_>) -> Result<(), BackendError> {
        self.caught_up().await
    }

    fn reader(&self) -> Reader {
        self.meta.reader()
    }

    fn session(&self) -> SessionId {
        match *self.session.state().borrow() {
            SessionState::Open(session) => session,
            _ => self.session.numbers().session(),
        }
    }

    async fn submit_within(
        &self,
        session: Option<SessionId>,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, BackendError> {
        self.proposer.submit(session, op, payload).await
    }

    async fn write_chunk(&self, data: Bytes) -> Result<ChunkGuard, BackendError> {
        self.session.open_session().await.map_err(BackendError::stopped)?;
        let namer = self.session.numbers().namer();
        self.chunks.write(&namer, data).await
    }

    async fn read_chunk(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        self.chunks.read(id, offset, len).await
    }

    async fn sync(&self, _what: SyncWhat) -> Result<(), BackendError> {
        // Every answered change is committed already. But a node whose journal has failed must not confirm
        // anything.
        if let Some(error) = self.journal_poison.borrow().as_ref() {
            return Err(BackendError::stopped(error.clone()));
        }
        // If only the chunk store has failed, a majority of the other nodes has the data that was written
        // since.
        Ok(())
    }

    async fn space(&self) -> Result<ClusterSpace, BackendError> {
        // A node that has just started knows no device yet. That does not mean that the cluster is full.
        let mut views = self.session.view();
        let reporting = views.wait_for(|view| view.nodes.iter().any(|node| node.stats.is_some()));
        let view = reporting.await.map(|view| Arc::clone(&view));
        let view = view.map_err(|_| BackendError::stopped("shutting down"))?;
        let reader = self.meta.reader();
        let replicas = reader.cluster()?.map_or(1, |cluster| cluster.replicas);
        let (mut storing, homes) = (reader.nodes()?, replicas as usize);
        storing.retain(|node| !node.leaving && !node.is_temporary());
        let needed = self.chunks.durable_copies(homes)?;
        if self.chunks.allows_stand_ins()? && storing.len() > homes {
            let storing: Vec<_> = storing.iter().map(|node| node.id).collect();
            return Ok(space_with_stand_ins(
                &view,
                &storing,
                needed..=homes,
                self.reserve_percent,
            ));
        }
        let mut held = BTreeMap::new();
        for node in reader.placement_table()?.into_iter().flatten() {
            *held.entry(node).or_default() += 1;
        }
        Ok(space_of(&view, &held, replicas, self.reserve_percent))
    }
}
