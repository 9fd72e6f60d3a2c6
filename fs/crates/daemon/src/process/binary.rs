//! Ends this daemon in favour of a newly installed binary.
//!
//! Installing a package replaces the binary's file, but the old daemon keeps running. `bramble upgrade` then
//! asks each node to start the new one ([`RunningBinary::start_new`]). The daemon hands its mount over and
//! exits, and its supervisor starts the new binary.
//!
//! That needs the mount log, the record in memory from which the next daemon continues the mount. Without it,
//! applications would lose their open files, so the request is refused.

use std::path::Path;
use std::sync::Arc;

use bramble_backend::mount_log::MountLog;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::server::binary::RunningBinary;
use tokio::sync::Notify;

/// Passes the request from the server to `lifecycle.rs`, which ends the daemon.
pub(crate) struct ThisBinary {
    log: Arc<MountLog>,
    replacement: Notify,
}

impl ThisBinary {
    pub(crate) fn new(log: Arc<MountLog>) -> Arc<Self> {
        Arc::new(Self {
            log,
            replacement: Notify::new(),
        })
    }

    /// Returns once another binary must take the place of this one.
    pub(crate) async fn replaced(&self) {
        self.replacement.notified().await;
    }
}

impl RunningBinary for ThisBinary {
    /// Returns false if the installed binary is the one that runs, and true if this daemon is about to end.
    fn start_new(&self) -> Result<bool, WireError> {
        if !is_deleted(Path::new("/proc/self/exe")) {
            return Ok(false);
        }
        if !self.log.is_enabled() {
            return Err(WireError::Refused(
                "programs on this node would lose their files. Run there: `bramble drain --swarm`, `systemctl restart \
                 bramble`, `bramble drain --undo --swarm`"
                    .into(),
            ));
        }

        self.replacement.notify_one();
        Ok(true)
    }
}

/// Whether the file of a running binary was replaced. The kernel then appends " (deleted)" to the target of
/// its link in `/proc`.
fn is_deleted(binary: &Path) -> bool {
    let path = std::fs::read_link(binary);
    path.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
}
