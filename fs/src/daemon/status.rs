//! The output of `status`: the JSON document, and its long text.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::leftovers::Leftover;
use crate::chunk::ScrubProgress;
use crate::data_dir::config::Config;
use crate::human::{human_bytes, human_time};

mod outlook;
mod scrubbing;
mod summary;

pub use self::outlook::FaultTolerance;
pub use self::summary::Urgency;

/// Files and directories with damaged data that the text lists.
const LEFTOVERS_SHOWN: usize = 4;

/// The status of a node, and of the cluster as that node sees it. `status --json` prints it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub version: String,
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
    /// Problems for the administrator.
    pub warnings: Vec<String>,
    /// Problems of single volumes and containers. They do not prevent an upgrade.
    #[serde(default)]
    pub volume_warnings: Vec<String>,
    pub config: Option<Config>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub id: u64,
    pub name: String,
    pub store: String,
    /// 0 while no session is open.
    pub session: u64,
    pub mounted: bool,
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
    /// A line for each device that is nearly full.
    #[serde(default)]
    pub full_devices: Vec<String>,
    /// Former members that run a second cluster since a recovery.
    #[serde(default)]
    pub rivals: Vec<String>,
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
    /// Time since the leader last heard from it.
    pub silent_ms: Option<u64>,
    pub version: String,
    pub memory_resident_bytes: u64,
    /// Bytes that its daemon has written since it started.
    pub device_written_bytes: u64,
    pub available_bytes: u64,
    pub capacity_bytes: u64,
    /// Whether it has every chunk that it should store.
    pub chunks_complete: bool,
    /// Chunks that it is known to lack. It may find more.
    #[serde(default)]
    pub chunks_missing: u64,
    /// Whether its device has no space for the missing chunks.
    #[serde(default)]
    pub full: bool,
    #[serde(default)]
    pub draining: bool,
    /// Whether it will be removed once the other nodes have its chunks.
    #[serde(default)]
    pub leaving: bool,
    /// Whether its device is too full for metadata.
    #[serde(default)]
    pub lacks_space: bool,
    /// Whether its device has failed, and its programs go on with the files of the other nodes. It then counts as
    /// unreachable.
    #[serde(default)]
    pub lacks_device: bool,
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

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ChunksStatus {
    pub count: u64,
    /// Bytes in use.
    pub live_bytes: u64,
    /// Bytes that compaction will free.
    pub dead_bytes: u64,
    /// Damaged blocks found since the daemon started.
    pub bad: u64,
    /// Chunks that are damaged now.
    pub damaged: u64,
    /// Damaged chunks that were replaced from another node since the daemon started.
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

impl Status {
    /// Details of the cluster and of this node.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        let cluster = &self.cluster;
        // Writing to a String cannot fail.
        let _ = writeln!(text, "cluster   {}, {} nodes", cluster.id, cluster.nodes.len());
        let _ = match (&cluster.waiting_for, &cluster.leader) {
            (Some(why), _) => writeln!(text, "quorum    NO: {why}"),
            (None, Some(leader)) => {
                let vote = self.raft.voters;
                let tolerance = match cluster.fault_tolerance() {
                    FaultTolerance::MayFail(nodes) => format!("{nodes} of them may fail"),
                    FaultTolerance::None(why) => format!("NONE may fail now: {why}"),
                };
                writeln!(
                    text,
                    "quorum    yes, {leader} leads; {vote} vote, and {tolerance}"
                )
            }
            (None, None) => writeln!(text, "quorum    yes"),
        };
        let _ = writeln!(
            text,
            "files     {} inodes, {} of data",
            cluster.inodes,
            human_bytes(cluster.data_bytes)
        );
        let mounted = if self.node.mounted {
            "mounted"
        } else {
            "NOT MOUNTED"
        };
        let mount = self
            .config
            .as_ref()
            .map(|config| config.mount.display().to_string())
            .unwrap_or_default();
        let _ = writeln!(
            text,
            "this node {} (id {}), {mounted} at {mount}",
            self.node.name, self.node.id
        );
        text.push('\n');
        text.push_str(&self.nodes_table());
        let _ = writeln!(
            text,
            "\nlog       entries {} to {}, applied {}; journal {} in {} + {} segments, sync {:.1} ms",
            self.raft.first_index,
            self.raft.last_index,
            self.raft.applied_index,
            human_bytes(self.journal.total_bytes),
            self.journal.live_segments,
            self.journal.free_segments,
            self.journal.sync_latency_us as f64 / 1000.0,
        );
        let _ = writeln!(
            text,
            "chunks    {} with {}; {} bad found, {} repaired, {} damaged now",
            self.chunks.count,
            human_bytes(self.chunks.live_bytes),
            self.chunks.bad,
            self.chunks.repaired,
            self.chunks.damaged,
        );
        if self.chunks.pending > 0 {
            let _ = writeln!(text, "copying   {}", self.chunks.progress());
        }
        let _ = writeln!(text, "device    {}", self.device.line());
        if !self.device.leftovers.is_empty() {
            let _ = writeln!(text, "set aside {}", self.device.leftovers_line());
        }
        let _ = write!(
            text,
            "leases    {} exclusive, {} shared; pending {} and {} changes",
            self.leases.exclusive,
            self.leases.shared,
            human_bytes(self.pending.bytes),
            self.pending.changes,
        );
        let _ = match self.pending.oldest_ms {
            Some(age) => writeln!(text, ", the oldest {:.1} s old", age as f64 / 1000.0),
            None => writeln!(text),
        };
        let _ = writeln!(
            text,
            "process   {} resident, {} written to the device; engine {}",
            human_bytes(self.memory.resident_bytes),
            human_bytes(self.device.written_bytes),
            self.metadata.engine,
        );
        if let Some(config) = &self.config {
            let _ = writeln!(
                text,
                "config    listen {}, on quorum loss {:?}, journal up to {}, store {}",
                config.listen,
                config.on_quorum_loss,
                human_bytes(config.limits.journal_bytes_max),
                self.node.store,
            );
        }
        if self.node.draining {
            text.push_str("DRAINING  this node gives leadership and the virtual address away; `bramble drain --undo` ends that\n");
        }
        for device in &self.cluster.full_devices {
            let _ = writeln!(text, "{device}");
        }
        for warning in self
            .warnings
            .iter()
            .chain(&self.volume_warnings)
            .chain(&self.problems())
        {
            let _ = writeln!(text, "WARNING   {warning}");
        }
        text
    }

    /// One line for each node.
    #[must_use]
    pub fn nodes_table(&self) -> String {
        let mut text = format!(
            "{:<4} {:<16} {:<22} {:<8} {:<12} {:>8} {:>10} {:>12}\n",
            "ID", "NAME", "LISTEN", "ROLE", "STATE", "LAG", "MEMORY", "FREE"
        );
        for node in &self.cluster.nodes {
            let state = match (node.reachable, node.chunks_complete, node.draining) {
                (true, ..) if node.lacks_space => "NO SPACE",
                (true, true, _) if node.leaving => "up, leaving",
                (true, true, false) => "up",
                (true, true, true) => "up, draining",
                (true, false, _) if node.full => "behind: full",
                (true, false, _) => "up, copying",
                (false, ..) if node.lacks_device => "NO DEVICE",
                (false, ..) => "UNREACHABLE",
            };
            let lag = node.lag_entries.map_or("-".to_owned(), |lag| lag.to_string());
            let _ = writeln!(
                text,
                "{:<4} {:<16} {:<22} {:<8} {:<12} {:>8} {:>10} {:>12}",
                node.id,
                node.name,
                node.listen,
                node.role,
                state,
                lag,
                human_bytes(node.memory_resident_bytes),
                human_bytes(node.available_bytes),
            );
        }
        text
    }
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

impl DeviceStatus {
    /// Its speed at the first start and now, and the batch sizes that follow from that.
    fn line(&self) -> String {
        let cost = |cost: &MeasuredStatus| {
            let sync_ms = cost.sync_latency_us as f64 / 1000.0;
            format!("sync {sync_ms:.1} ms, {}/s", human_bytes(cost.write_bytes_per_s))
        };
        let found = self.found.as_ref().map_or("not measured".to_owned(), cost);
        let mut line = format!("found {found}; now {}", cost(&self.now));
        if self.batch_bytes > 0 {
            let (batch, inline) = (human_bytes(self.batch_bytes), human_bytes(self.inline_bytes_max));
            line.push_str(&format!("; batches of {batch}, in the log up to {inline}"));
        }
        line
    }

    /// Size and names of damaged data that was moved aside.
    fn leftovers_line(&self) -> String {
        let names = self.leftovers.iter().map(|leftover| leftover.name.as_str());
        let names: Vec<_> = names.take(LEFTOVERS_SHOWN).collect();
        let more = match self.leftovers.len() - names.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        format!(
            "{} of damaged data, for examination: {}{more}",
            human_bytes(self.leftover_bytes),
            names.join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn says_why_it_waits() {
        let mut status = Status::default();
        status.cluster.waiting_for = Some("1 of 3 voters can be reached".into());
        status.cluster.nodes.push(MemberStatus {
            id: 2,
            name: "pi-2".into(),
            role: "voter".into(),
            ..Default::default()
        });
        let text = status.to_text();
        assert!(text.contains("NO: 1 of 3 voters can be reached") && text.contains("UNREACHABLE"));
        let json = serde_json::to_string(&status).unwrap();
        assert_eq!(serde_json::from_str::<Status>(&json).unwrap(), status);
    }

    #[test]
    fn tells_of_the_device_and_of_what_is_pending() {
        let mut status = Status::default();
        assert!(
            status
                .to_text()
                .contains("found not measured; now sync 0.0 ms, 0 B/s\n")
        );
        status.device.found = Some(MeasuredStatus {
            sync_latency_us: 33_300,
            write_bytes_per_s: 10 << 20,
        });
        status.device.now.sync_latency_us = 41_000;
        (status.device.batch_bytes, status.device.inline_bytes_max) = (3 << 19, 256 << 10);
        (status.leases.shared, status.leases.exclusive) = (3, 40);
        status.pending = PendingStatus {
            bytes: 2048,
            changes: 7,
            oldest_ms: Some(1234),
        };
        let text = status.to_text();
        for line in [
            "device    found sync 33.3 ms, 10 MiB/s; now sync 41.0 ms, 0 B/s; batches of 1.5 MiB, in the log up to 256 KiB\n",
            "leases    40 exclusive, 3 shared; pending 2.0 KiB and 7 changes, the oldest 1.2 s old\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn tells_of_damaged_data_that_was_moved_aside() {
        let mut status = Status::default();
        assert!(!status.to_text().contains("set aside"));
        status.device.leftover_bytes = 3 << 20;
        let leftover = |n| Leftover {
            name: format!("damaged-{n}"),
            bytes: 1 << 19,
            hours: 3,
            stays: false,
        };
        status.device.leftovers = (1..=6).map(leftover).collect();
        let line = "set aside 3.0 MiB of damaged data, for examination: damaged-1, damaged-2, damaged-3, damaged-4 and 2 more\n";
        assert!(status.to_text().contains(line), "{}", status.to_text());
    }
}
