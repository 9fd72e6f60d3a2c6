//! What commands and drivers learn about volumes and snapshots, and the table that `bramble volume ls`
//! prints.
//!
//! The types travel from the daemon as JSON, and `--json` prints them. So the names of their fields are
//! published, and a field that was added later has a default.

use std::collections::{BTreeMap, BTreeSet};

use bramble_base::human::{human_bytes, human_table};
use bramble_base::space::round_name;
use raftstore::meta::{Ino, OUTSIDE_NAME, ProjectId};
use serde::{Deserialize, Serialize};

use super::node_commits::MissedNode;

/// The label with the namespace and the name of a volume's last claim in Kubernetes.
pub const CLAIM_LABEL: &str = "bramble.claim";
/// The label with the installation of Kubernetes that has a volume. A restored volume lacks it, so that a new
/// claim can take it.
pub const INSTALLATION_LABEL: &str = "bramble.kubernetes-installation";

/// One volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeStatus {
    pub name: String,
    /// Directory of the volume, relative to the mount point. `None` if a directory above it was renamed after
    /// the volume was created.
    pub path: Option<String>,
    /// Inode of that directory.
    #[serde(skip)]
    pub root: Ino,
    /// The number under which its use is counted.
    #[serde(skip)]
    pub project: ProjectId,
    /// Size limit, bytes.
    pub size_bytes: Option<u64>,
    /// Used size, bytes.
    pub used_bytes: u64,
    /// Limit for the number of inodes.
    pub inodes_max: Option<u64>,
    pub inodes: u64,
    /// Number of copies of its data.
    pub replicas: u32,
    /// `ok`, or what is wrong with its copies.
    pub health: String,
    /// Whether its directory and files are kept when the volume is removed.
    pub keep: bool,
    /// Whether containers on only one node at a time get it.
    #[serde(default)]
    pub exclusive: bool,
    /// The node that has an exclusive volume now.
    #[serde(default, rename = "owner")]
    pub holder: Option<String>,
    /// Labels that the user gave it.
    pub labels: BTreeMap<String, String>,
    /// Time of creation: RFC 3339, UTC.
    pub created: String,
    /// Containers that use it.
    pub users: Vec<UserStatus>,
    /// Its snapshots, by name.
    pub snapshots: Vec<SnapshotStatus>,
    /// The schedule that holds for it, as in `hourly:24,daily:7`.
    #[serde(default)]
    pub snapshot_schedule: Option<String>,
    /// False if it follows the default schedule.
    #[serde(default)]
    pub has_own_schedule: bool,
    /// Only in the answer to the command that has cloned it: the nodes whose unsynced changes it can lack.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missed_nodes: Vec<MissedNode>,
    /// Only in the answer to the command that has removed it: the snapshot that keeps its files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_snapshot: Option<String>,
}

impl VolumeStatus {
    /// The schedule, for people.
    #[must_use]
    pub fn schedule_text(&self) -> String {
        match (&self.snapshot_schedule, self.has_own_schedule) {
            (Some(schedule), true) => schedule.clone(),
            (Some(schedule), false) => format!("{schedule} (default)"),
            (None, _) => "none".into(),
        }
    }
}

/// A container that uses a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserStatus {
    /// Name of the node on which it runs.
    pub node: String,
    /// Docker's id for the mount, and the id of the machine's boot. For a pod: its uid, and whether it
    /// writes.
    pub id: String,
    /// How many mounts have this id.
    pub count: u32,
}

/// One snapshot of a volume, or of the files outside of volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// Name of the volume, which may have been removed.
    pub volume: String,
    pub name: String,
    /// Directory of the snapshot, relative to the mount point.
    pub path: String,
    /// Time of creation: RFC 3339, UTC.
    pub created: String,
    /// Size of its files, bytes. Data that the volume has not changed since is stored only once.
    pub bytes: u64,
    pub inodes: u64,
    /// What the volume has replaced or removed between this snapshot and the next one, bytes. Removing the
    /// snapshot frees at most this. `None` for a snapshot that is a full copy of the metadata, as those of
    /// early releases are.
    #[serde(default)]
    pub saved_bytes: Option<u64>,
}

/// A clone or a restore that is under way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyProgress {
    /// The volume that is copied.
    pub volume: String,
    /// Empty if the copy is one of the present files.
    pub snapshot: String,
    pub done_bytes: u64,
    pub total_bytes: u64,
}

/// What `bramble volume ls --json` prints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeList {
    /// All volumes, by name.
    pub volumes: Vec<VolumeStatus>,
    /// Snapshots of volumes that have been removed.
    pub left_over: Vec<SnapshotStatus>,
    /// The directories that these volumes had, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_paths: BTreeMap<String, String>,
    /// Snapshots of the files outside of volumes.
    #[serde(default)]
    pub outside: Vec<SnapshotStatus>,
    /// The schedule that holds for the files outside of volumes.
    #[serde(default)]
    pub outside_schedule: Option<String>,
    /// The schedule of volumes that have none of their own.
    #[serde(default)]
    pub default_snapshot_schedule: Option<String>,
    /// The clones and restores that this node runs, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub running_copies: Vec<CopyProgress>,
    /// For each directory that is being made a volume or a quota in steps: how many inodes are done, by the
    /// inode of the directory.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub running_adoptions: BTreeMap<Ino, u64>,
}

const COLUMNS: [&str; 11] = [
    "VOLUME",
    "USED",
    "SIZE",
    "FILES",
    "COPIES",
    "HEALTH",
    "IN USE ON",
    "PATH",
    "SNAPSHOTS",
    "OWNER",
    "CLAIM",
];
/// The columns after these appear only if a volume has a value for them.
const FIXED_COLUMNS: usize = 9;
const PATH_COLUMN: usize = 7;
const SNAPSHOTS_COLUMN: usize = 8;

fn volume_row(volume: &VolumeStatus) -> [String; 11] {
    let nodes: BTreeSet<&str> = volume.users.iter().map(|user| user.node.as_str()).collect();
    let nodes: Vec<&str> = nodes.into_iter().collect();
    [
        volume.name.clone(),
        human_bytes(volume.used_bytes),
        volume.size_bytes.map_or_else(|| "no limit".into(), human_bytes),
        volume.inodes.to_string(),
        volume.replicas.to_string(),
        volume.health.clone(),
        if nodes.is_empty() {
            "-".into()
        } else {
            nodes.join(" ")
        },
        volume.path.clone().unwrap_or_else(|| "moved".into()),
        volume.schedule_text(),
        volume
            .holder
            .clone()
            .unwrap_or_else(|| if volume.exclusive { "free" } else { "-" }.into()),
        volume.labels.get(CLAIM_LABEL).map_or("-", String::as_str).into(),
    ]
}

/// A snapshot shares the columns of the volumes. Its last used column says how many bytes it alone may hold.
fn snapshot_row(snapshot: &SnapshotStatus) -> [String; 11] {
    let size = human_bytes(snapshot.bytes);
    let files = snapshot.inodes.to_string();
    let path = snapshot.path.clone();
    let name = format!("  {}@{}", snapshot.volume, snapshot.name);
    let none = || "-".to_owned();
    [
        name,
        size,
        none(),
        files,
        none(),
        none(),
        none(),
        path,
        snapshot
            .saved_bytes
            .map_or_else(String::new, |bytes| format!("holds {}", human_bytes(bytes))),
        none(),
        none(),
    ]
}

/// One row stands for all scheduled snapshots if there are more than this.
const SCHEDULED_ROWS_MAX: usize = 2;

/// The rows for the snapshots of one volume. Many scheduled snapshots are summed up in the row of the newest
/// one.
fn snapshot_rows(snapshots: &[SnapshotStatus]) -> Vec<[String; 11]> {
    let (mut scheduled, others): (Vec<_>, Vec<_>) = snapshots
        .iter()
        .partition(|snapshot| round_name(&snapshot.name).is_some());
    scheduled.sort_by_key(|snapshot| &snapshot.created);

    let mut rows: Vec<_> = others.into_iter().map(snapshot_row).collect();
    match scheduled[..] {
        [oldest, .., newest] if scheduled.len() > SCHEDULED_ROWS_MAX => {
            let mut row = snapshot_row(newest);
            let day = oldest.created.split('T').next().unwrap_or_default();
            row[SNAPSHOTS_COLUMN] = format!("and {} older, back to {day}", scheduled.len() - 1);
            rows.push(row);
        }
        _ => rows.extend(scheduled.into_iter().map(snapshot_row)),
    }
    rows
}

impl VolumeList {
    pub fn all_snapshots(&self) -> impl Iterator<Item = &SnapshotStatus> {
        let of_volumes = self.volumes.iter().flat_map(|volume| &volume.snapshots);
        of_volumes.chain(&self.left_over).chain(&self.outside)
    }

    /// The directory of a volume or of a removed one, relative to the mount point. It is empty for
    /// [`OUTSIDE_NAME`].
    #[must_use]
    pub fn directory_of(&self, name: &str) -> Option<&str> {
        match self.volumes.iter().find(|volume| volume.name == name) {
            Some(volume) => volume.path.as_deref(),
            None if name == OUTSIDE_NAME => Some(""),
            None => self.removed_paths.get(name).map(String::as_str),
        }
    }

    /// Formats a table. The snapshots of a volume follow it.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut rows = vec![COLUMNS.map(String::from)];
        for volume in &self.volumes {
            rows.push(volume_row(volume));
            rows.extend(snapshot_rows(&volume.snapshots));
        }
        for of_volume in self.left_over.chunk_by(|one, other| one.volume == other.volume) {
            rows.extend(snapshot_rows(of_volume));
        }
        if !self.outside.is_empty() {
            let mut row = COLUMNS.map(|_| "-".to_owned());
            row[0] = OUTSIDE_NAME.into();
            row[PATH_COLUMN] = "outside of volumes".into();
            row[SNAPSHOTS_COLUMN] = self.outside_schedule.as_deref().unwrap_or("none").into();
            rows.push(row);
            rows.extend(snapshot_rows(&self.outside));
        }

        // Blank the optional columns that have no value, with their headings.
        for column in FIXED_COLUMNS..COLUMNS.len() {
            if rows.iter().skip(1).all(|row| row[column] == "-") {
                for row in &mut rows {
                    row[column].clear();
                }
            }
        }
        human_table(&rows, "  ")
    }
}
