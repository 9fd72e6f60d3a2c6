//! Describes the containers, services and volumes of Docker that use a path of the machine.
//!
//! Commands such as a restore or an import collect a [`PathUser`] for each mount from the nodes, to learn
//! which applications a change of a directory concerns. `docker_client/mounts.rs` builds that list.
//!
//! A container reaches a directory of the filesystem in three ways: with a volume of Bramble's plugin, with a
//! bind mount, or with a volume of the driver `local` that has the option `o: bind`. A [`DockerMount`]
//! describes all three. [`resolve_links`] then follows the symbolic links in its path, so that callers can
//! compare it with the mount point.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use bramble_base::mount::mount_table;
use serde::{Deserialize, Serialize};

use super::storage::is_of_system;

/// Name of Bramble's volume driver in Docker.
pub(crate) const DRIVER: &str = "bramble";
pub(crate) const LOCAL_DRIVER: &str = "local";
/// The most symbolic links to follow in one path. Linux has the same limit.
const LINKS_MAX: u32 = 40;
/// The beginnings of the types of filesystems on which no link is read, because a call there can hang. `fuse`
/// includes the daemon's own mount, which the daemon must never use.
const REMOTE_FILESYSTEMS: [&str; 6] = ["fuse", "nfs", "cifs", "smb", "ceph", "autofs"];

/// One volume or bind mount of a container or a service. In JSON, the fields have the names that they have in
/// Docker's list of containers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerMount {
    /// The path on the machine. It can be empty for a volume that binds no directory.
    pub source: PathBuf,
    /// The volume's name. Empty for a bind mount.
    pub name: String,
    /// The volume's driver. Empty for a bind mount.
    pub driver: String,
    #[serde(rename = "RW")]
    pub is_writable: bool,
    /// It is a `local` volume of the type tmpfs.
    pub is_in_memory: bool,
}

impl Default for DockerMount {
    fn default() -> Self {
        Self {
            source: PathBuf::new(),
            name: String::new(),
            driver: String::new(),
            is_writable: true,
            is_in_memory: false,
        }
    }
}

/// Whether Docker has made the name up, for example for the `VOLUME` of an image.
pub(crate) fn is_anonymous(volume: &str) -> bool {
    volume.len() == 64 && volume.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl DockerMount {
    /// Describes a volume. If it is a `local` one that binds a directory, its option `device` names that
    /// directory.
    pub(crate) fn of_volume(name: String, driver: String, options: &BTreeMap<String, String>) -> Self {
        let mut flags = options.get("o").into_iter().flat_map(|flags| flags.split(','));
        let binds = driver == LOCAL_DRIVER && flags.any(|flag| matches!(flag.trim(), "bind" | "rbind"));
        let source = match options.get("device") {
            Some(device) if binds => PathBuf::from(device),
            _ => PathBuf::new(),
        };
        Self {
            source,
            name,
            driver,
            is_writable: true,
            is_in_memory: options.get("type").is_some_and(|kind| kind == "tmpfs"),
        }
    }

    /// Whether a new container would find the files again. Memory, sockets and volumes without a name keep
    /// none.
    #[must_use]
    pub fn keeps_files(&self) -> bool {
        if self.is_in_memory || is_anonymous(&self.name) {
            false
        } else if self.name.is_empty() {
            !self.source.as_os_str().is_empty() && !is_of_system(&self.source)
        } else {
            true
        }
    }

    #[must_use]
    pub fn is_local_volume(&self) -> bool {
        self.driver == LOCAL_DRIVER
    }

    #[must_use]
    pub fn is_of_plugin(&self) -> bool {
        self.driver == DRIVER
    }

    /// Whether this is a volume or a directory of the filesystem at `mount`.
    #[must_use]
    pub fn uses_filesystem(&self, mount: &Path) -> bool {
        self.is_of_plugin() || self.source.starts_with(mount)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathUserKind {
    RunningContainer,
    #[default]
    StoppedContainer,
    Service,
    LocalVolume,
}

/// One mount of a container, a service or a local volume, with the facts that a restore needs about its user.
/// A user with several mounts has an entry for each.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PathUser {
    pub kind: PathUserKind,
    pub name: String,
    pub mount: DockerMount,
    /// Its stack of Swarm or its project of Compose, if any.
    pub stack: Option<String>,
    /// The name of its service, if it is a task of Swarm.
    pub service: Option<String>,
    /// Whether it runs again after a restore. False for a task of Swarm: the entry of its service has the
    /// answer.
    pub is_supervised: bool,
    /// It comes from `docker compose run` or `docker run --rm`, so a second run could repeat its effects.
    pub is_one_off: bool,
    /// It has ended with status 0, and nothing starts it again.
    pub has_finished: bool,
    /// It belongs to a project of Compose, and has ended with an error. A restore starts it again.
    pub has_crashed: bool,
    /// The start of a container that runs or has finished, by the wall clock.
    pub started_ms: i64,
    /// Whether it runs, and has passed its health check if it has one.
    pub is_ready: bool,
    pub has_health_check: bool,
    /// The name of the container whose network it shares. It must restart after that one, so it is listed
    /// even if it has no mount.
    #[serde(rename = "network_owner")]
    pub network_provider: Option<String>,
    /// When a service has got its present containers, if `docker service rollback` would bring earlier ones
    /// back. For a running container of Compose: when it was created.
    pub updated_s: Option<i64>,
    /// How often Swarm restarts a task of the service, if that has a limit.
    pub attempts_max: Option<u64>,
    /// Swarm replaces no task of the service, or no more, so only an update restarts it.
    pub needs_update: bool,
}

impl PathUser {
    /// The name without the task's id that Swarm appends: `shop_db.1`.
    #[must_use]
    pub fn short_name(&self) -> &str {
        match self.name.rsplit_once('.') {
            Some((slot, _)) if self.service.is_some() => slot,
            _ => &self.name,
        }
    }
}

/// Compose sets this label to `True` for `docker compose run`, and to `False` for the containers of its
/// services.
pub(crate) const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";

/// Returns the stack of Swarm or the project of Compose that the labels of a container or a service name.
pub(crate) fn stack_in<'a>(label: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
    if let Some(stack) = label("com.docker.stack.namespace") {
        return Some(stack.into());
    }

    // The project's label alone proves nothing: an image that Compose has built has it too, and passes it on
    // to each `docker run`.
    if label(ONE_OFF_LABEL) != Some("False") {
        return None;
    }
    label("com.docker.compose.project").map(String::from)
}

/// Docker reports a path as the user typed it. This follows its symbolic links, as far as they are on local
/// disks.
pub(crate) async fn resolve_links(mounts: Vec<&mut DockerMount>) {
    if mounts.is_empty() {
        return;
    }

    let typed: Vec<_> = mounts.iter().map(|mount| mount.source.clone()).collect();
    let resolved = tokio::task::spawn_blocking(move || {
        let table = mount_table::read_own().unwrap_or_default();
        let remote = mount_table::entries(&table)
            .filter(|mount| REMOTE_FILESYSTEMS.iter().any(|kind| mount.kind.starts_with(kind)));
        let remote: Vec<PathBuf> = remote.map(|mount| mount.point().into()).collect();
        typed
            .iter()
            .map(|path| {
                let mut links_left = LINKS_MAX;
                without_links(path, &remote, &mut links_left)
            })
            .collect::<Vec<PathBuf>>()
    });

    for (mount, path) in mounts.into_iter().zip(resolved.await.unwrap_or_default()) {
        mount.source = path;
    }
}

/// Like realpath(3), but it reads no link at or below the mount points in `remote`, and accepts missing
/// names.
fn without_links(path: &Path, remote: &[PathBuf], links_left: &mut u32) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }

        resolved.push(component);
        if *links_left > 0
            && !remote.iter().any(|point| resolved.starts_with(point))
            && let Ok(target) = resolved.read_link()
        {
            *links_left -= 1;
            resolved = without_links(&resolved.with_file_name(target), remote, links_left);
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_local_volume_that_binds_has_a_directory() {
        for (driver, flags, source) in [
            ("local", "bind", "/db"),
            ("local", "ro, rbind", "/db"),
            ("local", "addr=bind", ""),
            ("other", "bind", ""),
        ] {
            let options = [("o", flags), ("device", "/db/")].map(|(name, value)| (name.into(), value.into()));
            let mount = DockerMount::of_volume("db".into(), driver.into(), &options.into());
            assert_eq!(mount.source, Path::new(source), "{driver} {flags}");
        }
    }

    #[test]
    fn only_the_services_of_compose_belong_to_its_project() {
        for (one_off, stack) in [(Some("False"), Some("wiki")), (Some("True"), None), (None, None)] {
            let label = |name: &str| match name {
                "com.docker.compose.project" => Some("wiki"),
                ONE_OFF_LABEL => one_off,
                _ => None,
            };
            assert_eq!(stack_in(label).as_deref(), stack);
        }
    }

    #[test]
    fn links_are_followed_up_to_a_remote_filesystem() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().canonicalize().unwrap().join(path);
        std::fs::create_dir(at("cluster")).unwrap();
        for (link, target) in [
            ("www", "cluster/html"),
            ("cluster/html", "/"),
            ("loop", "loop/loop"),
        ] {
            std::os::unix::fs::symlink(target, at(link)).unwrap();
        }
        let resolved = |path| without_links(&at(path), &[at("cluster")], &mut { LINKS_MAX });
        assert_eq!(resolved("x/../www//a"), at("cluster/html/a"));
        assert!(resolved("loop").starts_with(at("loop")));
    }
}
