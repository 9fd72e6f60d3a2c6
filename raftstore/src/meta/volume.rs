//! Types and operations for projects, volumes and their snapshots.
//!
//! A *project* is a directory tree whose use `apply` counts and limits, as in XFS. A rename cannot cross its
//! *border*, into the tree or out of it, so no operation has to count a tree again. Nor can a new hard link,
//! once the project is complete. A *volume* is a project with a name and options, which Docker can mount. All
//! that is in no volume is called the *plain directories*. Identifiers say *outside* for it, as in
//! [`OUTSIDE_NAME`].
//!
//! A node does nothing else while it applies a log entry. So work on a whole tree takes many small entries,
//! and its progress is part of the state. Each entry stores the new position together with its changes, and
//! the proposal of a step names no position. So the work survives a crash or a new leader, and a repeated
//! step does nothing twice. There are these kinds:
//!
//! - An *adoption* turns a large directory into a project, and a *dissolution* makes it plain again.
//! - A *copy* builds a clone or a restored tree from a snapshot.
//! - *Pruning* removes the contents of a tree that has lost its name.
//! - A *recount* charges a new project for the extents that it began with.
//! - A *row scan* cleans up, for example after the removal of a snapshot.
//!
//! The log and the state store these types, so the order of their fields and variants must not change. An
//! operation that "needs feature level N" may be proposed only once all nodes run a binary that knows it
//! (`levels.rs`).

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::levels::SURVIVING_FILES_LEVEL;
use super::types::*;
use crate::clock::Timestamp;

/// Number of a project: a directory tree whose use is counted, as in XFS. Each inode stores the number of its
/// project, and a new inode gets that of its directory. 0 means none. Never reused.
pub type ProjectId = u32;

/// For inodes outside of all projects.
pub const NO_PROJECT: ProjectId = 0;

/// Longest name of a volume or a snapshot, bytes.
pub const VOLUME_NAME_BYTES_MAX: usize = 128;
/// Largest number of volumes.
pub const VOLUMES_MAX: usize = 4096;
/// Largest number of snapshots of one volume.
pub const SNAPSHOTS_MAX: usize = 256;
/// Largest number of users ([`VolumeHold`]) of one volume.
pub const HOLDS_MAX: usize = 1024;
/// Longest ID of a hold, bytes.
pub const HOLD_ID_BYTES_MAX: usize = 128;
/// Largest size of all labels of a volume together, bytes.
pub const LABELS_BYTES_MAX: usize = 8192;
/// Longest path of a volume, bytes.
pub const VOLUME_PATH_BYTES_MAX: usize = 1024;
/// Most rows that one operation copies or assigns to a project: inodes, names, extents and extended
/// attributes. Each node applies the operation in one go, and everything else on it waits.
pub const TREE_ROWS_MAX: usize = 60_000;
/// Most bytes that the names, symlink targets and attribute values of these rows may take together.
pub const TREE_BYTES_MAX: usize = 8 << 20;
/// From feature level 9 on: most names that one operation assigns to a project.
pub const ADOPTION_ROWS_MAX: usize = 512;
/// Most names that one [`VolumeOp::Prune`] removes.
pub const PRUNE_ENTRIES_MAX: u32 = 4096;

/// Largest number of [`TreeCopy`]s at a time.
pub const COPIES_MAX: usize = 64;

/// Most operations in one [`VolumeOp::Together`].
pub const TOGETHER_OPS_MAX: usize = 2 * COPIES_MAX;

/// Most rows that one [`VolumeOp::Recount`] reads.
pub const RECOUNT_ROWS_MAX: u32 = 4096;

/// The bytes that an extent adds to the use of its project: about the size of its row and its chunk
/// reference.
pub const EXTENT_CHARGE_BYTES: usize = 64;

/// The bytes that a name adds to the use of its directory's project: about the size of its two rows and an
/// inode.
#[must_use]
pub const fn name_charge_bytes(name: &[u8]) -> usize {
    128 + 2 * name.len()
}

/// Directory of the snapshots, in the root directory.
pub const SNAPSHOTS_DIRECTORY: &[u8] = b".snapshots";

/// Directory of the volumes, in the root directory. A volume can be given another path.
pub const VOLUMES_DIRECTORY: &str = "volumes";
/// Mode of the directories that contain volumes and snapshots. Docker's daemon resolves their paths as root,
/// and no other user may enter them.
pub const HIDDEN_MODE: u32 = 0o700;

/// Stands for the plain directories, wherever a snapshot or a backup has the name of a volume. No volume can
/// have this name.
pub const OUTSIDE_NAME: &str = "/";

/// The name in [`SNAPSHOTS_DIRECTORY`] under which the snapshots of a volume appear.
#[must_use]
pub fn snapshots_entry(volume: &str) -> &str {
    if volume == OUTSIDE_NAME {
        "_outside"
    } else {
        volume
    }
}

/// Whether Docker accepts the name for a volume. Names of snapshots follow the same rule.
#[must_use]
pub fn is_volume_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    let first = bytes.next().is_some_and(|b| b.is_ascii_alphanumeric());
    let rest = bytes.all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-'));
    first && rest && name.len() <= VOLUME_NAME_BYTES_MAX
}

/// What a project is used for. That decides whether applications may change it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProjectKind {
    /// A directory with a quota.
    Directory,
    Volume,
    /// A snapshot of a volume. It never changes.
    Snapshot,
    /// The directories that contain snapshots. Only volume operations change them.
    Snapshots,
    /// A directory tree that is being removed.
    Removed,
    /// An unfinished [`TreeCopy`], which has no name yet.
    Copy,
    /// A project that [`VolumeOp::Dissolve`] is ending. Its inodes count as plain ones.
    Dissolving,
    /// As `Removed`, but a restore has put another directory or file in its place.
    Replaced,
}

impl ProjectKind {
    #[must_use]
    pub fn is_removed(self) -> bool {
        matches!(self, Self::Removed | Self::Replaced)
    }
}

/// Limits on what a project may use. 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProjectLimits {
    /// Bytes of file data, attributes and symlink targets, and the charges for names and extents.
    pub bytes: u64,
    pub inodes: u64,
}

impl ProjectLimits {
    /// Whether any limit is set.
    #[must_use]
    pub fn any(&self) -> bool {
        self.bytes > 0 || self.inodes > 0
    }

    /// The limit for changes that add neither data nor names, but split an extent or lengthen a name.
    /// Applications expect that they can overwrite and rename files on a full disk.
    #[must_use]
    pub fn rewrite_bytes_max(&self) -> u64 {
        self.bytes.saturating_mul(2)
    }
}

/// The replicated record of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    pub id: ProjectId,
    /// The project's top directory. 0 once that was removed, and while the project is dissolving.
    pub root: Ino,
    pub kind: ProjectKind,
    /// Limits on its use.
    pub limits: ProjectLimits,
    /// Its use, which `apply` counts. It is exact once an adoption or a recount has ended. For a snapshot
    /// that only shows its volume's rows: the use of the volume at that time.
    pub usage: Usage,
}

impl Project {
    /// Whether the project is a directory with neither a volume nor limits, so that it needs no border.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.kind == ProjectKind::Directory && !self.limits.any()
    }

    /// Whether applications may not change this inode of the project, at the cluster's feature `level`.
    #[must_use]
    pub fn is_read_only(&self, inode: &Inode, level: u32) -> bool {
        match self.kind {
            ProjectKind::Directory | ProjectKind::Volume | ProjectKind::Dissolving => false,
            ProjectKind::Snapshot | ProjectKind::Snapshots | ProjectKind::Copy => true,
            // A file of a removed tree may have a hard link outside, and is then still writable. It stays in
            // the removed project, because `apply` uses an inode's project to find the snapshots that need
            // its old rows.
            ProjectKind::Removed | ProjectKind::Replaced => {
                level < SURVIVING_FILES_LEVEL || inode.kind == FileKind::Directory || inode.nlink == 0
            }
        }
    }
}

/// Only directories need [`Inode::parent`], so files use that field for a mark. This value means that the
/// file belongs to a project, and may have a hard link outside of it. Other files have the parent 0.
pub(super) const OUTSIDE_NAME_MARK: Ino = ROOT_INO;

impl Inode {
    /// Whether this file of a project may have a hard link outside of it. Snapshots of the plain directories
    /// can then show the file, too.
    #[must_use]
    pub fn may_have_outside_name(&self) -> bool {
        self.kind != FileKind::Directory && self.parent == OUTSIDE_NAME_MARK
    }
}

/// Options of a volume, as the user gave them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VolumeOptions {
    /// Limits on its use.
    pub limits: ProjectLimits,
    /// Owner of its directory, if that is created.
    pub uid: Option<u32>,
    /// Group of its directory, if that is created.
    pub gid: Option<u32>,
    /// Permission bits of its directory, if that is created: 0 to 0o7777.
    pub mode: Option<u32>,
    /// Copies of its data, if the user gave a number.
    pub replicas: Option<u32>,
    /// Path of its directory, without a slash at either end. Empty for the default path.
    pub path: String,
    /// Keep the directory when the volume is removed. `apply` sets it if the directory existed before the
    /// volume.
    pub keep: bool,
}

impl VolumeOptions {
    /// The path of the directory of a volume with these options, relative to the root directory.
    #[must_use]
    pub fn path_for(&self, name: &str) -> String {
        match self.path.as_str() {
            "" => format!("{VOLUMES_DIRECTORY}/{name}"),
            path => path.to_owned(),
        }
    }
}

/// A volume: a named directory that is a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    pub name: String,
    /// The volume's directory.
    pub root: Ino,
    /// Name of that directory in its parent. Renaming it is refused.
    pub entry: Bytes,
    pub project: ProjectId,
    /// Options that the user gave.
    pub options: VolumeOptions,
    /// Labels that the user gave.
    pub labels: BTreeMap<String, String>,
    pub created: Timestamp,
}

/// A read-only snapshot of a volume, at `.snapshots/VOLUME/NAME`. It stays when the volume is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub volume: String,
    /// Name of the snapshot, unique for the volume.
    pub name: String,
    /// The snapshot's directory.
    pub root: Ino,
    pub project: ProjectId,
    pub created: Timestamp,
    /// Index of the log entry that created it. It contains the changes of all earlier entries.
    pub log_index: u64,
}

/// A user of a volume, such as a container. It keeps the volume from being removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeHold {
    /// The node on which the volume is used.
    pub node: NodeId,
    /// Identifies the user.
    pub id: String,
    /// How many times the user has mounted the volume.
    pub count: u32,
}

/// The directory tree that a new volume is copied from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TreeSource {
    /// A volume with this name.
    Volume(String),
    /// A snapshot of a volume.
    Snapshot { volume: String, name: String },
    /// A complete [`TreeCopy`], which becomes the volume.
    Copy(ProjectId),
    /// The directory `root` of a snapshot. Only for [`VolumeOp::BeginCopy`], from feature level 15 on.
    Directory { volume: String, name: String, root: Ino },
}

/// A copy of a snapshot that takes several log entries. No application sees it until it becomes a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeCopy {
    /// The project of the new inodes.
    pub project: ProjectId,
    /// The session that has begun the copy.
    pub session: SessionId,
    /// The new top directory.
    pub(super) root: Ino,
    /// The project number of the snapshot.
    pub(super) source: ProjectId,
    /// The source is a snapshot without a name that was taken for this copy, and is removed with it.
    pub(super) owns_source: bool,
    /// Where the work continues: the copy's inodes with lower numbers have all their rows.
    pub(super) next_task: Ino,
}

/// Options to change. `None` keeps the old value.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VolumeChange {
    /// Limit in bytes. 0 removes it.
    pub bytes: Option<u64>,
    /// Limit in inodes. 0 removes it.
    pub inodes: Option<u64>,
    /// Whether to keep the directory when the volume is removed.
    pub keep: Option<bool>,
}

/// Operations on volumes, snapshots and quotas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeOp {
    /// Turns the directory `entry` in `parent` into a volume, and creates it if it does not exist. If there
    /// already is a volume with this name and these options, that is returned. Answers
    /// [`super::Reply::Volume`].
    Create {
        name: String,
        /// Parent of the volume's directory.
        parent: Ino,
        /// Name of the volume's directory.
        entry: Bytes,
        /// Options that the user gave.
        options: VolumeOptions,
        /// Labels that the user gave.
        labels: BTreeMap<String, String>,
        /// What to copy into the volume. The directory must not exist then.
        source: Option<TreeSource>,
    },
    /// Changes a volume's options. Answers [`super::Reply::Volume`].
    Change {
        name: String,
        /// The new values.
        change: VolumeChange,
    },
    /// Removes a volume. Its directory is removed in the background, unless it is kept. Answers
    /// [`super::Reply::Done`].
    Remove {
        name: String,
        /// Whether to keep the directory. Overrides the volume's option.
        keep: Option<bool>,
        /// Remove it even if it is in use.
        force: bool,
    },
    /// Creates a snapshot of a volume or of [`OUTSIDE_NAME`]. Answers [`super::Reply::Snapshot`].
    Snapshot { volume: String, name: String },
    /// Removes a snapshot. Answers [`super::Reply::Done`].
    RemoveSnapshot { volume: String, name: String },
    /// Replaces a volume's directory with a copy of a snapshot. The old one is removed in the background.
    /// Answers [`super::Reply::Volume`].
    Restore {
        volume: String,
        /// Name of one of its snapshots.
        snapshot: String,
        /// Restore it even if it is in use.
        force: bool,
    },
    /// Adds one use of a volume by a user on a node. Answers [`super::Reply::Volume`].
    Hold {
        volume: String,
        /// The user's node.
        node: NodeId,
        /// Identifies the user.
        id: String,
    },
    /// Ends one [`VolumeOp::Hold`] of a user, or all of them. No error if there is none. Answers
    /// [`super::Reply::Done`].
    Release {
        volume: String,
        /// The user's node.
        node: NodeId,
        /// Identifies the user.
        id: String,
        /// End all uses by this user.
        all: bool,
    },
    /// Ends all holds of a node. Answers [`super::Reply::Done`]. Nodes no longer propose it. The variant must
    /// stay, since the log stores the numbers of variants.
    ReleaseAll { node: NodeId },
    /// Limits what a directory and everything below it may use. Turns the directory into a project if it is
    /// none. Answers [`super::Reply::Project`].
    SetQuota { directory: Ino, limits: ProjectLimits },
    /// Removes some of the names in directory trees that are being removed. Answers [`super::Reply::Done`].
    Prune {
        /// Most names to remove, up to [`PRUNE_ENTRIES_MAX`].
        entries_max: u32,
    },
    /// Charges projects for some of the names and extents that they had before they were counted. Answers
    /// [`super::Reply::Done`]. Needs feature level 4.
    Recount {
        /// Most rows to read, up to [`RECOUNT_ROWS_MAX`].
        rows_max: u32,
    },
    /// Begins a [`TreeCopy`] of a snapshot, or of a volume as it is now. Answers [`super::Reply::Project`].
    /// This operation and the following ones need feature level 6.
    BeginCopy { source: TreeSource },
    /// Copies some rows. Answers [`super::Reply::Done`] once the copy is complete, and
    /// [`super::Reply::Partial`] before.
    ContinueCopy {
        copy: ProjectId,
        /// Most rows to copy. `apply` has a limit of its own.
        rows_max: u32,
    },
    /// Removes a copy in the background. No error if there is none. Answers [`super::Reply::Done`].
    DropCopy { copy: ProjectId },
    /// As [`VolumeOp::Restore`], with a complete copy.
    RestoreCopy {
        volume: String,
        copy: ProjectId,
        /// Restore it even if it is in use.
        force: bool,
    },
    /// Continues a row scan: it cleans up after a removed snapshot, an ended copy, a dissolution or an
    /// upgrade. Answers [`super::Reply::Done`].
    ScanRows {
        /// Most rows to read. `apply` has a limit of its own.
        rows_max: u32,
    },
    /// Begins to make a directory a project without limits, unless it is one. Until the adoption has ended,
    /// [`VolumeOp::Create`] and [`VolumeOp::SetQuota`] answer [`VolumeError::TooLarge`] for it. Answers
    /// [`super::Reply::Project`]. This operation and the following ones need feature level 9.
    BeginAdoption { directory: Ino },
    /// Gives the project's number to some more inodes below its directory. Answers [`super::Reply::Done`]
    /// once all are assigned, and [`super::Reply::Partial`] before.
    ContinueAdoption {
        project: ProjectId,
        /// Most names to read, up to [`ADOPTION_ROWS_MAX`].
        rows_max: u32,
    },
    /// Ends an adoption whose inodes are all assigned. No error if it has ended. Answers
    /// [`super::Reply::Done`].
    EndAdoption { project: ProjectId },
    /// Ends a project that [is unused](Project::is_unused) and has no snapshots. The first proposal removes
    /// its border, and [`VolumeOp::ScanRows`] then clears its number from all inodes. Answers
    /// [`super::Reply::Done`] if the project is gone, and [`super::Reply::Partial`] before. This operation
    /// and the following one need feature level 12.
    Dissolve { project: ProjectId },
    /// Adds or replaces a label of a volume. Answers [`super::Reply::Volume`].
    SetLabel {
        name: String,
        key: String,
        value: String,
    },
    /// Applies all operations or none, in one log entry. The snapshots must come first. Answers
    /// [`super::Reply::Done`]. This operation and the following ones need feature level 15.
    Together(#[serde(deserialize_with = "super::batch_items::deserialize_together")] Vec<VolumeOp>),
    /// Gives a complete copy the name `entry` in the plain directory `parent`. If a directory has that name,
    /// it must be a project: the copy replaces it, and gets its limits. Answers [`super::Reply::Done`].
    RestoreDirectory {
        parent: Ino,
        entry: Bytes,
        copy: ProjectId,
    },
    /// Renames a restored file to `entry` in the plain directory `parent`. A file that loses its last name
    /// through this becomes read-only, in a project of the kind `Replaced`. Answers [`super::Reply::Done`].
    RestoreFile {
        parent: Ino,
        entry: Bytes,
        /// The directory and the name of the restored file.
        from: (Ino, Bytes),
    },
}

impl VolumeOp {
    /// Whether this can be part of [`VolumeOp::Together`].
    #[must_use]
    pub fn can_be_combined(&self) -> bool {
        matches!(
            self,
            Self::Snapshot { .. }
                | Self::Remove { .. }
                | Self::Create {
                    source: Some(TreeSource::Copy(_)),
                    ..
                }
                | Self::RestoreCopy { .. }
                | Self::RestoreDirectory { .. }
                | Self::RestoreFile { .. }
        )
    }
}

/// Why a volume operation was refused. The texts in the variants are stored in answers: see
/// [`super::MetaError`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum VolumeError {
    /// There is no volume with this name.
    #[error("there is no volume {0}")]
    Unknown(String),
    /// The volume has no snapshot with this name.
    #[error("volume {volume} has no snapshot {name}")]
    UnknownSnapshot { volume: String, name: String },
    /// A volume with this name exists, but has other options.
    #[error(
        "volume {name} exists with another {option}: change it with `bramble volume set`, or choose another name"
    )]
    Differs {
        name: String,
        /// The first option that differs.
        option: String,
    },
    /// The volume, snapshot or directory to create exists already.
    #[error("{0} exists already")]
    Exists(String),
    #[error("volume {volume} is in use on node {node} by {id}: end that first, or force it")]
    InUse {
        volume: String,
        /// Node of one of the users.
        node: NodeId,
        /// Identifies that user.
        id: String,
    },
    /// The name breaks Docker's rule for names.
    #[error(
        "{0:?} cannot be the name of a volume or snapshot: it takes letters, digits, and after the first of them also _ . -, \
         at most 128 bytes"
    )]
    BadName(String),
    /// The option has an invalid value.
    #[error("{0}")]
    BadOption(String),
    /// The directory cannot become a volume or get a quota.
    #[error("{0}")]
    BadLocation(String),
    /// The operation would touch more rows or bytes than allowed.
    #[error(
        "the tree is too large for one step: its files, names, extents and attributes come to more than {TREE_ROWS_MAX}, or \
         {} MiB; copy it with cp -a instead, or into a new volume with `bramble import`",
        TREE_BYTES_MAX >> 20
    )]
    TooLarge,
    /// The limit on the number of such objects is reached.
    #[error("there are too many {0}: remove some first")]
    TooMany(String),
    /// A [`TreeCopy`] reads the snapshot.
    #[error("snapshot {volume}@{name} is being cloned or restored: try again when that has ended")]
    BeingCopied { volume: String, name: String },
    #[error("{COPIES_MAX} clones and restores are running: try again when one has ended")]
    TooManyCopies,
    /// There is no such [`TreeCopy`].
    #[error("the copy was given up, because this node had lost contact with the cluster: try again")]
    CopyDropped,
}
