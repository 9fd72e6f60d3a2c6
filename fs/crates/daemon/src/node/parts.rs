//! Builds the parts of a node that its services and background tasks share.
//!
//! This is wiring without decisions. `RunningNode::start` calls the functions in the order of their
//! dependencies: [`measured_device`], then [`start_raft`] over the open storage, [`build`] for the session
//! and the chunk replicator, [`start_maintenance`], and last the [`backend`], through which the mount
//! commits.
//!
//! Where a rate or a size depends on the device, the options come from its measured speed. A [`Tuning`] can
//! then change them, which only tests do.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use bramble_backend::mount_log::MountLog;
use bramble_base::device::DeviceSpeed;
use bramble_chunk::store::StoreOptions;
use bramble_chunk::{
    ChunkMaintenance, ChunkReplicator, ChunkWatcher, MaintenanceOptions, MetaView, ReplicatorOptions,
    ReplicatorParts,
};
use bramble_cluster::ClusterParts;
use bramble_cluster::backend::{NodeBackend, NodeBackendParts};
use bramble_cluster::checksums::MetaChecksums;
use bramble_cluster::client::chunk_transport::GrpcChunkTransport;
use bramble_cluster::client::commit_reports::CommitWaiters;
use bramble_cluster::client::directory::Directory;
use bramble_cluster::client::leader_client::LeaderClient;
use bramble_cluster::client::peers::Peers;
use bramble_cluster::client::raft_network::Network;
use bramble_cluster::client::transfers::Transfers;
use bramble_cluster::fail_slow::{FailSlowDetector, InterfaceCounter};
use bramble_cluster::leader::leadership::Leadership;
use bramble_cluster::open_record::OpenRecord;
use bramble_cluster::proposer::Proposer;
use bramble_cluster::raft::{self, Raft};
use bramble_cluster::session::SessionKeeper;
use bramble_cluster::system_changes::SystemChanges;
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::address_overrides;
use bramble_data_dir::device::speed_of;
use bramble_data_dir::layout::{self, Store};
use bramble_data_dir::tls::Credentials;
use bramble_status::process::WriteRate;
use bramble_write_behind::WriteBehindOptions;
use raftstore::StateMachine;
use raftstore::journal::{Journal, LogStore};
use raftstore::meta::Observer;
use raftstore::state_machine::Checkpoints;

use super::environment::{Environment, Tuning};
use super::journal_payloads::JournalPayloads;
use super::keep_alive_stats::ProcessStats;
use super::start_error::StartError;
use crate::upkeep::drain::Drain;
use crate::upkeep::leftovers::Leftovers;
use crate::upkeep::stall::StallDetector;
use crate::upkeep::storage::{Storage, StorageError};

/// Handles into Raft's network and state machine.
pub(crate) struct RaftHandles {
    /// Raft snapshots that other nodes are receiving.
    pub(crate) transfers: Arc<Transfers>,
    /// The nodes whose applications may be waiting for a commit. The leader reports commits to them at once.
    pub(crate) waiters: Arc<CommitWaiters>,
    /// Metadata states that need a checksum, for the comparison with other nodes.
    pub(crate) checkpoints: Checkpoints,
}

/// The shared parts. It dereferences to [`ClusterParts`], so `id`, `raft`, `meta` and the others of that
/// struct read like its own fields.
pub(crate) struct NodeParts {
    pub(super) cluster: ClusterParts,
    pub(crate) journal: Arc<Journal>,
    /// Sends requests to whichever node leads.
    pub(crate) leader: Arc<LeaderClient>,
    /// Opens and renews the session to which this node's leases and locks belong.
    pub(crate) session: Arc<SessionKeeper>,
    pub(crate) fail_slow: Arc<FailSlowDetector>,
    pub(crate) opens: Arc<OpenRecord>,
    pub(crate) chunks: Arc<ChunkReplicator>,
    /// `None` if the device could not be measured. The defaults apply then.
    pub(crate) device: Option<DeviceSpeed>,
    pub(crate) write_rate: Arc<WriteRate>,
    /// Number of Raft snapshots installed since the start.
    pub(crate) installed: Arc<AtomicU64>,
    /// Chunk maintenance, once it has started.
    pub(crate) maintenance: Arc<OnceLock<Arc<ChunkMaintenance>>>,
    /// Whether the administrator prepares this node for maintenance.
    pub(crate) drain: Arc<Drain>,
    /// Detects that the device does not respond.
    pub(crate) stall: Arc<StallDetector>,
    /// Compares this node's metadata with that of the other nodes.
    pub(crate) checksums: Arc<MetaChecksums>,
    /// Damaged data that was moved aside.
    pub(crate) leftovers: Arc<Leftovers>,
}

impl NodeParts {
    /// A way to commit the administrator's changes, which belong to no session.
    pub(crate) fn system_changes(&self) -> SystemChanges {
        SystemChanges {
            leader: Arc::clone(&self.leader),
            meta: Arc::clone(&self.meta),
            clock: Arc::clone(&self.clock),
        }
    }

    pub(crate) fn cluster(&self) -> ClusterParts {
        self.cluster.clone()
    }
}

impl std::ops::Deref for NodeParts {
    type Target = ClusterParts;

    fn deref(&self) -> &ClusterParts {
        &self.cluster
    }
}

/// Returns the speed of the store's device. The first start measures it, so this must run before anything
/// else uses the device.
pub(crate) async fn measured_device(store: &Store, environment: &Environment) -> Option<DeviceSpeed> {
    let layout = store.layout.clone();
    let clock = Arc::clone(&environment.clock);
    let measured = tokio::task::spawn_blocking(move || speed_of(&layout, &*clock)).await;
    measured.ok().flatten()
}

/// Reads the traffic of the interface on which the node listens.
fn interface_counter(store: &Store, environment: &Environment) -> InterfaceCounter {
    let ip = match store.config.listen {
        NodeAddress::Ip(address) => Some(address.ip()),
        NodeAddress::Name { .. } => None,
    };
    let read = environment.interface_bytes;
    Box::new(move || read(ip))
}

/// Builds the shared parts around the result of [`start_raft`].
pub(crate) fn build(
    store: &Store,
    storage: &Storage,
    environment: &Environment,
    (raft, directory, peers): (Raft, Arc<Directory>, Arc<Peers>),
    device: Option<DeviceSpeed>,
) -> NodeParts {
    let id = store.identity.node_id;
    let meta = Arc::clone(&storage.meta);
    let clock = Arc::clone(&environment.clock);
    let leadership = Arc::new(Leadership::new(
        id,
        raft.clone(),
        Arc::clone(&meta),
        Arc::clone(&directory),
        Arc::clone(&clock),
    ));

    // Maintenance needs the replicator, which is built last. So its users get a cell that is filled later.
    let maintenance = Arc::new(OnceLock::new());
    let write_rate = Arc::<WriteRate>::default();
    let drain = Arc::new(Drain::load(&store.layout));
    let stall = Arc::new(StallDetector::new(
        Arc::clone(&storage.journal),
        Arc::clone(&meta),
        raft.clone(),
        Arc::clone(&clock),
    ));
    let checksums = Arc::<MetaChecksums>::default();
    let fail_slow = Arc::new(FailSlowDetector::new(
        id,
        Arc::clone(&clock),
        interface_counter(store, environment),
    ));

    let cluster = ClusterParts {
        id,
        raft,
        meta: Arc::clone(&meta),
        directory,
        peers,
        leadership,
        clock: Arc::clone(&clock),
    };
    let leader = Arc::new(LeaderClient::new(cluster.clone()));
    let session = Arc::new(SessionKeeper::new(
        cluster.clone(),
        store.config.listen.to_string(),
        Arc::clone(&leader),
        Arc::new(ProcessStats {
            layout: store.layout.clone(),
            feature_level: environment.feature_level,
            journal: Arc::clone(&storage.journal),
            chunks: Arc::clone(&storage.chunks),
            maintenance: Arc::clone(&maintenance),
            clock: Arc::clone(&clock),
            rate: Arc::clone(&write_rate),
            drain: Arc::clone(&drain),
            stall: Arc::clone(&stall),
            checksums: Arc::clone(&checksums),
            weight: Default::default(),
        }),
        Arc::clone(&fail_slow),
        environment
            .earlier
            .as_ref()
            .and_then(|earlier| earlier.session.clone()),
    ));

    let transport = GrpcChunkTransport::new(cluster.clone(), Arc::clone(&fail_slow));
    let chunks = ChunkReplicator::new(
        ReplicatorParts {
            node: id,
            store: Arc::clone(&storage.chunks),
            view: Arc::new(MetaView::new(&meta).with_expiring(bramble_volumes::expiring_snapshots)),
            transport: Arc::new(transport),
            payloads: Arc::new(JournalPayloads(Arc::clone(&storage.journal))),
        },
        ReplicatorOptions::default(),
    );

    NodeParts {
        cluster,
        journal: Arc::clone(&storage.journal),
        leader,
        session,
        fail_slow,
        opens: Arc::new(OpenRecord::new(Arc::clone(&clock))),
        chunks,
        device,
        write_rate,
        installed: Arc::default(),
        maintenance,
        drain,
        stall,
        checksums,
        leftovers: Arc::new(Leftovers::new(&store.layout)),
    }
}

/// Creates Raft over the store's log and metadata. Raft does not run yet: the journal must be checked first.
pub(crate) async fn start_raft(
    store: &Store,
    storage: &Storage,
    credentials: &Credentials,
    environment: &Environment,
) -> Result<(Raft, Arc<Directory>, Arc<Peers>, RaftHandles), StartError> {
    let directory = Arc::new(Directory::new(layout::load_members(&store.layout)));
    if let Some(takeover) = &store.identity.takeover {
        // After `bramble recover`, the other nodes of the old cluster have another history, and are refused.
        directory.refuse_below(takeover.refused_below, store.identity.node_id);
    }
    directory.set_addresses(address_overrides::load(&store.layout));
    directory
        .update(&storage.meta.reader())
        .map_err(StorageError::from)?;

    let peers = Peers::new(credentials.client_config()).with_frames(credentials.frame_client_config()?);
    let peers = Arc::new(peers.with_chunk_runtime(environment.chunk_runtime.clone()));
    let failed = |error: &dyn std::fmt::Display| StartError::Raft(error.to_string());
    let config = raft::config(&store.identity.cluster_id).map_err(|error| failed(&error))?;
    let transfers = Arc::<Transfers>::default();
    let waiters = Arc::<CommitWaiters>::default();
    let network = Network::new(
        Arc::clone(&peers),
        Arc::clone(&directory),
        Arc::clone(&transfers),
        Arc::clone(&waiters),
    );

    let log = LogStore::new(Arc::clone(&storage.journal));
    let machine = StateMachine::new(Arc::clone(&storage.meta)).with_log(log.clone());
    let raft = Raft::build(
        store.identity.node_id,
        config,
        network.clone(),
        log,
        machine.clone(),
    )
    .await;
    let raft = raft.map_err(|error| failed(&error))?;

    network.attach(&raft);
    raft::watch_roles(&raft);
    machine.set_raft_running();

    let handles = RaftHandles {
        transfers,
        waiters,
        checkpoints: machine.checkpoints().clone(),
    };
    Ok((raft, directory, peers, handles))
}

/// Starts the task that repairs, scrubs and frees this node's chunks.
pub(crate) fn start_maintenance(
    storage: &Storage,
    shared: &NodeParts,
    tuning: &dyn Tuning,
) -> Arc<ChunkMaintenance> {
    let watcher = ChunkWatcher::new();
    storage.meta.observe(Arc::clone(&watcher) as Arc<dyn Observer>);
    if let Some(device) = &shared.device {
        storage.chunks.set_device(device);
    }

    let mut options = shared
        .device
        .as_ref()
        .map_or_else(MaintenanceOptions::default, MaintenanceOptions::for_device);
    tuning.maintenance(&mut options);

    let maintenance = Arc::new(ChunkMaintenance::start(
        Arc::clone(&shared.chunks),
        watcher,
        options,
    ));
    let _ = shared.maintenance.set(Arc::clone(&maintenance));
    maintenance
}

/// Builds the backend that commits changes through Raft, and reads and writes chunks.
pub(crate) fn backend(
    store: &Store,
    storage: &Storage,
    shared: &NodeParts,
    mount_log: Arc<MountLog>,
) -> Arc<NodeBackend> {
    let limits = &store.config.limits;
    let proposer = Arc::new(Proposer::new(
        Arc::clone(&shared.leader),
        Arc::clone(&shared.session),
        Arc::clone(&shared.meta),
        Arc::clone(&shared.clock),
        mount_log,
        limits,
    ));
    Arc::new(NodeBackend::new(NodeBackendParts {
        maintenance: Arc::clone(&shared.maintenance),
        cluster: shared.cluster(),
        opens: Arc::clone(&shared.opens),
        leader: Arc::clone(&shared.leader),
        proposer,
        session: Arc::clone(&shared.session),
        meta: Arc::clone(&shared.meta),
        chunks: Arc::clone(&shared.chunks),
        journal_poison: storage.journal.poisoned(),
    }))
}

pub(crate) fn chunk_options(store: &Store, tuning: &dyn Tuning) -> StoreOptions {
    let mut options = StoreOptions {
        reserve_percent: store.config.limits.reserve_percent,
        ..StoreOptions::default()
    };
    tuning.chunk_store(&mut options);
    options
}

pub(crate) fn write_behind_options(device: Option<DeviceSpeed>, tuning: &dyn Tuning) -> WriteBehindOptions {
    let mut options = device
        .as_ref()
        .map_or_else(WriteBehindOptions::default, WriteBehindOptions::for_device);
    tuning.write_behind(&mut options);
    options
}
