//! Connects the parts of a node to [`bramble_status`], which collects and judges the cluster's state.
//!
//! That crate does not know how a node is assembled. [`Monitoring::new`] gives its [`Inspector`] a handle to
//! each part, and [`ThisDaemon`] answers its questions about the mount and the process. [`Monitoring::start`]
//! runs the periodic work: the check for alerts, and the recorders of load, wear, space and Docker's state.

use std::collections::BTreeMap;
use std::sync::Arc;

use bramble_backend::lease::HolderStatus;
use bramble_backend::mount_log::MountLog;
use bramble_backup::BackupService;
use bramble_base::device::health::BlockDevice;
use bramble_base::task::{self, SpawnBoxed as _};
use bramble_chunk::ChunkMaintenance;
use bramble_data_dir::layout::Store;
use bramble_data_dir::memory_dir::{MemoryDir, is_run_dir_in_memory};
use bramble_fuse::describe_process;
use bramble_status::alerts::{AlertCommands, AlertState, AlertWatch, ProcessSender};
use bramble_status::events::EventRecorder;
use bramble_status::host::HostWatch;
use bramble_status::space::{SpaceMeter, SpaceSources};
use bramble_status::wear::WearRecorder;
use bramble_status::{
    DaemonState, FindingKind, Inspector, InspectorParts, Leftover, MachineReader, NodeWarning,
};
use raftstore::blocking;
use raftstore::clock::Clock;
use tokio::task::JoinSet;

use super::environment::Environment;
use super::load_watch::LoadWatch;
use super::mount_slots::MountSlots;
use super::parts::NodeParts;
use crate::upkeep::drain::Drain;
use crate::upkeep::leftovers::Leftovers;
use crate::upkeep::repairs::Repairs;
use crate::upkeep::storage::Storage;

/// What only the daemon knows, for this node's report.
struct ThisDaemon {
    mount: MountSlots,
    mount_log: Arc<MountLog>,
    drain: Arc<Drain>,
    host: Arc<HostWatch>,
    leftovers: Arc<Leftovers>,
    /// Describes the repairs at the start, and the failure of the device if this is a temporary node.
    start_warnings: Vec<String>,
}

impl DaemonState for ThisDaemon {
    fn is_mounted(&self) -> bool {
        self.mount.is_mounted()
    }

    fn is_draining(&self) -> bool {
        self.drain.is_on()
    }

    fn host(&self) -> &HostWatch {
        &self.host
    }

    fn leases(&self) -> HolderStatus {
        self.mount.lease_holder.status()
    }

    fn leftovers(&self) -> Vec<Leftover> {
        self.leftovers.list()
    }

    fn warnings(&self) -> Vec<NodeWarning> {
        let mut warnings = self.start_warnings.clone();
        warnings.extend(self.mount_log.failure().map(|error| {
            format!(
                "the mount log is off ({error}), so a crash or an update of the daemon ends the mount. To switch it on, run \
                 there: `bramble drain --swarm`, `systemctl restart bramble`, `bramble drain --undo --swarm`"
            )
        }));
        of_kind(FindingKind::NodeWarning, warnings)
            .chain(of_kind(
                FindingKind::VolumeShadowed,
                self.mount.local_volumes.warning(),
            ))
            .collect()
    }

    fn fenced_s(&self) -> Option<u64> {
        self.mount.lost_applications.fenced_s()
    }

    /// The processes that use a database's shared memory in the mount, with their descriptions, by process
    /// id.
    fn database_applications(&self) -> BTreeMap<u32, String> {
        let vfs = self.mount.vfs.lock().upgrade();
        let users = vfs.iter().flat_map(|vfs| vfs.shared_memory_users());
        users
            .filter_map(|pid| Some((pid, describe_process(pid)?)))
            .collect()
    }

    /// Warnings about applications and settings. They are kept apart from those of `warnings`, which stop an
    /// upgrade.
    fn volume_warnings(&self) -> Vec<NodeWarning> {
        let applications = self.mount.lost_applications.warnings();

        let vfs = self.mount.vfs.lock().upgrade();
        let mut warnings: Vec<String> = vfs
            .iter()
            .flat_map(|vfs| vfs.shared_memory_warnings(describe_process))
            .collect();
        warnings.extend(vfs.iter().flat_map(|vfs| vfs.directory_lock_warnings()));
        warnings.extend(crate::process::variables::warnings());
        of_kind(FindingKind::ContainersCutOff, applications)
            .chain(of_kind(FindingKind::NodeWarning, warnings))
            .collect()
    }
}

fn of_kind(kind: FindingKind, texts: impl IntoIterator<Item = String>) -> impl Iterator<Item = NodeWarning> {
    texts.into_iter().map(move |text| NodeWarning { kind, text })
}

/// A learner (a node without a vote) skips this many checks for alerts in a row. Each check asks all nodes,
/// and a learner alerts only about a missing quorum.
const LEARNER_SKIPS_MAX: u32 = 8;

/// The parts of a node that report on it.
#[derive(Clone)]
pub(crate) struct Monitoring {
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) alerts: Arc<AlertCommands>,
    pub(crate) backups: Arc<BackupService>,
    /// The history of the bytes written to the device.
    wear: Arc<WearRecorder>,
    load: Arc<LoadWatch>,
    /// Watches Docker on this machine.
    pub(super) host: Arc<HostWatch>,
    /// Measures what takes the space, for `bramble df`.
    space: Arc<SpaceMeter>,
}

impl Monitoring {
    pub(crate) fn new(
        store: &Store,
        storage: &Storage,
        environment: &Environment,
        shared: &NodeParts,
        mount: &MountSlots,
        maintenance: &Arc<ChunkMaintenance>,
        events: &Arc<EventRecorder>,
    ) -> Self {
        let layout = &store.layout;
        let clock = &*shared.clock;
        let device = blocking::in_place(|| BlockDevice::under(layout.root()));
        let (wear, alerts) = blocking::in_place(|| {
            let memory = MemoryDir::of(layout.root());
            // Stored histories have the boot id with a line feed at its end, and the two must compare equal.
            let boot_id = bramble_base::boot::boot_id("/") + "\n";
            let repaired_at_s = Repairs::new(layout, clock).last_at_s();
            let wear = WearRecorder::open(
                layout.clone(),
                is_run_dir_in_memory().then(|| memory.copies().clone()),
                device.clone(),
                boot_id,
                repaired_at_s,
                clock,
            );
            let alerts = AlertState::load(Arc::new(shared.system_changes()), layout.clone());
            (Arc::new(wear), Arc::new(alerts))
        });

        let backups = Arc::new(BackupService {
            cluster_id: store.identity.cluster_id.clone(),
            records: Arc::new(shared.system_changes()),
            meta: Arc::clone(&shared.meta),
            clock: Arc::clone(&shared.clock),
            node: store.config.name.clone(),
            mount: store.config.mount.clone(),
        });
        let space = Arc::new(SpaceMeter::open(SpaceSources {
            layout: layout.clone(),
            meta: Arc::clone(&shared.meta),
            journal: Arc::clone(&shared.journal),
            chunks: Arc::clone(&shared.chunks),
            wear: Arc::clone(&wear),
            vfs: Arc::clone(&mount.vfs),
        }));
        let load = Arc::new(LoadWatch {
            recorder: Arc::default(),
            meta: Arc::clone(&shared.meta),
            mount_point: store.config.mount.clone(),
            mount: mount.clone(),
            journal: Arc::clone(&shared.journal),
            chunks: Arc::clone(&shared.chunks),
            device,
            docker: environment.docker.clone(),
            clock: Arc::clone(&shared.clock),
        });
        let host = Arc::new(HostWatch::new(
            environment.docker.clone(),
            layout.clone(),
            store.config.mount.clone(),
            Arc::clone(&shared.meta),
            Arc::clone(&shared.clock),
        ));

        let start_warnings = environment.device_warning.iter().chain(&storage.warnings);
        let inspector = Arc::new(Inspector::new(InspectorParts {
            id: shared.id,
            cluster_id: store.identity.cluster_id.clone(),
            layout: store.layout.clone(),
            config: store.config.clone(),
            raft: shared.raft.clone(),
            maintenance: Arc::clone(maintenance),
            device: shared.device,
            meta: Arc::clone(&shared.meta),
            journal: Arc::clone(&shared.journal),
            chunks: Arc::clone(&shared.chunks),
            directory: Arc::clone(&shared.directory),
            peers: Arc::clone(&shared.peers),
            leader: Arc::clone(&shared.leader),
            session: Arc::clone(&shared.session),
            write_rate: Arc::clone(&shared.write_rate),
            installed: Arc::clone(&shared.installed),
            clock: Arc::clone(&shared.clock),
            checksums: Arc::clone(&shared.checksums),
            machine: MachineReader::of_this_machine(),
            load: Arc::clone(&load.recorder),
            wear: Arc::clone(&wear),
            space: Arc::clone(&space),
            alerts: Arc::clone(&alerts),
            events: Arc::clone(events),
            backups: Arc::clone(&backups),
            daemon: Box::new(ThisDaemon {
                mount: mount.clone(),
                mount_log: Arc::clone(&environment.mount_log),
                drain: Arc::clone(&shared.drain),
                host: Arc::clone(&host),
                leftovers: Arc::clone(&shared.leftovers),
                start_warnings: start_warnings.cloned().collect(),
            }),
        }));

        let sender = Arc::new(ProcessSender {
            mount: store.config.mount.clone(),
            clock: Arc::clone(&shared.clock),
        });
        let alerts = Arc::new(AlertCommands {
            state: alerts,
            sender,
        });
        Self {
            inspector,
            alerts,
            backups,
            load,
            host,
            wear,
            space,
        }
    }

    /// Starts the periodic check. It sends the alerts, and its readings make up the history of the device.
    pub(crate) fn start(&self, tasks: &mut JoinSet<()>, clock: Arc<dyn Clock>) {
        let machine = MachineReader::of_this_machine();
        for note in machine.facts(&*clock).notes() {
            tracing::info!("{note}");
        }
        tasks.spawn_boxed(machine.watch_voltage());

        let inspector = Arc::clone(&self.inspector);
        let mut watch = AlertWatch::new(
            Arc::clone(&self.alerts.state),
            Arc::clone(&self.alerts.sender),
            clock,
        );
        tasks.spawn_boxed(async move {
            let mut skips_left = 0;
            loop {
                task::next_round(watch.interval()).await;
                if skips_left > 0 && inspector.is_learner_with_quorum() {
                    skips_left -= 1;
                    // The report is not needed, but making it records a reading of the device.
                    inspector.node_report();
                    continue;
                }

                let status = inspector.status().await;
                watch.check(&status).await;
                // Without a quorum, or with an alert of its own, even a learner makes each check.
                let is_calm = status.cluster.quorum && !watch.has_own_alert();
                skips_left = if is_calm { LEARNER_SKIPS_MAX } else { 0 };
            }
        });

        tasks.spawn_boxed(Arc::clone(&self.load).run());
        tasks.spawn_boxed(Arc::clone(&self.host).run());
        tasks.spawn_boxed(Arc::clone(&self.wear).keep_saved());
        tasks.spawn_boxed(Arc::clone(&self.space).keep_measured());
    }

    /// Saves a last reading before the daemon ends. Blocks.
    pub(crate) fn finish(&self) {
        self.inspector.node_report();
        self.wear.save();
    }
}
