//! The store, the directory in which a node keeps everything: its paths, its identity, and its lock.
//!
//! `Layout` only names the paths. `Store` is a store that a daemon or an offline command has opened, and
//! `NewStore` one that `bramble init` or `join` is creating. These rules hold:
//!
//! - One process at a time has a store open, because `Store` holds the lock file.
//! - A store exists completely or not at all. It is built in a temporary directory, and then renamed.
//! - A binary refuses a store with a newer format than it knows, and checks that before all else.
//!
//! These are the main files. docs/FORMAT.md describes all of them.
//!
//! ```text
//! STORE/
//!   lock          flock: one daemon at a time
//!   config.json   what the administrator chose
//!   identity      which node of which cluster this is, and the store's format version (JSON)
//!   members       the last known members, to find the other nodes at start (JSON)
//!   addresses     other nodes' addresses that an administrator has set (JSON)
//!   medium        speed of the device, measured at the first start
//!   start         the last start of this store that other nodes know of (JSON)
//!   journals      the last known positions of the other nodes' journals (JSON)
//!   tls/          ca.pem, ca.key (0600), node.pem, node.key (0600)
//!   journal/      Raft's log and votes, payload of small writes
//!   meta/         the key-value engine
//!   spool/        snapshots that are being sent or received
//!   chunks/       chunk packs
//!   control.sock  socket for the command line
//!   run.pid       the process to stop, while the node runs
//!   draining      exists while the node is draining
//!   reserve       space that is freed if other processes fill the device
//!   repairs       repairs of data that the device has lost (JSON)
//!   probe         exists while the device is being checked after a failure
//!   vip.json      the last settings of `bramble vip`
//!   stacks.json   the mounts of the stacks that Docker has or had
//!   removed       exists once the cluster has removed this node
//!   docker-used   exists while this machine's Docker is in a Swarm, or has containers that use the filesystem
//!   damaged-*/    damaged data that a repair has moved aside
//!   leftovers     for how long such data was kept so far (JSON)
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftstore::disk::{Disk, Space};
use raftstore::meta::NodeId;
use raftstore::raft::Member;
use serde::{Deserialize, Serialize};

use super::config::{Config, ConfigError};
use super::files;

/// The version of a new store's format. All releases can open it.
pub const FORMAT_VERSION: u32 = 1;
/// The version of a store that may have compressed data. This binary reads no newer one.
pub const COMPRESSED_FORMAT_VERSION: u32 = 2;

/// The paths of a store, and the `Disk` through which to use them, which a simulation replaces. The lock, the
/// socket and the process id do not go through that `Disk`. They are always real files of the machine, since
/// they mean nothing after a restart.
#[derive(Clone)]
pub struct Layout {
    disk: Arc<dyn Disk>,
    root: PathBuf,
}

impl std::fmt::Debug for Layout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Layout").field(&self.root).finish()
    }
}

impl Layout {
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, root: &Path) -> Self {
        Self {
            disk,
            root: root.to_owned(),
        }
    }

    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// The store's directory.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Space on the store's device; zeros if unknown.
    #[must_use]
    pub fn device_space(&self) -> Space {
        self.disk.space(&self.root).unwrap_or_default()
    }

    #[must_use]
    pub fn config(&self) -> PathBuf {
        self.root.join("config.json")
    }

    /// The journal's last failed writes.
    #[must_use]
    pub fn journal_failures(&self) -> PathBuf {
        self.journal().join("failures")
    }

    #[must_use]
    pub fn identity(&self) -> PathBuf {
        self.root.join("identity")
    }

    #[must_use]
    pub fn members(&self) -> PathBuf {
        self.root.join("members")
    }

    /// The nodes that `bramble recover` has removed. The daemon asks them whether they run a second cluster.
    #[must_use]
    pub fn former_members(&self) -> PathBuf {
        self.root.join("former-members")
    }

    #[must_use]
    pub fn addresses(&self) -> PathBuf {
        self.root.join("addresses")
    }

    /// The file with the measured speed of the device.
    #[must_use]
    pub fn device_speed(&self) -> PathBuf {
        self.root.join("medium")
    }

    /// `medium.trial`, while the device is being measured.
    #[must_use]
    pub fn device_trial(&self) -> PathBuf {
        self.root.join("medium.trial")
    }

    #[must_use]
    pub fn start(&self) -> PathBuf {
        self.root.join("start")
    }

    #[must_use]
    pub fn known_journals(&self) -> PathBuf {
        self.root.join("journals")
    }

    #[must_use]
    pub fn tls(&self) -> PathBuf {
        self.root.join("tls")
    }

    #[must_use]
    pub fn journal(&self) -> PathBuf {
        self.root.join("journal")
    }

    #[must_use]
    pub fn meta(&self) -> PathBuf {
        self.root.join("meta")
    }

    #[must_use]
    pub fn spool(&self) -> PathBuf {
        self.root.join("spool")
    }

    #[must_use]
    pub fn chunks(&self) -> PathBuf {
        self.root.join("chunks")
    }

    #[must_use]
    pub fn control_socket(&self) -> PathBuf {
        self.root.join("control.sock")
    }

    #[must_use]
    pub fn draining(&self) -> PathBuf {
        self.root.join("draining")
    }

    #[must_use]
    pub fn reserve(&self) -> PathBuf {
        self.root.join("reserve")
    }

    #[must_use]
    pub fn repairs(&self) -> PathBuf {
        self.root.join("repairs")
    }

    /// What has happened on all nodes, for `bramble events`.
    #[must_use]
    pub fn events(&self) -> PathBuf {
        self.root.join("events")
    }

    /// Tells the next daemon how this one has ended. A planned stop removes the file.
    #[must_use]
    pub fn running(&self) -> PathBuf {
        self.root.join("running")
    }

    /// The history of the device's wear.
    #[must_use]
    pub fn wear(&self) -> PathBuf {
        self.root.join("wear")
    }

    /// The daily sizes of the volumes.
    #[must_use]
    pub fn growth(&self) -> PathBuf {
        self.root.join("growth")
    }

    /// The alerts that this node has sent for a missing quorum.
    #[must_use]
    pub fn alerts(&self) -> PathBuf {
        self.root.join("alerts")
    }

    #[must_use]
    pub fn leftovers(&self) -> PathBuf {
        self.root.join("leftovers")
    }

    #[must_use]
    pub fn probe(&self) -> PathBuf {
        self.root.join("probe")
    }

    #[must_use]
    pub fn vip(&self) -> PathBuf {
        self.root.join("vip.json")
    }

    #[must_use]
    pub fn known_stacks(&self) -> PathBuf {
        self.root.join("stacks.json")
    }

    #[must_use]
    pub fn docker_used(&self) -> PathBuf {
        self.root.join("docker-used")
    }

    #[must_use]
    pub fn pid(&self) -> PathBuf {
        self.root.join("run.pid")
    }

    #[must_use]
    pub fn lock(&self) -> PathBuf {
        self.root.join("lock")
    }
}

/// The join token that `init` printed, until it is in the cluster's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstToken {
    /// SHA-256 of its secret.
    pub hash: [u8; 32],
    /// How long it is valid, in seconds of the leader's monotonic clock.
    pub valid_s: u64,
}

/// Records that `bramble recover` has restarted the cluster from this store alone, without the other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// All other nodes with lower ids are refused permanently.
    pub refused_below: NodeId,
    /// True until the other nodes are removed from the replicated state.
    pub pending: bool,
}

/// Which node of which cluster a store belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Version of the store's format.
    pub format_version: u32,
    /// The cluster; random, made by `init`.
    pub cluster_id: String,
    pub node_id: NodeId,
    /// True until this node has founded its cluster's log (`init` wrote the store, `run` has not yet started
    /// it).
    pub founder: bool,
    /// The founder's token, until it is in the log.
    pub first_token: Option<FirstToken>,
    /// True once the journal has had an entry. From then on, an empty journal means that it was lost.
    pub started: bool,
    /// Set by `bramble recover`.
    #[serde(default)]
    pub takeover: Option<Takeover>,
    /// The store is in memory, because the device of the node's own store has failed.
    #[serde(default)]
    pub is_temporary: bool,
}

/// Why a store cannot be made or opened.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "{0} exists already and is not empty: choose another --store, or remove it if you no longer need what it holds"
    )]
    Exists(PathBuf),
    #[error("there is no store at {0}: make one with `bramble init` or `bramble join`, or check --store")]
    Missing(PathBuf),
    #[error(
        "the store {path} has format version {found}, this program knows versions up to {COMPRESSED_FORMAT_VERSION}: run the \
         bramble version that wrote it, or a newer one"
    )]
    Newer { path: PathBuf, found: u64 },
    #[error("another bramble daemon is running on the store {0}: stop that one first")]
    Locked(PathBuf),
    #[error(
        "the identity file {path} is damaged ({reason}): restore it from a backup, or remove the node from the \
         cluster, delete the store and join again"
    )]
    Damaged { path: PathBuf, reason: String },
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("the device that holds {0} is full: make room and try again")]
    Full(PathBuf),
    #[error("`bramble move` is changing the device of the store: wait for its end")]
    Moving,
    #[error(
        "`bramble move` was interrupted while it changed the device: reboot this machine. No data is lost"
    )]
    MoveInterrupted,
    /// Only root may use a store that `init`, `join` or `bootstrap` made.
    #[error("only root can read {0}: run the command with sudo")]
    NotRoot(PathBuf),
    #[error("cannot use the store {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

impl StoreError {
    /// Adds the path to an I/O error.
    #[must_use]
    pub fn io(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::StorageFull => Self::Full(path),
            io::ErrorKind::PermissionDenied if !rustix::process::geteuid().is_root() => Self::NotRoot(path),
            _ => Self::Io { path, source },
        }
    }
}

impl Identity {
    /// Reads the identity. The version is checked before the other fields are parsed, so that a newer format
    /// is reported as such, and not as damage.
    pub fn load(layout: &Layout) -> Result<Self, StoreError> {
        let path = layout.identity();
        let damaged = |reason: String| StoreError::Damaged {
            path: path.clone(),
            reason,
        };
        let bytes = match files::read(&*layout.disk, &path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(StoreError::Missing(layout.root().to_owned()));
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(damaged(error.to_string()));
            }
            Err(error) => return Err(StoreError::io(&path, error)),
        };

        let value: serde_json::Value = serde_json::from_slice(&bytes).map_err(|e| damaged(e.to_string()))?;
        let version = value.get("format_version").and_then(serde_json::Value::as_u64);
        let version = version.ok_or_else(|| damaged("it has no format version".into()))?;
        if version > u64::from(COMPRESSED_FORMAT_VERSION) {
            return Err(StoreError::Newer {
                path: layout.root().to_owned(),
                found: version,
            });
        }

        serde_json::from_value(value).map_err(|e| damaged(e.to_string()))
    }

    /// Writes the identity durably.
    pub fn save(&self, layout: &Layout) -> Result<(), StoreError> {
        save_json(layout, &layout.identity(), self)
    }
}

/// Saves the known members, so that this node finds the others at its next start.
pub fn save_members(layout: &Layout, members: &[(NodeId, Member)]) -> Result<(), StoreError> {
    save_json(layout, &layout.members(), &members)
}

/// The saved members. Empty if the file is missing or damaged, since it is only a hint.
#[must_use]
pub fn load_members(layout: &Layout) -> Vec<(NodeId, Member)> {
    files::read(&*layout.disk, &layout.members())
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default()
}

/// Writes a JSON file of the store durably, and with a checksum.
pub fn save_json<T: Serialize>(layout: &Layout, path: &Path, value: &T) -> Result<(), StoreError> {
    let text =
        serde_json::to_string_pretty(value).map_err(|error| StoreError::io(path, io::Error::other(error)))?;
    files::replace_with_checksum(&*layout.disk, path, text).map_err(|error| StoreError::io(path, error))
}

/// An open store. It holds the lock until it is dropped.
#[derive(Debug)]
pub struct Store {
    /// Its paths.
    pub layout: Layout,
    pub identity: Identity,
    pub config: Config,
    /// `None` if the store was opened for reading only, and no daemon has run on it yet.
    _lock: Option<fs::File>,
}

impl Store {
    /// Opens and locks a store on `disk`.
    pub fn open(disk: Arc<dyn Disk>, root: &Path) -> Result<Self, StoreError> {
        let layout = Layout::new(disk, root);
        let identity = Identity::load(&layout)?;
        let config = Config::load(&layout)?;

        let path = layout.lock();
        #[expect(clippy::disallowed_methods, reason = "a lock file holds no data")]
        let lock = fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path);
        let lock = lock.map_err(|error| StoreError::io(&path, error))?;
        try_lock(&lock, root)?;
        Ok(Self {
            layout,
            identity,
            config,
            _lock: Some(lock),
        })
    }

    /// Opens and locks a store that may be on a read-only device.
    pub fn open_read_only(disk: Arc<dyn Disk>, root: &Path) -> Result<Self, StoreError> {
        let layout = Layout::new(disk, root);
        let identity = Identity::load(&layout)?;
        let config = Config::load(&layout)?;

        #[expect(clippy::disallowed_methods, reason = "a lock file holds no data")]
        let lock = match fs::File::open(layout.lock()) {
            Ok(lock) => Some(lock),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(StoreError::io(&layout.lock(), error)),
        };
        if let Some(lock) = &lock {
            try_lock(lock, root)?;
        }
        Ok(Self {
            layout,
            identity,
            config,
            _lock: lock,
        })
    }
}

/// Takes the lock of the store at `root`.
fn try_lock(lock: &fs::File, root: &Path) -> Result<(), StoreError> {
    match lock.try_lock() {
        Ok(()) => Ok(()),
        Err(fs::TryLockError::WouldBlock) => Err(StoreError::Locked(root.to_owned())),
        Err(fs::TryLockError::Error(error)) => Err(StoreError::io(&root.join("lock"), error)),
    }
}

/// A store that is created beside its final path, so that a failure leaves nothing behind.
#[derive(Debug)]
pub struct NewStore {
    target: PathBuf,
    layout: Layout,
    /// The directory has its final name, so dropping this value must not remove it.
    committed: bool,
}

impl NewStore {
    /// Creates a temporary directory for the store that will be at `target`.
    ///
    /// # Errors
    /// [`StoreError::Exists`] if there is one.
    pub fn prepare(disk: Arc<dyn Disk>, target: &Path) -> Result<Self, StoreError> {
        match disk.list(target) {
            Ok(names) if names.is_empty() => {}
            Ok(_) => return Err(StoreError::Exists(target.to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                return Err(StoreError::Exists(target.to_owned()));
            }
            Err(error) => return Err(StoreError::io(target, error)),
        }

        let name = target.file_name().map(|n| n.to_string_lossy().into_owned());
        let name = name.ok_or_else(|| {
            StoreError::io(
                target,
                io::Error::new(io::ErrorKind::InvalidInput, "this is not a name for a directory"),
            )
        })?;
        let temporary = target.with_file_name(format!(".{name}.{}.new", std::process::id()));
        if disk.list(files::parent(target)).is_err() {
            let missing = io::Error::new(
                io::ErrorKind::NotFound,
                "its parent directory does not exist: create it",
            );
            return Err(StoreError::io(target, missing));
        }

        // The name has this process's id. An earlier process with the same id may have left such a directory
        // at a power cut.
        let made = disk
            .remove_dir_all(&temporary)
            .and_then(|()| files::create_private_dir(&*disk, &temporary));
        made.map_err(|error| StoreError::io(&temporary, error))?;
        Ok(Self {
            target: target.to_owned(),
            layout: Layout::new(disk, &temporary),
            committed: false,
        })
    }

    /// The paths of the unfinished store.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Writes the store's files, and renames it to its final path. A failure before that rename leaves
    /// nothing behind.
    pub fn commit(
        mut self,
        config: &Config,
        identity: &Identity,
        members: &[(NodeId, Member)],
    ) -> Result<(), StoreError> {
        let layout = &self.layout;
        config
            .save(layout)
            .map_err(|error| StoreError::io(&layout.config(), error))?;
        save_members(layout, members)?;
        identity.save(layout)?;
        for dir in [layout.journal(), layout.meta(), layout.spool(), layout.chunks()] {
            files::create_private_dir(&*layout.disk, &dir).map_err(|error| StoreError::io(&dir, error))?;
        }

        let disk = &*layout.disk;
        disk.sync_dir(layout.root())
            .map_err(|error| StoreError::io(layout.root(), error))?;
        disk.rename(layout.root(), &self.target)
            .map_err(|error| StoreError::io(&self.target, error))?;
        self.committed = true;
        files::sync_parent(disk, &self.target).map_err(|error| StoreError::io(&self.target, error))
    }
}

impl Drop for NewStore {
    fn drop(&mut self) {
        if !self.committed
            && let Err(error) = self.layout.disk.remove_dir_all(self.layout.root())
        {
            tracing::warn!(path = %self.layout.root().display(), %error, "cannot remove an unfinished store");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftstore::disk::RealDisk;

    use crate::config::{OnQuorumLoss, ResourceLimits};

    fn disk() -> Arc<dyn Disk> {
        Arc::new(RealDisk)
    }

    fn open(root: &Path) -> Result<Store, StoreError> {
        Store::open(disk(), root)
    }

    fn config() -> Config {
        Config {
            name: "a".into(),
            listen: "192.0.2.1:7400".parse().unwrap(),
            mount: "/mnt".into(),
            engine: raftstore::kv::EngineKind::Fjall,
            on_quorum_loss: OnQuorumLoss::Wait,
            mount_options: Vec::new(),
            compression: None,
            limits: ResourceLimits::default(),
        }
    }

    fn identity() -> Identity {
        Identity {
            format_version: FORMAT_VERSION,
            cluster_id: "c".into(),
            node_id: 3,
            founder: false,
            first_token: None,
            started: false,
            takeover: None,
            is_temporary: false,
        }
    }

    fn made(dir: &Path) -> PathBuf {
        let root = dir.join("store");
        NewStore::prepare(disk(), &root)
            .unwrap()
            .commit(&config(), &identity(), &[])
            .unwrap();
        root
    }

    #[test]
    fn a_new_store_opens_once_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let root = made(dir.path());
        let first = open(&root).unwrap();
        assert_eq!(first.identity, identity());
        assert!(matches!(open(&root), Err(StoreError::Locked(_))));
        drop(first);
        assert!(open(&root).is_ok());
    }

    #[test]
    fn an_abandoned_store_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        drop(NewStore::prepare(disk(), &dir.path().join("store")).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn what_exists_is_not_touched() {
        let dir = tempfile::tempdir().unwrap();
        let root = made(dir.path());
        assert!(matches!(
            NewStore::prepare(disk(), &root),
            Err(StoreError::Exists(_))
        ));
        assert!(open(&root).is_ok());
        assert!(matches!(
            open(&dir.path().join("none")),
            Err(StoreError::Missing(_))
        ));
    }

    #[test]
    fn newer_and_damaged_identities_are_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        let root = made(dir.path());
        let layout = Layout::new(disk(), &root);
        let newer = Identity {
            format_version: COMPRESSED_FORMAT_VERSION + 1,
            ..identity()
        };
        newer.save(&layout).unwrap();
        assert!(matches!(open(&root), Err(StoreError::Newer { found: 3, .. })));
        files::replace_file(&RealDisk, &layout.identity(), b"\xff\x00garbage", 0o600).unwrap();
        assert!(matches!(open(&root), Err(StoreError::Damaged { .. })));
    }
}
