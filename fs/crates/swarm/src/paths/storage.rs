//! Says where a mount of a service has its files.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::paths::path_users::{DockerMount, LOCAL_DRIVER};
use crate::services::string;

/// A service wants these from whichever machine runs it.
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
/// Tools that manage Docker bind these. The volumes below them do have files.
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
    /// `bind`, `volume`, `tmpfs` or a newer type.
    kind: String,
    options: BTreeMap<String, String>,
}

impl MountKind {
    pub(crate) fn of_service(mount: &Value) -> Self {
        Self {
            kind: string(&mount["Type"]),
            options: BTreeMap::deserialize(&mount["VolumeOptions"]["DriverConfig"]["Options"])
                .unwrap_or_default(),
        }
    }

    pub(crate) fn of_volume(options: BTreeMap<String, String>) -> Self {
        Self {
            kind: "volume".into(),
            options,
        }
    }

    /// `bramble` is the mount point of the filesystem.
    pub(crate) fn files(&self, mount: &DockerMount, bramble: &Path) -> ServiceFiles {
        let source = &mount.source;
        let filesystem = self.options.get("type").map_or("", String::as_str);
        let location = match self.kind.as_str() {
            "bind" | "volume" if mount.uses_filesystem(bramble) => FilesLocation::Bramble,
            "bind" | "volume" if is_of_system(source) => FilesLocation::System,
            "bind" => FilesLocation::Machine,
            "volume" if !["", LOCAL_DRIVER].contains(&mount.driver.as_str()) => FilesLocation::Unknown,
            "volume" if SERVER_FILESYSTEMS.contains(&filesystem) => FilesLocation::Server,
            "volume" if filesystem == "tmpfs" => FilesLocation::System,
            "volume" if self.options.contains_key("device") || mount.name.is_empty() => {
                FilesLocation::Machine
            }
            "volume" => FilesLocation::ByName,
            "tmpfs" | "image" => FilesLocation::System,
            _ => FilesLocation::Unknown,
        };
        ServiceFiles {
            volume: mount.name.clone(),
            path: source.display().to_string(),
            location,
            is_writable: mount.is_writable,
        }
    }
}

/// A socket may exist only on another machine, so its name must tell.
pub(crate) fn is_of_system(path: &Path) -> bool {
    SYSTEM_PATHS.iter().any(|system| path.starts_with(system))
        || DOCKER_PATHS.iter().any(|own| path == Path::new(own))
        || path
            .extension()
            .is_some_and(|end| end == "sock" || end == "socket")
}
