//! Continues the mount after the device of the store has failed.
//!
//! The other nodes have all files, so applications on this machine need not end. The daemon runs a *temporary
//! node* for them: a node with its store in memory, which reads file data from the others. The node of the
//! failed device is its *original node*.
//!
//! 1. A working daemon copies its identity, certificates and addresses to `/run/bramble` every two seconds
//!    ([`OwnDevice::keep_copies`]).
//! 2. A write fails or the kernel removes the device, and the daemon ends. It records a failure in
//!    `/run/bramble` if the device refuses a small test file, if the store does not open, or if the device
//!    must be replaced.
//! 3. The next daemon finds that record. It asks the leader for a new node id, because it has forgotten its
//!    votes. The session and the holds on volumes move to this id, so applications keep their open files,
//!    locks and unsynced changes.
//! 4. It creates a store in a tmpfs ([`OwnDevice::open_temporary`]), receives a Raft snapshot, and continues
//!    the mount.
//! 5. It checks the device every two seconds, and restarts when that works again or has a new store of this
//!    cluster ([`OwnDevice::wait_for_end`]). The session moves back to the node with the original name.
//!
//! These rules keep it safe:
//!
//! - Memory is volatile, so a temporary node has no vote and stores no chunks. The original node remains an
//!   absent voter.
//! - A temporary node starts only if the last daemon has left a mount, and the cluster has another node.
//! - A device can fail a start, and yet pass the test. Each further attempt then counts as one of the three
//!   repairs that a device gets in a week, so the daemon does not restart forever. A device that was only
//!   full is tried again once it has free space, and that is not counted.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bramble_base::task;
use bramble_cluster::client::calls::CallError;
use bramble_cluster::client::peers::Peers;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::session::EarlierSession;
use bramble_data_dir::config::{Config, ResourceLimits, SEGMENT_BYTES_MIN};
use bramble_data_dir::files;
use bramble_data_dir::layout::{self, Identity, NewStore, Store, StoreError};
use bramble_data_dir::memory_dir::{DeviceFailure, MemoryDir};
use bramble_data_dir::tls::Credentials;
use bramble_proto::AddTemporaryNodeRequest;
use parking_lot::Mutex;
use raftstore::clock::SystemClock;
use raftstore::meta::NodeId;
use raftstore::raft::Member;
use rustix::mount::{MountFlags, UnmountFlags};
use tokio_util::task::AbortOnDropHandle;

use super::device_check::{check_device, device_failure, is_full};
use super::node::RunningNode;
use super::predecessor;
use super::process::{failed_starts, fd_store};
use super::remount::Remounter;
use super::run_error::{RunError, TemporaryError};
use super::upkeep::repairs::Repairs;

/// The store may take this part of the machine's memory: 1/4.
const MEMORY_PART: u64 = 4;
/// Size of the empty segments that the journal in memory keeps ready for use.
const JOURNAL_READY_BYTES: u64 = 8 << 20;
/// The limit of the journal in memory, unless the configured one is lower.
const JOURNAL_BYTES_MAX: u64 = 32 << 20;
/// How long the node asks the others to add it.
const ADD_TIMEOUT: Duration = Duration::from_secs(30);
/// A node that does not answer within this time is skipped.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after all other nodes were asked in vain. It is short, because applications wait.
const ADD_INTERVAL: Duration = Duration::from_millis(100);
/// Between two updates of the files that a temporary node would need.
const COPY_INTERVAL: Duration = Duration::from_secs(2);
/// Between two checks of the device.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How many checks in a row must succeed. A plug may have a bad contact.
const GOOD_CHECKS_MIN: u32 = 2;
/// How many checks in a row must find the memory full.
const FULL_CHECKS_MIN: u32 = 3;

/// Why a temporary node ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TemporaryEnd {
    /// The node can use its device again, or has a new one.
    DeviceReady,
    /// The metadata does not fit into the memory.
    MemoryFull,
}

/// The device of this node's own store, and whether this daemon has to work without it.
#[derive(Debug, Clone)]
pub(super) struct OwnDevice {
    /// The store's directory in `/run/bramble`.
    memory: MemoryDir,
    /// The failure that was recorded when this daemon started. If it is set, this daemon runs a temporary
    /// node.
    failure: Option<DeviceFailure>,
    remounter: Arc<Mutex<Remounter>>,
    /// Whether a thread of [`check_device`] still waits for the device.
    is_checking: Arc<AtomicBool>,
}

impl OwnDevice {
    /// Decides whether this daemon runs a temporary node. `kept` are the descriptors that the last daemon has
    /// left. Without a mount among them, a recorded failure is dropped, and the daemon tries the device.
    pub(super) fn new(memory: MemoryDir, kept: &BTreeMap<String, OwnedFd>) -> Self {
        let mut names = [fd_store::CONNECTION, fd_store::LOG].into_iter();
        let has_mount = names.all(|name| kept.contains_key(name));
        let recorded = memory.failure();
        let failure = if has_mount { recorded } else { None };

        if failure.is_none() && discard_store(&memory) {
            memory.clear_failure();
        }
        Self {
            memory,
            failure,
            remounter: Arc::default(),
            is_checking: Arc::default(),
        }
    }

    /// The node's configuration, if the device has failed.
    pub(super) fn kept_config(&self) -> Result<Option<Config>, TemporaryError> {
        let config = self.failure.as_ref().map(|_| Config::load(self.memory.copies()));
        Ok(config.transpose()?)
    }

    /// Whether this daemon runs a temporary node.
    pub(super) fn is_given_up(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn memory(&self) -> &MemoryDir {
        &self.memory
    }

    /// Copies the files that a temporary node needs, and notes that this daemon works, until the result is dropped.
    pub(super) fn keep_copies(&self) -> AbortOnDropHandle<()> {
        let memory = self.memory.clone();
        let is_temporary = self.failure.is_some();
        AbortOnDropHandle::new(task::spawn(async move {
            loop {
                let copying = memory.clone();
                let copy = move || {
                    failed_starts::note_working(&copying);
                    if is_temporary {
                        Ok(())
                    } else {
                        copying.update_copies()
                    }
                };
                if let Ok(Err(error)) = tokio::task::spawn_blocking(copy).await {
                    tracing::debug!(%error, "cannot copy the store's small files to memory");
                }
                task::next_round(COPY_INTERVAL).await;
            }
        }))
    }

    /// Called after `error` has ended a daemon. If the device is the reason, records that, so that the next
    /// daemon runs a temporary node. Returns false if there is another reason, or no other node.
    pub(super) fn can_go_on_without(&self, error: &RunError) -> bool {
        if self.failure.is_some() {
            // This was a temporary node already, and its store in memory may be the reason. So the next
            // daemon gets a new one. `discard_store` would refuse, because tasks of this daemon may still
            // hold its lock.
            unmount_store(&self.memory);
            return false;
        }

        // `LeftQuorum` does not say whether the device is to blame, so `note_failure` tests it.
        let what = device_failure(error);
        (what.is_some() || matches!(error, RunError::LeftQuorum(_))) && note_failure(self, what)
    }

    /// As [`OwnDevice::can_go_on_without`], after a failure of a daemon that serves the mount. `error` is set
    /// if the device must be replaced. Otherwise a test of the device decides.
    pub(super) async fn has_failed(&self, error: Option<&RunError>) -> bool {
        if self.failure.is_some() {
            return false;
        }
        let device = self.clone();
        let what = error.and_then(device_failure);
        let noted = tokio::task::spawn_blocking(move || note_failure(&device, what)).await;
        noted.unwrap_or(false)
    }

    /// Removes the store in memory and the copies, because no other daemon will continue the mount.
    pub(super) fn forget(&self) {
        discard_store(&self.memory);
        if let Err(error) = self.memory.remove() {
            tracing::debug!(%error, "cannot remove the copies of the store's files");
        }
    }

    /// Opens the store in memory. If there is none, makes one, and adds a temporary node to the cluster. `session`
    /// stays open meanwhile.
    pub(super) async fn open_temporary(
        &self,
        session: Option<EarlierSession>,
    ) -> Result<Store, TemporaryError> {
        let store = self.memory.temporary_store();
        // An earlier daemon was a temporary node already. Its store is still in memory.
        if Identity::load(&store).is_ok() {
            return Ok(Store::open(Arc::clone(store.disk()), store.root())?);
        }

        let copies = self.memory.copies();
        let original = Identity::load(copies)?;
        let credentials = Credentials::load(copies)?;
        let others: Vec<(NodeId, Member)> = layout::load_members(copies)
            .into_iter()
            .filter(|(id, _)| *id != original.node_id)
            .collect();

        let keep_alives =
            session.and_then(|session| predecessor::keep_session(copies, original.node_id, session));
        let node_id = self.add_node(&original, &credentials, &others).await?;
        drop(keep_alives);

        self.mount_memory().map_err(TemporaryError::Mount)?;
        self.make_store(node_id, &original, &credentials, &others)?;
        tracing::warn!(
            node_id,
            owner = original.node_id,
            "this is a temporary node, because the device has failed"
        );
        Ok(Store::open(Arc::clone(store.disk()), store.root())?)
    }

    /// Creates the temporary node's store, with a certificate for its new id, and a small journal.
    fn make_store(
        &self,
        node_id: NodeId,
        original: &Identity,
        credentials: &Credentials,
        others: &[(NodeId, Member)],
    ) -> Result<(), TemporaryError> {
        let copies = self.memory.copies();
        let store = self.memory.temporary_store();
        let config = Config::load(copies)?;
        let new = NewStore::prepare(Arc::clone(store.disk()), store.root())?;
        Credentials::issue(&credentials.authority, &config.name, node_id)?.save(new.layout())?;

        for (copy, file) in [
            (copies.addresses(), new.layout().addresses()),
            // With the recorded speed of the device, the start does not measure the memory instead.
            (copies.device_speed(), new.layout().device_speed()),
        ] {
            if let Ok(bytes) = files::read(&**copies.disk(), &copy) {
                files::replace_file(&**store.disk(), &file, &bytes, 0o600)
                    .map_err(|error| StoreError::io(&file, error))?;
            }
        }

        let limits = ResourceLimits {
            journal_bytes_max: JOURNAL_BYTES_MAX.min(config.limits.journal_bytes_max),
            journal_segment_bytes: SEGMENT_BYTES_MIN,
            journal_ready_bytes: JOURNAL_READY_BYTES,
            ..config.limits
        };

        let identity = Identity {
            node_id,
            founder: false,
            first_token: None,
            started: false,
            takeover: None,
            is_temporary: true,
            ..original.clone()
        };
        Ok(new.commit(&Config { limits, ..config }, &identity, others)?)
    }

    /// Mounts an empty tmpfs for the store. A simulated machine gets a plain directory.
    fn mount_memory(&self) -> io::Result<()> {
        discard_store(&self.memory);
        if !self.memory.has_tmpfs() {
            return self.memory.copies().disk().create_dir_all(&self.memory.tmpfs());
        }

        let machine = rustix::system::sysinfo();
        let bytes = machine.totalram.saturating_mul(u64::from(machine.mem_unit)) / MEMORY_PART;
        let at = self.memory.tmpfs();
        let options = format!("size={bytes},mode=0700\0");
        let options = std::ffi::CStr::from_bytes_with_nul(options.as_bytes()).map_err(io::Error::other)?;
        std::fs::create_dir_all(&at)?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        Ok(rustix::mount::mount("bramble", &at, "tmpfs", flags, options)?)
    }

    /// Asks the leader, through each of the `others` in turn, to add a temporary node. Returns its id.
    async fn add_node(
        &self,
        original: &Identity,
        credentials: &Credentials,
        others: &[(NodeId, Member)],
    ) -> Result<NodeId, TemporaryError> {
        let peers = Peers::new(credentials.client_config());
        let request = AddTemporaryNodeRequest {
            original: original.node_id,
            reason: self.failure_text().to_owned(),
        };

        let mut last_error = String::from("this node knows no other");
        let ask = async {
            loop {
                for (_, member) in others {
                    last_error = match peers
                        .call_leader(original.node_id, &member.listen, PEER_TIMEOUT, request.clone())
                        .await
                    {
                        Ok(response) => return Ok(response.node_id),
                        Err(CallError::Failed(error @ (WireError::Removed | WireError::Refused(_)))) => {
                            return Err(TemporaryError::Refused(error.to_string()));
                        }
                        Err(error) => format!("{}: {error}", member.name),
                    };
                }
                tokio::time::sleep(ADD_INTERVAL).await;
            }
        };

        let asked = tokio::time::timeout(ADD_TIMEOUT, ask).await;
        asked.unwrap_or(Err(TemporaryError::Refused(last_error)))
    }

    fn failure_text(&self) -> &str {
        self.failure.as_ref().map_or("", |failure| &failure.what)
    }

    /// What an administrator should know, if the device has failed.
    pub(super) fn warning(&self) -> Option<String> {
        let store = self.memory.device_store();
        self.failure.as_ref().map(|failure| {
            let remedy = if failure.was_full {
                "Make room on the device"
            } else {
                "Plug the device in again"
            };
            format!(
                "the device of the store {} has failed ({}). Programs on this node go on with the files of the other \
                 nodes. {remedy}, or replace it",
                store.root().display(),
                failure.what
            )
        })
    }

    /// Returns once this temporary node must end. Waits forever if this is no temporary node.
    pub(super) async fn wait_for_end(&self, node: &RunningNode) -> TemporaryEnd {
        let Some(failure) = &self.failure else {
            return std::future::pending().await;
        };
        // Whether the device has failed a check. If it then passes again, something has changed.
        let mut was_away = !failure.answers;
        let mut good_checks = 0;
        let mut full_checks = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            full_checks = if node.lacks_space() { full_checks + 1 } else { 0 };
            if full_checks >= FULL_CHECKS_MIN {
                return TemporaryEnd::MemoryFull;
            }

            let Some(is_new) = self.check().await else {
                was_away = true;
                good_checks = 0;
                continue;
            };
            good_checks = GOOD_CHECKS_MIN.min(good_checks + 1);
            if good_checks == GOOD_CHECKS_MIN && (was_away || is_new || self.grants_retry(failure).await) {
                return TemporaryEnd::DeviceReady;
            }
        }
    }

    /// Whether a device that has passed all checks gets another start. Only a start shows whether the cause
    /// of the failure is still there, and each one makes applications wait. So it counts as one of the
    /// limited repairs.
    async fn grants_retry(&self, failure: &DeviceFailure) -> bool {
        let store = self.memory.device_store();
        let failure = failure.clone();
        let grant = move || {
            // A lack of free space is no defect of the device, so it costs no repair.
            !is_full(&store)
                && (failure.was_full || Repairs::new(&store, &SystemClock).count(&failure.what).is_ok())
        };
        tokio::task::spawn_blocking(grant).await.unwrap_or(false)
    }

    /// Checks the device, and has it mounted again if it was unplugged. Returns `None` unless it works and
    /// has a store of this cluster. Otherwise returns whether that store is a new one, with another node id.
    async fn check(&self) -> Option<bool> {
        let Self {
            memory,
            remounter,
            is_checking,
            ..
        } = self.clone();
        let check = move || {
            let store = memory.device_store();
            let original = Identity::load(memory.copies()).ok()?;
            let found = check_device(&store, &is_checking);
            remounter.lock().attempt(store.root());
            let found = found.ok().filter(|found| found.cluster_id == original.cluster_id);
            found.map(|found| found.node_id != original.node_id)
        };
        tokio::task::spawn_blocking(check).await.ok()?
    }

    /// If this is a temporary node whose device can be used again, leaves the cluster and gives its session
    /// back to the original node, which the next daemon will run.
    pub(super) async fn give_back(&self, node: &RunningNode) {
        if self.failure.is_none() || self.check().await.is_none() {
            return;
        }

        node.backend().leave_session_to_successor();
        match node.commands().remove_temporary().await {
            Ok(()) => {
                tracing::info!("the next daemon uses the device again");
                self.memory.clear_failure();
            }
            Err(error) => tracing::warn!(%error, "the next daemon is a temporary node again"),
        }
    }
}

/// Records that the device has failed, if it has, and if other nodes have the files. `what` is an error that
/// already proves the failure. Without it, a test of the device decides. Returns whether a failure was
/// recorded.
fn note_failure(device: &OwnDevice, what: Option<String>) -> bool {
    let memory = &device.memory;
    let was_full = is_full(&memory.device_store());
    let checked = check_device(&memory.device_store(), &device.is_checking);
    let failure = DeviceFailure {
        answers: checked.is_ok(),
        was_full,
        what: match what.or(checked.err().map(|error| error.to_string())) {
            Some(what) => what,
            None => return false,
        },
    };

    if !has_other_nodes(memory) {
        return false;
    }

    let noted = memory.note_failure(&failure);
    match &noted {
        Ok(()) => tracing::error!(
            error = failure.what,
            "the device has failed; the next daemon goes on without it"
        ),
        Err(error) => tracing::warn!(%error, "cannot record that the device has failed"),
    }
    noted.is_ok()
}

/// Whether other nodes could continue the mount of a node without a device.
fn has_other_nodes(memory: &MemoryDir) -> bool {
    let Ok(own) = Identity::load(memory.copies()) else {
        return false;
    };
    let members = layout::load_members(memory.copies());
    members.iter().any(|(id, _)| *id != own.node_id)
}

/// Deletes the store in memory, so that the next temporary node begins with an empty one. Returns false, and
/// deletes nothing, if a daemon uses it.
fn discard_store(memory: &MemoryDir) -> bool {
    if memory.is_in_use() {
        return false;
    }
    unmount_store(memory);
    true
}

fn unmount_store(memory: &MemoryDir) {
    if !memory.has_tmpfs() {
        let _ = memory.copies().disk().remove_dir_all(&memory.tmpfs());
        return;
    }

    // If daemons were killed, several tmpfs may be mounted on top of each other.
    while rustix::mount::unmount(memory.tmpfs(), UnmountFlags::DETACH).is_ok() {}
}
