//! Collects the [`Status`], and this node's [`NodeReport`].
//!
//! The daemon has one [`Inspector`]. Commands, the web server and the periodic check for alerts ask it for
//! the status, and other nodes ask it for the node report. A status combines three sources:
//!
//! - The parts of this node, and its local copy of the metadata.
//! - The leader's *view*: each node sends figures with its keep-alives, and the leader returns those of all
//!   nodes. The view is seconds old, and older without a quorum.
//! - A probe of each other node (`probe.rs`), which proves that the node answers now, and brings its report.
//!
//! A status is needed most when something is broken, so collecting one never fails. The check of the quorum
//! and the probes run at the same time and have timeouts. A part that cannot be read stays empty.
//!
//! The submodules answer smaller questions without a whole status.

mod address;
mod health;
mod presence;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bramble_backend::lease::HolderStatus;
use bramble_backup::BackupService;
use bramble_base::device::{DeviceSpeed, volatile};
use bramble_base::mount::probe::{MountProbe, ProbeTarget};
use bramble_base::mount::{mount_point, mount_table};
use bramble_chunk::{ChunkMaintenance, ChunkReplicator};
use bramble_cluster::checksums::MetaChecksums;
use bramble_cluster::client::directory::Directory;
use bramble_cluster::client::leader_client::LeaderClient;
use bramble_cluster::client::peers::Peers;
use bramble_cluster::leader::placement;
use bramble_cluster::raft::Raft;
use bramble_cluster::session::{SessionKeeper, SessionState};
use bramble_data_dir::config::Config;
use bramble_data_dir::layout::Layout;
use bramble_fuse::request_times;
use bramble_proto::{MemberState, StatusDetails};
use bramble_volumes::SnapshotShortage;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use raftstore::TypeConfig;
use raftstore::disk::Space;
use raftstore::journal::{Journal, SpaceCondition};
use raftstore::kv::KvError;
use raftstore::meta::{FEATURE_LEVEL, MetaStore, NodeId, NodeInfo};
use raftstore::raft::Member;

use super::alerts::{AlertState, ListedAlerts};
use super::chunk_growth::ChunkGrowth;
use super::commit::commit;
use super::copies;
use super::device_space::full_devices;
use super::document::{
    ChunksStatus, ClusterStatus, CopiesStatus, DeviceStatus, JournalStatus, LeasesStatus, Leftover,
    MeasuredStatus, MemberStatus, MemoryStatus, MetadataStatus, NodeReport, NodeStatus, NodeTimes,
    PendingStatus, RaftStatus, Status, VolumeUse, WebStatus,
};
use super::events::EventRecorder;
use super::host::HostWatch;
use super::last_seen::SampleMemory;
use super::load::LoadRecorder;
use super::machine::MachineReader;
use super::probe::{ProbedNodes, probe_others};
use super::process::{self, WriteRate};
use super::progress::MajoritySpan;
use super::space::SpaceMeter;
use super::store_device::StoreDevice;
use super::warnings::{NodeWarning, WarningKinds};
use super::wear::{DaemonCounters, WearRecorder};

/// Damaged files that `status` reports.
const DAMAGED_FILES_SHOWN: usize = 8;

/// What only the daemon and its mount know about this node.
pub trait DaemonState: Send + Sync + 'static {
    fn is_mounted(&self) -> bool;
    fn is_draining(&self) -> bool;
    fn host(&self) -> &HostWatch;
    fn leases(&self) -> HolderStatus;
    /// Damaged data that was moved aside.
    fn leftovers(&self) -> Vec<Leftover>;
    /// For [`Status::warnings`].
    fn warnings(&self) -> Vec<NodeWarning>;
    /// For [`NodeReport::database_applications`].
    fn database_applications(&self) -> BTreeMap<u32, String>;

    /// For [`Status::volume_warnings`].
    fn volume_warnings(&self) -> Vec<NodeWarning>;
    /// When this node has last ended its mount after a lost session: seconds of the monotonic clock.
    fn fenced_s(&self) -> Option<u64>;
}

/// The parts of a running node that the [`Inspector`] reads.
pub struct InspectorParts {
    pub id: NodeId,
    pub cluster_id: String,
    pub layout: Layout,
    pub config: Config,
    pub raft: Raft,
    pub meta: Arc<MetaStore>,
    pub journal: Arc<Journal>,
    pub chunks: Arc<ChunkReplicator>,
    /// Maintains the chunks of this node.
    pub maintenance: Arc<ChunkMaintenance>,
    /// The names and addresses of the members.
    pub directory: Arc<Directory>,
    pub peers: Arc<Peers>,
    pub leader: Arc<LeaderClient>,
    pub session: Arc<SessionKeeper>,
    pub daemon: Box<dyn DaemonState>,
    /// Measured at the first start.
    pub device: Option<DeviceSpeed>,
    pub machine: MachineReader,
    pub wear: Arc<WearRecorder>,
    pub load: Arc<LoadRecorder>,
    pub space: Arc<SpaceMeter>,
    pub alerts: Arc<AlertState>,
    pub events: Arc<EventRecorder>,
    pub backups: Arc<BackupService>,
    pub write_rate: Arc<WriteRate>,
    /// The number of Raft snapshots that this node has installed since the daemon started.
    pub installed: Arc<AtomicU64>,
    pub clock: Arc<dyn raftstore::clock::Clock>,
    /// Compares this node's metadata with that of the other nodes.
    pub checksums: Arc<MetaChecksums>,
}

/// Reads the parts of a node, and remembers the few things that need more than one reading.
pub struct Inspector {
    parts: InspectorParts,
    /// Tests whether the mount answers.
    probe: MountProbe,
    store_in_memory: bool,
    store_device: Option<StoreDevice>,
    /// The web server reports its state here.
    web: Mutex<WebStatus>,
    samples: Mutex<SampleMemory>,
    growth: Mutex<ChunkGrowth>,
    majority: Mutex<MajoritySpan>,
}

impl Inspector {
    #[must_use]
    pub fn new(parts: InspectorParts) -> Self {
        let probe = MountProbe::new(&parts.config.mount, ProbeTarget::Tree);
        Self {
            store_in_memory: volatile::loses_synced_data(parts.layout.root()),
            store_device: StoreDevice::under(parts.layout.root()),
            parts,
            probe,
            web: Mutex::default(),
            samples: Mutex::default(),
            growth: Mutex::default(),
            majority: Mutex::default(),
        }
    }

    /// Stores the state of the web server. Returns whether it has changed.
    pub(super) fn set_web(&self, web: &WebStatus) -> bool {
        std::mem::replace(&mut *self.web.lock(), web.clone()) != *web
    }

    /// Whether a node of the cluster listens on this address.
    pub(super) fn has_member_at(&self, listen: &str) -> bool {
        self.parts
            .directory
            .members()
            .values()
            .any(|member| member.listen == listen)
    }

    /// The status without the details that are collected only on request.
    pub async fn status(&self) -> Status {
        self.status_with(StatusDetails::default()).await
    }

    /// The status with the requested `details`. Asks all other nodes.
    pub async fn status_with(&self, details: StatusDetails) -> Status {
        let parts = &self.parts;
        let own_report = async {
            if details.docker {
                parts.daemon.host().refresh().await;
            }
            self.node_report_with(StatusDetails {
                docker: false,
                ..details
            })
            .await
        };
        let (quorum, report, (mut probed, other_authority)) = tokio::join!(
            self.quorum(),
            own_report,
            probe_others(parts.id, &parts.directory, &parts.peers, details)
        );

        let node = self.node(report.mounted);

        // This takes the events out of the node reports, because the status lists them only once.
        let events = parts
            .events
            .collect(details.events, probed.values_mut().flatten());
        probed.insert(
            parts.id,
            Some(NodeReport {
                events: None,
                ..report
            }),
        );

        let mut warning_kinds = WarningKinds::default();
        let mut volume_warnings = warning_kinds.note(self.volume_warnings());
        let volumes = self.volumes().unwrap_or_else(|error| {
            volume_warnings.push(format!("the volumes cannot be read: {error}"));
            Vec::new()
        });

        let held = parts.daemon.leases();
        let cluster = self.cluster(
            quorum.err().map(|error| error.to_string()),
            probed,
            other_authority,
        );
        let swarm = if details.space { cluster.swarm() } else { None };
        let sites = swarm.and_then(|swarm| {
            super::site_reach::of_stacks(&parts.meta.reader(), swarm, &parts.config.mount).ok()
        });

        Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commit: commit(),
            node,
            cluster,
            sites: sites.unwrap_or_default(),
            raft: self.raft(),
            journal: self.journal(),
            metadata: self.metadata(),
            chunks: self.chunks(),
            memory: MemoryStatus {
                resident_bytes: process::memory_resident_bytes(),
            },
            device: self.device(&held),
            leases: LeasesStatus {
                shared: count(held.shared),
                exclusive: count(held.exclusive),
                requests: held.requests,
            },
            pending: PendingStatus {
                bytes: count(held.pending_bytes),
                changes: count(held.pending_changes),
                oldest_ms: held.oldest.map(millis),
            },
            warnings: warning_kinds.note(self.warnings()),
            volume_warnings,
            warning_kinds,
            volumes,
            // The warning about the volumes covers metadata that cannot be read.
            files: details.space.then(|| parts.space.files().ok()).flatten(),
            largest_snapshots: super::snapshot_use::largest(&self.parts.meta.reader()).unwrap_or_default(),
            snapshot_shortage: self.snapshot_shortage(),
            alerts: parts.alerts.status_with(if details.events {
                ListedAlerts::All
            } else {
                ListedAlerts::Newest
            }),
            events,
            backups: parts.backups.status(),
            web: self.web.lock().clone(),
            at_s: parts.clock.wall().sec,
            config: Some(parts.config.clone()),
        }
    }

    /// The node report with the requested `details`. Other nodes wait only briefly for it, so it asks for new
    /// measurements of Docker and of the device, but does not wait until a slow one has ended.
    pub async fn node_report_with(&self, details: StatusDetails) -> NodeReport {
        if details.docker {
            self.parts.daemon.host().request_reading();
        }
        if details.space {
            self.parts.space.refresh().await;
        }

        let mut report = self.node_report();
        if details.load {
            let now = self.parts.clock.monotonic();
            report.load = Some(self.parts.load.report(now, details.applications));
        }
        report.events = details.events.then(|| self.parts.events.for_others());
        report.deleted_files = details.space.then(|| self.parts.space.deleted_files()).flatten();
        report
    }

    /// The node report without details. Each call also adds a reading to the history of the device.
    pub fn node_report(&self) -> NodeReport {
        let parts = &self.parts;
        let (times, wear) = parts.wear.record(|| DaemonCounters {
            now_s: parts.clock.monotonic().since_start().as_secs(),
            wall_s: parts.clock.wall().sec,
            space: self.device_space(),
            written_bytes: process::written_bytes(&parts.journal, parts.chunks.store()),
            chunks_repaired: parts.chunks.stats().damage_repairs,
            times: NodeTimes {
                syncs: parts.journal.sync_times(),
                requests: request_times(),
            },
        });

        let stored = parts.chunks.store().stats();
        let spare_bytes = parts.chunks.store().spare_bytes();
        let now_s = parts.clock.monotonic().since_start().as_secs();
        let chunks_full_in_s = self.growth.lock().forecast(now_s, stored.live_bytes, spare_bytes);

        let sync_time = parts.journal.stats().sync_latency.max(parts.journal.waited());
        let covering_mount =
            mount_point::find_cover(&mount_table::read_own().unwrap_or_default(), &parts.config.mount);

        let mut warnings = self.warnings();
        let mut warning_kinds = WarningKinds::default();
        warnings.extend(self.volume_warnings());
        warnings.extend(
            super::findings::scrub_warning(&parts.maintenance.scrub_progress()).map(NodeWarning::from),
        );

        NodeReport {
            commit: commit(),
            mounted: parts.daemon.is_mounted() && covering_mount.is_none(),
            covering_mount,
            stuck_s: self.stuck_s(),
            host: parts.daemon.host().report(),
            known_services: parts.daemon.host().known_services(),
            store_device: self.store_device.clone(),
            fenced_s_ago: parts
                .daemon
                .fenced_s()
                .map(|fenced_s| now_s.saturating_sub(fenced_s)),
            store_in_memory: self.store_in_memory,
            warnings: warning_kinds.note(warnings),
            warning_kinds,
            database_applications: parts.daemon.database_applications(),
            chunks_damaged: stored.damaged_chunks,
            files_damaged: count(parts.chunks.damaged_files().len()),
            copies: Some(parts.maintenance.copies_report()),
            chunks_full_in_s,
            majority: parts.alerts.majority_report(now_s),
            space: parts.space.device(),
            deleted_files: None,
            sync_us: Some(micros(sync_time)).filter(|sync_us| *sync_us > 0),
            load: None,
            times,
            wear,
            presence: Some(parts.events.presence()),
            events: None,
            machine: Some(parts.machine.facts(&*parts.clock)),
        }
    }

    fn node(&self, mounted: bool) -> NodeStatus {
        let session = match *self.parts.session.state().borrow() {
            SessionState::Open(session) => session.0,
            _ => 0,
        };
        NodeStatus {
            id: self.listed_id(),
            name: self.parts.config.name.clone(),
            store: self.parts.layout.root().display().to_string(),
            session,
            mounted,
            draining: self.parts.daemon.is_draining(),
            pid: std::process::id(),
        }
    }

    /// This node's id in the list of nodes. The list has no temporary nodes, so a temporary node takes the id
    /// of its original node, which has the same name.
    fn listed_id(&self) -> NodeId {
        let members = self.parts.directory.members();
        let mut originals = members
            .iter()
            .filter(|(_, member)| member.name == self.parts.config.name);
        originals.next().map_or(self.parts.id, |(id, _)| *id)
    }

    /// Joins the membership, the leader's view and the answers of the nodes. `no_quorum` says why there is no
    /// quorum. `probed` includes this node.
    fn cluster(
        &self,
        no_quorum: Option<String>,
        mut probed: ProbedNodes,
        other_authority: Vec<String>,
    ) -> ClusterStatus {
        let reachable: Vec<_> = probed.keys().copied().collect();
        let parts = &self.parts;
        let members = parts.directory.members();

        let metrics = self.raft_metrics();
        let applied = parts.meta.applied_state();
        let membership = match metrics.membership_config.log_id() {
            Some(_) => metrics.membership_config.membership(),
            // After a start, Raft publishes nothing until other nodes have confirmed this node's journal.
            None => applied.membership.membership(),
        };
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        let learners: Vec<NodeId> = membership.non_write_voter_ids().collect();

        let view = parts.session.view().borrow().clone();
        let age_ms = view.at.map(|at| parts.clock.monotonic().since(at).as_millis());
        let newest = view
            .nodes
            .iter()
            .map(|node| node.applied_index)
            .max()
            .unwrap_or(0);

        let reader = parts.meta.reader();
        let records = reader.nodes().unwrap_or_default();
        let table = reader.placement_table().unwrap_or_default();
        let replicas = reader.cluster().ok().flatten();
        let replicas = replicas.map_or(1, |cluster| cluster.replicas as usize);
        let without_data = bramble_chunk::roles::nodes_without_data(&reader).unwrap_or_default();
        let placed_at = parts.maintenance.placed_at();

        // A machine whose device has failed goes on as a temporary node, with its store in memory.
        let reachable_temporary = |name: &str| {
            let temporary = records.iter().find(|node| node.original() == Some(name))?;
            reachable.contains(&temporary.id).then_some(temporary.id)
        };

        let member = |(id, member): (&NodeId, &Member)| {
            let report = view.nodes.iter().find(|report| report.node_id == *id);
            let role = match id {
                id if metrics.current_leader == Some(*id) => "leader",
                id if voters.contains(id) => "voter",
                id if learners.contains(id) => "learner",
                _ => "joining",
            };
            let status = member_status(*id, member, report, newest, age_ms);

            // Until a node has applied the last change of the placement, it does not know which chunks it
            // lacks.
            let knows_placement = report.is_some_and(|report| report.applied_index >= placed_at);
            let has_device = reachable_temporary(&member.name).is_none();
            let mut node_report = probed.remove(id).flatten();
            let slow = view.fail_slow.slow_nodes.get(id);
            let cut_from = members
                .iter()
                .filter(|(other, _)| view.fail_slow.is_cut(*id, **other));
            MemberStatus {
                is_slow: slow.is_some(),
                slow_link_bits_per_s: slow.and_then(|slow| slow.link_bits_per_s),
                cut_from: cut_from.map(|(_, other)| other.name.clone()).collect(),
                role: role.to_owned(),
                // A temporary node answers at the address of its original node, which must not count as
                // reachable.
                reachable: reachable.contains(id) && has_device,
                lacks_device: !has_device,
                machine: node_report.as_mut().and_then(|report| report.machine.take()),
                report: if has_device { node_report } else { None },
                leaving: records.iter().any(|node| node.id == *id && node.leaving),
                // A node with data is not complete while a placement group with too few replicas has yet to
                // be placed on it.
                chunks_complete: status.chunks_complete
                    && knows_placement
                    && (without_data.contains(id) || !placement::is_needed(&table, *id, replicas)),
                without_data: without_data.contains(id),
                ..status
            }
        };

        let listed = members.iter().filter(|(id, _)| {
            let record = records.iter().find(|node| node.id == **id);
            !record.is_some_and(NodeInfo::is_temporary)
        });
        let mut nodes: Vec<MemberStatus> = listed.map(member).collect();
        copies::apply_reports(&mut nodes);
        let now_s = parts.clock.monotonic().since_start().as_secs();
        self.samples.lock().update(&mut nodes, now_s);

        let synced = parts
            .chunks
            .durable_copies(table.iter().map(Vec::len).max().unwrap_or(0));
        let waiting_for = no_quorum.map(|why| explain(&why, &voters, &reachable, &nodes));
        let usage = reader.usage().unwrap_or_default();
        let leader = metrics.current_leader.and_then(|leader| members.get(&leader));
        let stored_level = reader.feature_level().ok();
        // A blank store has no records of nodes, and does not know the cluster's level.
        let feature_level = if records.is_empty() { None } else { stored_level };
        let holds_level =
            |node: &&NodeInfo| feature_level < Some(FEATURE_LEVEL) && view.holds_level_back(node.id);
        let free_bytes = parts.space.free_bytes();

        ClusterStatus {
            feature_level,
            level_held_by: records
                .iter()
                .filter(holds_level)
                .map(|node| node.name.clone())
                .collect(),
            id: parts.cluster_id.clone(),
            leader: leader.map(|leader| leader.name.clone()),
            quorum: waiting_for.is_none(),
            free_bytes: if waiting_for.is_none() { free_bytes } else { None },
            overwrite_limit_bytes_per_s: parts.space.overwrite_limit_bytes_per_s(),
            reserved_bytes: reader.claimed_bytes().unwrap_or(0),
            waiting_for,
            full_devices: full_devices(&nodes),
            copies: synced
                .ok()
                .and_then(|synced| CopiesStatus::count(&table, &nodes, synced)),
            split_nodes: parts.directory.split_nodes(),
            other_authority,
            nodes,
            inodes: usage.inodes,
            data_bytes: usage.allocated_bytes,
        }
    }

    /// Number of voters. While the voters change, the cluster needs a majority of the old and of the new ones, so
    /// the smaller group counts.
    fn settled_voters(&self) -> usize {
        let applied = self.parts.meta.applied_state();
        let groups = applied.membership.membership().get_joint_config();
        groups.iter().map(|group| group.len()).min().unwrap_or(0)
    }

    /// A copy of Raft's metrics. A borrow would block Raft while the caller waits for metadata from the
    /// device.
    fn raft_metrics(&self) -> RaftMetrics<TypeConfig> {
        self.parts.raft.metrics().borrow_watched().clone()
    }

    fn raft(&self) -> RaftStatus {
        let metrics = self.raft_metrics();
        let membership = metrics.membership_config.membership();
        RaftStatus {
            term: metrics.current_term,
            voters: count(self.settled_voters()),
            learners: count(membership.non_write_voter_ids().count()),
            last_index: metrics.last_log_index.unwrap_or(0),
            first_index: self.parts.journal.stats().first_index.unwrap_or(0),
            committed_index: metrics.local_committed.map_or(0, |id| id.index),
            applied_index: self.parts.meta.applied_index(),
            snapshots_installed: self.parts.installed.load(Ordering::Relaxed),
        }
    }

    fn journal(&self) -> JournalStatus {
        let stats = self.parts.journal.stats();
        JournalStatus {
            live_segments: count(stats.live_segments),
            free_segments: count(stats.free_segments),
            total_bytes: stats.total_bytes,
            sync_latency_us: micros(stats.sync_latency),
            syncs: stats.syncs,
            written_bytes: stats.written_bytes,
            damaged_reads: stats.damaged_reads,
            poisoned: self
                .parts
                .journal
                .poisoned()
                .borrow()
                .as_ref()
                .map(ToString::to_string),
        }
    }

    /// The stored record says that a snapshot has made a write fail. The free space says whether that still
    /// happens.
    fn snapshot_shortage(&self) -> SnapshotShortage {
        let mut shortage = SnapshotShortage::read(&self.parts.meta.reader()).unwrap_or_default();
        shortage.is_refusing = shortage.refused_for.is_some() && self.parts.space.is_full_beside_snapshots();
        shortage
    }

    /// The space of the device. Garbage and the data of expiring snapshots count as available, because they
    /// are freed when a write needs the space.
    fn device_space(&self) -> Space {
        let mut space = self.parts.layout.device_space();
        let store = self.parts.chunks.store();
        let reusable_bytes = store.garbage_bytes() + store.expiring_bytes();
        space.available_bytes = space.available_bytes.saturating_add(reusable_bytes);
        space
    }

    fn device(&self, held: &HolderStatus) -> DeviceStatus {
        let parts = &self.parts;
        let space = self.device_space();
        let leftovers = parts.daemon.leftovers();
        DeviceStatus {
            leftover_bytes: leftovers.iter().map(|leftover| leftover.bytes).sum(),
            leftovers,
            written_bytes: process::written_bytes(&parts.journal, parts.chunks.store()),
            capacity_bytes: space.capacity_bytes,
            available_bytes: space.available_bytes,
            found: parts.device.map(|device| MeasuredStatus {
                sync_latency_us: micros(device.sync_latency),
                write_bytes_per_s: device.write_bytes_per_s,
            }),
            now: MeasuredStatus {
                sync_latency_us: micros(parts.journal.stats().sync_latency),
                write_bytes_per_s: parts.write_rate.bytes_per_s(),
            },
            batch_bytes: count(held.batch_bytes),
            inline_bytes_max: count(held.inline_bytes_max),
        }
    }

    fn metadata(&self) -> MetadataStatus {
        MetadataStatus {
            engine: format!("{:?}", self.parts.config.engine).to_lowercase(),
            flushed_index: self.raft_metrics().snapshot.map_or(0, |id| id.index),
            memory_bytes: self.parts.meta.memory_bytes(),
            read_s_ago: self.parts.checksums.read_ago().map(|ago| ago.as_secs()),
        }
    }

    fn chunks(&self) -> ChunksStatus {
        let store = self.parts.chunks.store().stats();
        let chunks = self.parts.chunks.stats();
        let repair = self.parts.maintenance.repair_progress();
        ChunksStatus {
            count: store.chunks,
            live_bytes: store.live_bytes,
            dead_bytes: store.dead_bytes,
            saved_bytes: store.saved_bytes,
            bad: store.bad_blocks,
            damaged: store.damaged_chunks,
            repaired: chunks.repaired_chunks,
            remote_reads: chunks.remote_reads,
            pending: repair.pending(),
            repair_bytes_per_s: repair.rate().map_or(0, |(bytes_per_s, _)| bytes_per_s),
            repair_left_s: repair.rate().map(|(_, left)| left.as_secs()),
            scrub: self.parts.maintenance.scrub_progress(),
        }
    }

    /// The use of each volume. In the metadata, a limit of 0 means none.
    fn volumes(&self) -> Result<Vec<VolumeUse>, KvError> {
        let reader = self.parts.meta.reader();
        let mut volumes = Vec::new();
        for volume in reader.volumes()? {
            volumes.extend(reader.project(volume.project)?.map(|project| VolumeUse {
                name: volume.name,
                used_bytes: project.usage.allocated_bytes,
                limit_bytes: Some(project.limits.bytes).filter(|limit| *limit > 0),
                inodes: project.usage.inodes,
                inodes_max: Some(project.limits.inodes).filter(|limit| *limit > 0),
            }));
        }
        Ok(volumes)
    }

    fn volume_warnings(&self) -> Vec<NodeWarning> {
        let mut warnings = self.parts.daemon.volume_warnings();
        warnings.extend(self.parts.machine.kubernetes_warning());
        warnings
    }

    /// The problems of this node itself: first those that the daemon knows, then those of the parts.
    fn warnings(&self) -> Vec<NodeWarning> {
        let mut warnings: Vec<String> = self.parts.checksums.warning().into_iter().collect();
        warnings.extend(self.parts.alerts.warning());

        if self.parts.meta.lacks_space() {
            warnings.push("no space: the metadata stays in memory until the device has room for it".into());
        }
        if let SpaceCondition::NoSpace { error } = self.parts.journal.stats().space {
            warnings.push(format!(
                "no space: the device has no room for the journal ({error})"
            ));
        }

        if let SessionState::Opening(why) = &*self.parts.session.state().borrow() {
            warnings.push(format!("no session is open: {why}"));
        }
        if let Some(error) = self.parts.journal.poisoned().borrow().as_ref() {
            warnings.push(error.to_string());
        }
        if let Some(error) = self.parts.chunks.store().poisoned().borrow().as_ref() {
            warnings.push(format!("the chunk store has stopped: {error}"));
        }

        for ino in self.parts.chunks.damaged_files().iter().take(DAMAGED_FILES_SHOWN) {
            let mount = self.parts.config.mount.display();
            warnings.push(format!(
                "no node has a good copy of some bytes of the file with inode {ino}, and until they are gone the log \
                 cannot shrink: find the file with `find {mount} -inum {ino}`, then write it again or delete it"
            ));
        }

        let unfit = self.parts.meta.unfit_changes();
        if unfit.count > 0 {
            warnings.push(format!(
                "{} changes contradicted the metadata, so all nodes refused them. The last one was in log entry {}: {}. \
                 Nothing is damaged, but please report this defect",
                unfit.count, unfit.log_index, unfit.what
            ));
        }

        let of_daemon = self.parts.daemon.warnings().into_iter();
        of_daemon
            .chain(warnings.into_iter().map(NodeWarning::from))
            .collect()
    }
}

fn count(n: usize) -> u64 {
    u64::try_from(n).unwrap_or(u64::MAX)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Fills the fields that come from the leader's view. `report` is the node's entry in that view, `newest` the
/// highest log index that any node has applied, and `age_ms` the age of the view.
fn member_status(
    id: NodeId,
    member: &Member,
    report: Option<&MemberState>,
    newest: u64,
    age_ms: Option<u128>,
) -> MemberStatus {
    // An entry without `silent_ms` is from a leader that has not heard from the node yet.
    let heard = report.filter(|report| report.silent_ms.is_some());
    let stats = heard.and_then(|report| report.stats).unwrap_or_default();
    let since = u64::try_from(age_ms.unwrap_or(0)).unwrap_or(u64::MAX);

    MemberStatus {
        id,
        name: member.name.clone(),
        listen: member.listen.clone(),
        lag_entries: heard.map(|report| newest.saturating_sub(report.applied_index)),
        lag_ms: heard.and_then(|report| Some(report.progress.as_ref()?.lag_ms)),
        silent_ms: heard
            .and_then(|report| report.silent_ms)
            .map(|silent| silent.saturating_add(since)),
        version: heard.map(|report| report.version.clone()).unwrap_or_default(),
        memory_resident_bytes: stats.memory_resident_bytes,
        device_written_bytes: stats.device_written_bytes,
        available_bytes: stats
            .available_bytes
            .saturating_add(stats.garbage_bytes)
            .saturating_add(stats.expiring_bytes),
        capacity_bytes: stats.capacity_bytes,
        chunks_complete: stats.chunks_complete,
        chunks_missing: stats.chunks_missing,
        handoff_copies: stats.handoff_copies,
        draining: stats.draining,
        lacks_space: stats.lacks_space,
        full: stats.full,
        ..MemberStatus::default()
    }
}

/// Says why there is no quorum. Lists the unreachable voters if they are the reason, and otherwise returns
/// `why`.
fn explain(why: &str, voters: &[NodeId], reachable: &[NodeId], nodes: &[MemberStatus]) -> String {
    let needed = voters.len() / 2 + 1;
    let (up, down): (Vec<NodeId>, Vec<NodeId>) = voters.iter().partition(|voter| reachable.contains(voter));
    if voters.is_empty() || up.len() >= needed {
        return why.to_owned();
    }

    let name = |id: &NodeId| {
        let node = nodes.iter().find(|node| node.id == *id);
        node.map_or_else(
            || id.to_string(),
            |node| format!("{} ({})", node.name, node.listen),
        )
    };
    let missing: Vec<String> = down.iter().map(name).collect();
    format!(
        "{} of {} voters can be reached and {needed} are needed; unreachable: {}",
        up.len(),
        voters.len(),
        missing.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_voters_are_named() {
        let nodes = [MemberStatus {
            id: 2,
            name: "pi-2".into(),
            listen: "192.0.2.2:7400".into(),
            ..Default::default()
        }];
        let text = explain("no answer", &[1, 2, 3], &[1], &nodes);
        assert!(
            text.contains("1 of 3") && text.contains("pi-2 (192.0.2.2:7400)"),
            "{text}"
        );
        assert_eq!(explain("an election", &[1, 2, 3], &[1, 2], &nodes), "an election");
    }
}
