//! Gives the POSIX layer access to the cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bramble_backend::{Backend, BackendError, ChunkGuard, ClusterSpace, Propose, ReadSet, SyncWhat};
use bramble_chunk::{ChunkMaintenance, ChunkReplicator, roles};
use bytes::Bytes;
use raftstore::disk::Space;
use raftstore::journal::JournalError;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, MetaStore, NodeId, Op, Reader, Reply, SessionId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::client::leader_client::LeaderClient;
use super::client::wire::WireError;
use super::coalesce::Coalescer;
use super::pacer::WritePacer;
use super::proposer::Proposer;
use super::room::ClusterRoom;
use super::session::{SessionKeeper, SessionState};
use super::view::{ClusterView, space_of, space_with_stand_ins, space_with_witness};

/// A chunk waits for the cleaner for at most this time. Older nodes give the cleaner no room on a full device.
const CLEANER_WAIT_MAX: Duration = Duration::from_secs(60);
/// After this time, the nodes' reports show the garbage of an overwrite.
const GARBAGE_REPORT_DELAY: Duration = Duration::from_secs(4);
const CLEANER_WAIT_STEP: Duration = Duration::from_millis(500);

/// Implements [`Backend`] on Raft, the metadata store and the chunks.
pub struct NodeBackend {
    proposer: Arc<Proposer>,
    session: Arc<SessionKeeper>,
    meta: Arc<MetaStore>,
    chunks: Arc<ChunkReplicator>,
    journal_poison: watch::Receiver<Option<JournalError>>,
    node: NodeId,
    maintenance: Arc<OnceLock<Arc<ChunkMaintenance>>>,
    pacer: WritePacer,
    reads: Coalescer<Result<u64, WireError>>,
    reserve_percent: u8,
}

pub struct NodeBackendParts {
    pub node: NodeId,
    /// Chunk maintenance, once it has started.
    pub maintenance: Arc<OnceLock<Arc<ChunkMaintenance>>>,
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
            node: parts.node,
            maintenance: parts.maintenance,
            pacer: WritePacer::default(),
            reads,
            reserve_percent: parts.reserve_percent,
        }
    }

    /// From now on, no call reports the end of the session. Only a daemon that is about to end may call this.
    pub fn leave_session_to_successor(&self) {
        self.session.leave_to_successor();
    }

    /// The room of the devices, as their nodes have reported it.
    pub fn room(&self) -> Result<ClusterRoom, KvError> {
        let reported = Arc::clone(&self.session.view().borrow());
        let (storing, replicas) = self.storing_nodes()?;
        let device = |node: &NodeId| {
            let (store, stats) = (self.chunks.store(), reported.stats_of(*node)?);
            let space = Space {
                capacity_bytes: stats.capacity_bytes,
                available_bytes: stats.available_bytes,
            };
            let freed_bytes = store.bytes_freed_after(stats.garbage_log_index);
            Some(
                store
                    .options()
                    .room(space, stats.garbage_bytes.saturating_add(freed_bytes)),
            )
        };
        let needed_copies = self.chunks.durable_copies(replicas as usize)?;
        if reported.answering(&storing) < needed_copies
            && !roles::nodes_without_data(&self.meta.reader())?.is_empty()
        {
            return Ok(ClusterRoom::without_cleaner());
        }
        let devices: Vec<_> = storing.iter().map(device).collect();
        Ok(ClusterRoom::new(&devices, needed_copies))
    }

    /// Whether a chunk that the devices have refused should go on waiting for the cleaner.
    fn may_get_room(&self, waited: Duration) -> Result<bool, KvError> {
        let shrunk_at = self
            .maintenance
            .get()
            .and_then(|maintenance| maintenance.shrunk_at());
        let has_new_garbage = shrunk_at.is_some_and(|at| at.elapsed().max(waited) < GARBAGE_REPORT_DELAY);
        let has_garbage = self
            .room()?
            .deciding()
            .is_some_and(|device| device.is_worth_waiting());
        Ok(has_new_garbage || (has_garbage && waited < CLEANER_WAIT_MAX))
    }

    /// The nodes that are homes of new chunks, and the number of homes of a chunk.
    fn storing_nodes(&self) -> Result<(Vec<NodeId>, u32), KvError> {
        let reader = self.meta.reader();
        let without_data = roles::nodes_without_data(&reader)?;
        let nodes = reader
            .nodes()?
            .into_iter()
            .filter(|node| !node.leaving && !node.is_temporary() && !without_data.contains(&node.id));
        let replicas = reader.cluster()?.map_or(1, |cluster| cluster.replicas);
        Ok((nodes.map(|node| node.id).collect(), replicas))
    }

    /// Reports are seconds old, and a program that deletes a file asks at once. So this adds the chunks that have died
    /// since each report. `held` says how many placement groups each node holds.
    fn add_recent_garbage(&self, view: &mut ClusterView, held: &BTreeMap<NodeId, u32>) {
        // The chunks of a stand-in say nothing about those of the homes.
        if !held.is_empty() && !held.contains_key(&self.node) {
            return;
        }
        let groups = |node| held.get(&node).map_or(1, |groups| u64::from(*groups));
        for report in &mut view.nodes {
            if let Some(stats) = &mut report.stats {
                let here = self.chunks.store().bytes_freed_after(stats.garbage_log_index);
                stats.garbage_bytes = stats
                    .garbage_bytes
                    .saturating_add(here * groups(report.node_id) / groups(self.node));
            }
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
        let begun = Instant::now();
        loop {
            match self.chunks.write(&namer, data.clone()).await {
                Err(BackendError::NoSpace) if self.may_get_room(begun.elapsed())? => {
                    tokio::time::sleep(CLEANER_WAIT_STEP).await;
                }
                written => return written,
            }
        }
    }

    async fn end_if_silent(&self, other: SessionId) -> Result<bool, BackendError> {
        Ok(self.session.end_if_silent(other).await?)
    }

    async fn pace(&self, bytes: u64) {
        let rate = || self.room().ok()?.deciding()?.write_bytes_per_s_max();
        self.pacer.admit(bytes, rate).await;
    }

    async fn read_chunk(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        self.chunks
            .read_for_program(id, offset, len, self.caught_up())
            .await
    }

    async fn read_chunk_ahead(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        self.chunks.read_ahead(id, offset, len).await
    }

    fn wants_read_ahead(&self) -> bool {
        self.chunks.wants_read_ahead()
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
        let view = reporting.await.map(|view| ClusterView::clone(&view));
        let mut view = view.map_err(|_| BackendError::stopped("shutting down"))?;
        let mut held = BTreeMap::new();
        for node in self.meta.reader().placement_table()?.into_iter().flatten() {
            *held.entry(node).or_default() += 1;
        }
        self.add_recent_garbage(&mut view, &held);
        let (storing, replicas) = self.storing_nodes()?;
        let homes = replicas as usize;
        let witnesses = Vec::from_iter(roles::nodes_without_data(&self.meta.reader())?);
        if !witnesses.is_empty() && storing.len() <= roles::DATA_NODES_MIN {
            return Ok(space_with_witness(
                &view,
                &storing,
                &witnesses,
                self.reserve_percent,
            ));
        }
        if self.chunks.allows_stand_ins()? && storing.len() > homes {
            let copies = self.chunks.durable_copies(homes)?..=homes;
            return Ok(space_with_stand_ins(
                &view,
                &storing,
                copies,
                self.reserve_percent,
            ));
        }
        Ok(space_of(&view, &held, replicas, self.reserve_percent))
    }
}
