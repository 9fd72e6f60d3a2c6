//! Swarm's services, as Docker's API describes them.

use std::collections::BTreeMap;
use std::path::Path;

use bramble_base::human::calendar::parse_rfc3339;
use serde::Deserialize;
use serde_json::Value;

use crate::docker::SwarmNode;
use crate::paths::path_users::{DockerMount, LOCAL_DRIVER, stack_in};
use crate::paths::storage::{FilesLocation, MountKind, ServiceFiles};
use crate::setbacks::Setback;
use crate::tasks::{ReplicaHistory, ReplicaState, SwarmTask};

const SECOND_NS: u64 = 1_000_000_000;
/// Docker's default.
const HEALTH_INTERVAL_S: u64 = 30;
/// From this release of Docker on, the start period has its own default interval.
const START_INTERVAL_RELEASE: u32 = 27;
const START_INTERVAL_S: u64 = 5;
/// With such a delay between its tasks, a service stays down for long, and may be a periodic job.
const PERIODIC_DELAY_NS_MIN: u64 = 60 * SECOND_NS;

#[derive(Debug, Clone, Deserialize)]
#[serde(from = "Value")]
pub struct SwarmService {
    id: String,
    pub name: String,
    pub stack: Option<String>,
    pub mounts: Vec<DockerMount>,
    /// With the digest, if the service pins one.
    pub image: String,
    /// The memory that Swarm reserves for each task.
    pub reserved_bytes: u64,
    /// One for each of the `mounts`.
    mount_kinds: Vec<MountKind>,
    /// `None` without a health check.
    check_interval_s: Option<u64>,
    start_interval_s: Option<u64>,
    start_period_s: u64,
    mode: ServiceMode,
    replicas_per_node_max: Option<usize>,
    constraints: Vec<String>,
    /// Swarm does not soon replace a task that ends with status 0. A database ends so at each shutdown.
    stays_ended: bool,
    /// A task that ends well has done its job: Swarm never restarts it, and no client expects its port.
    pub may_finish: bool,
    /// A new leader of Swarm can start a task that has no network without its published ports.
    may_lose_ports: bool,
    failed_update: Option<Setback>,
    /// When a job has last begun.
    job_run: String,
    /// Swarm replaces no task that has ended.
    never_restarts: bool,
    /// See [`PathUser::updated_s`](crate::PathUser::updated_s).
    pub(crate) updated_s: Option<i64>,
    pub(crate) attempts_max: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
enum ServiceMode {
    Replicated(usize),
    Global,
    Job { is_global: bool },
}

impl From<Value> for SwarmService {
    fn from(service: Value) -> Self {
        let (spec, task) = (&service["Spec"], &service["Spec"]["TaskTemplate"]);
        let ports = list(&spec["EndpointSpec"]["Ports"]);
        let restart = &task["RestartPolicy"];
        let stays_ended = matches!(restart["Condition"].as_str(), Some("none" | "on-failure"))
            || restart["Delay"].as_u64() >= Some(PERIODIC_DELAY_NS_MIN);
        let has_network = !list(&task["Networks"]).is_empty() || !list(&spec["Networks"]).is_empty();
        let health = &task["ContainerSpec"]["Healthcheck"];
        let seconds = |field: &str| {
            health[field]
                .as_u64()
                .filter(|ns| *ns > 0)
                .map(|ns| ns / SECOND_NS)
        };
        let has_check = health.is_object() && health["Test"][0] != "NONE";
        let mounts = list(&task["ContainerSpec"]["Mounts"]);
        Self {
            id: string(&service["ID"]),
            image: string(&task["ContainerSpec"]["Image"]),
            reserved_bytes: task["Resources"]["Reservations"]["MemoryBytes"]
                .as_u64()
                .unwrap_or(0),
            mount_kinds: mounts.iter().map(MountKind::of_service).collect(),
            check_interval_s: has_check.then(|| seconds("Interval").unwrap_or(HEALTH_INTERVAL_S)),
            start_interval_s: seconds("StartInterval"),
            start_period_s: seconds("StartPeriod").unwrap_or(0),
            replicas_per_node_max: usize::deserialize(&task["Placement"]["MaxReplicas"])
                .ok()
                .filter(|most| *most > 0),
            name: string(&spec["Name"]),
            stack: stack_in(|label| spec["Labels"][label].as_str()),
            mounts: mounts.iter().map(parse_mount).collect(),
            mode: match usize::deserialize(&spec["Mode"]["Replicated"]["Replicas"]) {
                Ok(replicas) => ServiceMode::Replicated(replicas),
                Err(_) if spec["Mode"]["Global"].is_object() => ServiceMode::Global,
                Err(_) => ServiceMode::Job {
                    is_global: spec["Mode"]["GlobalJob"].is_object(),
                },
            },
            constraints: list(&task["Placement"]["Constraints"])
                .iter()
                .map(string)
                .collect(),
            stays_ended,
            may_finish: ports.is_empty() && restart["Condition"] == "none",
            may_lose_ports: !has_network && ports.iter().any(|port| port["PublishMode"] == "host"),
            failed_update: Setback::of_update(&service),
            job_run: string(&service["JobStatus"]["LastExecution"]),
            never_restarts: restart["Condition"] == "none",
            updated_s: update_time(&service),
            attempts_max: restart["MaxAttempts"].as_u64().filter(|attempts| *attempts > 0),
        }
    }
}

/// `None` after a rollback, and after an update that has only scaled or moved the service.
fn update_time(service: &Value) -> Option<i64> {
    let container_of = |spec: &str| {
        service
            .get(spec)
            .map(|spec| &spec["TaskTemplate"]["ContainerSpec"])
    };
    let status = &service["UpdateStatus"];
    if container_of("PreviousSpec")? == container_of("Spec")?
        || string(&status["State"]).starts_with("rollback")
    {
        return None;
    }

    let time = status["StartedAt"].as_str().or(service["UpdatedAt"].as_str())?;
    Some(parse_rfc3339(time)?.sec)
}

pub(crate) fn string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn parse_mount(mount: &Value) -> DockerMount {
    let source = string(&mount["Source"]);
    let is_writable = mount["ReadOnly"] != true;
    if mount["Type"] != "volume" {
        return DockerMount {
            source: source.into(),
            is_writable,
            ..DockerMount::default()
        };
    }
    let driver = &mount["VolumeOptions"]["DriverConfig"];
    let options = BTreeMap::deserialize(&driver["Options"]).unwrap_or_default();
    // Without a driver and without options, Docker takes an existing volume of any driver.
    let default = if options.is_empty() { "" } else { LOCAL_DRIVER };
    let driver = driver["Name"].as_str().unwrap_or(default);
    DockerMount {
        is_writable,
        ..DockerMount::of_volume(source, driver.into(), &options)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceReplicas {
    /// 0 for a job, and for a service that is scaled down or has finished.
    pub wanted: usize,
    /// The machine of each running replica.
    pub running_on: Vec<String>,
    /// The running replicas that do not crash again and again.
    pub steady: usize,
    /// The worst state among the wanted replicas.
    pub state: ReplicaState,
    /// Whether the stuck replicas have all ended with status 0, and the restart policy leaves them so.
    pub has_ended: bool,
    /// The seconds since that replica has left the state `Running`.
    pub lacking_s: Option<u64>,
    /// The last error of that replica. It can contain paths.
    pub error: String,
    /// The ids of the machines that could run a task now.
    pub machine_ids: Vec<String>,
    /// Whether each machine runs its own replica, which never moves.
    pub is_global: bool,
}

impl SwarmService {
    /// Seconds until the first health check of a task on `node`. Swarm sends no request to a task before that.
    #[must_use]
    pub fn first_check_s(&self, node: &SwarmNode) -> u64 {
        let default_s = (node.docker_release >= START_INTERVAL_RELEASE).then_some(START_INTERVAL_S);
        let early_s = self
            .start_interval_s
            .or(default_s)
            .filter(|_| self.start_period_s > 0);
        self.check_interval_s
            .map_or(0, |interval_s| early_s.unwrap_or(interval_s))
    }

    #[must_use]
    pub fn setback(&self, tasks: &[SwarmTask]) -> Option<Setback> {
        match self.mode {
            ServiceMode::Job { is_global } => {
                let own = Vec::from_iter(tasks.iter().filter(|task| task.service_id == self.id));
                Setback::of_job(&self.name, &self.job_run, is_global, &own)
            }
            _ => self.failed_update.clone(),
        }
    }

    /// Whether it is meant to have a running task.
    pub(crate) fn is_supervised(&self) -> bool {
        matches!(self.mode, ServiceMode::Replicated(1..) | ServiceMode::Global)
    }

    pub(crate) fn can_stay_down(&self) -> bool {
        self.stays_ended || self.attempts_max.is_some()
    }

    /// Whether Swarm would start no task after a restore: it never does, or it has given up.
    pub(crate) fn needs_update(&self, tasks: &[SwarmTask]) -> bool {
        let mut own = tasks.iter().filter(|task| task.service_id == self.id);
        self.never_restarts || self.attempts_max.is_some() && !own.any(SwarmTask::is_wanted)
    }

    /// Whether its last task has ended with status 0, and none runs. A service that prepares a site does that.
    pub(crate) fn has_finished(&self, tasks: &[SwarmTask]) -> bool {
        let mut own = tasks.iter().filter(|task| task.service_id == self.id);
        let last = own.clone().max_by_key(|task| task.created_s);
        self.stays_ended
            && last.is_some_and(|task| task.state == "complete")
            && !own.any(SwarmTask::is_active)
    }

    fn allows(&self, node: &SwarmNode) -> bool {
        self.constraints.iter().all(|rule| node.fulfils(rule))
    }

    /// Global and pinned services never move.
    #[must_use]
    pub fn is_movable(&self, nodes: &[SwarmNode]) -> bool {
        matches!(self.mode, ServiceMode::Replicated(_))
            && nodes.iter().filter(|node| self.allows(node)).count() > 1
    }

    /// A restore ends a series of crashes, as an update does. `bramble` is the mount point of the filesystem.
    pub fn note_restore(&self, tasks: &mut [SwarmTask], bramble: &Path, restored_s: i64) {
        // A volume without a driver can be one of the cluster.
        let may_be_restored =
            |files: ServiceFiles| matches!(files.location, FilesLocation::Bramble | FilesLocation::ByName);
        if self.files(bramble).any(may_be_restored) {
            for task in tasks.iter_mut().filter(|task| task.service_id == self.id) {
                task.precedes_restore = task.created_s < restored_s;
            }
        }
    }

    /// The location of each mount. `bramble` is the mount point of the filesystem.
    pub fn files(&self, bramble: &Path) -> impl Iterator<Item = ServiceFiles> {
        let mounts = self.mounts.iter().zip(&self.mount_kinds);
        mounts.map(move |(mount, kind)| kind.files(mount, bramble))
    }

    /// Docker's own count includes the tasks of dead machines, and takes a finished job for a missing replica. `now_s`
    /// is the time of the wall clock.
    #[must_use]
    pub fn replicas(&self, tasks: &[SwarmTask], nodes: &[SwarmNode], now_s: i64) -> ServiceReplicas {
        let is_global = matches!(self.mode, ServiceMode::Global);
        let is_allowed = |node: &SwarmNode| self.allows(node);
        let usable = nodes.iter().filter(|node| node.takes_tasks() && is_allowed(node));
        let machine_ids = Vec::from_iter(usable.map(|node| node.id.clone()));
        let mut tasks: Vec<_> = tasks.iter().filter(|task| task.service_id == self.id).collect();
        tasks.sort_by_key(|task| (&task.slot, task.is_wanted(), task.created_s, task.version));

        let is_up = |id: &String| nodes.iter().any(|node| node.id == *id && !node.is_down);
        let (mut replicas, mut running_on) = (Vec::new(), Vec::new());
        let (mut finished, mut ended, mut placed) = (0, 0, 0);
        for slot in tasks.chunk_by(|one, other| one.slot == other.slot) {
            let Some((current, earlier)) = slot.split_last() else {
                continue;
            };
            placed += usize::from(machine_ids.contains(&current.node_id));
            // A `ready` task only waits for its delay.
            let last_run = earlier
                .last()
                .filter(|_| current.desired_state == "ready")
                .unwrap_or(current);
            if self.may_finish && last_run.state == "complete" {
                finished += 1;
                continue;
            }
            let is_on_way_out =
                is_global && !machine_ids.contains(&current.node_id) || current.desired_state == "remove";
            if is_on_way_out && !current.is_wanted() {
                continue;
            }
            let (mut state, for_s) =
                ReplicaHistory { current, earlier }.judge(self.stays_ended, self.start_period_s, now_s);
            if self.stays_ended && last_run.state == "complete" {
                state = ReplicaState::Stuck;
                ended += 1;
            } else if current.state == "running" && current.is_wanted() {
                if !is_up(&current.node_id) {
                    state = ReplicaState::Starting;
                } else if self.may_lose_ports && !current.has_ports {
                    state = ReplicaState::Portless;
                } else {
                    running_on.push(current.node_id.clone());
                }
            }
            let failed = slot.iter().rfind(|task| !task.error.is_empty());
            replicas.push((state, for_s, failed.map_or("", |task| task.error.as_str())));
        }
        let wanted = match self.mode {
            ServiceMode::Replicated(replicas) => {
                let candidates = self
                    .replicas_per_node_max
                    .map(|most| most.saturating_mul(machine_ids.len()));
                replicas.min(candidates.unwrap_or(replicas).max(1))
            }
            // A global service cannot be scaled down, so people stop it with a constraint that no machine fulfils.
            ServiceMode::Global => placed.max(nodes.iter().any(is_allowed).into()),
            ServiceMode::Job { .. } => 0,
        }
        .saturating_sub(finished);
        let failing = replicas
            .iter()
            .filter(|replica| replica.0 > ReplicaState::Starting);
        let has_only_ended = failing.count() == ended;
        // Replicas beyond the wanted number may wait. A replica without a task is new, or has no machine.
        replicas.sort_unstable();
        let without_task = if machine_ids.is_empty() {
            ReplicaState::Unplaced
        } else {
            ReplicaState::Starting
        };
        replicas.resize(wanted.min(replicas.len() + 1), (without_task, 0, ""));
        let (state, for_s, error) = replicas.iter().max().copied().unwrap_or_default();
        ServiceReplicas {
            wanted,
            running_on,
            steady: replicas
                .iter()
                .filter(|replica| replica.0 == ReplicaState::Running)
                .count(),
            state,
            has_ended: has_only_ended && ended > 0 && state == ReplicaState::Stuck,
            lacking_s: (state != ReplicaState::Running).then_some(for_s),
            error: error.to_owned(),
            machine_ids,
            is_global,
        }
    }
}

impl SwarmNode {
    /// A constraint on the platform or on the engine counts as fulfilled.
    fn fulfils(&self, constraint: &str) -> bool {
        let Some((key, wanted)) = constraint.split_once("==").or(constraint.split_once("!=")) else {
            return true;
        };
        let value = match key.trim() {
            "node.id" => &self.id,
            "node.hostname" => &self.hostname,
            "node.role" if self.is_manager => "manager",
            "node.role" => "worker",
            key => match key.strip_prefix("node.labels.") {
                Some(label) => self.labels.get(label).map_or("", String::as_str),
                None => return true,
            },
        };
        value.eq_ignore_ascii_case(wanted.trim()) == constraint.contains("==")
    }
}

#[cfg(test)]
mod tests;
