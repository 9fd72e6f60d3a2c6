//! Containers, as Docker's API describes them, and what follows from that for Bramble.
//!
//! A [`Container`] is an item of Docker's list, and says cheaply which volumes and directories a container
//! has. [`ContainerDetails`] cost one request for each container, and say how its last run has ended. From
//! these, the daemon decides whether it may restart a container after the end of a mount or after a restore.
//! It must not start what a person has stopped, or repeat a job.
//!
//! A *task* is a container that Swarm runs for a service. Swarm replaces it by itself.

use std::collections::BTreeMap;
use std::path::Path;

use bramble_base::human::calendar::parse_rfc3339;
use serde::Deserialize;

use crate::api::{self, ContainerStatus, MountType};
use crate::paths::path_users::{DRIVER, DockerMount, ONE_OFF_LABEL, stack_in};
use crate::paths::storage::is_of_system;

/// Swarm gives this label to the container of each task.
const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// An item of Docker's list of containers.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Container {
    pub id: String,
    /// The first one is the container's own name, with a leading slash.
    names: Option<Vec<String>>,
    state: String,
    #[serde(rename = "Created")]
    pub(crate) created_s: i64,
    /// As `docker ps` shows it, for example `Exited (1) 2 hours ago`.
    status: String,
    labels: Option<BTreeMap<String, String>>,
    pub(crate) mounts: Option<Vec<DockerMount>>,
    host_config: HostConfig,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HostConfig {
    network_mode: String,
}

impl Container {
    /// The container among `all` whose network namespace this one has joined, as with Compose's
    /// `network_mode: service:NAME`. A restart gives that provider a new namespace, so this one must restart
    /// too.
    #[must_use]
    pub fn network_provider<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let id = self.host_config.network_mode.strip_prefix("container:")?;
        all.iter().find(|other| other.id == id)
    }

    #[must_use]
    pub fn name(&self) -> String {
        let name = self.names.iter().flatten().next().unwrap_or(&self.id);
        name.trim_start_matches('/').to_owned()
    }

    /// The name without the task's id that Swarm appends: `shop_db.1`.
    #[must_use]
    pub fn short_name(&self) -> String {
        let name = self.name();
        match name.rsplit_once('.') {
            Some((slot, _)) if self.is_task() => slot.to_owned(),
            _ => name,
        }
    }

    /// Whether the container has processes, or is about to restart.
    #[must_use]
    pub fn is_active(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused" | "restarting")
    }

    /// Whether its last run has ended with status 0.
    pub(crate) fn has_finished(&self) -> bool {
        self.status.starts_with("Exited (0)")
    }

    /// Whether it belongs to a project of Compose, and its last run has failed. The exit statuses 0, 137
    /// (SIGKILL) and 143 (SIGTERM) do not count, because `docker stop` leaves one of them.
    #[must_use]
    pub fn has_crashed(&self) -> bool {
        if self.is_task() || stack_in(|name| self.label(name)).is_none() {
            return false;
        }

        let status = self
            .status
            .strip_prefix("Exited (")
            .and_then(|rest| rest.split_once(')'));
        status.is_some_and(|(status, _)| !["0", "137", "143"].contains(&status))
    }

    /// Whether the container has one of the cluster's volumes, and can still use it.
    #[must_use]
    pub fn has_volume(&self, volume: &str) -> bool {
        // Any driver but `local` counts. Bramble's driver has the name of the plugin's socket, which an
        // administrator can choose.
        self.usable_mounts()
            .any(|used| used.name == volume && !used.is_local_volume())
    }

    /// Whether the container has a mount of `directory` or of a path below it, and can still use it.
    #[must_use]
    pub fn has_directory(&self, directory: &Path) -> bool {
        self.usable_mounts()
            .any(|used| used.source.starts_with(directory))
    }

    /// Its mounts, or none if it is being removed. A stopped container has its mounts, because it can start
    /// again.
    pub fn usable_mounts(&self) -> impl Iterator<Item = &DockerMount> {
        let is_gone = matches!(self.state.as_str(), "removing" | "dead");
        let mounts = if is_gone { None } else { self.mounts.as_ref() };
        mounts.into_iter().flatten()
    }

    /// Whether the container has a volume or a directory of the filesystem at `mount`.
    #[must_use]
    pub fn uses_filesystem(&self, mount: &Path) -> bool {
        self.usable_mounts().any(|used| used.uses_filesystem(mount))
    }

    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        self.labels.as_ref()?.get(name).map(String::as_str)
    }

    /// Whether Swarm runs the container for a service.
    #[must_use]
    pub fn is_task(&self) -> bool {
        self.labels
            .as_ref()
            .is_some_and(|labels| labels.contains_key(TASK_LABEL))
    }
}

/// What a container lacked at its last start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartObstacle {
    /// Bramble's mount, or its volume plugin.
    Filesystem,
    /// Swarm attaches no container to an overlay network while it has no leader, or while the machine is
    /// drained.
    SwarmNetwork,
}

/// Whether a container or a service of systemd runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunPhase {
    Running,
    /// Its supervisor starts or stops it, or waits to start it again.
    Changing,
    Down,
}

/// The present or the last run of a container or of a service. Its times are those of the wall clock.
#[derive(Debug, Clone, Copy)]
pub struct LastRun {
    pub phase: RunPhase,
    pub started_ms: i64,
    pub ended_ms: i64,
    /// It has ended with an error, or could not start. A stop is no failure.
    pub has_failed: bool,
    /// A second run could repeat its effects. Each container without a restart policy counts as a job.
    pub is_job: bool,
}

/// The output of `docker inspect` for a container.
#[derive(Debug, Deserialize)]
pub struct ContainerDetails(api::InspectedContainer);

impl ContainerDetails {
    /// As [`Container::short_name`].
    #[must_use]
    pub fn name(&self) -> String {
        let name = self.0.name.trim_start_matches('/');
        let slot = self
            .task_id()
            .and_then(|task| name.strip_suffix(task)?.strip_suffix('.'));
        slot.unwrap_or(name).to_owned()
    }

    /// `None` unless Swarm runs the container.
    #[must_use]
    pub fn task_id(&self) -> Option<&str> {
        self.label(TASK_LABEL)
    }

    fn label(&self, name: &str) -> Option<&str> {
        self.0.config.labels.get(name).map(String::as_str)
    }

    #[must_use]
    pub fn last_run(&self) -> LastRun {
        let state = &self.0.state;
        let time_ms = |text: &str| {
            let time = parse_rfc3339(text).unwrap_or_default();
            time.sec * 1000 + i64::from(time.nsec / 1_000_000)
        };
        let policy = self.0.host_config.restart_policy.name.as_str();

        LastRun {
            phase: match state.status {
                ContainerStatus::Running | ContainerStatus::Paused => RunPhase::Running,
                ContainerStatus::Restarting | ContainerStatus::Stopping | ContainerStatus::Removing => {
                    RunPhase::Changing
                }
                ContainerStatus::Exited | ContainerStatus::Other => RunPhase::Down,
            },
            started_ms: time_ms(&state.started_at),
            ended_ms: time_ms(&state.finished_at),
            // Only a failed start counts. After any other end, the runtime applies the restart policy by
            // itself, and an exit status cannot tell a failure from a person's stop.
            has_failed: !state.error.is_empty(),
            is_job: !matches!(policy, "always" | "unless-stopped" | "on-failure"),
        }
    }

    /// Whether it runs, and has passed its health check if it has one.
    pub(crate) fn is_ready(&self) -> bool {
        let state = &self.0.state;
        state.status == ContainerStatus::Running
            && matches!(state.health.status.as_deref(), None | Some("healthy" | "none"))
    }

    pub(crate) fn has_health_check(&self) -> bool {
        !matches!(self.0.state.health.status.as_deref(), None | Some("none"))
    }

    /// Whether it comes from `docker compose run` or `docker run --rm`.
    pub(crate) fn is_one_off(&self) -> bool {
        self.label(ONE_OFF_LABEL) == Some("True") || self.0.host_config.auto_remove
    }

    /// Whether the daemon may have the runtime restart it after a restore. That needs no restart policy,
    /// because the administrator has agreed to the restore's plan.
    #[must_use]
    pub fn restarts_after_restore(&self) -> bool {
        self.task_id().is_none() && !self.is_one_off() && !self.is_paused()
    }

    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.0.state.status == ContainerStatus::Paused
    }

    /// Whether it can write to a volume or a directory outside of the filesystem at `mount`.
    #[must_use]
    pub fn saves_outside_of(&self, mount: &Path) -> bool {
        let mounts = self.0.mounts.iter();
        let mut writable = mounts.filter(|used| used.is_writable && used.kind != MountType::Tmpfs);
        writable.any(|used| {
            let used = DockerMount {
                source: used.source.clone(),
                driver: used.driver.clone(),
                ..DockerMount::default()
            };
            !used.uses_filesystem(mount) && !is_of_system(&used.source)
        })
    }

    /// Reads from Docker's error what the container lacked at its last start. The filesystem is at `mount`.
    /// `None` unless the container has a restart policy, and that start has failed for one of these reasons.
    /// A container that a person has stopped has no error.
    #[must_use]
    pub fn start_obstacle(&self, mount: &Path) -> Option<StartObstacle> {
        let state = &self.0.state;
        let error = state.error.as_str();
        // Docker's errors about the filesystem name the plugin, one of its calls, a volume or the mount point.
        let signs = [
            &format!("\"{DRIVER}\""),
            "VolumeDriver.",
            "no such volume",
            &*mount.to_string_lossy(),
        ]
        .map(|sign| error.contains(sign));

        // Only an exited container counts. One that is merely created has never run, and its creator has seen
        // the error.
        if state.status != ContainerStatus::Exited || self.last_run().is_job {
            None
        } else if error.contains("network ") {
            // "attaching to network failed", and in the next attempt "network ID not found".
            Some(StartObstacle::SwarmNetwork)
        } else {
            signs.contains(&true).then_some(StartObstacle::Filesystem)
        }
    }

    /// The cluster's volumes for which the container's definition has options, with these options.
    #[must_use]
    pub fn volume_options(&self) -> Vec<(String, BTreeMap<String, String>)> {
        let options = |mount: &api::MountSpec| {
            let driver = &mount.volume_options.driver_config;
            if driver.name.as_deref() != Some(DRIVER) {
                return None;
            }
            Some((mount.source.clone()?, driver.options.clone()?))
        };
        self.0.host_config.mounts.iter().filter_map(options).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failed_restarts_have_an_obstacle() {
        let no_plugin = r#"get db: plugin "bramble" not found"#;
        for (status, policy, error, awaits) in [
            ("exited", "always", no_plugin, true),
            (
                "exited",
                "unless-stopped",
                "mkdir /mnt/cluster/db: operation not permitted",
                true,
            ),
            ("exited", "always", "attaching to network failed, make sure", true),
            ("exited", "always", "network 9nbs not found", true),
            ("exited", "always", "", false),
            (
                "exited",
                "always",
                "failed to set up container networking: port is already allocated",
                false,
            ),
            ("exited", "no", no_plugin, false),
            ("created", "always", no_plugin, false),
        ] {
            let details: ContainerDetails = serde_json::from_value(serde_json::json!({
                "State": { "Status": status, "Error": error },
                "HostConfig": { "RestartPolicy": { "Name": policy } },
            }))
            .unwrap();
            assert_eq!(
                details.start_obstacle(Path::new("/mnt/cluster")).is_some(),
                awaits,
                "{details:?}"
            );
        }
    }
}
