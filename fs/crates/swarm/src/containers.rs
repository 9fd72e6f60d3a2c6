//! Containers, as Docker's API describes them.

use std::collections::BTreeMap;
use std::path::Path;

use bramble_base::human::calendar::parse_rfc3339;
use serde::Deserialize;
use serde_json::Value;

use crate::paths::path_users::{DRIVER, DockerMount, ONE_OFF_LABEL, stack_in};
use crate::paths::storage::is_of_system;
use crate::services::list;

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
    /// As `docker ps` shows it.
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
    /// The container among `all` whose network namespace this one has joined. After a restart, that one has a new namespace.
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

    /// Without the id of Swarm's task: `shop_db.1`.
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

    /// Whether it belongs to a project of Compose, and its last run has failed. `docker stop` leaves the status 0, 137 or 143.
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
        // The driver has the name of the plugin's socket, which an administrator can choose.
        self.usable_mounts()
            .any(|used| used.name == volume && !used.is_local_volume())
    }

    /// Whether the container has a mount of `directory` or of a path below it, and can still use it.
    #[must_use]
    pub fn has_directory(&self, directory: &Path) -> bool {
        self.usable_mounts()
            .any(|used| used.source.starts_with(directory))
    }

    pub fn usable_mounts(&self) -> impl Iterator<Item = &DockerMount> {
        let is_gone = matches!(self.state.as_str(), "removing" | "dead");
        self.mounts.iter().flatten().filter(move |_| !is_gone)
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
    Filesystem,
    /// Swarm attaches no container to an overlay network while it has no leader, or while the machine is drained.
    SwarmNetwork,
}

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
    /// A second run could repeat its effects. For a container, only a restart policy says otherwise.
    pub is_job: bool,
}

/// The output of `docker inspect` for a container.
#[derive(Debug, Deserialize)]
pub struct ContainerDetails(Value);

impl ContainerDetails {
    /// As [`Container::short_name`].
    #[must_use]
    pub fn name(&self) -> String {
        let name = self.0["Name"]
            .as_str()
            .unwrap_or_default()
            .trim_start_matches('/');
        let slot = self
            .task_id()
            .and_then(|task| name.strip_suffix(task)?.strip_suffix('.'));
        slot.unwrap_or(name).to_owned()
    }

    /// `None` unless Swarm runs the container.
    #[must_use]
    pub fn task_id(&self) -> Option<&str> {
        self.0["Config"]["Labels"][TASK_LABEL].as_str()
    }

    #[must_use]
    pub fn last_run(&self) -> LastRun {
        let state = &self.0["State"];
        let time_ms = |name: &str| {
            let time = state[name].as_str().and_then(parse_rfc3339).unwrap_or_default();
            time.sec * 1000 + i64::from(time.nsec / 1_000_000)
        };
        let policy = self.0["HostConfig"]["RestartPolicy"]["Name"].as_str();
        LastRun {
            phase: match state["Status"].as_str() {
                Some("running" | "paused") => RunPhase::Running,
                Some("restarting" | "stopping" | "removing") => RunPhase::Changing,
                _ => RunPhase::Down,
            },
            started_ms: time_ms("StartedAt"),
            ended_ms: time_ms("FinishedAt"),
            // The runtime applies the policy to each other end. An exit status cannot tell a failure from a stop.
            has_failed: state["Error"].as_str().is_some_and(|error| !error.is_empty()),
            is_job: !matches!(policy, Some("always" | "unless-stopped" | "on-failure")),
        }
    }

    /// Whether it runs, and has passed its health check if it has one.
    pub(crate) fn is_ready(&self) -> bool {
        let state = &self.0["State"];
        state["Status"] == "running"
            && matches!(
                state["Health"]["Status"].as_str(),
                None | Some("healthy" | "none")
            )
    }

    pub(crate) fn has_health_check(&self) -> bool {
        !matches!(self.0["State"]["Health"]["Status"].as_str(), None | Some("none"))
    }

    pub(crate) fn is_one_off(&self) -> bool {
        self.0["Config"]["Labels"][ONE_OFF_LABEL] == "True" || self.0["HostConfig"]["AutoRemove"] == true
    }

    /// Whether its runtime restarts it after a restore. That needs no restart policy, because the administrator has agreed.
    #[must_use]
    pub fn restarts_after_restore(&self) -> bool {
        self.task_id().is_none() && !self.is_one_off() && !self.is_paused()
    }

    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.0["State"]["Status"] == "paused"
    }

    /// Whether it can write to a volume or a directory outside of the filesystem at `mount`.
    #[must_use]
    pub fn saves_outside_of(&self, mount: &Path) -> bool {
        let writable = list(&self.0["Mounts"])
            .iter()
            .filter(|used| used["RW"] == true && used["Type"] != "tmpfs");
        let mut writable = writable.filter_map(|used| DockerMount::deserialize(used).ok());
        writable.any(|used| !used.uses_filesystem(mount) && !is_of_system(&used.source))
    }

    /// `None` unless the container has a restart policy, and its last start has failed. The filesystem is at `mount`.
    /// A container that a person has stopped has no such error.
    #[must_use]
    pub fn start_obstacle(&self, mount: &Path) -> Option<StartObstacle> {
        let state = &self.0["State"];
        let error = state["Error"].as_str().unwrap_or_default();
        let signs = [
            &format!("\"{DRIVER}\""),
            "VolumeDriver.",
            "no such volume",
            &*mount.to_string_lossy(),
        ]
        .map(|sign| error.contains(sign));
        // A container that is only created has never run, and its creator has seen the error.
        if state["Status"] != "exited" || self.last_run().is_job {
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
        let mounts = self.0["HostConfig"]["Mounts"].as_array().into_iter().flatten();
        let options = |mount: &Value| {
            let driver =
                Some(&mount["VolumeOptions"]["DriverConfig"]).filter(|driver| driver["Name"] == DRIVER)?;
            Some((
                mount["Source"].as_str()?.to_owned(),
                BTreeMap::deserialize(&driver["Options"]).ok()?,
            ))
        };
        mounts.filter_map(options).collect()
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
            let details = ContainerDetails(serde_json::json!({
                "State": { "Status": status, "Error": error },
                "HostConfig": { "RestartPolicy": { "Name": policy } },
            }));
            assert_eq!(
                details.start_obstacle(Path::new("/mnt/cluster")).is_some(),
                awaits,
                "{details:?}"
            );
        }
    }
}
