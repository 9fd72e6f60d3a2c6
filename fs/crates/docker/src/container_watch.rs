//! Compares Docker's containers with the volumes every 10 seconds, and mends two things that Docker never
//! tells a plugin.
//!
//! **Forgotten holds.** A *hold* records in the replicated state that this node uses a volume. If Docker
//! crashes, or its `Unmount` fails, the hold stays. It then blocks the volume's removal, and keeps other
//! nodes from an exclusive volume. So the watch releases a hold whose volume had no active container in two
//! rounds in a row. If Docker has died, the kernel's mount tables take the place of its list.
//!
//! **Options for an existing volume.** Docker passes the options of a stack file to the plugin only when it
//! creates the volume. So the watch reads them from each new container. It applies `exclusive=true`, and
//! warns of a limit that differs from the volume's.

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
            let round = if self.docker.is_running() {
                self.round().await
            } else {
                Err(DockerError::Absent.into())
            };
            // Go on without Docker only if its process is gone. One that merely stalls may be starting a
            // container.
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
        let holds = self.volumes.own_holds()?;
        let mut idle = Vec::new();
        let mut containers = self.docker.containers().await?;
        for (volume, hold) in holds {
            if !self.is_used(&containers, &volume).await? {
                idle.push((volume, hold));
            }
        }
        self.release_idle(idle).await?;

        // Compare the options of each running container once.
        containers.retain(|container| container.is_active() && container.uses_filesystem(&self.mount));
        self.compared
            .retain(|id| containers.iter().any(|container| container.id == *id));
        for container in containers {
            if self.compared.contains(&container.id) {
                continue;
            }

            // The next round repeats a failed comparison. It must not keep the other containers from theirs.
            match self.compare_limits(&container).await {
                Ok(()) => _ = self.compared.insert(container.id),
                Err(error) => tracing::debug!(%error, "cannot compare the options of a container"),
            }
        }
        Ok(())
    }

    /// Releases idle holds while Docker is dead, or no other node could take an exclusive volume. Containers
    /// can outlive Docker, so a volume counts as used while any process has a bind mount of it.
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

    /// Whether a container that has the volume is active, or is just starting.
    async fn is_used(&self, containers: &[Container], volume: &str) -> Result<bool, DockerError> {
        let users = || containers.iter().filter(|user| user.has_volume(volume));
        if users().any(Container::is_active) {
            return Ok(true);
        }

        // The list shows a starting container as inactive, and a slow start must not lose its hold of an
        // exclusive volume. An inspection waits until the start has ended.
        for user in users() {
            // A slow start must not cost the lock of an exclusive volume. Unlike the list, this waits for its end.
            if self.docker.inspect_container(&user.id).await?.last_run().phase == RunPhase::Running {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Releases those of the `idle` holds that were idle in the last round too, and remembers the others.
    async fn release_idle(&mut self, idle: Vec<(String, VolumeHold)>) -> Result<(), VolumesError> {
        // Docker mounts a volume a moment before its container is active, so one round proves nothing.
        let (abandoned, new): (Vec<_>, _) = idle.into_iter().partition(|hold| self.idle_holds.contains(hold));
        self.idle_holds = new;
        for (volume, hold) in abandoned {
            self.volumes.release_abandoned(&volume, &hold).await?;
        }
        Ok(())
    }

    /// Compares the options that a container's definition has for its volumes with those of the volumes.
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
                    // This is no refusal, and can pass, as when the quorum returns.
                    Err(error @ VolumesError::Filesystem(_)) => return Err(error.into()),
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
                // Only an option that the stack file names is compared. 0 stands for no limit.
                let typed = given.iter().find(|(name, _)| parse::keyword(name) == option);
                if let Some((_, value)) = typed
                    && wanted != limit.unwrap_or(0)
                {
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
