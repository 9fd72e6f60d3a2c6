//! Lists containers, services and volumes with the paths that they have on this machine.
//!
//! Callers compare these paths with Bramble's mount point, and Docker's own lists are not enough for that.
//! They have a path as the user typed it, perhaps through a symbolic link. And if a volume of the driver
//! `local` binds a directory, only the volume's options name that directory. So the lists here look up such
//! volumes, and resolve the links.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;

use super::DockerSocket;
use crate::paths::path_users::{LOCAL_DRIVER, is_anonymous, resolve_links, stack_in};
use crate::{
    Container, Docker as _, DockerError, DockerMount, PathUser, PathUserKind, StackMounts, SwarmService,
};

/// The answer to `GET /volumes`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeAnswer {
    volumes: Option<Vec<LocalVolume>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct LocalVolume {
    pub(super) name: String,
    /// The volume's directory below Docker's own.
    #[serde(default)]
    mountpoint: PathBuf,
    /// As for mount(8). With the option `device`, the files are there and not in Docker's directory.
    pub(super) options: Option<BTreeMap<String, String>>,
}

impl From<LocalVolume> for DockerMount {
    fn from(volume: LocalVolume) -> Self {
        Self::of_volume(
            volume.name,
            LOCAL_DRIVER.into(),
            &volume.options.unwrap_or_default(),
        )
    }
}

impl DockerSocket {
    pub(super) async fn list_local_volumes(&self) -> Result<impl Iterator<Item = LocalVolume>, DockerError> {
        // The filter is {"driver":["local"]}.
        let listed: VolumeAnswer = self
            .get("/volumes?filters=%7B%22driver%22%3A%5B%22local%22%5D%7D")
            .await?;
        Ok(listed.volumes.into_iter().flatten())
    }

    /// Returns the directory of each named volume that has its files in Docker's directory on this machine.
    pub async fn own_disk_volumes(&self) -> Result<BTreeMap<String, PathBuf>, DockerError> {
        let is_wanted = |volume: &LocalVolume| {
            !is_anonymous(&volume.name)
                && volume
                    .options
                    .as_ref()
                    .is_none_or(|options| !options.contains_key("device"))
        };
        let volumes = self.list_local_volumes().await?.filter(is_wanted);
        Ok(volumes.map(|volume| (volume.name, volume.mountpoint)).collect())
    }

    /// Returns the volumes of the driver `local`.
    pub async fn local_volumes(&self) -> Result<Vec<DockerMount>, DockerError> {
        let mut volumes: Vec<DockerMount> = self.list_local_volumes().await?.map(DockerMount::from).collect();
        resolve_links(volumes.iter_mut().collect()).await;
        Ok(volumes)
    }

    /// Returns all services of the Swarm. Links in their paths are resolved on this machine. Only for
    /// managers.
    pub async fn services(&self) -> Result<Vec<SwarmService>, DockerError> {
        let mut services: Vec<SwarmService> = self.get("/services").await?;
        resolve_links(
            services
                .iter_mut()
                .flat_map(|service| &mut service.mounts)
                .collect(),
        )
        .await;
        Ok(services)
    }

    /// Returns all containers, including the stopped ones. Unlike [`crate::Docker::containers`], this does
    /// not first look for Docker's pid file. So it also works for Podman, but it can start a stopped Docker.
    pub async fn list_containers(&self) -> Result<Vec<Container>, DockerError> {
        let mut containers: Vec<Container> = self.get("/containers/json?all=true").await?;

        // A container of the last listing gets its resolved mounts from the cache.
        let known = self.container_mounts.lock().clone();
        let mut unresolved = Vec::new();
        for container in &mut containers {
            match known.get(&container.id) {
                Some(mounts) => container.mounts = Some(mounts.clone()),
                None => unresolved.extend(container.mounts.iter_mut().flatten()),
            }
        }

        // For the others, each local volume is looked up once. Whether a mount is writable depends on the
        // container, and not on the volume.
        let mut volumes = BTreeMap::<String, DockerMount>::new();
        for mount in &mut unresolved {
            let is_writable = mount.is_writable;
            if let Some(volume) = volumes.get(&mount.name) {
                **mount = volume.clone();
            } else if mount.is_local_volume() {
                // Ask for this one volume. For a list, Docker would first look for all its plugins, and a
                // Bramble daemon that is starting does not serve its plugin yet.
                match self.get::<LocalVolume>(&format!("/volumes/{}", mount.name)).await {
                    // The volume has just been removed with its container.
                    Err(DockerError::Refused(_)) => continue,
                    volume => **mount = volume?.into(),
                }
                volumes.insert(mount.name.clone(), mount.clone());
            }
            mount.is_writable = is_writable;
        }
        resolve_links(unresolved).await;

        // Replacing the whole cache drops the containers that are gone.
        let mounts = containers
            .iter()
            .filter_map(|found| Some((found.id.clone(), found.mounts.clone()?)));
        *self.container_mounts.lock() = mounts.collect();
        Ok(containers)
    }

    /// Returns the mounts of each project of Compose on this machine. A manager adds those of each stack of
    /// Swarm.
    pub async fn stack_mounts(&self) -> Result<StackMounts, DockerError> {
        let mut stacks = StackMounts::new();
        for container in self.containers().await? {
            if let Some(project) = stack_in(|name| container.label(name))
                && !container.is_task()
            {
                let named = container
                    .usable_mounts()
                    .filter(|mount| !is_anonymous(&mount.name));
                stacks.entry(project).or_default().extend(named.cloned());
            }
        }

        if self.own().await?.swarm_id.is_some() {
            for service in self.services().await? {
                if let Some(stack) = service.stack {
                    stacks.entry(stack).or_default().extend(service.mounts);
                }
            }
        }
        Ok(stacks)
    }

    /// Returns one entry for each mount of a container, for each local volume, and on a manager for each
    /// mount of a service.
    pub(super) async fn list_path_users(&self) -> Result<Vec<PathUser>, DockerError> {
        let mut users = Vec::new();
        let plain = |kind, name, mount| PathUser {
            kind,
            name,
            mount,
            ..PathUser::default()
        };

        let containers = self.containers().await?;
        for container in &containers {
            let mut user = plain(
                PathUserKind::StoppedContainer,
                container.name(),
                DockerMount::default(),
            );
            user.stack = stack_in(|name| container.label(name));
            user.service = container.label("com.docker.swarm.service.name").map(String::from);
            user.network_provider = container.network_provider(&containers).map(Container::name);

            // A container that shares another one's network must restart after that one. So it gets an entry
            // even without a mount.
            let mut mounts: Vec<_> = container.usable_mounts().cloned().collect();
            if mounts.is_empty() && user.network_provider.is_some() {
                mounts.push(DockerMount::default());
            }

            user.has_crashed = container.has_crashed();
            user.has_finished = container.has_finished() && !container.is_task();

            // The details cost one request for each container, so those that were merely stopped go without.
            if (container.is_active() || user.has_finished || user.has_crashed) && !mounts.is_empty() {
                let details = match self.inspect_container(&container.id).await {
                    // It has just been removed.
                    Err(DockerError::Refused(_)) => continue,
                    details => details?,
                };
                if container.is_active() {
                    user.kind = PathUserKind::RunningContainer;
                    if user.stack.is_some() && !container.is_task() {
                        user.updated_s = Some(container.created_s);
                    }
                }
                user.is_supervised = details.restarts_after_restore();
                user.is_one_off = details.is_one_off();
                user.started_ms = details.last_run().started_ms;
                user.is_ready = details.is_ready();
                user.has_health_check = details.has_health_check();
            }

            users.extend(mounts.into_iter().map(|mount| PathUser {
                mount,
                ..user.clone()
            }));
        }

        for volume in self.local_volumes().await? {
            users.push(plain(PathUserKind::LocalVolume, volume.name.clone(), volume));
        }

        // Only a manager knows the Swarm's id, and can list services.
        if self.own().await?.swarm_id.is_some() {
            let services = self.services().await?;
            // The tasks matter only for a service that Swarm may have left without a running one.
            let tasks = if services.iter().any(SwarmService::can_stay_down) {
                self.tasks().await?
            } else {
                Vec::new()
            };
            for service in services {
                users.extend(service.mounts.iter().map(|mount| PathUser {
                    stack: service.stack.clone(),
                    is_supervised: service.is_supervised() && !service.has_finished(&tasks),
                    updated_s: service.updated_s,
                    attempts_max: service.attempts_max,
                    needs_update: service.needs_update(&tasks),
                    ..plain(PathUserKind::Service, service.name.clone(), mount.clone())
                }));
            }
        }
        Ok(users)
    }
}
