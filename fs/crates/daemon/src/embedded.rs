//! Runs daemons inside another binary: the simulation in `tests/simulation`.
//!
//! The simulation runs a whole cluster in one process. It provides simulated devices, and plays both the
//! kernel and systemd. This module offers it `bramble init`, `join` and `run`, without the steps of `run.rs`
//! that affect a whole process: signals, locks, the log and the exit.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raftstore::disk::Disk;
use raftstore::kv::EngineKind;
use tokio::sync::mpsc;

use super::end::{DaemonEnd, EndCause, MountEnd, MountStage, ProcessEnd};
use super::lifecycle::ProcessParts;
pub use super::node::environment::{NoTuning, Tuning};
use super::offline::create;
use super::process::fd_store::{CONNECTION, LISTENER, LOG};
pub use super::process::panics::allow_panics_after_shutdown;
use super::process::signals::Signals;
pub use super::process::signals::StopRequest;
use super::run::run_store;
use super::run_error::RunError;
use super::temporary::OwnDevice;
use bramble_backend::mount_log::{Connection, MountLog};
use bramble_data_dir::layout::{Layout, Store};
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_docker::PluginSocket;
pub use bramble_fuse::notify_process::{COMMAND as NOTIFY_COMMAND, serve_socket as serve_notifications};

/// Why a store could not be created.
pub type SetupError = Box<dyn Error + Send + Sync>;

/// A store, and the device that holds it.
pub struct StoreLocation {
    pub disk: Arc<dyn Disk>,
    /// Holds what a real machine has in /run.
    pub memory: Arc<dyn Disk>,
    pub path: PathBuf,
}

/// The descriptors that the service manager passes from one daemon to the next.
pub struct KeptDescriptors {
    /// The FUSE connection, after its INIT request.
    pub connection: OwnedFd,
    /// From [`new_mount_log`].
    pub log: OwnedFd,
    /// The socket on which the node listens for other nodes.
    pub listener: OwnedFd,
}

/// How a daemon has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DaemonExit {
    /// `None` after a planned end, and if the daemon only asks to be started again.
    pub error: Option<String>,
    /// False if the daemon has unmounted the filesystem.
    pub keeps_mount: bool,
}

impl StoreLocation {
    /// As `bramble init`. `config` is the text of `config.json`.
    pub fn init(self, config: &str) -> Result<(), SetupError> {
        let config = serde_json::from_str(config)?;
        create::init(self.disk, &self.path, &config, Duration::from_secs(1))?;
        Ok(())
    }

    /// As `bramble join`.
    pub async fn join(self, config: &str, peer: &str, token: &str) -> Result<(), SetupError> {
        let config = serde_json::from_str(config)?;
        let peer = peer.parse()?;
        let token = token.parse()?;
        create::join(self.disk, &self.path, &config, &peer, &token).await?;
        Ok(())
    }

    /// As `bramble run` after an earlier daemon, which has left `kept`. `requests` take the place of signals,
    /// and a low `feature_level` plays an older binary. The daemon's threads may remain when this returns.
    #[must_use]
    pub fn run(
        self,
        kept: KeptDescriptors,
        requests: mpsc::Receiver<StopRequest>,
        feature_level: u32,
        tuning: Arc<dyn Tuning>,
    ) -> DaemonExit {
        let kept = [
            (CONNECTION, kept.connection),
            (LOG, kept.log),
            (LISTENER, kept.listener),
        ];
        let kept = BTreeMap::from(kept.map(|(name, descriptor)| (name.to_owned(), descriptor)));

        let process = ProcessParts {
            plugin: PluginSocket::Off,
            signals: Some(Signals(requests)),
            feature_level,
            tuning,
            interface_bytes: |_| None,
        };
        let layout = Layout::new(Arc::clone(&self.disk), &self.path);
        let device = OwnDevice::new(MemoryDir::simulated(layout, self.memory), &kept);

        // After a failure of the device, the daemon runs a temporary node, whose store `run_store` makes.
        let run = || {
            if let Some(mut config) = device.kept_config()? {
                config.engine = EngineKind::Memory;
                return run_store(None, &config, &device, process, kept);
            }
            let store = open_in_memory(self.disk, &self.path)?;
            let config = store.config.clone();
            run_store(Some(store), &config, &device, process, kept)
        };

        // The simulation mounts before the first daemon starts, so each daemon inherits its mount.
        let decide = |cause| DaemonEnd::decide(cause, MountStage::Inherited);
        let mut end = run().unwrap_or_else(|error| decide(EndCause::Error(error)));
        if matches!(&end.process, ProcessEnd::Failure(error) if device.can_go_on_without(error)) {
            end = decide(EndCause::DeviceFailed);
        }

        DaemonExit {
            keeps_mount: end.mount != MountEnd::Unmount,
            error: match end.process {
                ProcessEnd::Failure(error) => Some(error.to_string()),
                ProcessEnd::Success | ProcessEnd::Restart(_) => None,
            },
        }
    }
}

/// Opens the store at `path` with the key-value engine `Memory`. The other engines do not use [`Disk`] for
/// their files, so a simulated device would not see them.
pub(super) fn open_in_memory(disk: Arc<dyn Disk>, path: &Path) -> Result<Store, RunError> {
    let mut store = Store::open(disk, path)?;
    store.config.engine = EngineKind::Memory;
    Ok(store)
}

/// Whether a daemon can continue the mount with this mount log. If not, it would mount again.
#[must_use]
pub fn is_continuable(log: OwnedFd) -> bool {
    MountLog::is_valid(log)
}

/// Creates the log of a mount that no daemon has served yet. The arguments are those of the kernel's INIT request.
pub fn new_mount_log(version: (u32, u32), capabilities: u64) -> io::Result<OwnedFd> {
    let (log, file) = MountLog::create()?;
    log.connection(Connection {
        version,
        flags: capabilities,
        kernel_capabilities: capabilities,
    });
    Ok(file)
}
