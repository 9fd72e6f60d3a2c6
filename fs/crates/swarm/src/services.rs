//! Swarm's services, and whether each has the replicas that it should have.
//!
//! A [`SwarmService`] has the facts that Bramble needs from a service's specification. `bramble status` uses
//! them to judge the service, and a restore to predict whether the service will run again.
//!
//! **Problem.** Docker's own count of replicas misleads. It includes the tasks of dead machines, and takes a
//! finished job for a missing replica.
//!
//! **Method.** [`SwarmService::replicas`] groups the service's tasks by slot: one slot is one replica, and a
//! task is one run of its container. `tasks.rs` judges the history of each slot. This file corrects the
//! verdict with what it knows about the service and the machines, computes how many replicas are wanted, and
//! reports the worst state among these.

use std::path::Path;

use bramble_base::human::calendar::parse_rfc3339;
use serde::Deserialize;

use crate::api::{self, MountType, RestartCondition, TaskState};
use crate::docker::SwarmNode;
use crate::paths::path_users::{DockerMount, LOCAL_DRIVER, stack_in};
use crate::paths::storage::{FilesLocation, MountKind, ServiceFiles};
use crate::setbacks::Setback;
use crate::tasks::{ReplicaHistory, ReplicaState, SwarmTask};

const SECOND_NS: u64 = 1_000_000_000;
/// Docker's default for the time between two health checks.
const HEALTH_INTERVAL_S: u64 = 30;
/// From this release of Docker on, the checks during a container's start period have a default interval of
/// their own, [`START_INTERVAL_S`].
const START_INTERVAL_RELEASE: u32 = 27;
const START_INTERVAL_S: u64 = 5;
/// With such a delay between its tasks, a service stays down for long, and may be a periodic job.
const PERIODIC_DELAY_NS_MIN: u64 = 60 * SECOND_NS;

/// One service of the Swarm.
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "api::Service")]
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
    /// The time between two health checks. `None` without a health check.
    check_interval_s: Option<u64>,
    /// The same during the start period, if the service sets it.
    start_interval_s: Option<u64>,
    /// The time after a container's start in which a failed health check does not count.
    start_period_s: u64,
    mode: ServiceMode,
    replicas_per_node_max: Option<usize>,
    /// Rules for the machines that may run it, such as `node.labels.disk == ssd`.
    constraints: Vec<String>,
    /// Swarm does not soon replace a task that ends with status 0. A database ends with that status whenever
    /// its machine shuts down, and then stays down.
    stays_ended: bool,
    /// A task that ends well has done its job: Swarm never restarts it, and no client expects its port.
    pub may_finish: bool,
    /// It publishes a port on its task's machine, and has no network of Swarm. A new leader of Swarm can
    /// start such a task without its ports.
    may_lose_ports: bool,
    failed_update: Option<Setback>,
    /// When a job has last begun.
    job_run: String,
    /// Swarm replaces no task that has ended.
    never_restarts: bool,
    /// See [`PathUser::updated_s`](crate::PathUser::updated_s).
    pub(crate) updated_s: Option<i64>,
    /// How often Swarm restarts a task, if that has a limit.
    pub(crate) attempts_max: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
enum ServiceMode {
    /// With the number of replicas.
    Replicated(usize),
    /// One replica on each machine.
    Global,
    /// Its tasks run until they have completed once. A global job runs on each machine.
    Job { is_global: bool },
}

impl From<api::Service> for SwarmService {
    fn from(service: api::Service) -> Self {
        let spec = &service.spec;
        let task = &spec.task_template;
        let container = &task.container_spec.known;

        let restart = &task.restart_policy;
        let never_restarts = restart.condition == RestartCondition::Never;
        let stays_ended =
            restart.condition != RestartCondition::Any || restart.delay_ns >= PERIODIC_DELAY_NS_MIN;

        let ports = &spec.endpoint_spec.ports;
        let has_network = !task.networks.is_empty() || !spec.networks.is_empty();

        let health = container.healthcheck.as_ref();
        let active_check = health.filter(|check| check.test.first().is_none_or(|word| word != "NONE"));

        let mode = match spec.mode.replicated.replicas {
            Some(replicas) => ServiceMode::Replicated(replicas),
            None if spec.mode.global.is_some() => ServiceMode::Global,
            None => ServiceMode::Job {
                is_global: spec.mode.global_job.is_some(),
            },
        };

        Self {
            id: service.id.clone(),
            image: container.image.clone(),
            reserved_bytes: task.resources.reservations.memory_bytes,
            mount_kinds: container.mounts.iter().map(MountKind::of_service).collect(),
            check_interval_s: active_check
                .map(|check| seconds_if_set(check.interval_ns).unwrap_or(HEALTH_INTERVAL_S)),
            start_interval_s: health.and_then(|check| seconds_if_set(check.start_interval_ns)),
            start_period_s: health.map_or(0, |check| check.start_period_ns / SECOND_NS),
            replicas_per_node_max: (task.placement.max_replicas > 0).then_some(task.placement.max_replicas),
            name: spec.name.clone(),
            stack: stack_in(|label| spec.labels.get(label).map(String::as_str)),
            mounts: container.mounts.iter().map(parse_mount).collect(),
            mode,
            constraints: task.placement.constraints.clone(),
            stays_ended,
            may_finish: ports.is_empty() && never_restarts,
            may_lose_ports: !has_network && ports.iter().any(|port| port.publish_mode == "host"),
            failed_update: Setback::of_update(&service),
            job_run: service.job_status.last_execution.clone(),
            never_restarts,
            updated_s: update_time(&service),
            attempts_max: (restart.max_attempts > 0).then_some(restart.max_attempts),
        }
    }
}

/// Converts a time of a health check. `None` for 0, which stands for Docker's default.
fn seconds_if_set(time_ns: u64) -> Option<u64> {
    (time_ns > 0).then_some(time_ns / SECOND_NS)
}

/// When the last update has changed the service's containers. `None` without an update, after a rollback, and
/// after an update that has only scaled or moved the service.
fn update_time(service: &api::Service) -> Option<i64> {
    let before = &service.previous_spec.as_ref()?.task_template.container_spec;
    let after = &service.spec.task_template.container_spec;
    let status = &service.update_status;
    if before.json == after.json || status.state.starts_with("rollback") {
        return None;
    }

    let time = status.started_at.as_ref().unwrap_or(&service.updated_at);
    Some(parse_rfc3339(time)?.sec)
}

fn parse_mount(mount: &api::MountSpec) -> DockerMount {
    let source = mount.source.clone().unwrap_or_default();
    let is_writable = !mount.read_only;
    if mount.kind != MountType::Volume {
        return DockerMount {
            source: source.into(),
            is_writable,
            ..DockerMount::default()
        };
    }

    let config = &mount.volume_options.driver_config;
    let options = config.options.clone().unwrap_or_default();
    // Without a driver and without options, Docker takes an existing volume of any driver.
    let default = if options.is_empty() { "" } else { LOCAL_DRIVER };
    let driver = config.name.as_deref().unwrap_or(default);
    DockerMount {
        is_writable,
        ..DockerMount::of_volume(source, driver.into(), &options)
    }
}

/// The verdict on one replica. The order of the fields makes the worst replica the greatest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct JudgedReplica<'a> {
    state: ReplicaState,
    /// The seconds since the first task that has led to that state.
    for_s: u64,
    /// The last error of its tasks, if any.
    error: &'a str,
}

/// How many replicas a service should have, and how they are doing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceReplicas {
    /// How many replicas should run. 0 for a job, and for a service that is scaled down or has finished.
    pub wanted: usize,
    /// The machine of each running replica.
    pub running_on: Vec<String>,
    /// The running replicas that do not crash again and again.
    pub steady: usize,
    /// The worst state among the wanted replicas.
    pub state: ReplicaState,
    /// Whether the stuck replicas have all ended with status 0, and the restart policy leaves them so.
    pub has_ended: bool,
    /// The seconds since the worst replica has left the state `Running`. `None` if all wanted replicas run.
    pub lacking_s: Option<u64>,
    /// The last error of the worst replica. It can contain paths.
    pub error: String,
    /// The ids of the machines that could run a task now.
    pub machine_ids: Vec<String>,
    /// Whether each machine runs its own replica, which never moves.
    pub is_global: bool,
}

impl SwarmService {
    /// Seconds until the first health check of a task on `node`. Swarm sends no request to a task before
    /// that.
    #[must_use]
    pub fn first_check_s(&self, node: &SwarmNode) -> u64 {
        let Some(interval_s) = self.check_interval_s else {
            return 0;
        };
        if self.start_period_s == 0 {
            return interval_s;
        }

        let default_s = (node.docker_release >= START_INTERVAL_RELEASE).then_some(START_INTERVAL_S);
        self.start_interval_s.or(default_s).unwrap_or(interval_s)
    }

    /// Returns the failed run of a job, or the failed update of another service. `tasks` may be those of all
    /// services.
    #[must_use]
    pub fn setback(&self, tasks: &[SwarmTask]) -> Option<Setback> {
        match self.mode {
            ServiceMode::Job { is_global } => {
                let own: Vec<&SwarmTask> = tasks.iter().filter(|task| task.service_id == self.id).collect();
                Setback::of_job(&self.name, &self.job_run, is_global, &own)
            }
            _ => self.failed_update.clone(),
        }
    }

    /// Whether it is meant to have a running task.
    pub(crate) fn is_supervised(&self) -> bool {
        matches!(self.mode, ServiceMode::Replicated(1..) | ServiceMode::Global)
    }

    /// Whether its restart policy can leave it without a running task.
    pub(crate) fn can_stay_down(&self) -> bool {
        self.stays_ended || self.attempts_max.is_some()
    }

    /// Whether Swarm would start no task after a restore: it never does, or it has given up.
    pub(crate) fn needs_update(&self, tasks: &[SwarmTask]) -> bool {
        let mut own = tasks.iter().filter(|task| task.service_id == self.id);
        self.never_restarts || self.attempts_max.is_some() && !own.any(SwarmTask::is_wanted)
    }

    /// Whether its last task has ended with status 0, and none runs. A service that prepares a site does
    /// that.
    pub(crate) fn has_finished(&self, tasks: &[SwarmTask]) -> bool {
        let mut own = tasks.iter().filter(|task| task.service_id == self.id);
        let last = own.clone().max_by_key(|task| task.created_s);
        self.stays_ended
            && last.is_some_and(|task| task.state == TaskState::Complete)
            && !own.any(SwarmTask::is_active)
    }

    fn allows(&self, node: &SwarmNode) -> bool {
        self.constraints.iter().all(|rule| node.fulfils(rule))
    }

    /// Whether Swarm could move a replica to another machine. It cannot for a global service, or for one
    /// whose constraints allow only one machine.
    #[must_use]
    pub fn is_movable(&self, nodes: &[SwarmNode]) -> bool {
        matches!(self.mode, ServiceMode::Replicated(_))
            && nodes.iter().filter(|node| self.allows(node)).count() > 1
    }

    /// Marks this service's tasks that began before the restore at `restored_s`, if the service may have
    /// files in Bramble. Their crashes then no longer count, because the restore may have removed the cause.
    /// `bramble` is the mount point of the filesystem.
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

    /// Counts and judges the service's replicas. `tasks` may be those of all services. `now_s` is the time of
    /// the wall clock.
    #[must_use]
    pub fn replicas(&self, tasks: &[SwarmTask], nodes: &[SwarmNode], now_s: i64) -> ServiceReplicas {
        let is_global = matches!(self.mode, ServiceMode::Global);
        let is_allowed = |node: &SwarmNode| self.allows(node);
        let usable = nodes.iter().filter(|node| node.takes_tasks() && is_allowed(node));
        let machine_ids: Vec<String> = usable.map(|node| node.id.clone()).collect();

        // Within each slot, the current task sorts last: the newest wanted one, or else the newest of all.
        let mut tasks: Vec<_> = tasks.iter().filter(|task| task.service_id == self.id).collect();
        tasks.sort_by_key(|task| (&task.slot, task.is_wanted(), task.created_s, task.version));

        let is_up = |id: &String| nodes.iter().any(|node| node.id == *id && !node.is_down);
        let mut replicas: Vec<JudgedReplica<'_>> = Vec::new();
        let mut running_on = Vec::new();
        // Slots that have done their work, and are not missed.
        let mut finished = 0;
        // Slots that have ended with status 0, and are missed.
        let mut ended = 0;
        // Slots on a machine that can run them.
        let mut placed = 0;
        for slot in tasks.chunk_by(|one, other| one.slot == other.slot) {
            let Some((current, earlier)) = slot.split_last() else {
                continue;
            };
            placed += usize::from(machine_ids.contains(&current.node_id));

            // A task that Swarm wants `ready` only waits for its restart delay, so the one before it ran
            // last.
            let last_run = if current.desired_state == TaskState::Ready {
                earlier.last().unwrap_or(current)
            } else {
                current
            };
            if self.may_finish && last_run.state == TaskState::Complete {
                finished += 1;
                continue;
            }

            // Nobody misses a replica that Swarm removes, or that of a global service on a machine which
            // cannot run it any more.
            let is_on_way_out = is_global && !machine_ids.contains(&current.node_id)
                || current.desired_state == TaskState::Remove;
            if is_on_way_out && !current.is_wanted() {
                continue;
            }

            let (mut state, for_s) =
                ReplicaHistory { current, earlier }.judge(self.stays_ended, self.start_period_s, now_s);
            if self.stays_ended && last_run.state == TaskState::Complete {
                state = ReplicaState::Stuck;
                ended += 1;
            } else if current.state == TaskState::Running && current.is_wanted() {
                if !is_up(&current.node_id) {
                    // Swarm still lists the task of a dead machine as running.
                    state = ReplicaState::Starting;
                } else if self.may_lose_ports && !current.has_ports {
                    state = ReplicaState::Portless;
                } else {
                    running_on.push(current.node_id.clone());
                }
            }

            let failed = slot.iter().rfind(|task| !task.error.is_empty());
            replicas.push(JudgedReplica {
                state,
                for_s,
                error: failed.map_or("", |task| task.error.as_str()),
            });
        }

        let wanted = match self.mode {
            ServiceMode::Replicated(replicas) => {
                // With a limit for each machine, only as many replicas are wanted as fit. That is at least
                // one, so that a service without any machine is still missed.
                let candidates = self
                    .replicas_per_node_max
                    .map(|most| most.saturating_mul(machine_ids.len()));
                replicas.min(candidates.unwrap_or(replicas).max(1))
            }

            // At least one replica is wanted, unless the constraints allow no machine at all. People stop a
            // global service in that way, because it cannot be scaled down.
            ServiceMode::Global => placed.max(nodes.iter().any(is_allowed).into()),
            ServiceMode::Job { .. } => 0,
        }
        .saturating_sub(finished);

        let failing = replicas
            .iter()
            .filter(|replica| replica.state > ReplicaState::Starting);
        let has_only_ended = failing.count() == ended;

        // Only the best `wanted` replicas count, because those beyond that number may wait. If there are too
        // few, one more entry stands for all that have no task: they are new, or have no machine.
        replicas.sort_unstable();
        let without_task = if machine_ids.is_empty() {
            ReplicaState::Unplaced
        } else {
            ReplicaState::Starting
        };
        let missing = JudgedReplica {
            state: without_task,
            for_s: 0,
            error: "",
        };
        replicas.resize(wanted.min(replicas.len() + 1), missing);

        let JudgedReplica { state, for_s, error } = replicas.iter().max().copied().unwrap_or_default();
        ServiceReplicas {
            wanted,
            running_on,
            steady: replicas
                .iter()
                .filter(|replica| replica.state == ReplicaState::Running)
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
    /// Evaluates a placement constraint of the form `KEY == VALUE` or `KEY != VALUE`. One that Bramble cannot
    /// evaluate, as on the platform or the engine, counts as fulfilled.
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
