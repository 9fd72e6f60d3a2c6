//! The cluster as the filesystem sees it: [`NodeBackend`] implements the trait [`Backend`].
//!
//! This backend holds no change back. The crate `write-behind` wraps it, and keeps changes in memory for the
//! files that this node has leased. Here, each kind of call goes its own way:
//!
//! - A change goes to the [`Proposer`], which returns once the change is committed and this node has applied
//!   it. So `sync` has nothing left to write. The proposer repeats a change after a lost answer with the same
//!   sequence number, and the state machine applies it only once.
//! - A read uses this node's copy of the metadata. Before it, `refresh` asks the leader for Raft's read
//!   index, and waits until this node has applied the log that far. The leader names that index only after a
//!   majority has confirmed that it still leads, and it covers every change that was answered before. That
//!   makes the read linearizable.
//! - File data goes to the [`ChunkReplicator`], which stores it on several nodes as immutable chunks.
//!
//! The rest of the file is about free space. Each node reports its device with its *keep-alives*, the message
//! to the leader that renews its session each second. The leader passes the reports on, so they are seconds
//! old. [`NodeBackend::space_model`] corrects them by what this node has seen since. Overwritten data stays
//! on the devices as *garbage* until the *cleaner* frees it. So writers slow down when they would outrun the
//! cleaner, and a chunk that the devices refuse waits for the cleaner before it fails with ENOSPC.
//!
//! The corrected figures are only estimates, and steer `df` and the admission and rate of writes. Each store
//! checks its device's real free space before it takes a chunk, and a part of each device is held in reserve
//! for the writes that were accepted on a wrong estimate.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bramble_backend::{Backend, BackendError, ChunkGuard, ClusterSpace, Propose, ReadSet, SyncWhat};
use bramble_base::timing::{EARLY_KEEP_ALIVE_INTERVAL, OVERDUE_AFTER, RECONNECT_TIME, SESSION_TIMEOUT};
use bramble_chunk::store::DeviceFreeSpace;
use bramble_chunk::{ChunkMaintenance, ChunkReplicator, roles};
use bramble_proto::NodeStats;
use bytes::Bytes;
use raftstore::blocking;
use raftstore::compression::StoredSize;
use raftstore::disk::Space;
use raftstore::journal::JournalError;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, Ino, MetaStore, Op, Reader, Reply, SessionId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::ClusterParts;
use super::client::leader_client::LeaderClient;
use super::client::wire::WireError;
use super::coalesce::Coalescer;
use super::open_record::OpenRecord;
use super::proposer::Proposer;
use super::session::{SessionKeeper, SessionState};
use super::space::SpaceModel;
use super::write_limiter::WriteRateLimiter;

/// A chunk that the devices refuse waits at most this long for the cleaner to free space.
const CLEANER_WAIT_MAX: Duration = Duration::from_mins(1);
/// After this time, the nodes' reports show the garbage of an overwrite.
const GARBAGE_REPORT_DELAY: Duration = Duration::from_secs(4);
/// Time between two attempts to store a refused chunk.
const CLEANER_WAIT_STEP: Duration = Duration::from_millis(500);

/// Implements [`Backend`] on Raft, the metadata store and the chunks.
pub struct NodeBackend {
    proposer: Arc<Proposer>,
    session: Arc<SessionKeeper>,
    meta: Arc<MetaStore>,
    chunks: Arc<ChunkReplicator>,
    /// The error with which this node's journal has failed, if it has.
    journal_poison: watch::Receiver<Option<JournalError>>,
    cluster: ClusterParts,
    /// Which files applications here have recently locked or opened for writing.
    opens: Arc<OpenRecord>,
    maintenance: Arc<OnceLock<Arc<ChunkMaintenance>>>,
    /// Limits all writes.
    write_limiter: WriteRateLimiter,
    /// Also limits the writes that replace bytes. Only these make garbage, so their limit can be lower.
    overwrite_limiter: WriteRateLimiter,
    /// Lets concurrent reads share one request for the read index. A read only joins a request that is sent
    /// after the read began, because an earlier one could miss a change.
    reads: Coalescer<Result<u64, WireError>>,
}

/// The arguments of [`NodeBackend::new`].
pub struct NodeBackendParts {
    pub cluster: ClusterParts,
    pub opens: Arc<OpenRecord>,
    /// The background work on chunks, such as repairs and the count of garbage, once it has started.
    pub maintenance: Arc<OnceLock<Arc<ChunkMaintenance>>>,
    pub leader: Arc<LeaderClient>,
    pub proposer: Arc<Proposer>,
    pub session: Arc<SessionKeeper>,
    pub meta: Arc<MetaStore>,
    pub chunks: Arc<ChunkReplicator>,
    pub journal_poison: watch::Receiver<Option<JournalError>>,
}

impl NodeBackend {
    #[must_use]
    pub fn new(parts: NodeBackendParts) -> Self {
        let leader = parts.leader;
        let reads = Coalescer::spawn(move || {
            let leader = Arc::clone(&leader);
            async move { read_index_with_retries(&leader).await }
        });

        Self {
            proposer: parts.proposer,
            session: parts.session,
            meta: parts.meta,
            chunks: parts.chunks,
            journal_poison: parts.journal_poison,
            cluster: parts.cluster,
            opens: parts.opens,
            maintenance: parts.maintenance,
            write_limiter: WriteRateLimiter::default(),
            overwrite_limiter: WriteRateLimiter::default(),
            reads,
        }
    }

    /// Called before the session moves to another node id, as when the device has failed and the machine goes
    /// on from memory. To this daemon, the move looks like the end of the session. From now on, no call
    /// reports the end of the session, and the next daemon finds out whether it goes on. Only a daemon that
    /// is about to end may call this.
    pub fn leave_session_to_successor(&self) {
        self.session.leave_to_successor();
    }

    /// The free space of all devices: their last reports, corrected by an estimate of what has happened
    /// since.
    ///
    /// The reports are seconds old, but an application that writes or deletes a file asks at once. This node
    /// knows which chunks have arrived in its own store since a report, and which have lost their last
    /// reference. It assumes the same for each other device, in proportion to the number of placement groups
    /// that the two nodes store. A placement group is a fixed fraction of all chunks, which the same nodes
    /// keep.
    pub fn space_model(&self) -> Result<SpaceModel, KvError> {
        let reader = self.meta.reader();
        let store = self.chunks.store();
        let reported = Arc::clone(&self.session.view().borrow());

        // If no chunk has arrived or died lately, there is nothing to scale, and the table need not be read.
        let table = if store.bytes_freed_after(0) > 0 || store.stored_within(SESSION_TIMEOUT).0 > 0 {
            reader.placement_table()?
        } else {
            Vec::new()
        };
        let groups = |node| table.iter().filter(|replicas| replicas.contains(&node)).count() as u64;

        let is_estimated = Cell::new(self.has_new_garbage());
        let own_stats = reported
            .report_of(self.cluster.id)
            .and_then(|report| report.stats);
        let own_expiring_bytes = store.expiring_bytes();
        let device = |node| {
            reported.device_of(node, |stats| {
                // Converts bytes on this node's device to bytes on that of `node`. If this node stores no
                // group, it sees no chunks arrive or die, and corrects nothing.
                let share = |bytes: u64| {
                    (bytes * groups(node))
                        .checked_div(groups(self.cluster.id))
                        .unwrap_or(0)
                };

                let age = reported.age_of(node, self.cluster.clock.monotonic());
                let StoredSize(new_bytes) = store.stored_within(age.unwrap_or_default());
                // A faster device may have reported some of these chunks already, so they can count twice.
                is_estimated.set(is_estimated.get() || new_bytes > 0);
                let freed_bytes = store.bytes_freed_after(stats.garbage_log_index);

                let space = Space {
                    capacity_bytes: stats.capacity_bytes,
                    available_bytes: stats.available_bytes.saturating_sub(share(new_bytes)),
                };
                store.options().free_space_beside_snapshots(
                    space,
                    stats.garbage_bytes.saturating_add(share(freed_bytes)),
                    expiring_bytes_on(stats, own_stats.as_ref(), own_expiring_bytes),
                    stats.is_shared,
                )
            })
        };

        // Nodes that are being removed do not count, nor do temporary ones, whose stores are in memory.
        let witnesses = roles::nodes_without_data(&reader)?;
        let staying = reader
            .nodes()?
            .into_iter()
            .filter(|node| !node.leaving && !node.is_temporary());
        let (without_data, replicas) = staying
            .map(|node| (node.id, device(node.id)))
            .partition(|(node, _)| witnesses.contains(node));

        let copies_max = reader.cluster()?.map_or(1, |cluster| cluster.replicas as usize);
        Ok(SpaceModel {
            replicas,
            without_data,
            copies: self.chunks.durable_copies(copies_max)?..=copies_max,
            is_estimated: is_estimated.get(),
        })
    }

    /// Whether a chunk has lost some of its bytes so recently that the reports cannot show that yet.
    fn has_new_garbage(&self) -> bool {
        let maintenance = self.maintenance.get();
        let shrunk_at = maintenance.and_then(|maintenance| maintenance.shrunk_at());
        shrunk_at.is_some_and(|at| at.elapsed() < GARBAGE_REPORT_DELAY)
    }

    /// Whether applications have just freed bytes that the reports still count as used: parts of chunks,
    /// whole chunks, or orphans (deleted files that the leader has not freed yet).
    fn has_unreported_garbage(&self) -> Result<bool, KvError> {
        Ok(self.has_new_garbage()
            || self.chunks.store().bytes_freed_after(0) > 0
            || !blocking::in_place(|| self.meta.reader().orphans(0, 1))?.is_empty())
    }

    /// Whether a chunk that the devices have refused should go on waiting for the cleaner.
    fn may_get_space(&self, waited: Duration) -> Result<bool, KvError> {
        if waited < GARBAGE_REPORT_DELAY && self.has_unreported_garbage()? {
            return Ok(true);
        }

        let bottleneck = self.space_model()?.bottleneck();
        Ok(waited < CLEANER_WAIT_MAX && bottleneck.is_some_and(|device| device.is_worth_waiting()))
    }

    /// Whether the leader may be waiting for the answer of a silent node. It stops waiting once it has
    /// *suspended* the session of that node, after about 6 seconds of silence.
    fn has_overdue_session(&self) -> Result<bool, KvError> {
        let reader = self.meta.reader();
        let reported = Arc::clone(&self.session.view().borrow());
        for session in reader.sessions()? {
            let age = reported.age_of(session.node, self.cluster.clock.monotonic());
            if age.is_none_or(|age| age >= OVERDUE_AFTER) && reader.suspension(session.id)?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Waits until this node has applied every change that was committed before this call.
    async fn caught_up(&self) -> Result<(), BackendError> {
        let index = self.reads.ask().await;
        let index = index.unwrap_or_else(|| Err(WireError::Stopped("the daemon is shutting down".into())));
        self.proposer
            .wait_applied(index.map_err(BackendError::stopped)?)
            .await
    }
}

/// The bytes that only expiring snapshots (those that are removed automatically) hold on the device that has
/// sent `stats`. `df` offers them as free, because those snapshots are removed when a write needs their
/// space.
///
/// The deletion of a file raises this figure, and the application asks before the next report. So if this
/// node stores more than half as much data as the other, it scales its own present count to the other's data.
/// Otherwise it uses the reported figure.
fn expiring_bytes_on(stats: &NodeStats, own_stats: Option<&NodeStats>, own_expiring_bytes: u64) -> u64 {
    let data_bytes_of = |stats: &NodeStats| stats.pack_bytes.unwrap_or(0).saturating_sub(stats.garbage_bytes);
    let data_bytes = data_bytes_of(stats);
    let own_data_bytes = own_stats.map_or(0, data_bytes_of);
    if own_data_bytes <= data_bytes / 2 {
        return stats.expiring_bytes;
    }

    let bytes = u128::from(own_expiring_bytes) * u128::from(data_bytes) / u128::from(own_data_bytes);
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Asks for the read index until a leader answers. A retry is sent after all waiting reads began, like the
/// first attempt, so its answer is valid for them.
async fn read_index_with_retries(leader: &LeaderClient) -> Result<u64, WireError> {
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
            // While no session is open, this is the last one.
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
            // Each attempt gives the chunk a new name. No file refers to the copies that a refused attempt
            // has left, so the nodes drop them later.
            match self.chunks.write(&namer, data.clone()).await {
                Err(BackendError::NoSpace) if self.may_get_space(begun.elapsed())? => {
                    tokio::time::sleep(CLEANER_WAIT_STEP).await;
                }
                written => return written,
            }
        }
    }

    async fn end_if_silent(&self, other: SessionId) -> Result<bool, BackendError> {
        Ok(self.session.end_if_silent(other).await?)
    }

    async fn allow_for_reaping(&self, time: Duration) {
        // The leader frees removed files only after each node has said that it does not use them. A node that
        // is just falling silent holds that up until its session is suspended. So `time` starts again while
        // there is such a node, but only for as long as the suspension can take.
        let mut end = Instant::now() + time;
        let latest = end + SESSION_TIMEOUT + RECONNECT_TIME;
        while Instant::now() < end {
            tokio::time::sleep_until(end.min(Instant::now() + EARLY_KEEP_ALIVE_INTERVAL)).await;
            if self.has_overdue_session().unwrap_or(false) {
                end = latest.min(Instant::now() + time);
            }
        }
    }

    async fn count_space(&self) {
        if let Some(maintenance) = self.maintenance.get() {
            maintenance.hurry_survey();
            maintenance.count_now().await;
        }
    }

    async fn announce_open(&self, ino: Ino, writes: bool) {
        self.opens.announce(ino, writes, &self.cluster).await;
    }

    fn note_conflicting_use(&self, ino: Ino) {
        self.opens.note(ino);
    }

    async fn limit_write_rate(&self, bytes: u64, overwrites: bool) {
        // The device's limit counts stored bytes, which may be compressed. The limiter counts the bytes that
        // applications write, so the limit is converted.
        let rate = |on_device: fn(&DeviceFreeSpace) -> Option<u64>| {
            let space = StoredSize(on_device(&self.space_model().ok()?.bottleneck()?)?);
            Some(self.chunks.store().expected_to_fill(space).0)
        };

        let write = self
            .write_limiter
            .admit(bytes, || rate(DeviceFreeSpace::write_bytes_per_s_max));
        if overwrites {
            let rate = || rate(DeviceFreeSpace::overwrite_bytes_per_s_max);
            tokio::join!(write, self.overwrite_limiter.admit(bytes, rate));
        } else {
            write.await;
        }
    }

    async fn read_chunk(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        // The other nodes may have dropped the chunk because of an entry that this node has not applied. So
        // if no node has it, the read awaits `caught_up` before it decides whether the chunk is lost.
        self.chunks
            .read_for_application(id, offset, len, self.caught_up())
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

        // A failed chunk store is no reason for an error: other nodes have taken the data that was written
        // since.
        Ok(())
    }

    async fn space(&self) -> Result<ClusterSpace, BackendError> {
        // A node that has just started knows no device yet. That does not mean that the cluster is full.
        let mut views = self.session.view();
        let reporting = views.wait_for(|view| view.nodes.iter().any(|node| node.stats.is_some()));
        drop(
            reporting
                .await
                .map_err(|_| BackendError::stopped("shutting down"))?,
        );

        Ok(self.space_model()?.space())
    }
}
