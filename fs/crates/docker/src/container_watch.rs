//! Compares Docker's containers with the volumes, and mends what Docker never reports to a plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::human::{human_bytes, parse};
use bramble_base::task;
use bramble_swarm::{Container, Docker as _, DockerError, DockerSocket, RunPhase, StartObstacle, SwarmState};
use bramble_volumes::{NewVolume, Volumes, VolumesError};
use parking_lot::Mutex;
use raftstore::meta::VolumeHold;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Attempts to start a container. After them, `status` names it.
const STARTS_MAX: u32 = 3;

#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error(transparent)]
    Docker(#[from] DockerError),
    #[error(transparent)]
    Volumes(#[from] VolumesError),
}

/// The names of the containers that neither Docker nor this daemon could start, for `status`.
#[derive(Debug, Default)]
pub struct GivenUpContainers(Mutex<Vec<String>>);

impl GivenUpContainers {
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let names = self.0.lock().join(" ");
        (!names.is_empty()).then(|| {
            format!("containers cannot start with their volumes or networks: `docker start {names}` says why")
        })
    }
}

pub(super) struct ContainerWatch {
    docker: DockerSocket,
    volumes: Arc<Volumes>,
    mount: PathBuf,
    shown: Arc<GivenUpContainers>,
    /// Holds whose volumes had no active container in the last round.
    idle_holds: Vec<(String, VolumeHold)>,
    /// Failed starts by the container's id.
    failed_starts: BTreeMap<String, u32>,
    /// Ids of stopped containers that need no help. For one without files, only a start of Docker changes that.
    left_alone: BTreeSet<String>,
    /// Ids of the containers whose limits were compared with those of their volumes.
    compared: BTreeSet<String>,
}

impl ContainerWatch {
    pub(super) fn new(
        docker: DockerSocket,
        volumes: Arc<Volumes>,
        mount: &Path,
        shown: Arc<GivenUpContainers>,
    ) -> Self {
        Self {
            docker,
            volumes,
            mount: mount.to_owned(),
            shown,
            idle_holds: Vec::new(),
            failed_starts: BTreeMap::new(),
            left_alone: BTreeSet::new(),
            compared: BTreeSet::new(),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            if !self.docker.is_running() {
                self.left_alone.clear();
            } else if let Err(error) = self.round().await {
                tracing::debug!(%error, "cannot check the containers");
            }
            task::next_round(CHECK_INTERVAL).await;
        }
    }

    async fn round(&mut self) -> Result<(), WatchError> {
        let (holds, mut idle) = (self.volumes.own_holds()?, Vec::new());
        let mut containers = self.docker.containers().await?;
        for (volume, hold) in holds {
            if !self.is_used(&containers, &volume).await? {
                idle.push((volume, hold));
            }
        }
        self.release_idle(idle).await?;

        self.left_alone.retain(|id| {
            containers
                .iter()
                .any(|container| container.id == *id && !container.is_active())
        });
        containers.retain(|container| {
            container.uses_filesystem(&self.mount)
                || !(container.is_active() || self.left_alone.contains(&container.id))
        });
        let (active, stopped): (Vec<_>, Vec<_>) = containers.into_iter().partition(Container::is_active);
        self.failed_starts
            .retain(|id, _| stopped.iter().any(|container| container.id == *id));
        self.compared
            .retain(|id| active.iter().any(|container| container.id == *id));
        let mut given_up = Vec::new();
        // Swarm replaces its own containers.
        for container in stopped.iter().filter(|container| !container.is_task()) {
            if self.failed_starts.get(&container.id) >= Some(&STARTS_MAX) {
                given_up.push(container.name());
            } else if let Err(error) = self.start_if_given_up(container).await {
                tracing::debug!(container = container.name(), %error, "cannot check a stopped container");
            }
        }
        *self.shown.0.lock() = given_up;
        for container in active {
            if self.compared.insert(container.id.clone()) {
                self.compare_limits(&container).await?;
            }
        }
        Ok(())
    }

    async fn is_used(&self, containers: &[Container], volume: &str) -> Result<bool, DockerError> {
        let users = || containers.iter().filter(|user| user.has_volume(volume));
        if users().any(Container::is_active) {
            return Ok(true);
        }
        for user in users() {
            // A slow start must not cost the lock of an exclusive volume. Unlike the list, this waits for its end.
            if self.docker.inspect_container(&user.id).await?.last_run().phase == RunPhase::Running {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Ends the holds that Docker has forgotten, because it crashed or because a request failed.
    async fn release_idle(&mut self, idle: Vec<(String, VolumeHold)>) -> Result<(), VolumesError> {
        // Docker mounts a volume a moment before its container is active, so one round proves nothing.
        let (abandoned, new): (Vec<_>, _) = idle.into_iter().partition(|hold| self.idle_holds.contains(hold));
        self.idle_holds = new;
        for (volume, hold) in abandoned {
            self.volumes.release_abandoned(&volume, &hold).await?;
        }
        Ok(())
    }

    /// Docker does not apply a restart policy again after a start has failed.
    async fn start_if_given_up(&mut self, container: &Container) -> Result<(), WatchError> {
        let details = self.docker.inspect_container(&container.id).await?;
        let Some(obstacle) = details.start_obstacle(&self.mount) else {
            self.left_alone.insert(container.id.clone());
            return Ok(());
        };
        // Without a quorum here or in Swarm, the attempt would be wasted.
        self.volumes.list().await?;
        if obstacle == StartObstacle::SwarmNetwork {
            let own = self.docker.own().await?;
            self.left_alone
                .extend((own.state == SwarmState::Inactive).then(|| container.id.clone()));
            if own.state != SwarmState::Active || !own.error.is_empty() {
                return Ok(());
            }
        }
        let name = container.name();
        tracing::warn!(
            container = name,
            ?obstacle,
            "starting a container that Docker could not start"
        );
        if let Err(error) = self.docker.start_container(&container.id).await {
            tracing::error!(container = name, %error, "cannot start a container: run `docker start {name}`");
            *self.failed_starts.entry(container.id.clone()).or_default() += 1;
        }
        Ok(())
    }

    /// Docker gives the options of a stack file to the plugin only if the volume does not exist.
    async fn compare_limits(&self, container: &Container) -> Result<(), WatchError> {
        for (name, given) in self
            .docker
            .inspect_container(&container.id)
            .await?
            .volume_options()
        {
            let Ok(NewVolume {
                options, exclusive, ..
            }) = NewVolume::parse(&given)
            else {
                continue;
            };
            let volume = self.volumes.get(&name).await?;
            if exclusive && !volume.exclusive {
                // The author of the stack file relies on this option, and it cannot cost data.
                match self.volumes.set_exclusive(&name, true).await {
                    Ok(_) => tracing::info!(volume = name, "made a volume exclusive, as its container asks"),
                    Err(error) => {
                        tracing::warn!(container = container.name(), %error, "a container asks for exclusive=true")
                    }
                }
            }
            for (option, wanted, limit, shown) in [
                (
                    "size",
                    options.limits.bytes,
                    volume.size_bytes,
                    volume.size_bytes.map(human_bytes),
                ),
                (
                    "inodes",
                    options.limits.inodes,
                    volume.inodes_max,
                    volume.inodes_max.map(|inodes| inodes.to_string()),
                ),
            ] {
                let typed = given.iter().find(|(name, _)| parse::keyword(name) == option);
                if let Some((_, value)) = typed.filter(|_| wanted != limit.unwrap_or(0)) {
                    tracing::warn!(
                        container = container.name(),
                        "a container asks for {option}={value}, but volume {name} has {}. Docker does not change an existing \
                         volume: run `bramble volume set {name}` with --{option} '{value}'",
                        shown.as_deref().unwrap_or("no limit")
                    );
                }
            }
        }
        Ok(())
    }
}
