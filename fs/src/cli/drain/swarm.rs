//! Drains this machine in Docker Swarm, and undoes that.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_status::Status;
use bramble_status::host::DockerReport;
use bramble_swarm::{Container, DEFAULT_SOCKET, Docker as _, DockerSocket, SwarmNode};

use super::poll;
use crate::command::runtime::Runtime;
use crate::command::{CommandResult, admin, text};

/// How long to wait until Swarm has stopped the tasks here.
const TASKS_TIMEOUT: Duration = Duration::from_secs(120);

/// After a boot, Docker starts later than the daemon.
const START_TIMEOUT: Duration = Duration::from_secs(45);

pub(super) struct SwarmMachine {
    runtime: Runtime,
    docker: DockerSocket,
    own: SwarmNode,
    is_last_active: bool,
}

fn own_docker(status: Option<&Status>) -> Option<&DockerReport> {
    status?.own_member()?.docker()
}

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

/// Ends a drain of `--swarm`, and keeps one that the administrator has set through Docker.
pub(super) fn undo_own_drain(store: &Path) {
    let mut last_reason = None;
    let undone = poll(START_TIMEOUT, || {
        match try_undo(&admin::detailed_status(store, admin::fresh_docker())?) {
            Ok(()) => Ok(Some(())),
            Err(why) => {
                if last_reason.replace(why.clone()).is_none() {
                    eprintln!("waiting: {why}");
                }
                Ok(None)
            }
        }
    });
    if let Err(why) = undone.and_then(|done| done.ok_or(last_reason.unwrap_or_default())) {
        eprintln!(
            "WARNING: this machine may still be drained in Swarm. Repeat this command when Docker works. {why}"
        );
    }
}

fn try_undo(status: &Status) -> CommandResult {
    let Some(docker) = own_docker(Some(status)) else {
        // An older daemon never reports on Docker, and a new one only after its first answer.
        let is_starting = status.version == env!("CARGO_PKG_VERSION")
            && status
                .own_member()
                .is_some_and(|own| own.reachable && own.is_host_unknown());
        return if is_starting {
            Err("Docker has not answered yet".into())
        } else {
            Ok(())
        };
    };
    // A request would start a stopped Docker.
    if let Some(error) = docker.error.as_ref().or(docker.swarm_error.as_ref()) {
        return Err(error.clone());
    }
    // Only a manager can have drained itself.
    let mut machines = status
        .cluster
        .swarm()
        .into_iter()
        .flat_map(|swarm| &swarm.machines);
    if machines.any(|machine| machine.is_manager && Some(&machine.id) == docker.swarm_node_id.as_ref()) {
        SwarmMachine::find(Some(status))?.restore_availability()?;
    }
    Ok(())
}

impl SwarmMachine {
    pub(super) fn find(status: Option<&Status>) -> Result<Self, String> {
        let (runtime, docker) = (Runtime::new()?, DockerSocket::new(&socket(status), true));
        let id = runtime.block_on(docker.own()).map_err(text)?.node_id;
        if id.is_empty() {
            return Err("this machine is not in a Swarm: run the command without --swarm".into());
        }
        let machines = runtime.block_on(docker.nodes()).map_err(|error| format!(
            "{error}\nOnly a Swarm manager can do this. Run there: `docker node update --availability drain {id}`, \
             or the same with `active`"))?;
        let (own, others): (Vec<_>, Vec<_>) = machines.into_iter().partition(|machine| machine.id == id);
        Ok(Self {
            runtime,
            docker,
            own: own.into_iter().next().ok_or("Swarm does not list this machine")?,
            is_last_active: !others.iter().any(SwarmNode::takes_tasks),
        })
    }

    pub(super) fn stop_warning(&self) -> Option<String> {
        let warning = "this is the last active machine of the Swarm, so all services will stop. `bramble status` names the others.";
        (self.is_last_active && self.own.is_active()).then(|| warning.into())
    }

    pub(super) fn set_availability(&self, availability: &str, before: Option<&str>) -> CommandResult {
        self.runtime
            .block_on(self.docker.set_availability(&self.own.id, availability, before))
            .map_err(text)?;
        println!("Swarm: this node's availability is {availability}");
        Ok(())
    }

    fn restore_availability(&self) -> CommandResult {
        match self.own.availability_before_drain() {
            Some(before) => return self.set_availability(before, None),
            None if self.own.is_active() => {}
            None => println!(
                "Swarm: this node's availability stays {}. `bramble drain --undo --swarm` makes it active",
                self.own.availability
            ),
        }
        Ok(())
    }

    /// Returns once no task runs here.
    pub(super) fn drain(&self) -> CommandResult {
        let before = match self.own.availability.as_str() {
            "drain" => self.own.availability_before_drain(),
            now => Some(now),
        };
        self.set_availability("drain", before)?;
        let ended = poll(TASKS_TIMEOUT, || {
            let containers = self
                .runtime
                .block_on(self.docker.list_containers())
                .map_err(text)?;
            let mut tasks = containers.iter().filter(|container| container.is_task());
            Ok((!tasks.any(Container::is_active)).then_some(()))
        });
        match ended {
            Ok(Some(())) => println!("Swarm: no tasks run here any more"),
            Ok(None) => println!(
                "Swarm: tasks still run here after {} s; `docker ps` lists them",
                TASKS_TIMEOUT.as_secs()
            ),
            Err(error) => println!("Swarm: cannot list the tasks here: {error}"),
        }
        Ok(())
    }
}
