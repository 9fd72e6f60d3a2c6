//! The state of the cluster as one value, the [`Status`].
//!
//! These types are plain data. `inspect.rs` fills them, and other modules add the methods that judge and
//! format them. `status --json` prints the value, and nodes of different versions send each other a
//! [`NodeReport`] as JSON. So fields may be added but never changed: later fields have `serde(default)`, and
//! `serde(rename)` keeps a published name. The comments say `null` for `None`.
//!
//! The figures of a [`MemberStatus`] have two sources. Most come from the keep-alives that each node sends to
//! the leader, and are seconds old. [`MemberStatus::report`] is what the node has answered just now.

use std::collections::BTreeMap;

use bramble_backup::BackupsStatus;
use bramble_base::human::{human_bytes, human_time};
use bramble_chunk::{CopiesReport, ScrubProgress};
use bramble_data_dir::config::Config;
use bramble_volumes::SnapshotShortage;
use raftstore::latency::Latencies;
use serde::{Deserialize, Serialize};

use crate::events::{NodeEvent, NodeEvents, NodePresence};
use crate::space::{DeletedFile, DeviceParts, FilesUse};

/// The status of a node, and of the cluster as that node sees it. `status --json` prints it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub version: String,
    #[serde(default)]
    pub commit: String,
    pub node: NodeStatus,
    pub cluster: ClusterStatus,
    pub raft: RaftStatus,
    pub journal: JournalStatus,
    pub metadata: MetadataStatus,
    pub chunks: ChunksStatus,
    pub memory: MemoryStatus,
    /// The device of this node's store.
    pub device: DeviceStatus,
    pub leases: LeasesStatus,
    pub pending: PendingStatus,
    /// Problems of this node, as texts for the administrator. They prevent an upgrade.
    pub warnings: Vec<String>,
    /// Problems of containers with their volumes. They do not prevent an upgrade.
    #[serde(default)]
    pub volume_warnings: Vec<String>,
    /// The kind of finding for each text in `warnings` and `volume_warnings`.
    #[serde(default)]
    pub warning_kinds: crate::WarningKinds,
    pub config: Option<Config>,
    #[serde(default)]
    pub volumes: Vec<VolumeUse>,
    /// The sizes of volumes and snapshots. Only if the request had `StatusDetails::space`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesUse>,
    /// The few snapshots that hold most, largest first.
    #[serde(default)]
    pub largest_snapshots: Vec<SnapshotUse>,
    /// The snapshots that were given up for lack of space, and one that has made a write fail.
    #[serde(default)]
    pub snapshot_shortage: SnapshotShortage,
    /// How far back the snapshots can take each stack of Swarm. Only if the request had
    /// `StatusDetails::space`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<crate::site_reach::SiteReach>,
    #[serde(default)]
    pub alerts: AlertsStatus,
    #[serde(default)]
    pub backups: BackupsStatus,
    #[serde(default)]
    pub web: WebStatus,
    /// The events of all nodes, if they were asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub events: Option<Vec<NodeEvent>>,
    /// When this status was collected: seconds since 1970, by this node's wall clock.
    #[serde(default)]
    pub at_s: i64,
}

/// The space that a snapshot holds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SnapshotUse {
    /// As `VOLUME@SNAPSHOT`.
    pub name: String,
    /// Removing the snapshot frees at most this.
    pub saved_bytes: u64,
}

/// This node's server for the status page and the metrics. Both fields are `null` if it is switched off.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct WebStatus {
    pub url: Option<String>,
    /// Why the server does not run.
    pub problem: Option<String>,
}

/// How soon an administrator has to do something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Urgency {
    /// Nothing needs to be done.
    Ok,
    /// The filesystem works, but a node needs attention.
    Look,
    /// Files or sites cannot be used, or soon cannot.
    Act,
}

impl Urgency {
    /// The first word of `status`.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Look => "LOOK",
            Self::Act => "ACT",
        }
    }

    /// The exit status of `bramble status`.
    #[must_use]
    pub fn exit_status(self) -> u8 {
        self as u8
    }
}

/// The use of a volume, and its quotas. A limit is `null` if the volume has none.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeUse {
    pub name: String,
    pub used_bytes: u64,
    pub limit_bytes: Option<u64>,
    pub inodes: u64,
    pub inodes_max: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertsStatus {
    /// The addresses that get alerts, and the address of the heartbeat.
    pub targets: Vec<TargetStatus>,
    /// The last events, the newest first. They are recorded even without an address.
    pub events: Vec<AlertEvent>,
    pub acknowledgements: Vec<crate::findings::Acknowledgement>,
}

/// An address that gets alerts or the heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetStatus {
    /// Unique, and without the secret parts of the address.
    pub label: String,
    /// Why messages do not arrive. This text can contain secrets.
    pub error: Option<String>,
}

/// A finding has lasted long enough for an alert, or is over. It has no paths and no secrets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AlertEvent {
    /// Seconds since 1970, by the wall clock of the node that noticed it.
    pub at_s: i64,
    /// The name of the finding.
    pub name: String,
    pub subject: String,
    /// `OK` if the finding is over.
    pub urgency: Urgency,
    pub text: String,
    pub advice: String,
    pub command: String,
}

/// The node that has collected the status.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub id: u64,
    pub name: String,
    pub store: String,
    /// 0 while no session is open.
    pub session: u64,
    pub mounted: bool,
    /// Whether `bramble drain` has prepared the node for a shutdown.
    #[serde(default)]
    pub draining: bool,
    pub pid: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub id: String,
    /// The leader's name, if this node knows it.
    pub leader: Option<String>,
    /// Whether a majority confirms the leader.
    pub quorum: bool,
    /// Why there is no quorum.
    pub waiting_for: Option<String>,
    pub nodes: Vec<MemberStatus>,
    pub inodes: u64,
    /// Bytes of file data. Replicas are not counted.
    pub data_bytes: u64,
    /// Bytes that applications can still write. `null` without a quorum or a mount.
    #[serde(default)]
    pub free_bytes: Option<u64>,
    /// The rate to which each node slows overwrites, until the cleaner has freed up space. `null` while there
    /// is no such limit.
    #[serde(default, rename = "paced_bytes_per_s")]
    pub overwrite_limit_bytes_per_s: Option<u64>,
    /// Bytes that files have allocated and not written. `free_bytes` does not include them.
    #[serde(default)]
    pub reserved_bytes: u64,
    /// A line for each device that is nearly full.
    #[serde(default)]
    pub full_devices: Vec<String>,
    /// Former members that run a second cluster since a recovery.
    #[serde(default, rename = "rivals")]
    pub split_nodes: Vec<String>,
    /// The nodes that run with another certificate authority than this one.
    #[serde(default)]
    pub other_authority: Vec<String>,
    /// `null` if the daemon cannot read the metadata.
    #[serde(default)]
    pub copies: Option<CopiesStatus>,
    /// `null` while the store is blank, and from daemons that are older than version 0.7.0.
    #[serde(default)]
    pub feature_level: Option<u32>,
    /// The nodes that keep the feature level below that of this binary: they are away, or run another version.
    #[serde(default)]
    pub level_held_by: Vec<String>,
}

/// The copies of file data.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CopiesStatus {
    /// Devices that have new data when fsync returns.
    pub synced: usize,
    /// Reachable replicas of the placement group that has the fewest.
    #[serde(rename = "reachable_homes_min")]
    pub reachable_replicas_min: usize,
}

/// A node of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct MemberStatus {
    pub id: u64,
    pub name: String,
    pub listen: String,
    /// `leader`, `voter`, `learner` or `joining`.
    pub role: String,
    /// Whether it could be reached just now.
    pub reachable: bool,
    /// Log entries that it had not applied yet when the leader last heard from it.
    pub lag_entries: Option<u64>,
    /// Age of the oldest log entry that it knew of and had not applied.
    #[serde(default)]
    pub lag_ms: Option<u64>,
    /// Whether it answers, but lags or has a slow link. It then counts as failed.
    #[serde(default)]
    pub is_slow: bool,
    /// The measured rate of its link, only if that is slow. 0 if large packets do not pass.
    #[serde(default)]
    pub slow_link_bits_per_s: Option<u64>,
    /// The nodes that it does not reach, although a third node reaches both.
    #[serde(default)]
    pub cut_from: Vec<String>,
    /// Time since the leader last heard from it.
    pub silent_ms: Option<u64>,
    pub version: String,
    pub memory_resident_bytes: u64,
    /// Bytes that its daemon has written since it started.
    pub device_written_bytes: u64,
    /// Includes the garbage that the cleaner can free.
    pub available_bytes: u64,
    pub capacity_bytes: u64,
    /// Whether it has every chunk that it should store.
    pub chunks_complete: bool,
    /// Chunks that it is known to lack. It may find more.
    #[serde(default)]
    pub chunks_missing: u64,
    /// Whether copies of chunks that were written just now may still be on their way to it.
    #[serde(default)]
    pub awaits_chunks: bool,
    /// Chunks that it keeps until all their replicas have them.
    #[serde(default, rename = "chunks_foreign")]
    pub handoff_copies: u64,
    /// Whether its device has no space for the missing chunks.
    #[serde(default)]
    pub full: bool,
    /// Whether `bramble drain` has prepared it for a shutdown.
    #[serde(default)]
    pub draining: bool,
    /// Whether it will be removed once the other nodes have its chunks.
    #[serde(default)]
    pub leaving: bool,
    /// The node is a witness or a worker.
    #[serde(default)]
    pub without_data: bool,
    /// Whether its device is too full for metadata.
    #[serde(default)]
    pub lacks_space: bool,
    /// Whether its device has failed, and a temporary node continues its mount with the files of the other
    /// nodes. It then counts as unreachable.
    #[serde(default)]
    pub lacks_device: bool,
    /// `null` if the node cannot be reached.
    #[serde(default, rename = "vitals")]
    pub report: Option<NodeReport>,
    /// Only while the node report is missing, and if this daemon has had one before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen: Option<crate::LastSeen>,
    /// Unlike the node report, also known while the node lacks its device: low voltage may be the reason.
    #[serde(default)]
    pub machine: Option<MachineFacts>,
}

/// Facts about a node's machine that can hurt the node. `machine/mod.rs` reads them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineFacts {
    /// The wall clock: seconds since 1970.
    pub clock_s: i64,
    /// When the running binary was built. A wall clock before that time is wrong.
    #[serde(rename = "program_built_s")]
    pub binary_built_s: Option<i64>,
    /// Time since the voltage of a Raspberry Pi was too low. `null` if no daemon has seen a drop since the
    /// boot.
    pub low_voltage_s_ago: Option<u64>,
    /// Whether the kernel's control groups cannot limit memory.
    pub lacks_memory_controller: bool,
    /// Whether the kernel is too old to hand the mount to the next daemon.
    pub cannot_continue_mount: bool,
    /// Always false. Version 0.7.0 reads it.
    pub needs_cached_writes: bool,
    pub has_default_host_name: bool,
}

/// What a node reports about itself on request.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// The commit of its binary.
    pub commit: String,
    pub mounted: bool,
    /// The mount point of another filesystem that hides the cluster's. `mounted` is false then.
    pub covering_mount: Option<String>,
    /// For how long a change has waited for its commit although the node has had a majority. `null` below a minute.
    pub stuck_s: Option<u64>,
    /// Docker, Swarm and the virtual address on its machine. `null` in the first seconds of a daemon.
    pub host: Option<crate::host::HostReport>,
    /// The services of its last view of Swarm. Unlike `host`, also known while Docker does not answer.
    pub known_services: Vec<String>,
    pub store_device: Option<crate::StoreDevice>,
    /// When the node has last ended its mount after a lost session. `null` if not since the boot.
    pub fenced_s_ago: Option<u64>,
    /// The names of the applications that keep a SQLite or LMDB database to this node, by process id. Other
    /// nodes know only the id, and look the name up here for their warnings.
    #[serde(rename = "database_programs", skip_serializing_if = "BTreeMap::is_empty")]
    pub database_applications: BTreeMap<u32, String>,
    /// Whether a power cut loses the store.
    pub store_in_memory: bool,
    /// All warnings of the node, also those about volumes. These texts can contain paths.
    pub warnings: Vec<String>,
    /// The kind of finding for each text in `warnings`.
    pub warning_kinds: crate::WarningKinds,
    /// Chunks that are damaged now.
    pub chunks_damaged: u64,
    /// Files with bytes of which this node has found no good copy on any node.
    pub files_damaged: u64,
    pub copies: Option<CopiesReport>,
    /// Time until the device takes no more chunks, at the rate of the last hour. `null` unless they grow.
    pub chunks_full_in_s: Option<u64>,
    /// What uses the bytes of its device. `null` until the node has measured its store.
    pub space: Option<DeviceParts>,
    /// Deleted files that its applications have open. Only if the request had `StatusDetails::space`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted_files: Option<Vec<DeletedFile>>,
    /// Lets the nodes agree on which of them reports a past loss of the majority.
    pub majority: crate::alerts::MajorityReport,
    /// Time of a sync of the journal: smoothed over about ten syncs, or that of the sync in progress if that
    /// is longer.
    pub sync_us: Option<u64>,
    /// Only if the request had `StatusDetails::load`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<crate::load::NodeLoad>,
    pub times: NodeTimes,
    pub wear: WearStatus,
    pub presence: Option<NodePresence>,
    /// Only between nodes. The status has them in [`Status::events`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub events: Option<NodeEvents>,
    /// Only between nodes. The status has it in [`MemberStatus::machine`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<MachineFacts>,
}

/// Histograms since the machine has booted. They continue when the daemon restarts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeTimes {
    /// Syncs of the journal.
    pub syncs: Latencies,
    /// The kernel's requests, by kind of call.
    pub requests: BTreeMap<String, Latencies>,
}

/// The life of a node's device. All times count only while the daemon runs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WearStatus {
    pub running_s: u64,
    /// Bytes that all processes have written to the device. A power cut takes up to half an hour of them off.
    pub written_bytes: u64,
    /// Mean of the last week; `null` on the first day.
    pub written_bytes_per_day: Option<u64>,
    /// Time of a sync in the device's first week; `null` until that is over.
    pub sync_new_us: Option<u64>,
    /// Time of a sync in the fastest half hour of the last day that had enough syncs.
    pub sync_day_us: Option<u64>,
    pub chunks_repaired: u64,
    /// Days within the last year on which the node repaired damage.
    pub repair_days: u64,
    pub repaired_s_ago: Option<u64>,
    /// Errors that ext4 has recorded on the device since its last check.
    pub filesystem_errors: Option<u64>,
    /// Time since that count has grown; `null` after a check.
    pub filesystem_error_s_ago: Option<u64>,
    /// The device's own estimate. Only eMMC reports one.
    pub life_used_percent: Option<u64>,
    /// Whether the device reports a write cache. If not, the kernel sends it no flush.
    pub has_write_cache: Option<bool>,
    /// `null` unless the used space grows on most days.
    pub full_in_days: Option<u64>,
    /// The last day in half hours, the oldest first. The last sample is not complete.
    pub samples: Vec<DeviceSample>,
}

/// What the device has done within up to half an hour.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceSample {
    /// The wall clock at the sample's last reading: seconds since 1970.
    pub end_s: Option<i64>,
    pub duration_s: u64,
    pub written_bytes: u64,
    /// At the end of the sample.
    pub used_bytes: u64,
    pub syncs: u64,
    /// Total time of these syncs.
    pub syncs_us: u64,
}

impl DeviceSample {
    #[must_use]
    pub fn sync_mean_us(&self) -> Option<u64> {
        self.syncs_us.checked_div(self.syncs)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RaftStatus {
    pub term: u64,
    pub voters: u64,
    pub learners: u64,
    pub last_index: u64,
    /// The oldest entry that the log still holds.
    pub first_index: u64,
    /// The last entry that this node knows to be committed.
    pub committed_index: u64,
    pub applied_index: u64,
    /// Snapshots that this node has installed since the daemon started.
    pub snapshots_installed: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct JournalStatus {
    /// Segments in use.
    pub live_segments: u64,
    /// Segments kept for reuse.
    pub free_segments: u64,
    /// Size of all segments.
    pub total_bytes: u64,
    /// Smoothed time of an fdatasync, microseconds.
    pub sync_latency_us: u64,
    /// Syncs since the daemon started.
    pub syncs: u64,
    /// Bytes written since the daemon started.
    pub written_bytes: u64,
    /// Reads that found a damaged entry.
    pub damaged_reads: u64,
    /// Why the journal has stopped, if it has.
    pub poisoned: Option<String>,
}

/// The key-value engine that holds this node's copy of the metadata.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct MetadataStatus {
    pub engine: String,
    /// The key-value engine has flushed all changes up to this log entry.
    pub flushed_index: u64,
    /// Estimated size of the engine's caches and buffers.
    pub memory_bytes: u64,
    /// Time since all metadata was last read to compare the replicas; `null` if that has not happened since
    /// the daemon started.
    #[serde(default)]
    pub read_s_ago: Option<u64>,
}

/// The file data in this node's store.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ChunksStatus {
    pub count: u64,
    /// Bytes in use.
    pub live_bytes: u64,
    /// Bytes that compaction will free.
    pub dead_bytes: u64,
    /// Bytes that compression saves.
    #[serde(default)]
    pub saved_bytes: u64,
    /// Damaged blocks found since the daemon started.
    pub bad: u64,
    /// Chunks that are damaged now.
    pub damaged: u64,
    /// Damaged or missing chunks that were replaced from another node since the daemon started.
    pub repaired: u64,
    /// Reads that another node answered.
    pub remote_reads: u64,
    /// Chunks that this node should store, but does not have yet.
    pub pending: u64,
    /// The rate at which this node copies the pending chunks.
    #[serde(default)]
    pub repair_bytes_per_s: u64,
    /// Time that the pending chunks still take; `null` if unknown.
    #[serde(default)]
    pub repair_left_s: Option<u64>,
    /// Progress of the scrub, which reads all chunks to find damage.
    #[serde(default)]
    pub scrub: ScrubProgress,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct MemoryStatus {
    pub resident_bytes: u64,
}

/// The device of this node's store.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct DeviceStatus {
    /// Bytes that this daemon has written since it started.
    pub written_bytes: u64,
    /// Includes the garbage that the cleaner can free.
    pub available_bytes: u64,
    pub capacity_bytes: u64,
    /// Size of damaged data that was moved aside.
    #[serde(default)]
    pub leftover_bytes: u64,
    #[serde(default)]
    pub leftovers: Vec<Leftover>,
    /// Its speed at the first start; `null` if it could not be measured.
    pub found: Option<MeasuredStatus>,
    /// Its speed now: the smoothed time of the journal's fdatasync, and what this daemon has written over the
    /// last ten seconds.
    pub now: MeasuredStatus,
    /// With this many pending bytes, the node commits them without waiting for an fsync; 0 while nothing is
    /// mounted.
    pub batch_bytes: u64,
    /// A batch with more data stores it in chunks. A smaller one carries its data in the log.
    pub inline_bytes_max: u64,
}

/// A file or directory that was moved aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    /// Its path within the store.
    pub name: String,
    pub bytes: u64,
    /// How long the daemon has run since it was found.
    pub hours: u32,
    /// It covers sectors that cannot be read. It is never deleted, so that no other file gets them.
    pub stays: bool,
}

/// The speed of a device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasuredStatus {
    /// Time of a small write with its fdatasync.
    pub sync_latency_us: u64,
    pub write_bytes_per_s: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct LeasesStatus {
    /// Inodes that this node may read without asking.
    pub shared: u64,
    /// Inodes that it may also change without asking.
    pub exclusive: u64,
    /// Requests to the leader since the daemon started.
    #[serde(default)]
    pub requests: u64,
}

/// What this node has not committed yet.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PendingStatus {
    /// Bytes of file data.
    pub bytes: u64,
    /// Changes of names and attributes.
    pub changes: u64,
    /// Age of the oldest change; `null` if there is none.
    pub oldest_ms: Option<u64>,
}

impl ChunksStatus {
    /// How many of its chunks this node has copied, and how long the rest will take.
    #[must_use]
    pub fn progress(&self) -> String {
        let percent = self.count.saturating_mul(100) / self.count.saturating_add(self.pending).max(1);
        match self.repair_left_s {
            Some(left_s) => format!(
                "{percent} % done, {}/s, about {} left",
                human_bytes(self.repair_bytes_per_s),
                human_time(left_s)
            ),
            None => format!("{percent} % done, {} chunks left", self.pending),
        }
    }
}
