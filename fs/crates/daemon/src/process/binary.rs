//! Notices that another binary was installed, and makes way for it.

use std::path::Path;
use std::sync::Arc;

use bramble_backend::mount_log::MountLog;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::server::binary::RunningBinary;
use tokio::sync::Notify;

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

/// Whether the file of a running binary was replaced. The kernel marks the old path then.
fn is_deleted(binary: &Path) -> bool {
    let path = std::fs::read_link(binary);
    path.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
}
