//! Containers, as Docker's API describes them.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;

/// Name of Bramble's volume driver in Docker.
const DRIVER: &str = "bramble";

/// An item of Docker's list of containers.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Container {
    pub id: String,
    /// The first one is the container's own name, with a leading slash.
    names: Option<Vec<String>>,
    state: String,
    labels: Option<BTreeMap<String, String>>,
    mounts: Option<Vec<ContainerMount>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerMount {
    /// Path on the machine.
    source: String,
    /// The volume's name. Empty for a bind mount.
    name: String,
    /// The volume's driver. Empty for a bind mount.
    driver: String,
}

impl Container {
    #[must_use]
    pub fn name(&self) -> String {
        let name = self.names.iter().flatten().next().unwrap_or(&self.id);
        name.trim_start_matches('/').to_owned()
    }

    /// Whether the container has processes, or is about to restart.
    #[must_use]
    pub fn is_active(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused" | "restarting")
    }

    /// Whether the container has one of the cluster's volumes, and can still use it.
    #[must_use]
    pub fn has_volume(&self, volume: &str) -> bool {
        let is_gone = matches!(self.state.as_str(), "removing" | "dead");
        // The driver has the name of the plugin's socket, which an administrator can choose.
        !is_gone
            && self
                .mounts
                .iter()
                .flatten()
                .any(|used| used.name == volume && used.driver != "local")
    }

    /// Whether the container has a volume or a directory of the filesystem at `mount`.
    #[must_use]
    pub fn uses_filesystem(&self, mount: &Path) -> bool {
        let mut mounts = self.mounts.iter().flatten();
        mounts.any(|used| used.driver == DRIVER || Path::new(&used.source).starts_with(mount))
    }

    /// Whether Swarm runs the container for a service.
    #[must_use]
    pub fn is_task(&self) -> bool {
        self.labels
            .as_ref()
            .is_some_and(|labels| labels.contains_key("com.docker.swarm.task.id"))
    }
}
