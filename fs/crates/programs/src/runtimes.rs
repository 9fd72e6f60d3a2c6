//! What the runtimes of containers know: the mounts that a container was given, and how its last run has ended.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_base::mount::mount_point::MOUNT_TYPE;
use bramble_base::mount::mount_table;
use bramble_swarm::{Container, DockerError, DockerSocket};
use serde::Deserialize;

use crate::pods;
use crate::processes::read_text;

/// A stalled Docker must not hold up the other programs.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(3);

/// `None` if the runtime does not answer in time.
pub(crate) async fn briefly<T>(
    question: impl Future<Output = Result<T, DockerError>>,
) -> Option<Result<T, DockerError>> {
    let answer = tokio::time::timeout(QUESTION_TIMEOUT, question).await.ok()?;
    (!matches!(answer, Err(DockerError::Silent(..)))).then_some(answer)
}

/// Podman's socket speaks Docker's API. RUN/podman/podman.sock belongs to RUN/docker.sock.
pub(crate) fn podman_beside(docker: &DockerSocket) -> Option<DockerSocket> {
    let socket = docker.path().with_file_name("podman/podman.sock");
    socket.exists().then(|| DockerSocket::new(&socket, true))
}

/// Whether a mount of an ended container leads to the filesystem. `table` is that of the machine.
pub(crate) fn reaches_tree(container: &Container, table: &str, mount_point: &Path) -> bool {
    let mut ours = mount_table::entries(table).filter(|mount| mount.kind == MOUNT_TYPE);
    let overlaps = |point: &Path| {
        let mut sources = container.usable_mounts().map(|used| &used.source);
        sources.any(|source| source.is_absolute() && (source.starts_with(point) || point.starts_with(source)))
    };
    let device = mount_table::mounted_on(table, mount_point)
        .last()
        .map(|mount| mount.device);
    container.uses_filesystem(mount_point)
        || ours.any(|mount| Some(mount.device) == device && overlaps(Path::new(&mount.point())))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RuntimeKind {
    Docker,
    Podman,
    /// Such as the containerd of Kubernetes.
    Other,
}

/// The file `config.json` with which a runtime has started a container. The container cannot change it.
#[derive(Debug)]
pub(crate) struct Bundle {
    pub(crate) runtime: RuntimeKind,
    /// Describes the pod of a container that a kubelet supervises.
    pub(crate) pod: Option<String>,
    mounts: Vec<DeclaredMount>,
}

#[derive(Debug, Deserialize)]
struct BundleConfig {
    mounts: Vec<DeclaredMount>,
}

#[derive(Debug, Deserialize)]
struct DeclaredMount {
    destination: PathBuf,
    #[serde(default)]
    source: PathBuf,
    #[serde(default)]
    options: Vec<String>,
}

impl Bundle {
    /// `monitor_id` is the process that waits for the container: a shim of containerd, or conmon.
    pub(crate) fn of(container_id: &str, monitor_id: u32) -> Option<Self> {
        let monitor = PathBuf::from(format!("/proc/{monitor_id}"));
        let command = read_text(monitor.join("cmdline"));
        let words = || command.split('\0');
        let after = |option| words().skip_while(|word| *word != option).nth(1);
        let (runtime, directory) = match after("-b") {
            Some(bundle) => (
                RuntimeKind::Podman,
                monitor.join("root").join(bundle.strip_prefix('/')?),
            ),
            // One shim can serve all containers of a pod. It works in the bundle of the first.
            None => {
                let is_docker = after("-namespace") == Some("moby");
                let runtime = if is_docker {
                    RuntimeKind::Docker
                } else {
                    RuntimeKind::Other
                };
                (runtime, monitor.join("cwd/..").join(container_id))
            }
        };
        Self::parse(runtime, &read_text(directory.join("config.json")))
    }

    fn parse(runtime: RuntimeKind, config: &str) -> Option<Self> {
        let BundleConfig { mounts } = serde_json::from_str(config).ok()?;
        // The kubelet gives each container at least the file /etc/hosts from the pod's directory.
        let pod = mounts.iter().find_map(|mount| pods::owning(&mount.source));
        Some(Self { runtime, pod, mounts })
    }

    pub(crate) fn mount_points(&self) -> Vec<PathBuf> {
        self.mounts
            .iter()
            .map(|mount| mount.destination.clone())
            .collect()
    }

    /// Whether a mount lies within a bind mount. Only the runtime can make such a mount again. This does not ask which
    /// bind mount shows the tree, because the container can rename its mount points.
    pub(crate) fn has_inner_mounts(&self) -> bool {
        let binds = |mount: &&DeclaredMount| mount.options.iter().any(|option| option.ends_with("bind"));
        self.mounts.iter().filter(binds).any(|outer| {
            let mut points = self.mounts.iter().map(|inner| &inner.destination);
            points.any(|point| *point != outer.destination && point.starts_with(&outer.destination))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_within_a_bind_mount_is_an_inner_one() {
        for (other, is_inner) in [("/data/secret", true), ("/database", false), ("/dev/pts", false)] {
            let config = serde_json::json!({ "mounts": [
                { "destination": "/dev", "options": ["nosuid"] },
                { "destination": "/data", "options": ["rbind", "ro"] },
                { "destination": other },
            ]});
            let bundle = Bundle::parse(RuntimeKind::Docker, &config.to_string()).unwrap();
            assert_eq!(bundle.has_inner_mounts(), is_inner, "{other}");
        }
    }

    #[test]
    fn directories_above_the_mount_and_its_bind_mounts_reach_the_tree() {
        let table = "2 1 0:42 / /mnt/cluster rw - fuse.bramble bramble rw\n\
                     3 1 0:42 /html /srv/www rw - fuse.bramble bramble rw\n\
                     4 1 0:43 / /demo rw - fuse.bramble bramble rw";
        for (source, reaches) in [
            ("/mnt", true),
            ("/srv/www/a", true),
            ("/demo", false),
            ("", false),
        ] {
            let container = serde_json::json!({ "Mounts": [{ "Source": source }] });
            let container = serde_json::from_value(container).unwrap();
            assert_eq!(
                reaches_tree(&container, table, Path::new("/mnt/cluster")),
                reaches,
                "{source}"
            );
        }
    }
}
