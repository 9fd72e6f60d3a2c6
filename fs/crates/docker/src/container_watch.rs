//! Compares Docker's containers with the volumes, and mends what Docker never reports to a plugin.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::human::{human_bytes, parse};
use bramble_base::task;
use bramble_swarm::{Container, Docker as _, DockerError, DockerSocket, RunPhase, find_bind_mount};
use bramble_volumes::{NewVolume, Volumes, VolumesError};
use raftstore::meta::VolumeHold;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error(transparent)]
    Docker(#[from] DockerError),
    #[error(transparent)]
    Volumes(#[from] VolumesError),
}

pub(super) struct ContainerWatch {
    docker: DockerSocket,
    volumes: Arc<Volumes>,
    mount: PathBuf,
    /// Holds whose volumes had no active container in the last round.
    idle_holds: Vec<(String, VolumeHold)>,
    /// Ids of the containers whose limits were compared with those of their volumes.
    compared: BTreeSet<String>,
}

impl ContainerWatch {
    pub(super) fn new(docker: DockerSocket, volumes: Arc<Volumes>, mount: &Path) -> Self {
        Self {
            docker,
            volumes,
            mount: mount.to_owned(),
            idle_holds: Vec::new(),
            compared: BTreeSet::new(),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            let round = match self.docker.is_running() {
                true => self.round().await,
                false => Err(DockerError::Absent.into()),
            };
            let round = match round {
                Err(WatchError::Docker(_)) if self.docker.path().exists() && !self.docker.has_process() => {
                    self.round_without_docker().await
                }
                round => round,
            };
            if let Err(error) = round {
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

        containers.retain(|container| container.is_active() && container.uses_filesystem(&self.mount));
        self.compared
            .retain(|id| containers.iter().any(|container| container.id == *id));
        for container in containers {
            if self.compared.insert(container.id.clone()) {
                self.compare_limits(&container).await?;
            }
        }
        Ok(())
    }

    /// Containers can outlive Docker, so the kernel's tables decide. Otherwise no other node could take an exclusive volume.
    async fn round_without_docker(&mut self) -> Result<(), WatchError> {
        let mut idle = Vec::new();
        for (volume, hold) in self.volumes.own_holds()? {
            if let Some(path) = self.volumes.get(&volume).await?.path
                && find_bind_mount(&self.mount, &path).await.is_none()
            {
                idle.push((volume, hold));
            }
        }
        Ok(self.release_idle(idle).await?)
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
