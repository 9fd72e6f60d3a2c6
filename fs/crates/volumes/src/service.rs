//! The type [`Volumes`], which creates, changes, removes and lists volumes and their snapshots. The daemon
//! calls it for the command line, for Docker and for Kubernetes.
//!
//! A volume is a named directory whose use is counted, and which can have limits and snapshots. Each change
//! is a `VolumeOp` that the replicated state machine checks and applies. So the checks here need not be free
//! of races. They prepare an operation, such as by creating the directories above a volume, and they cover
//! what the state machine cannot know: containers, open files and the size of the cluster.
//!
//! The module works with two views of the filesystem:
//!
//! - `cluster` has the committed state. `reader` first catches up with the leader, so all nodes give the same
//!   answers.
//! - `mounted` adds the changes that this node still has in memory. Operations are submitted there, like
//!   those of applications.
//!
//! Creating a volume can be repeated with the same options, because Docker does that for each container.
//! Removing one first takes a snapshot that undoes the removal, unless no files are lost or the user
//! declines.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use async_trait::async_trait;
use bramble_backend::{Backend, BackendError, QuorumTimeout, ReadSet, SyncWhat};
use bramble_base::human::calendar::rfc3339;
use bramble_base::human::human_bytes;
use bramble_posix::{FsError, Vfs};
use bytes::Bytes;
use raftstore::blocking;
use raftstore::clock::Clock;
use raftstore::kv::KvError;
use raftstore::meta::{
    FileKind, HIDDEN_MODE, Ino, MetaError, NewInode, NodeId, OUTSIDE_NAME, Op, Project, ProjectLimits,
    ROOT_INO, Reader, Refusal, Reply, Snapshot, TREE_ROWS_MAX, TreeSource, VOLUMES_DIRECTORY, Volume,
    VolumeChange, VolumeError, VolumeOp, snapshots_entry,
};

use super::copies::RunningCopies;
use super::free_space::{ChunkDevice, SpaceSearch};
use super::holders::{EXCLUSIVE_LABEL, HolderTurns, is_exclusive};
use super::node_commits::{CommitAnswer, CommitRequest, MissedNode};
use super::request::{NewVolume, below_mount};
use super::schedule::ScheduleTable;
use super::status::{SnapshotStatus, UserStatus, VolumeList, VolumeStatus};
use super::undo::UndoCause;
use super::users::{VolumeContainers, VolumeDisruption};

/// How many directory entries or inodes are checked at a time.
pub(super) const PAGE: usize = 1024;
/// The kernel reports a closed file in the background. So a file counts as open only after this many more
/// checks.
const OPEN_RECHECKS_MAX: u32 = 5;
const OPEN_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Why a call has failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum VolumesError {
    /// The replicated state machine refused the operation.
    #[error(transparent)]
    Refused(#[from] VolumeError),
    /// The filesystem refused a call, or there is no quorum.
    #[error("{0}")]
    Filesystem(#[from] FsError),
    /// Containers use the volume.
    #[error("volume {volume} is in use on node {users}: end that first, or add --force")]
    InUse {
        volume: String,
        /// Names of nodes, each with its containers.
        users: String,
    },
    /// Another node is the holder of this exclusive volume.
    #[error(
        "volume {volume} is exclusive, and node {node} uses it: run this there, use a clone of a snapshot, or stop its containers"
    )]
    HeldElsewhere { volume: String, node: String },
    /// Files in the volume are open.
    #[error("volume {volume} is in use: files in it are open on node {node}. Close them, or add --force")]
    Open {
        volume: String,
        /// Name of a node on which files are open.
        node: String,
    },
    /// A background step must wait, because it could end the session of the named node, which does not
    /// answer.
    #[error("{0}")]
    Postponed(MissedNode),
}

impl VolumesError {
    /// Whether the cluster has confirmed that there is no such volume.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Refused(VolumeError::Unknown(_)))
    }
}

impl From<BackendError> for VolumesError {
    fn from(error: BackendError) -> Self {
        match error {
            BackendError::Meta(MetaError::Volume(error)) => Self::Refused(error),
            other => Self::Filesystem(other.into()),
        }
    }
}

impl From<KvError> for VolumesError {
    fn from(error: KvError) -> Self {
        Self::Filesystem(error.into())
    }
}

/// Reaches the nodes of the cluster.
#[async_trait]
pub trait Nodes: Send + Sync + 'static {
    /// Problems with copies, in a few words each. Empty if all copies exist.
    fn problems(&self) -> Vec<String>;

    /// The nodes that store no file data: witnesses and workers.
    fn without_data(&self) -> Vec<NodeId>;

    /// The containers on a node that have the volume, or a bind mount of `directory`. `None` if the node or
    /// its Docker does not answer.
    async fn containers(
        &self,
        node: NodeId,
        volume: &str,
        directory: Option<&str>,
    ) -> Option<VolumeContainers>;

    /// Asks another node once to commit all changes that its applications have made.
    async fn commit(&self, node: NodeId, request: CommitRequest) -> CommitAnswer;
}

/// Finds out which files are open on any node.
#[async_trait]
pub trait OpenFileSearch: Send + Sync + 'static {
    /// Returns a node on which one of these inodes is open. Ignores nodes that do not answer.
    async fn open_on(&self, inodes: &[Ino]) -> Option<NodeId>;
}

/// The options of [`Volumes::remove`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Removal {
    /// Whether the directory stays. `None` means the volume's own option.
    pub keep: Option<bool>,
    /// Removes the volume even if it is in use.
    pub force: bool,
    /// Takes no undo snapshot, so the deleted files cannot be restored.
    pub is_final: bool,
}

/// The components that [`Volumes`] uses.
pub struct VolumesParts {
    /// This node.
    pub node: NodeId,
    /// The committed state of the cluster, without this node's pending changes.
    pub cluster: Arc<dyn Backend>,
    /// How long a call waits for a quorum.
    pub patience: QuorumTimeout,
    /// The backend of the mounted filesystem, with this node's pending changes.
    pub mounted: Arc<dyn Backend>,
    /// The mounted filesystem.
    pub vfs: Arc<Vfs>,
    /// Its mount point.
    pub mount: PathBuf,
    /// Names the snapshots of removals and restores.
    pub clock: Arc<dyn Clock>,
    /// Problems and containers of the nodes.
    pub nodes: Arc<dyn Nodes>,
    /// Open files on all nodes.
    pub open: Arc<dyn OpenFileSearch>,
    /// The chunks of this node.
    pub device: Arc<dyn ChunkDevice>,
    /// Gets a text such as "created the volume web" for each new and each removed volume.
    pub report: Box<dyn Fn(&str) + Send + Sync>,
}

/// Manages the volumes of the cluster. Without a quorum, all calls wait, or fail if `on_quorum_loss` is
/// `error`. The answers are the same on all nodes.
pub struct Volumes {
    pub(super) parts: VolumesParts,
    pub(super) copies: RunningCopies,
    pub(super) holder_turns: HolderTurns,
    /// Counts the pauses that this daemon has asked for.
    pub(super) pauses: AtomicU32,
    pub(super) space_search: SpaceSearch,
}

impl Volumes {
    #[must_use]
    pub fn new(parts: VolumesParts) -> Self {
        Self {
            parts,
            copies: RunningCopies::default(),
            holder_turns: HolderTurns::default(),
            pauses: AtomicU32::default(),
            space_search: SpaceSearch::default(),
        }
    }

    /// The committed state, after this node has caught up with the cluster.
    pub(super) async fn reader(&self) -> Result<Reader, VolumesError> {
        let refreshed = self.parts.cluster.refresh(ReadSet::whole(&[ROOT_INO]));
        self.parts.patience.wait_for(refreshed).await?;
        Ok(self.parts.cluster.reader())
    }

    /// Commits one operation, and returns the answer of the state machine.
    pub(super) async fn submit(&self, op: VolumeOp) -> Result<Reply, VolumesError> {
        Ok(self.parts.mounted.submit(Op::Volume(op), Bytes::new()).await?)
    }

    /// Submits an operation that answers with a volume, and returns that volume's status.
    pub(super) async fn submit_for_volume(&self, op: VolumeOp) -> Result<VolumeStatus, VolumesError> {
        match self.submit_adopting(op).await? {
            Reply::Volume(volume) => self.status(&self.parts.cluster.reader(), &volume),
            other => Err(unexpected(&other)),
        }
    }

    /// Creates a volume, or returns the existing one if its options are the same. Fails if they differ.
    pub async fn create(
        &self,
        name: &str,
        new: NewVolume,
        labels: BTreeMap<String, String>,
    ) -> Result<VolumeStatus, VolumesError> {
        self.make(name, new, labels, None).await
    }

    /// Creates a volume with the files of another volume or of a snapshot. Shares the data, and copies only
    /// metadata. The clone of a volume has all files that applications on any node have closed.
    pub async fn clone_of(
        &self,
        source: TreeSource,
        name: &str,
        new: NewVolume,
        labels: BTreeMap<String, String>,
    ) -> Result<VolumeStatus, VolumesError> {
        self.make(name, new, labels, Some(source)).await
    }

    /// Creates a volume, as a clone if there is a `source`.
    async fn make(
        &self,
        name: &str,
        new: NewVolume,
        mut labels: BTreeMap<String, String>,
        source: Option<TreeSource>,
    ) -> Result<VolumeStatus, VolumesError> {
        let reader = self.reader().await?;
        let is_purged = new.is_purged;
        let schedule = new.schedule.clone();
        let exclusive = new.exclusive;
        if exclusive {
            labels.insert(EXCLUSIVE_LABEL.into(), "true".into());
        }
        if let Some(choice) = &schedule {
            ScheduleTable::check_new(&reader, name, choice)?;
        }
        let options = new.resolve(&reader, &self.parts.mount)?;
        self.check_size(options.limits).await?;

        let path = options.path_for(name);
        let (above, entry) = path.rsplit_once('/').unwrap_or(("", &path));
        // An invalid name is left to the state machine to refuse. But it must cause no directories to be
        // created.
        let usable = raftstore::meta::is_volume_name(name);
        let parent = match reader.volume(name)? {
            Some(volume) if is_purged && volume.options.keep && source.is_none() => {
                // The state machine would accept this request, because it cannot tell `keep=false` from no
                // option.
                return Err(VolumeError::Differs {
                    name: volume.name,
                    option: "keep".into(),
                }
                .into());
            }
            Some(volume) => reader.inode(volume.root)?.map_or(ROOT_INO, |root| root.parent),
            None if usable => self.directory(above).await?,
            None => ROOT_INO,
        };

        // A clone is copied only if its name and its path are free. Otherwise the state machine answers at
        // once, without a long copy before.
        let is_free =
            usable && reader.volume(name)?.is_none() && reader.lookup(parent, entry.as_bytes())?.is_none();
        let origin = match &source {
            Some(TreeSource::Volume(volume)) => format!(" from {volume}"),
            Some(TreeSource::Snapshot { volume, name }) => format!(" from {volume}@{name}"),
            _ => String::new(),
        };
        // Docker repeats the request for each container.
        let is_new = reader.volume(name)?.is_none();
        let missed_nodes = match source {
            Some(TreeSource::Volume(_)) if is_free => self.commit_before_copy().await?,
            _ => Vec::new(),
        };
        let copy = match source.clone() {
            Some(source) if is_free => Some(self.prepare_copy(&reader, source, None).await?),
            _ => None,
        };
        let source = copy.as_ref().map(|copy| copy.source.clone()).or(source);
        let op = VolumeOp::Create {
            name: name.to_owned(),
            parent,
            entry: Bytes::copy_from_slice(entry.as_bytes()),
            options,
            labels,
            source,
        };

        // Store the schedule before the volume exists, so that the scheduler never finds the volume with the
        // default. The exception is a name under which a removed volume has left snapshots: these keep their
        // schedule until the creation has succeeded.
        let is_schedule_early =
            schedule.is_some() && is_new && usable && reader.snapshots(Some(name))?.is_empty();
        if is_schedule_early && let Some(choice) = &schedule {
            self.set_first_schedule(name, choice).await?;
        }
        let made = self.submit_for_volume(op).await;
        if made.is_err() && is_schedule_early {
            self.drop_unused_schedule(name).await;
        }

        let mut made = made?;
        if exclusive && !made.exclusive {
            // The volume existed. This option is a label, and the state machine does not compare labels.
            return Err(VolumeError::Differs {
                name: made.name,
                option: "exclusive".into(),
            }
            .into());
        }

        if is_new {
            (self.parts.report)(&format!("created the volume {name}{origin}"));
        }
        if let Some(choice) = &schedule {
            self.set_first_schedule(name, choice).await?;
            made = self.get(name).await?;
        }
        if is_purged && made.keep {
            // The directory existed, so the state machine has set `keep`. `Create` has no way to say that the
            // user wants the files deleted all the same.
            let change = VolumeChange {
                keep: Some(false),
                ..VolumeChange::default()
            };
            made = self.set(name, change).await?;
        }
        Ok(VolumeStatus { missed_nodes, ..made })
    }

    /// Refuses a size that is larger than the cluster.
    async fn check_size(&self, limits: ProjectLimits) -> Result<(), VolumesError> {
        let space = self.parts.cluster.space().await?;
        if limits.bytes > space.capacity_bytes {
            let what = format!(
                "a size of {} is more than the cluster holds, which is {}",
                human_bytes(limits.bytes),
                human_bytes(space.capacity_bytes)
            );
            return Err(VolumeError::BadOption(what).into());
        }
        Ok(())
    }

    /// Returns the directory at `path`, and creates all that are missing.
    pub(super) async fn directory(&self, path: &str) -> Result<Ino, VolumesError> {
        let mut at = ROOT_INO;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let vfs = &self.parts.vfs;
            let new = NewInode {
                kind: FileKind::Directory,
                mode: if (at, name) == (ROOT_INO, VOLUMES_DIRECTORY) {
                    HIDDEN_MODE
                } else {
                    0o755
                },
                umask: 0,
                uid: 0,
                gid: 0,
                rdev: 0,
                target: Bytes::new(),
            };
            let found = match vfs.lookup(at, name.as_bytes()).await {
                Err(FsError::Refused(Refusal::NotFound)) => match vfs.make(at, name.as_bytes(), new).await {
                    // Somebody else has just created it.
                    Err(FsError::Refused(Refusal::Exists)) => vfs.lookup(at, name.as_bytes()).await?,
                    made => {
                        vfs.show_new_name(at, name.as_bytes()).await;
                        made?
                    }
                },
                found => found?,
            };
            at = found.ino;
        }
        Ok(at)
    }

    /// Returns all volumes, and the snapshots of removed volumes.
    pub async fn list(&self) -> Result<VolumeList, VolumesError> {
        let reader = self.reader().await?;
        let mut volumes = Vec::new();
        let schedules = ScheduleTable::read_or_empty(&reader);
        for volume in reader.volumes()? {
            volumes.push(self.status_with(&reader, &volume, &schedules)?);
        }

        let mut left_over = Vec::new();
        let mut outside = Vec::new();
        let mut removed_paths = BTreeMap::new();
        for snapshot in reader.snapshots(None)? {
            if snapshot.volume == OUTSIDE_NAME {
                outside.push(snapshot_status(&reader, snapshot)?);
            } else if reader.volume(&snapshot.volume)?.is_none() {
                let removed = reader.removed_volume(&snapshot.volume)?;
                removed_paths.extend(
                    removed.map(|volume| (volume.name.clone(), volume.options.path_for(&volume.name))),
                );
                left_over.push(snapshot_status(&reader, snapshot)?);
            }
        }

        Ok(VolumeList {
            volumes,
            left_over,
            removed_paths,
            outside,
            outside_schedule: schedules.shown_for(OUTSIDE_NAME),
            default_snapshot_schedule: schedules.default_text().map(String::from),
            running_copies: self.copies.progress(&reader)?,
            running_adoptions: super::adoption::progress(&reader)?,
        })
    }

    /// The status of one volume. The error is [`VolumesError::is_unknown`] only if there is a quorum and the
    /// volume does not exist.
    pub async fn get(&self, name: &str) -> Result<VolumeStatus, VolumesError> {
        let reader = self.reader().await?;
        let volume = known(&reader, name)?;
        self.status(&reader, &volume)
    }

    /// Changes a volume's limits, or its option `keep`.
    pub async fn set(&self, name: &str, change: VolumeChange) -> Result<VolumeStatus, VolumesError> {
        self.reader().await?;
        self.check_size(ProjectLimits {
            bytes: change.bytes.unwrap_or(0),
            inodes: 0,
        })
        .await?;
        let name = name.to_owned();
        self.submit_for_volume(VolumeOp::Change { name, change }).await
    }

    /// Removes a volume, but not its snapshots. Fails if the volume is in use, unless the removal is forced.
    pub async fn remove(&self, name: &str, how: Removal) -> Result<VolumeStatus, VolumesError> {
        let reader = self.reader().await?;
        let volume = known(&reader, name)?;
        let is_kept = how.keep.unwrap_or(volume.options.keep);
        let force = how.force;
        if !force && is_kept {
            self.check_no_containers(&reader, &volume, VolumeDisruption::Unregister)
                .await?;
        } else if !force {
            self.check_no_containers(&reader, &volume, VolumeDisruption::Delete)
                .await?;
            self.check_not_open(&reader, &volume).await?;
        }

        // The volumes that get an undo snapshot: this one, if it would lose files.
        let saved = if is_kept || how.is_final || self.is_empty(&volume).await? {
            Vec::new()
        } else {
            vec![name]
        };
        let status = self.status(&reader, &volume)?;
        let removal = VolumeOp::Remove {
            name: name.to_owned(),
            keep: how.keep,
            force,
        };
        let undo_snapshot = self
            .submit_with_undo(UndoCause::Removal, &saved, vec![removal])
            .await?;

        // The count of inodes includes the volume's own directory.
        let files = match status.inodes.saturating_sub(1) {
            _ if is_kept => "its files stay".into(),
            1 => format!("1 file, {}", human_bytes(status.used_bytes)),
            count => format!("{count} files, {}", human_bytes(status.used_bytes)),
        };
        let undo = match &undo_snapshot {
            Some(snapshot) => format!("; `bramble volume restore {name}@{snapshot}` undoes that"),
            None => String::new(),
        };
        (self.parts.report)(&format!("removed the volume {name} ({files}){undo}"));

        self.drop_unused_schedule(name).await;
        Ok(VolumeStatus {
            undo_snapshot,
            ..status
        })
    }

    /// Whether the volume's directory is empty. Names that any node has only in memory count, too.
    pub(super) async fn is_empty(&self, volume: &Volume) -> Result<bool, VolumesError> {
        self.parts.mounted.refresh(ReadSet::whole(&[volume.root])).await?;
        Ok(self.parts.mounted.reader().list(volume.root, 0, 1)?.is_empty())
    }

    pub async fn remove_snapshot(&self, volume: &str, name: &str) -> Result<(), VolumesError> {
        self.reader().await?;
        // An unfinished clone or restore of this snapshot would block its removal.
        self.drop_abandoned_copies().await?;
        self.submit_without_result(VolumeOp::RemoveSnapshot {
            volume: volume.to_owned(),
            name: name.to_owned(),
        })
        .await?;
        self.drop_unused_schedule(volume).await;
        Ok(())
    }

    /// Commits all changes that applications on this node have made, in volumes and outside.
    pub async fn flush(&self) -> Result<(), VolumesError> {
        Ok(self.parts.mounted.sync(SyncWhat::Everything).await?)
    }

    pub async fn set_label(&self, name: &str, key: &str, value: &str) -> Result<VolumeStatus, VolumesError> {
        let op = VolumeOp::SetLabel {
            name: name.to_owned(),
            key: key.to_owned(),
            value: value.to_owned(),
        };
        self.submit_for_volume(op).await
    }

    /// Limits the size of the directory at `path` with everything below it. 0 means no limit.
    pub async fn set_quota(&self, path: &str, limits: ProjectLimits) -> Result<Project, VolumesError> {
        let path = below_mount(&self.reader().await?, &self.parts.mount, path)?;
        self.check_size(limits).await?;

        let mut directory = ROOT_INO;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            directory = match self.parts.vfs.lookup(directory, name.as_bytes()).await {
                Err(FsError::Refused(Refusal::NotFound)) => {
                    let mount = self.parts.mount.display();
                    let text = format!(
                        "{mount} has no directory {path:?}: create it first. For a volume, use `bramble volume set`"
                    );
                    return Err(VolumeError::BadLocation(text).into());
                }
                found => found?.ino,
            };
        }
        match self
            .submit_adopting(VolumeOp::SetQuota { directory, limits })
            .await?
        {
            Reply::Project(project) => {
                // If that has removed the last limit, the directory becomes a plain one again.
                self.dissolve_if_unused(project.id).await;
                Ok(project)
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn submit_without_result(&self, op: VolumeOp) -> Result<(), VolumesError> {
        match self.submit(op).await? {
            Reply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Fails if any file in the volume is open on any node. This protects against mistakes only: an
    /// application can open a file right after the check.
    async fn check_not_open(&self, reader: &Reader, volume: &Volume) -> Result<(), VolumesError> {
        match self.opener_below(reader, volume.root).await? {
            Some(node) => Err(VolumesError::Open {
                volume: volume.name.clone(),
                node,
            }),
            None => Ok(()),
        }
    }

    /// The name of a node that has `top` open, or a file below it.
    async fn opener_below(&self, reader: &Reader, top: Ino) -> Result<Option<String>, VolumesError> {
        let inodes = self.inodes_of(top).await?;
        let mut rechecks = 0;
        for some in inodes.chunks(PAGE) {
            while let Some(node) = self.parts.open.open_on(some).await {
                if rechecks == OPEN_RECHECKS_MAX {
                    return Ok(Some(node_name(reader, node)?));
                }
                rechecks += 1;
                tokio::time::sleep(OPEN_CHECK_INTERVAL).await;
            }
        }
        Ok(None)
    }

    /// The inodes below `root`, with those that other nodes have just created. Stops at [`TREE_ROWS_MAX`], so
    /// that a large volume does not delay the command for minutes.
    async fn inodes_of(&self, root: Ino) -> Result<Vec<Ino>, VolumesError> {
        let mut inodes = vec![root];
        let mut directories = vec![root];
        while let Some(directory) = directories.pop() {
            self.parts.mounted.refresh(ReadSet::whole(&[directory])).await?;
            let mut after = 0;
            loop {
                // This loop may run for long without reaching an `await` that yields, and its thread also
                // serves Raft.
                let items = blocking::in_place(|| self.parts.mounted.reader().list(directory, after, PAGE))?;
                let complete = items.len() < PAGE;
                for item in items {
                    after = item.entry.cookie;
                    inodes.push(item.entry.ino);
                    if item.entry.kind == FileKind::Directory {
                        directories.push(item.entry.ino);
                    }
                }
                if inodes.len() >= TREE_ROWS_MAX {
                    return Ok(inodes);
                }
                if complete {
                    break;
                }
            }
        }
        Ok(inodes)
    }

    pub(super) fn status(&self, reader: &Reader, volume: &Volume) -> Result<VolumeStatus, VolumesError> {
        self.status_with(reader, volume, &ScheduleTable::read_or_empty(reader))
    }

    /// As `status`, for a caller that has read the schedules once for many volumes.
    fn status_with(
        &self,
        reader: &Reader,
        volume: &Volume,
        schedules: &ScheduleTable,
    ) -> Result<VolumeStatus, VolumesError> {
        let usage = reader.project(volume.project)?.map(|project| project.usage);
        let usage = usage.unwrap_or_default();
        let pending = self.parts.mounted.pending(volume.project);
        let limits = volume.options.limits;
        let some = |limit: u64| (limit > 0).then_some(limit);

        let mut users = Vec::new();
        for hold in reader.holds(&volume.name)? {
            users.push(UserStatus {
                node: node_name(reader, hold.node)?,
                id: hold.id,
                count: hold.count,
            });
        }
        let mut snapshots = Vec::new();
        for snapshot in reader.snapshots(Some(&volume.name))? {
            snapshots.push(snapshot_status(reader, snapshot)?);
        }

        // There cannot be more copies than nodes that store data.
        let mut nodes = reader.nodes()?;
        let without_data = self.parts.nodes.without_data();
        nodes.retain(|node| !node.is_temporary() && !without_data.contains(&node.id));
        let nodes = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
        let replicas = reader.cluster()?.map_or(1, |cluster| cluster.replicas);
        let problems = self.parts.nodes.problems();
        let holder = self.holder_of(volume)?;

        Ok(VolumeStatus {
            name: volume.name.clone(),
            path: reader.volume_path(volume)?,
            root: volume.root,
            project: volume.project,
            size_bytes: some(limits.bytes),
            used_bytes: usage.allocated_bytes.saturating_add(pending.allocated_bytes),
            inodes_max: some(limits.inodes),
            inodes: usage.inodes.saturating_add(pending.inodes),
            replicas: replicas.min(nodes),
            health: if problems.is_empty() {
                "ok".into()
            } else {
                problems.join(", ")
            },
            keep: volume.options.keep,
            exclusive: is_exclusive(&volume.labels),
            holder: holder.map(|node| node_name(reader, node)).transpose()?,
            labels: volume.labels.clone(),
            created: rfc3339(volume.created),
            users,
            snapshots,
            snapshot_schedule: schedules.shown_for(&volume.name),
            has_own_schedule: schedules.volumes.contains_key(&volume.name),
            missed_nodes: Vec::new(),
            undo_snapshot: None,
        })
    }
}

pub(super) fn unexpected(reply: &Reply) -> VolumesError {
    VolumesError::Filesystem(FsError::UnexpectedReply(format!("{reply:?}")))
}

/// The volume with this name. Fails if there is none.
pub(super) fn known(reader: &Reader, name: &str) -> Result<Volume, VolumesError> {
    let found = reader.volume(name)?;
    found.ok_or_else(|| VolumeError::Unknown(name.to_owned()).into())
}

/// The name of a node, for messages. A temporary node, which continues the mount of a node whose device has
/// failed, gets the name of that original node. An unknown node gets its number.
pub(super) fn node_name(reader: &Reader, id: NodeId) -> Result<String, KvError> {
    let nodes = reader.nodes()?;
    let node = nodes.into_iter().find(|node| node.id == id);
    Ok(node.map_or_else(
        || id.to_string(),
        |node| node.original().unwrap_or(&node.name).to_owned(),
    ))
}

pub(super) fn snapshot_status(reader: &Reader, snapshot: Snapshot) -> Result<SnapshotStatus, VolumesError> {
    let usage = reader.project(snapshot.project)?.map(|project| project.usage);
    let usage = usage.unwrap_or_default();
    Ok(SnapshotStatus {
        saved_bytes: reader.snapshot_saved_bytes(&snapshot)?,
        path: format!(
            ".snapshots/{}/{}",
            snapshots_entry(&snapshot.volume),
            snapshot.name
        ),
        volume: snapshot.volume,
        name: snapshot.name,
        created: rfc3339(snapshot.created),
        bytes: usage.allocated_bytes,
        inodes: usage.inodes,
    })
}
