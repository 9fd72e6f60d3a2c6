//! Finds out which runtime runs a container, and which mounts it has given to the container.
//!
//! Docker, Podman and the containerd of Kubernetes all start a container from a *bundle*: a directory with a
//! file `config.json`, as the OCI specification describes it. [`Bundle`] reads that file through /proc, so it
//! needs no answer from the runtime. A repair compares these declared mounts with the container's present
//! mount table, to notice a mount that has gone.
//!
//! [`briefly`] limits the questions that do need a runtime's API.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_base::mount::mount_table;
use bramble_base::process::process_text;
use bramble_swarm::{DockerError, DockerSocket};
use serde::Deserialize;

use crate::pods;

/// A stalled Docker must not hold up the other applications.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits a short time for the answer to a request. `None` if the runtime does not answer in time, or cannot
/// be reached. A refusal is an answer.
pub(crate) async fn briefly<T>(
    question: impl Future<Output = Result<T, DockerError>>,
) -> Option<Result<T, DockerError>> {
    let answer = tokio::time::timeout(QUESTION_TIMEOUT, question).await.ok()?;
    (!matches!(answer, Err(DockerError::Silent(..)))).then_some(answer)
}

/// Returns Podman's socket, which speaks Docker's API, if it exists. For `RUN/docker.sock`, it is
/// `RUN/podman/podman.sock`.
pub(crate) fn podman_beside(docker: &DockerSocket) -> Option<DockerSocket> {
    let socket = docker.path().with_file_name("podman/podman.sock");
    socket.exists().then(|| DockerSocket::new(&socket))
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
    /// Reads a container's bundle. `monitor_id` is the process that waits for the container: a shim of
    /// containerd, or Podman's conmon. `None` if that process leads to no bundle.
    pub(crate) fn of(container_id: &str, monitor_id: u32) -> Option<Self> {
        let command = process_text(monitor_id, "cmdline");
        let words = || command.split('\0');
        let after = |option| words().skip_while(|word| *word != option).nth(1);

        // conmon has the bundle in its option `-b`. The directory is relative to the monitor's entry in
        // /proc.
        let (runtime, directory) = match after("-b") {
            Some(bundle) => (RuntimeKind::Podman, format!("root{bundle}")),
            // One shim can serve all containers of a pod. Its working directory is the bundle of the first,
            // and the others lie beside that.
            None => {
                // Docker's namespace in containerd is `moby`. With `userns-remap`, a user and a group follow.
                let is_docker =
                    after("-namespace").is_some_and(|name| name.split('-').next() == Some("moby"));
                let runtime = if is_docker {
                    RuntimeKind::Docker
                } else {
                    RuntimeKind::Other
                };
                (runtime, format!("cwd/../{container_id}"))
            }
        };

        Self::parse(
            runtime,
            &process_text(monitor_id, &format!("{directory}/config.json")),
        )
    }

    fn parse(runtime: RuntimeKind, config: &str) -> Option<Self> {
        let BundleConfig { mounts } = serde_json::from_str(config).ok()?;
        // The kubelet gives each container at least the file /etc/hosts from the pod's directory.
        let pod = mounts.iter().find_map(|mount| pods::owning(&mount.source));
        Some(Self { runtime, pod, mounts })
    }

    /// Where the container was given mounts, as paths within the container.
    pub(crate) fn mount_points(&self) -> Vec<PathBuf> {
        self.mounts
            .iter()
            .map(|mount| mount.destination.clone())
            .collect()
    }

    /// The paths from the tree's root that the container was given. A directory that was renamed since has
    /// its old path.
    pub(crate) fn sources_in(&self, mount_point: &Path) -> impl Iterator<Item = PathBuf> {
        let inside = self
            .mounts
            .iter()
            .filter_map(move |mount| mount.source.strip_prefix(mount_point).ok());
        inside.map(|path| Path::new("/").join(path))
    }

    /// Whether the container's `table` lacks a declared mount that lay within one of its bind mounts. Such a
    /// mount may have hidden a part of the tree, and a failed lookup in a dead mount removes it.
    ///
    /// A mount at that point whose parent is the root mount does not count. The container can bring one there
    /// by renaming directories, but it cannot move one into a bind mount.
    pub(crate) fn has_lost_inner_mount(&self, table: &str) -> bool {
        let root = mount_table::mounted_on(table, "/".as_ref())
            .last()
            .map(|root| root.id);
        let binds = |mount: &&DeclaredMount| mount.options.iter().any(|option| option.ends_with("bind"));
        self.mounts.iter().filter(binds).any(|outer| {
            let points = self.mounts.iter().map(|inner| &inner.destination);
            let mut inner =
                points.filter(|point| **point != outer.destination && point.starts_with(&outer.destination));
            inner
                .any(|point| mount_table::mounted_on(table, point).all(|mount| Some(mount.parent_id) == root))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_that_is_gone_from_a_bind_mount_is_lost() {
        for (other, parent_id, is_lost) in [
            ("/data/secret", None, true),
            ("/data/secret", Some(1), true),
            ("/data/secret", Some(2), false),
            ("/database", None, false),
            ("/dev/pts", None, false),
        ] {
            let config = serde_json::json!({ "mounts": [
                { "destination": "/dev", "options": ["nosuid"] },
                { "destination": "/data", "options": ["rbind", "ro"] },
                { "destination": other },
            ]});
            let bundle = Bundle::parse(RuntimeKind::Docker, &config.to_string()).unwrap();
            let inner = parent_id.map(|parent_id| format!("3 {parent_id} 0:9 / {other} rw - tmpfs tmpfs rw"));
            let table = format!(
                "1 0 0:7 / / rw - overlay o rw\n2 1 8:1 /data /data ro - ext4 sda rw\n{}",
                inner.unwrap_or_default()
            );
            assert_eq!(bundle.has_lost_inner_mount(&table), is_lost, "{table}");
        }
    }
}
