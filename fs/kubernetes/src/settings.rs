//! The files through which the Kubernetes service talks to other processes of its machine.
//!
//! `bramble-kubernetes setup` writes the service's settings to /etc. The service writes two status files to
//! /run: one tells `setup` whether the kubelet has accepted it, and one tells Bramble's daemon whether the
//! failover works. Unlike a call, such a file needs no common version, and outlives a restart of the daemon.

use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kube::config::Kubeconfig;
use serde::{Deserialize, Serialize};

pub const SETTINGS_PATH: &str = "/etc/bramble/kubernetes.json";
/// Appears when the kubelet has answered the registration: empty if it has accepted the service, and
/// otherwise with its reason. systemd removes the file when the service stops.
pub const REGISTRATION_PATH: &str = "/run/bramble-kubernetes/registration";
/// Empty while the failover works, and otherwise the reason. The daemon reports that reason in its status.
pub const FAILOVER_PATH: &str = "/run/bramble-kubernetes/failover";

#[derive(Serialize, Deserialize)]
pub struct ServiceSettings {
    pub kubelet_dir: PathBuf,
    /// This node's name in Bramble, which `remove` needs if the daemon is gone. `None` after a setup by
    /// version 0.6.0.
    pub node: Option<String>,
    /// The service's access to Kubernetes. `None` on a node whose setup had no administrator's rights. Its
    /// service only mounts volumes.
    pub account: Option<Kubeconfig>,
}

impl ServiceSettings {
    pub fn load() -> Result<Self> {
        let parsed = || anyhow::Ok(serde_json::from_slice(&std::fs::read(SETTINGS_PATH)?)?);
        parsed().with_context(|| format!("run `bramble-kubernetes setup`: cannot read {SETTINGS_PATH}"))
    }

    /// Replaces the file atomically and durably. Only root can read it, because it has the account's token.
    pub fn save(&self) -> Result<()> {
        let path = Path::new(SETTINGS_PATH);
        let mut options = std::fs::File::options();
        let mut saved = || {
            let draft = path.with_extension("new");
            let mut file = options
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&draft)?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.sync_all()?;

            std::fs::rename(draft, path)?;
            std::fs::File::open(path.with_file_name("."))?.sync_all()
        };
        saved().with_context(|| format!("cannot write {SETTINGS_PATH}"))
    }

    /// The directory in which the kubelet looks for the sockets of plugins.
    pub fn registry(&self) -> PathBuf {
        self.kubelet_dir.join("plugins_registry")
    }

    /// The socket on which the service answers the kubelet.
    pub fn socket(&self) -> PathBuf {
        self.registry().join("bramble.sock")
    }

    pub fn remove_socket(&self) -> Result<()> {
        unless_missing(std::fs::remove_file(self.socket()))
            .context("cannot remove the socket for the kubelet")
    }
}

/// Replaces one of the service's files in /run. A reader never sees a part of the text.
pub fn announce(path: &str, text: &str) {
    let draft = Path::new(path).with_extension("new");
    if let Err(error) = std::fs::write(&draft, text).and_then(|()| std::fs::rename(draft, path)) {
        tracing::warn!(%error, "cannot write {path}");
    }
}

/// Takes the removal of a missing file for a success.
pub fn unless_missing(removal: io::Result<()>) -> io::Result<()> {
    match removal {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
