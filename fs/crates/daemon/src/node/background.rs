//! Starts a node's background tasks.
//!
//! `RunningNode::start` calls [`start`] and [`start_leases`] once. Every node starts the same tasks, also
//! those that do the leader's work: they check by themselves whether their node leads. All end with the
//! node's `JoinSet`.
//!
//! The tasks' logic lives in their own modules. Only one decision is made here: when data moves
//! ([`start_merger`]). Small writes travel as *payload* in Raft's log entries, and the journal cannot drop an
//! entry while a file uses its payload. So the leader's *merger* copies old payload into chunks. The
//! *cleaner* frees the space of dead chunks.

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

/// After this time without a write, the cleaner counts the cluster as resting. A database that is in use
/// writes more often.
const REST_TIME: Duration = Duration::from_secs(10);
/// The write rate is averaged over this time. It is so long that bytes which have only reached the page cache
/// hardly change the result.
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
    // The leader's work: on membership and placement, on deleted files, and on silent sessions.
    tasks.spawn_boxed(Reconciler::new(shared.cluster()).run());
    tasks.spawn_boxed(Reaper::new(shared.cluster(), Arc::clone(open_files) as Arc<dyn OpenFiles>).run());
    tasks.spawn_boxed(SessionWatch::new(shared.cluster()).run());

    // Watch the speed of the other nodes.
    let cluster = shared.cluster();
    tasks.spawn_boxed(Arc::clone(&shared.fail_slow).run(cluster.directory, cluster.peers));

    // Look after the store.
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

/// Raises the recorded speed of the device if the node really writes much faster, because the measurement at
/// the first start can be too low. Repair and merging get a share of that speed from the next start on.
fn correct_device_speed(tasks: &mut JoinSet<()>, shared: &NodeParts, store: &Store) {
    let Some(mut speed) = shared.device else { return };
    let layout = store.layout.clone();
    let clock = Arc::clone(&shared.clock);
    let journal = Arc::clone(&shared.journal);
    let chunks = Arc::clone(shared.chunks.store());

    tasks.spawn_boxed(async move {
        loop {
            let begun = clock.monotonic();
            let before = written_bytes(&journal, &chunks);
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
    let layout = store.layout.clone();
    let clock = Arc::clone(&shared.clock);
    let parts = ChecksumParts {
        node: shared.id,
        meta: Arc::clone(&shared.meta),
        layout: store.layout.clone(),
        checkpoints,
        session: Arc::clone(&shared.session),
        leadership: Arc::clone(&shared.leadership),
        // A node whose checksum differs rebuilds its metadata only if that leaves it a repair for later
        // damage.
        may_rebuild: Box::new(move || Repairs::new(&layout, &*clock).has_spare()),
    };
    tasks.spawn_boxed(Arc::clone(&shared.checksums).run(parts));
}

/// Runs three loops: the merger while this node leads, the cleaner, and the one that raises the low watermark
/// of chunk ids. The closures here tell the first two when to work.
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
    let leadership = Arc::clone(&shared.leadership);
    let journal = Arc::clone(&shared.journal);
    let session = Arc::clone(&shared.session);
    let clock = Arc::clone(&shared.clock);
    let backend = Arc::clone(backend);
    let maintenance = Arc::clone(&shared.maintenance);
    let id = shared.id;
    let raft = shared.raft.clone();
    tasks.spawn_boxed(async move {
        // Both loops write chunks, and the id of a new chunk contains the session.
        let has_session = || matches!(*session.state().borrow(), SessionState::Open(_));
        let leads = || leadership.is_ready() && leadership.leads() && has_session();
        let idle = IdleDetector::default();
        let early = EarlyMerge::default();

        // How far the merger should go. It has three reasons to work, and follows the one that reaches
        // furthest: the cluster is idle, space is short, or the journal is near its limit.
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

            // The origin decides whether a device may use its reserve for these chunks. It may only if the
            // whole cluster is full, and the cleaner can free nothing either.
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
        // The cleaner needs a session and a leader. If that is this node, it must be ready to lead.
        let leader = || raft::leader(&raft).filter(|leader| has_session() && (*leader != id || leads()));

        let cleaner = Cleaner::new(&merger);
        let rest = IdleDetector::default();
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

/// Tells the directory of members which nodes are in Raft's membership.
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

/// Keeps the members' names and addresses up to date with the replicated state, and closes connections to
/// former members. It also saves the list in the store, because a start needs it before the metadata is open.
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
    // One of the leader's periodic rounds starts the lease manager. But it must end as soon as the node loses
    // its role, and cannot wait for the next round.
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
