//! Drains a machine in Docker Swarm, waits for its tasks to move, and undoes the drain.
//!
//! Swarm moves all tasks (containers of services) away from a machine whose *availability* is `drain`. Only a
//! *manager* of Swarm can set that. This module uses the Docker of the machine on which the command runs, so
//! that machine must be a manager.
//!
//! The administrator can also set the availability through Docker, and Bramble must not undo his choice. So
//! Bramble's drain records the former availability in a label of the machine, in the same update. A second
//! label marks the drain of a shutdown.
//!
//! - `bramble drain --undo` restores only an availability that the label has recorded. With `--swarm`, it
//!   makes the machine active in any case.
//! - A start of Docker ends only a drain with the mark of a shutdown, and a shutdown never puts its mark on
//!   an earlier drain.
//!
//! systemd starts a stopped Docker at the first request to its socket. So the steps that run without the
//! administrator's `--swarm` first check that Docker runs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_base::human::human_list;
use bramble_status::Status;
use bramble_status::host::{DockerReport, ServiceReport, SwarmView};
use bramble_swarm::docker::OwnSwarm;
use bramble_swarm::{
    DEFAULT_SOCKET, Docker as _, DockerSocket, DrainOrigin, ReplicaState, SwarmNode, SwarmState, SwarmTask,
};
use raftstore::clock::{Clock as _, SystemClock};

use super::poll;
use crate::command::runtime::Runtime;
use crate::command::{CommandResult, admin};

/// How long to wait until Swarm has stopped the tasks here, and has started them elsewhere.
pub(super) const TASKS_TIMEOUT: Duration = Duration::from_mins(2);

/// How long a command waits for Docker to answer. After a boot, Docker starts later than the daemon.
const START_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a step of a shutdown waits for Docker. A manager that lacks a majority of the managers answers
/// only after 20 s, and the shutdown should not wait for that.
const SHUTDOWN_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a machine is drained. That decides what ends the drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DrainCause {
    /// `bramble drain --swarm` or `bramble node rm`. Only another command ends the drain.
    Command,
    /// The machine or its Docker stops. The drain ends when the machine is down, or when its Docker starts.
    Shutdown,
}

/// A machine of the Swarm that a command drains or makes available again.
pub(super) struct SwarmMachine {
    runtime: Runtime,
    /// The Docker of the machine on which the command runs.
    docker: DockerSocket,
    /// The machine to drain, as it was before any change. For `node rm`, it can be another one than this.
    own: SwarmNode,
    /// What messages call the machine: "this node", or its host name.
    name: String,
    /// Where messages say that its tasks run: "here" or "there".
    location: &'static str,
    /// The machines and services, as they were before any change.
    swarm: SwarmView,
    answer_timeout: Duration,
}

fn own_docker(status: Option<&Status>) -> Option<&DockerReport> {
    status?.own_member()?.docker()
}

/// A client for this machine's Docker.
pub(in crate::cli) fn docker_of(status: Option<&Status>) -> DockerSocket {
    DockerSocket::new(&socket(status))
}

/// The path of Docker's socket: the one in `DOCKER_HOST`, or else the one that the daemon uses, or else the
/// default.
fn socket(status: Option<&Status>) -> PathBuf {
    let own = own_docker(status).map_or(Path::new(DEFAULT_SOCKET), |docker| &docker.socket);
    let host = std::env::var("DOCKER_HOST").unwrap_or_default();
    if let Some(path) = host.strip_prefix("unix://") {
        return path.into();
    }
    if !host.is_empty() {
        eprintln!(
            "WARNING: DOCKER_HOST names no Unix socket, so this command uses {}",
            own.display()
        );
    }
    own.to_owned()
}

/// For `drain --undo` without `--swarm`: ends a drain that Bramble has made, and keeps one that the
/// administrator has set through Docker. Tries again while Docker starts, and only warns if it does not
/// succeed.
pub(super) fn undo_own_drain(store: &Path) {
    let mut last_reason = None;
    let undone = poll(START_TIMEOUT, || {
        match try_undo(&admin::detailed_status(
            store,
            admin::details_with_fresh_docker(),
        )?) {
            Ok(()) => Ok(Some(())),
            Err(why) => {
                if last_reason.replace(why.to_string()).is_none() {
                    eprintln!("waiting: {why}");
                }
                Ok(None)
            }
        }
    });

    if let Err(why) = undone.and_then(|done| done.ok_or_else(|| anyhow!(last_reason.unwrap_or_default()))) {
        eprintln!(
            "WARNING: this machine may still be drained in Swarm. Repeat this command when Docker works. {why}"
        );
    }
}

/// One attempt of [`undo_own_drain`]. After an error, the caller tries again.
fn try_undo(status: &Status) -> CommandResult {
    let Some(docker) = own_docker(Some(status)) else {
        // Either the daemon has not examined its machine yet, or there is no Docker and so nothing to undo.
        let is_starting = status
            .own_member()
            .is_some_and(|own| own.reachable && own.is_host_unknown());
        return if is_starting {
            Err(anyhow!("Docker has not answered yet"))
        } else {
            Ok(())
        };
    };
    // The daemon's report tells whether Docker works. A request of our own would start a stopped Docker.
    if let Some(error) = docker.error.as_ref().or(docker.swarm_error.as_ref()) {
        bail!("{error}");
    }

    let mut machines = status
        .cluster
        .swarm()
        .into_iter()
        .flat_map(|swarm| &swarm.machines);
    match machines.find(|machine| Some(&machine.id) == docker.swarm_node_id.as_ref()) {
        Some(own) if own.is_manager => SwarmMachine::find(Some(status))?.restore_availability()?,
        // A worker cannot change its availability. A machine can have become one while it was off, because
        // its role in Swarm follows its vote in Bramble.
        Some(own) if !own.is_active() => eprintln!(
            "WARNING: Swarm still starts no container here. Run on a manager: docker node update --availability active {}",
            own.id
        ),
        _ => {}
    }
    Ok(())
}

/// Ends the drain of a shutdown after Docker has started, if this machine is a manager. Waits without a limit
/// until Swarm answers: after a shutdown of all machines, the other managers may come hours later.
pub(super) fn undo_shutdown_drain(status: Option<&Status>) -> CommandResult {
    let runtime = Runtime::new()?;
    let docker = docker_of(status);
    // Whether the machine is for certain in no Swarm, or a worker. Only a manager knows the Swarm's id.
    let is_no_manager = |own: OwnSwarm| match own.state {
        SwarmState::Inactive => true,
        SwarmState::Active => own.error.is_empty() && own.swarm_id.is_none(),
        _ => false,
    };

    poll(Duration::MAX, || {
        // A request would start a stopped Docker.
        if docker.is_running() && runtime.block_on(docker.own()).is_ok_and(is_no_manager) {
            return Ok(Some(()));
        }
        let undone = SwarmMachine::find_for_shutdown(status).and_then(|machine| {
            if machine.own.is_drained_for_shutdown() {
                machine.restore_availability()?;
            }
            Ok(())
        });
        Ok(undone.ok())
    })
    .map(drop)
}

/// Fetches Swarm's machines, services and tasks. Only a manager answers.
fn read_swarm(
    runtime: &Runtime,
    docker: &DockerSocket,
    limit: Duration,
) -> Result<(SwarmView, Vec<SwarmTask>)> {
    let read = async { tokio::try_join!(docker.nodes(), docker.services(), docker.tasks()) };
    let answer = runtime.block_on(async { tokio::time::timeout(limit, read).await });
    let (machines, services, tasks) = answer.map_err(|_| anyhow!("Swarm's managers do not answer"))??;
    Ok((
        // A drain asks only where the tasks run, so the location of their files does not matter.
        SwarmView::new(
            machines,
            &services,
            &tasks,
            Path::new("/"),
            SystemClock.wall().sec,
        ),
        tasks,
    ))
}

impl SwarmMachine {
    /// This machine, for a command of the administrator.
    pub(super) fn find(status: Option<&Status>) -> Result<Self> {
        Self::find_within(docker_of(status), START_TIMEOUT)
    }

    /// This machine, for a step that systemd runs. It waits only briefly, and does not start a stopped
    /// Docker.
    pub(super) fn find_for_shutdown(status: Option<&Status>) -> Result<Self> {
        let docker = docker_of(status);
        docker.check_running()?;
        Self::find_within(docker, SHUTDOWN_ANSWER_TIMEOUT)
    }

    /// The machine with Swarm's id `id`, which can be any machine of the Swarm.
    pub(super) fn find_other(status: &Status, id: &str) -> Result<Self> {
        let runtime = Runtime::new()?;
        let docker = docker_of(Some(status));
        docker.check_running()?;

        let (swarm, _) = read_swarm(&runtime, &docker, START_TIMEOUT)?;
        let own = swarm.machines.iter().find(|machine| machine.id == id);
        let own = own
            .ok_or_else(|| anyhow!("Swarm does not list that machine"))?
            .clone();
        Ok(Self {
            name: own.hostname.clone(),
            location: "there",
            own,
            runtime,
            docker,
            swarm,
            answer_timeout: START_TIMEOUT,
        })
    }

    fn find_within(docker: DockerSocket, answer_timeout: Duration) -> Result<Self> {
        let runtime = Runtime::new()?;
        // Even this request needs a limit: the administrator may be restarting this Docker because it hangs.
        let own = runtime.block_on(async { tokio::time::timeout(answer_timeout, docker.own()).await });
        let id = own.map_err(|_| anyhow!("Docker does not answer"))??.node_id;
        if id.is_empty() {
            bail!("this machine is not in a Swarm: run the command without --swarm");
        }

        let (swarm, _) = read_swarm(&runtime, &docker, answer_timeout).map_err(|error| anyhow!(
            "{error}\nOnly a Swarm manager can do this. Run there: `docker node update --availability drain {id}`, \
             or the same with `active`"))?;
        let own = swarm.machines.iter().find(|machine| machine.id == id);
        Ok(Self {
            own: own
                .ok_or_else(|| anyhow!("Swarm does not list this machine"))?
                .clone(),
            name: "this node".into(),
            location: "here",
            runtime,
            docker,
            swarm,
            answer_timeout,
        })
    }

    /// The services that run well, and must move a replica away from this machine.
    fn moving_services(&self) -> impl Iterator<Item = &ServiceReport> {
        self.swarm.services.iter().filter(|service| {
            !service.is_global
                && service.state == ReplicaState::Running
                && service.running_on.contains(&self.own.id)
        })
    }

    /// Says which services the drain would stop: because no other machine may run them, or because none of
    /// those machines has their image yet.
    pub(super) fn warnings(&self, status: Option<&Status>) -> Vec<String> {
        let mut others = self
            .swarm
            .machines
            .iter()
            .filter(|machine| machine.id != self.own.id);
        if self.own.is_active() && !others.any(SwarmNode::takes_tasks) {
            let warning = "this is the last active machine of the Swarm, so all services will stop. `bramble status` names the others.";
            return vec![warning.into()];
        }

        let warning = |service: &ServiceReport| {
            let candidates = service
                .machine_ids
                .iter()
                .filter(|id| **id != self.own.id)
                .count();
            if candidates == 0 {
                return Some(format!(
                    "no other machine may run the service {}, so it will stop.",
                    service.name
                ));
            }
            let cluster = &status?.cluster;
            let advice = cluster.image_advice(service)?;
            (cluster.nodes_without_image(service).len() == candidates).then(|| {
                format!("a service stays down until another machine has downloaded its image. {advice}")
            })
        };
        self.moving_services().filter_map(warning).collect()
    }

    /// Sets the machine's availability. `origin` is what the labels record, so that the drain can be undone.
    pub(super) fn set_availability(&self, availability: &str, origin: Option<DrainOrigin>) -> CommandResult {
        self.runtime
            .block_on(self.docker.set_availability(&self.own.id, availability, origin))?;
        println!("Swarm: {}'s availability is {availability}", self.name);
        Ok(())
    }

    /// Restores the availability that Bramble's drain has recorded. Without such a record, it changes
    /// nothing.
    pub(super) fn restore_availability(&self) -> CommandResult {
        match self.own.availability_before_drain() {
            Some(before) => return self.set_availability(before, None),
            None if self.own.is_active() => {}
            None => println!(
                "Swarm: {}'s availability stays {}. `bramble drain --undo --swarm` on it makes it active",
                self.name, self.own.availability
            ),
        }
        Ok(())
    }

    /// Returns once the tasks have stopped here, and run elsewhere.
    pub(super) fn drain(&self, cause: DrainCause) -> CommandResult {
        self.begin_drain(cause)?;
        self.await_tasks()
            .map_err(|error| anyhow!("{error}\n`bramble drain --undo` lets them run here again"))
    }

    /// Sets the availability to `drain`, and records the former one. It does not wait for the tasks.
    pub(super) fn begin_drain(&self, cause: DrainCause) -> CommandResult {
        let is_shutdown = cause == DrainCause::Shutdown;
        // A second drain keeps the record of the first. A drain that was set through Docker has none.
        let before = match self.own.availability.as_str() {
            "drain" => self.own.availability_before_drain(),
            now => Some(now),
        };

        // A shutdown leaves an earlier drain alone. With the shutdown's mark, the next boot would end it.
        if !is_shutdown || self.own.availability != "drain" {
            let origin = before.map(|availability| DrainOrigin {
                availability,
                is_shutdown,
            });
            self.set_availability("drain", origin)?;
        }
        Ok(())
    }

    /// Waits until no task runs on the machine, and the moved services have finished starting elsewhere.
    /// Fails if one of them has not returned. If the time runs out or Swarm does not answer, it only says so.
    pub(super) fn await_tasks(&self) -> CommandResult {
        let location = self.location;
        let mut awaited: Vec<String> = Vec::new();
        let moved = poll(TASKS_TIMEOUT, || {
            let (swarm, tasks) = read_swarm(&self.runtime, &self.docker, self.answer_timeout)?;
            // Swarm never hears of the end of a task on a machine that is down.
            let is_up = swarm
                .machines
                .iter()
                .any(|machine| machine.id == self.own.id && !machine.is_down);
            let is_stopping = is_up
                && tasks
                    .iter()
                    .any(|task| task.is_active() && task.node_id == self.own.id);

            // A service that no other machine may run cannot return, and `warnings` has said so.
            let mut services = swarm.services;
            services.retain(|service| {
                service.machines > 0 && self.moving_services().any(|moving| moving.name == service.name)
            });

            awaited.clear();
            if is_stopping {
                awaited.push(format!("tasks still run {location}"));
            }
            let starting = services
                .iter()
                .filter(|service| service.state == ReplicaState::Starting);
            awaited.extend(starting.map(|service| format!("{} is starting", service.name)));
            Ok(awaited.is_empty().then_some(services))
        });

        match moved {
            Ok(Some(services)) => {
                println!("Swarm: no tasks run {location} any more");
                return check_returned(&services);
            }
            Ok(None) => println!(
                "Swarm: after {} s, {}",
                TASKS_TIMEOUT.as_secs(),
                human_list(awaited)
            ),
            Err(error) => println!("Swarm: cannot list the tasks: {error}"),
        }
        Ok(())
    }
}

/// Fails with Swarm's errors for those of the moved `services` that neither run nor have ended.
fn check_returned(services: &[ServiceReport]) -> CommandResult {
    let lost = services
        .iter()
        .filter(|service| service.state != ReplicaState::Running && !service.has_ended);
    let lines: String = lost
        .map(|service| format!("\n{}: {}", service.name, service.error))
        .collect();
    if lines.is_empty() {
        return Ok(());
    }
    Err(anyhow!(
        "these services have not returned on another machine:{lines}"
    ))
}
