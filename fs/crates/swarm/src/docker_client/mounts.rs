//! Lists containers, services and volumes with the paths that they have on this machine.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;

use super::DockerSocket;
use crate::paths::path_users::{LOCAL_DRIVER, resolve_links, stack_in};
use crate::{Container, Docker as _, DockerError, DockerMount, PathUser, PathUserKind, SwarmService};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeAnswer {
    volumes: Option<Vec<LocalVolume>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct LocalVolume {
    name: String,
    #[serde(default)]
    mountpoint: PathBuf,
    options: Option<BTreeMap<String, String>>,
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
    async fn list_local_volumes(&self) -> Result<impl Iterator<Item = LocalVolume>, DockerError> {
        // {"driver":["local"]}
        let listed: VolumeAnswer = self
            .get("/volumes?filters=%7B%22driver%22%3A%5B%22local%22%5D%7D")
            .await?;
        Ok(listed.volumes.into_iter().flatten())
    }

    /// Returns the directory of each named volume that has its files on this machine's own disk.
    pub async fn own_disk_volumes(&self) -> Result<BTreeMap<String, PathBuf>, DockerError> {
        let is_wanted = |volume: &LocalVolume| {
            let is_anonymous =
                volume.name.len() == 64 && volume.name.bytes().all(|byte| byte.is_ascii_hexdigit());
            !is_anonymous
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
        let mut volumes = Vec::from_iter(self.list_local_volumes().await?.map(DockerMount::from));
        resolve_links(volumes.iter_mut().collect()).await;
        Ok(volumes)
    }

    /// Only for managers.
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

    /// Unlike [`crate::Docker::containers`], this also works on a socket that has no file with a process id beside it.
    pub async fn list_containers(&self) -> Result<Vec<Container>, DockerError> {
        let mut containers: Vec<Container> = self.get("/containers/json?all=true").await?;
        let (known, mut unresolved) = (self.container_mounts.lock().clone(), Vec::new());
        for container in &mut containers {
            match known.get(&container.id) {
                Some(mounts) => container.mounts = Some(mounts.clone()),
                None => unresolved.extend(container.mounts.iter_mut().flatten()),
            }
        }
        let mut volumes = BTreeMap::<String, DockerMount>::new();
        for mount in &mut unresolved {
            if let Some(volume) = volumes.get(&mount.name) {
                **mount = volume.clone();
            } else if mount.is_local_volume() {
                // For a list of volumes, Docker looks for all plugins. A starting daemon does not serve its own yet.
                match self.get::<LocalVolume>(&format!("/volumes/{}", mount.name)).await {
                    // The volume has just been removed with its container.
                    Err(DockerError::Refused(_)) => continue,
                    volume => **mount = volume?.into(),
                }
                volumes.insert(mount.name.clone(), mount.clone());
            }
        }
        resolve_links(unresolved).await;
        let mounts = containers
            .iter()
            .filter_map(|found| Some((found.id.clone(), found.mounts.clone()?)));
        *self.container_mounts.lock() = mounts.collect();
        Ok(containers)
    }

    pub(super) async fn list_path_users(&self) -> Result<Vec<PathUser>, DockerError> {
        let mut users = Vec::new();
        let plain = |kind, name, mount| PathUser {
            kind,
            name,
            mount,
            stack: None,
            service: None,
            is_supervised: false,
            started_ms: 0,
            is_ready: false,
        };
        for container in self.containers().await? {
            let mut user = plain(
                PathUserKind::StoppedContainer,
                container.name(),
                DockerMount::default(),
            );
            user.stack = stack_in(|name| container.label(name));
            user.service = container.label("com.docker.swarm.service.name").map(String::from);
            if container.is_active() && container.usable_mounts().next().is_some() {
                let details = match self.inspect_container(&container.id).await {
                    // It has just been removed.
                    Err(DockerError::Refused(_)) => continue,
                    details => details?,
                };
                let run = details.last_run();
                (user.kind, user.is_ready) = (PathUserKind::RunningContainer, details.is_ready());
                (user.started_ms, user.is_supervised) = (run.started_ms, !run.is_job && !details.is_paused());
            }
            users.extend(container.usable_mounts().cloned().map(|mount| PathUser {
                mount,
                ..user.clone()
            }));
        }
        for volume in self.local_volumes().await? {
            users.push(plain(PathUserKind::LocalVolume, volume.name.clone(), volume));
        }
        if self.own().await?.swarm_id.is_some() {
            for service in self.services().await? {
                users.extend(service.mounts.iter().map(|mount| PathUser {
                    stack: service.stack.clone(),
                    is_supervised: service.is_supervised(),
                    ..plain(PathUserKind::Service, service.name.clone(), mount.clone())
                }));
            }
        }
        Ok(users)
    }
}
