//! Restarts containers that lost the filesystem when an earlier mount ended.
//!
//! The kernel keeps a dead mount in each container that used it. All calls there fail until the container is
//! restarted, and Docker does not notice.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::mount::users;
use bramble_swarm::{Container, Docker as _, DockerError, DockerSocket};
use parking_lot::Mutex;
use tokio::task::JoinSet;

/// The daemon mounts the filesystem after this time, even if Docker has not answered.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two containers, so that a small machine can start each one.
const RESTART_INTERVAL: Duration = Duration::from_secs(3);

/// The names of the containers that still have to be restarted, for `status`.
#[derive(Debug, Default)]
pub struct CutOffContainers {
    /// They run with a dead mount.
    running: Mutex<Vec<String>>,
    /// Neither Docker nor this daemon could start them.
    pub(super) given_up: Mutex<Vec<String>>,
}

impl CutOffContainers {
    fn remove(&self, container: &Container) {
        self.running.lock().retain(|name| *name != container.name());
    }

    #[must_use]
    pub fn start_warning(&self) -> Option<String> {
        let names = self.given_up.lock().join(" ");
        (!names.is_empty()).then(|| {
            format!("containers cannot start with their volumes or networks: `docker start {names}` says why")
        })
    }

    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let names = self.running.lock();
        (!names.is_empty()).then(|| {
            format!(
                "these containers cannot use the filesystem until they are restarted: {}",
                names.join(", ")
            )
        })
    }
}

/// Returns the running containers that use the filesystem. Must be called before the filesystem is mounted: then
/// all of them have lost it.
pub async fn find(docker: &DockerSocket, mount: &Path) -> Vec<Container> {
    // A connection to systemd's socket would start a stopped Docker.
    if !docker.is_running() {
        return Vec::new();
    }
    let listed = tokio::time::timeout(LIST_TIMEOUT, docker.containers()).await;
    let containers = match listed {
        Ok(Ok(containers)) => containers,
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot find the containers that have lost the filesystem");
            return Vec::new();
        }
        Err(_) => {
            tracing::warn!("Docker does not say which containers have lost the filesystem");
            return Vec::new();
        }
    };
    let uses = |container: &Container| container.is_active() && container.uses_filesystem(mount);
    containers.into_iter().filter(uses).collect()
}

/// Restarts the containers that [`find`] has found, and then all others with a dead mount. Those remain if Docker was
/// stalled at the mount, or if the last daemon ended during its restarts.
pub async fn restart_all(
    docker: DockerSocket,
    mount: PathBuf,
    found: Vec<Container>,
    shown: Arc<CutOffContainers>,
) {
    restart(docker.clone(), mount.clone(), found, Arc::clone(&shown)).await;
    while docker.is_running() {
        if let Ok(mut containers) = docker.containers().await {
            let path = mount.clone();
            let groups = tokio::task::spawn_blocking(move || users::groups_with_dead_mount(&path));
            let groups = groups.await.unwrap_or_default();
            containers.retain(|container| {
                container.uses_filesystem(&mount) && groups.iter().any(|group| group.contains(&container.id))
            });
            return restart(docker, mount, containers, shown).await;
        }
        tokio::time::sleep(RESTART_INTERVAL).await;
    }
}

/// Restarts the containers, one after the other. Returns once `status` names none of them.
pub(super) async fn restart(
    docker: DockerSocket,
    mount: PathBuf,
    containers: Vec<Container>,
    shown: Arc<CutOffContainers>,
) {
    *shown.running.lock() = containers.iter().map(Container::name).collect();
    let mut watches = JoinSet::new();
    for group in sharing_groups(containers, &mount) {
        let results = restart_group(&docker, &group).await;
        for (container, result) in group.into_iter().zip(results) {
            match result {
                Ok(()) => shown.remove(&container),
                Err(error) => {
                    watches.spawn(watch_failed(docker.clone(), container, error, Arc::clone(&shown)));
                }
            }
        }
        tokio::time::sleep(RESTART_INTERVAL).await;
    }
    watches.join_all().await;
}

/// Keeps the warning until a person or Swarm has restarted or replaced the container.
async fn watch_failed(
    docker: DockerSocket,
    container: Container,
    error: DockerError,
    shown: Arc<CutOffContainers>,
) {
    let mut started_at = None;
    // Docker also refuses to kill a container that has just ended.
    if !is_replaced(&docker, &container, &mut started_at).await {
        let (name, command) = (
            container.name(),
            if container.is_task() { "kill" } else { "restart" },
        );
        tracing::error!(container = name, %error, "cannot restart a container: run `docker {command} {name}`");
        while !is_replaced(&docker, &container, &mut started_at).await {
            tokio::time::sleep(RESTART_INTERVAL).await;
        }
    }
    shown.remove(&container);
}

/// `started_at` keeps the first start time that Docker reports.
async fn is_replaced(docker: &DockerSocket, container: &Container, started_at: &mut Option<String>) -> bool {
    let Ok(listed) = docker.containers().await else {
        return false;
    };
    // Outside of Swarm, nothing starts a container that a failed restart has stopped.
    if !listed
        .iter()
        .any(|now| now.id == container.id && (now.is_active() || !now.is_task()))
    {
        return true;
    }
    let details = docker.inspect_container(&container.id).await;
    details.is_ok_and(|now| *started_at.get_or_insert_with(|| now.started_at()) != now.started_at())
}

/// Docker mounts a `local` volume once for all its containers. The dead mount stays until none of them runs.
fn sharing_groups(containers: Vec<Container>, mount: &Path) -> Vec<Vec<Container>> {
    let mut groups: Vec<Vec<Container>> = Vec::new();
    for container in containers {
        let shares = |other: &Container| {
            let mut volumes = other
                .usable_mounts()
                .filter(|used| used.is_local_volume() && used.uses_filesystem(mount));
            volumes.any(|volume| container.usable_mounts().any(|own| own == volume))
        };
        let mut group: Vec<_> = groups
            .extract_if(.., |group| group.iter().any(shares))
            .flatten()
            .collect();
        group.push(container);
        // Tasks end last, because Swarm soon starts their replacements.
        group.sort_by_key(Container::is_task);
        groups.push(group);
    }
    groups
}

/// Ends all containers before it starts the first. Returns a result for each.
async fn restart_group(docker: &DockerSocket, group: &[Container]) -> Vec<Result<(), DockerError>> {
    let listed = match docker.containers().await {
        Ok(listed) => listed,
        Err(error) => return vec![Err(error); group.len()],
    };
    let (mut results, mut stopped) = (vec![Ok(()); group.len()], Vec::new());
    for (index, container) in group.iter().enumerate() {
        if !listed.iter().any(|now| now.id == container.id && now.is_active()) {
            // A person or Swarm has stopped it in the meantime.
            continue;
        }
        tracing::warn!(
            container = container.name(),
            "restarting a container that has lost the filesystem"
        );
        results[index] = if container.is_task() {
            // Swarm replaces a task whose container ends. A restarted container would run beside its replacement.
            docker.kill_container(&container.id).await
        } else if index + 1 == group.len() {
            // Unlike a stop, a restart keeps a container of `docker run --rm`.
            docker.restart_container(&container.id).await
        } else {
            docker
                .stop_container(&container.id)
                .await
                .inspect(|()| stopped.push(index))
        };
    }
    for index in stopped {
        results[index] = docker.start_container(&group[index].id).await;
    }
    results
}
