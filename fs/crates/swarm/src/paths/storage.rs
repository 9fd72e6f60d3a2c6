//! Says where each mount of a Swarm service has its files.
//!
//! Swarm can move a service to another machine. Its files follow only if they are in Bramble or on a file
//! server. `bramble status` uses the [`FilesLocation`] of each mount to warn of a service that would leave
//! its files behind.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::api::{self, MountType};
use crate::paths::path_users::{DockerMount, LOCAL_DRIVER};

/// Paths that hold no data of an application. A service wants them from whichever machine runs it.
const SYSTEM_PATHS: [&str; 10] = [
    "/dev",
    "/proc",
    "/sys",
    "/run",
    "/var/run",
    "/lib/modules",
    "/usr/lib/modules",
    "/etc/localtime",
    "/etc/timezone",
    "/usr/share/zoneinfo",
];
/// Tools that manage Docker bind exactly these paths, which count as system paths too. A path below them does
/// not, because it can be a volume with data.
const DOCKER_PATHS: [&str; 3] = [
    "/var/lib/docker",
    "/var/lib/docker/containers",
    "/var/lib/docker/volumes",
];
const SERVER_FILESYSTEMS: [&str; 4] = ["nfs", "nfs4", "cifs", "smb3"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FilesLocation {
    Bramble,
    /// A file server, which each machine reaches.
    Server,
    /// The service gives only a name, so each Docker takes its volume of that name, or makes a local one.
    ByName,
    /// A directory or a device of the machine.
    Machine,
    /// Sockets, the kernel's files and memory. A moved task misses nothing of them.
    System,
    /// A volume of another plugin. Also stands for the locations of newer binaries.
    #[default]
    #[serde(other)]
    Unknown,
}

/// One mount of a service, with the location of its files. Nodes exchange this in their status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceFiles {
    /// Empty for a bind mount, and for a volume without a name.
    pub volume: String,
    /// The path that it binds on the machine, if any.
    pub path: String,
    #[serde(rename = "place")]
    pub location: FilesLocation,
    pub is_writable: bool,
}

/// What a mount says about its location, beside its [`DockerMount`].
#[derive(Debug, Clone)]
pub(crate) struct MountKind {
    kind: MountType,
    /// The options for a volume's driver.
    options: BTreeMap<String, String>,
}

impl MountKind {
    pub(crate) fn of_service(mount: &api::MountSpec) -> Self {
        let driver = &mount.volume_options.driver_config;
        Self {
            kind: mount.kind,
            options: driver.options.clone().unwrap_or_default(),
        }
    }

    pub(crate) fn of_volume(options: BTreeMap<String, String>) -> Self {
        Self {
            kind: MountType::Volume,
            options,
        }
    }

    /// Classifies `mount`. `bramble` is the mount point of the filesystem.
    pub(crate) fn files(&self, mount: &DockerMount, bramble: &Path) -> ServiceFiles {
        let source = &mount.source;
        let filesystem = self.options.get("type").map_or("", String::as_str);

        let location = match self.kind {
            MountType::Bind | MountType::Volume if mount.uses_filesystem(bramble) => FilesLocation::Bramble,
            MountType::Bind | MountType::Volume if is_of_system(source) => FilesLocation::System,
            MountType::Bind => FilesLocation::Machine,
            MountType::Volume if !["", LOCAL_DRIVER].contains(&mount.driver.as_str()) => {
                FilesLocation::Unknown
            }
            MountType::Volume if SERVER_FILESYSTEMS.contains(&filesystem) => FilesLocation::Server,
            MountType::Volume if filesystem == "tmpfs" => FilesLocation::System,
            MountType::Volume if self.options.contains_key("device") || mount.name.is_empty() => {
                FilesLocation::Machine
            }
            MountType::Volume => FilesLocation::ByName,
            MountType::Tmpfs | MountType::Image => FilesLocation::System,
            MountType::Other => FilesLocation::Unknown,
        };
        ServiceFiles {
            volume: mount.name.clone(),
            path: source.display().to_string(),
            location,
            is_writable: mount.is_writable,
        }
    }
}

/// Whether a path belongs to the machine's system, or is a socket. Only the name tells a socket, because the
/// path may exist only on another machine.
pub(crate) fn is_of_system(path: &Path) -> bool {
    SYSTEM_PATHS.iter().any(|system| path.starts_with(system))
        || DOCKER_PATHS.iter().any(|own| path == Path::new(own))
        || path
            .extension()
            .is_some_and(|end| end == "sock" || end == "socket")
}
