//! Restarts containers that lost the filesystem when an earlier daemon ended.
//!
//! The kernel keeps a dead mount in each container that used it. All calls there fail until the container is
//! restarted, and Docker does not notice.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_swarm::{Container, Docker as _, DockerError, DockerSocket};
use parking_lot::Mutex;
use tokio::task::JoinSet;

/// The daemon mounts the filesystem after this time, even if Docker has not answered.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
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
        (!names.is_empty())
            .then(|| format!("containers cannot start with their volumes: `docker start {names}` says why"))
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

/// Restarts the containers, one after the other. Returns once `status` names none of them.
pub async fn restart(docker: DockerSocket, containers: Vec<Container>, shown: Arc<CutOffContainers>) {
    *shown.running.lock() = containers.iter().map(Container::name).collect();
    let mut watches = JoinSet::new();
    for container in containers {
        let name = container.name();
        tracing::warn!(
            container = name,
            "restarting a container that has lost the filesystem"
        );
        match restart_one(&docker, &container).await {
            Ok(()) => shown.remove(&container),
            Err(error) => {
                watches.spawn(watch_failed(docker.clone(), container, error, Arc::clone(&shown)));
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

async fn restart_one(docker: &DockerSocket, container: &Container) -> Result<(), DockerError> {
    let listed = docker.containers().await?;
    if !listed.iter().any(|now| now.id == container.id && now.is_active()) {
        // A person or Swarm has stopped it in the meantime.
        Ok(())
    } else if container.is_task() {
        // Swarm replaces a task whose container ends. A restarted container would run beside its replacement.
        docker.kill_container(&container.id).await
    } else {
        docker.restart_container(&container.id).await
    }
}
