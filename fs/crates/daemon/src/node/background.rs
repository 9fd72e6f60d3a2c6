//! Starts a node's background tasks.

use std::sync::Arc;
use std::time::Duration;

use bramble_backend::Propose;
use bramble_base::task::SpawnBoxed as _;
use bramble_chunk::store::ChunkOrigin;
use bramble_chunk::{Cleaner, Merger, MergerOptions};
use bramble_cluster::backend::NodeBackend;
use bramble_cluster::checksums::ChecksumParts;
use bramble_cluster::former_members::FormerMembers;
use bramble_cluster::leader::reaper::Reaper;
use bramble_cluster::leader::reconcile::Reconciler;
use bramble_cluster::leader::sessions::SessionWatch;
use bramble_cluster::lease_client::{LeaseClient, LeaseHolderSlot};
use bramble_cluster::raft;
use bramble_cluster::server::meta::OpenFiles;
use bramble_cluster::session::SessionState;
use bramble_data_dir::config::ResourceLimits;
use bramble_data_dir::device;
use bramble_data_dir::layout::{self, Store};
use bramble_status::process::written_bytes;
use openraft::async_runtime::watch::WatchReceiver;
use raftstore::blocking;
use raftstore::meta::{Event, Observer};
use raftstore::state_machine::Checkpoints;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::mount_slots::OpenFilesSlot;
use super::parts::{NodeParts, RaftHandles};
use crate::upkeep::compression::CompressionStart;
use crate::upkeep::housekeeping::{EarlyMerge, Housekeeping, idle_merge_target, purge_target};
use crate::upkeep::idle::IdleDetector;
use crate::upkeep::repairs::Repairs;
use crate::upkeep::reserve::SpaceReserve;

/// The cluster rests after this time without a write. A database that is in use writes more often.
const REST_TIME: Duration = Duration::from_secs(10);
/// Within this time, the bytes in the page cache hardly change the mean write rate.
const WRITE_RATE_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) fn start(
    tasks: &mut JoinSet<()>,
    shared: &NodeParts,
    store: &Store,
    open_files: &Arc<OpenFilesSlot>,
    backend: &Arc<NodeBackend>,
    housekeeping_interval: Duration,
    handles: RaftHandles,
) {
    let session = Arc::clone(&shared.session);
    tasks.spawn_boxed(async move { session.run().await });
    tasks.spawn_boxed(Reconciler::new(shared.cluster()).run());
    tasks.spawn_boxed(Reaper::new(shared.cluster(), Arc::clone(open_files) as Arc<dyn OpenFiles>).run());
    tasks.spawn_boxed(SessionWatch::new(shared.cluster()).run());
    let cluster = shared.cluster();
    tasks.spawn_boxed(Arc::clone(&shared.fail_slow).run(cluster.directory, cluster.peers));
    let limits = store.config.limits.clone();
    let housekeeping = Housekeeping {
        raft: shared.raft.clone(),
        meta: Arc::clone(&shared.meta),
        journal: Arc::clone(&shared.journal),
        chunks: Arc::clone(shared.chunks.store()),
        transfers: handles.transfers,
        checksums: Arc::clone(&shared.checksums),
        layout: store.layout.clone(),
        device: shared.device,
        limits: limits.clone(),
        interval: housekeeping_interval,
    };
    tasks.spawn_boxed(housekeeping.run());
    let compression = CompressionStart {
        layout: store.layout.clone(),
        identity: store.identity.clone(),
        meta: Arc::clone(&shared.meta),
        journal: Arc::clone(&shared.journal),
        chunks: store
            .config
            .compresses()
            .then(|| Arc::clone(shared.chunks.store())),
    };
    tasks.spawn_boxed(compression.run());
    correct_device_speed(tasks, shared, store);
    if !store.identity.is_temporary {
        let reserve = SpaceReserve::new(&store.layout);
        tasks.spawn_boxed(reserve.watch(Arc::clone(&shared.meta), Arc::clone(&shared.journal)));
    }
    let leftovers = Arc::clone(&shared.leftovers);
    tasks.spawn_boxed(leftovers.watch(Arc::clone(shared.chunks.store())));
    compare_replicas(tasks, shared, store, handles.checkpoints);
    start_merger(tasks, shared, limits, backend, housekeeping_interval);
    follow_membership(tasks, shared);
    follow_members(tasks, shared, store);
    let former = FormerMembers::load(&store.layout);
    tasks.spawn_boxed(former.watch(Arc::clone(&shared.directory), Arc::clone(&shared.peers)));
}

/// The next start then gives repair and merging their share of the true rate.
fn correct_device_speed(tasks: &mut JoinSet<()>, shared: &NodeParts, store: &Store) {
    let Some(mut speed) = shared.device else { return };
    let (layout, clock) = (store.layout.clone(), Arc::clone(&shared.clock));
    let (journal, chunks) = (Arc::clone(&shared.journal), Arc::clone(shared.chunks.store()));
    tasks.spawn_boxed(async move {
        loop {
            let (begun, before) = (clock.monotonic(), written_bytes(&journal, &chunks));
            tokio::time::sleep(WRITE_RATE_INTERVAL).await;
            let bytes = written_bytes(&journal, &chunks).saturating_sub(before);
            let bytes_per_s = bytes / clock.monotonic().since(begun).as_secs().max(1);
            if bytes_per_s > speed.write_bytes_per_s {
                blocking::in_place(|| device::correct(&layout, &mut speed, bytes_per_s));
            }
        }
    });
}

/// Compares this node's metadata with that of the other nodes.
fn compare_replicas(tasks: &mut JoinSet<()>, shared: &NodeParts, store: &Store, checkpoints: Checkpoints) {
    let (layout, clock) = (store.layout.clone(), Arc::clone(&shared.clock));
    let parts = ChecksumParts {
        node: shared.id,
        meta: Arc::clone(&shared.meta),
        layout: store.layout.clone(),
        checkpoints,
        session: Arc::clone(&shared.session),
        leadership: Arc::clone(&shared.leadership),
        may_rebuild: Box::new(move || Repairs::new(&layout, &*clock).has_spare()),
    };
    tasks.spawn_boxed(Arc::clone(&shared.checksums).run(parts));
}

/// Moves payload from the log into chunks while this node leads, runs the cleaner, and raises the chunk low watermark.
fn start_merger(
    tasks: &mut JoinSet<()>,
    shared: &NodeParts,
    limits: ResourceLimits,
    backend: &Arc<NodeBackend>,
    every: Duration,
) {
    let session = Arc::clone(&shared.session);
    let merger = Merger::new(
        Arc::clone(&shared.chunks),
        Arc::clone(backend) as Arc<dyn Propose>,
        Arc::new(move || session.numbers().namer()),
        MergerOptions {
            every,
            ..shared
                .device
                .as_ref()
                .map_or_else(MergerOptions::default, MergerOptions::for_device)
        },
    );
    let (leadership, journal) = (Arc::clone(&shared.leadership), Arc::clone(&shared.journal));
    let (session, clock) = (Arc::clone(&shared.session), Arc::clone(&shared.clock));
    let (backend, maintenance) = (Arc::clone(backend), Arc::clone(&shared.maintenance));
    let (id, raft) = (shared.id, shared.raft.clone());
    tasks.spawn_boxed(async move {
        // The names of new chunks contain the session.
        let has_session = || matches!(*session.state().borrow(), SessionState::Open(_));
        let leads = || leadership.is_ready() && leadership.leads() && has_session();
        let (idle, early) = (IdleDetector::default(), EarlyMerge::default());
        let target = || {
            let is_idle = idle.is_idle(leadership.proposals(), clock.monotonic());
            if !leads() {
                return None;
            }
            let stats = journal.stats();
            let in_idle_time = is_idle.then(|| idle_merge_target(&stats, &limits)).flatten();
            let free_bytes = backend
                .space_model()
                .map_or(u64::MAX, |model| model.space().available_bytes);
            let for_space = early.target(&stats, free_bytes, clock.monotonic());
            let last = purge_target(&stats, &limits).max(in_idle_time).max(for_space)?;
            // While the other devices have free space, or the cleaner can free some, a full one keeps its reserve.
            let origin = if free_bytes == 0 {
                ChunkOrigin::Journal
            } else {
                ChunkOrigin::Application
            };
            // Entries up to `last` can be purged only if no file uses their payload. `run` takes the first
            // entry that may keep its payload.
            Some((last + 1, origin))
        };
        let payloads = merger.run(target);
        let leader = || raft::leader(&raft).filter(|leader| has_session() && (*leader != id || leads()));
        let (cleaner, rest) = (Cleaner::new(&merger), IdleDetector::default());
        let need = || {
            let is_resting = rest.idle_time(maintenance.get()?.written_at(), clock.monotonic()) >= REST_TIME;
            backend
                .space_model()
                .ok()?
                .cleaning_need(id, leader()?, is_resting)
        };
        tokio::join!(payloads, cleaner.run(need), merger.run_low_watermark());
    });
}

/// Keeps the directory of members up to date with Raft's membership.
fn follow_membership(tasks: &mut JoinSet<()>, shared: &NodeParts) {
    let directory = Arc::clone(&shared.directory);
    let raft = shared.raft.clone();
    let metrics = raft.server_metrics();
    let update = move || {
        let metrics = metrics.borrow_watched().clone();
        // A node that is being removed stays a member until that is committed.
        let both = [&metrics.committed_membership_config, &metrics.membership_config];
        let nodes = both.iter().flat_map(|config| config.membership().nodes());
        directory.set_in_raft(nodes.map(|(id, _)| *id).collect());
    };
    tasks.spawn_boxed(async move { raft::follow_roles(&raft, update).await });
}

/// Keeps the directory of members, and the list in the store, up to date with the replicated state.
fn follow_members(tasks: &mut JoinSet<()>, shared: &NodeParts, store: &Store) {
    let watch = Arc::new(MemberWatch(Notify::new()));
    shared.meta.observe(Arc::clone(&watch) as Arc<dyn Observer>);
    let cluster = shared.cluster();
    let layout = store.layout.clone();
    tasks.spawn_boxed(async move {
        loop {
            match cluster.directory.update(&cluster.meta.reader()) {
                Ok(false) => {}
                Ok(true) => {
                    let members = cluster.directory.members();
                    let is_used = |listen: &str| members.values().any(|member| member.listen == listen);
                    cluster.peers.retain(is_used);
                    let list: Vec<_> = members.iter().map(|(id, member)| (*id, member.clone())).collect();
                    if let Err(error) = blocking::in_place(|| layout::save_members(&layout, &list)) {
                        tracing::warn!(%error, "cannot save the list of members");
                    }
                }
                Err(error) => tracing::warn!(%error, "cannot read the list of members"),
            }
            watch.0.notified().await;
        }
    });
}

/// Connects this node to the leader's lease manager, and ends its own lease manager when this node stops
/// leading.
pub(crate) fn start_leases(tasks: &mut JoinSet<()>, shared: &NodeParts, holder: &Arc<LeaseHolderSlot>) {
    let lease_manager = Arc::clone(shared.leadership.leases());
    let leadership = Arc::clone(&shared.leadership);
    let raft = shared.raft.clone();
    // The leader's periodic rounds start the lease manager. Its end must not wait for the next round.
    let end_leases = move || lease_manager.end_unless(|| leadership.leads());
    tasks.spawn_boxed(async move { raft::follow_roles(&raft, end_leases).await });
    let client = LeaseClient::new(
        Arc::clone(&shared.leader),
        Arc::clone(&shared.session),
        Arc::clone(&shared.meta),
        shared.raft.clone(),
        Arc::clone(holder),
    );
    tasks.spawn_boxed(client.run());
}

/// Wakes [`follow_members`] when the replicated list of nodes has changed.
struct MemberWatch(Notify);

impl Observer for MemberWatch {
    fn applied(&self, _index: u64, events: &[Event]) {
        if events
            .iter()
            .any(|event| matches!(event, Event::Nodes | Event::Reset))
        {
            self.0.notify_one();
        }
    }
}
