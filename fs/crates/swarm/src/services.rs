//! Swarm's services and tasks, as Docker's API describes them.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::docker::SwarmNode;
use super::path_users::{DockerMount, LOCAL_DRIVER};

/// A service with such a delay between its tasks is a periodic job.
const PERIODIC_DELAY_NS_MIN: u64 = 60_000_000_000;

#[derive(Debug, Clone, Deserialize)]
#[serde(from = "Value")]
pub struct SwarmService {
    id: String,
    pub name: String,
    pub mounts: Vec<DockerMount>,
    mode: ServiceMode,
    constraints: Vec<String>,
    /// A task that ends well has done its job: Swarm does not restart it soon, and no client expects its port.
    may_finish: bool,
    /// A new leader of Swarm can start a task that has no network without its published ports.
    may_lose_ports: bool,
}

#[derive(Debug, Clone, Copy)]
enum ServiceMode {
    Replicated(usize),
    Global,
    Job,
}

impl From<Value> for SwarmService {
    fn from(service: Value) -> Self {
        let (spec, task) = (&service["Spec"], &service["Spec"]["TaskTemplate"]);
        let ports = list(&spec["EndpointSpec"]["Ports"]);
        let restart = &task["RestartPolicy"];
        let stays_ended = matches!(restart["Condition"].as_str(), Some("none" | "on-failure"))
            || restart["Delay"].as_u64() >= Some(PERIODIC_DELAY_NS_MIN);
        let has_network = !list(&task["Networks"]).is_empty() || !list(&spec["Networks"]).is_empty();
        Self {
            id: string(&service["ID"]),
            name: string(&spec["Name"]),
            mounts: list(&task["ContainerSpec"]["Mounts"])
                .iter()
                .map(parse_mount)
                .collect(),
            mode: match usize::deserialize(&spec["Mode"]["Replicated"]["Replicas"]) {
                Ok(replicas) => ServiceMode::Replicated(replicas),
                Err(_) if spec["Mode"]["Global"].is_object() => ServiceMode::Global,
                Err(_) => ServiceMode::Job,
            },
            constraints: list(&task["Placement"]["Constraints"])
                .iter()
                .map(string)
                .collect(),
            may_finish: ports.is_empty() && stays_ended,
            may_lose_ports: !has_network && ports.iter().any(|port| port["PublishMode"] == "host"),
        }
    }
}

fn string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn parse_mount(mount: &Value) -> DockerMount {
    let source = string(&mount["Source"]);
    if mount["Type"] != "volume" {
        return DockerMount {
            source: source.into(),
            ..DockerMount::default()
        };
    }
    let driver = &mount["VolumeOptions"]["DriverConfig"];
    let options = BTreeMap::deserialize(&driver["Options"]).unwrap_or_default();
    // Without a driver and without options, Docker takes an existing volume of any driver.
    let default = if options.is_empty() { "" } else { LOCAL_DRIVER };
    DockerMount::of_volume(
        source,
        driver["Name"].as_str().unwrap_or(default).into(),
        &options,
    )
}

#[derive(Debug, Clone, Deserialize)]
#[serde(from = "Value")]
pub struct SwarmTask {
    id: String,
    service_id: String,
    node_id: String,
    /// A replacement has the same slot. In a global service, this is the node.
    slot: String,
    /// Grows with each change.
    version: u64,
    state: String,
    desired_state: String,
    error: String,
    has_ports: bool,
}

impl From<Value> for SwarmTask {
    fn from(task: Value) -> Self {
        Self {
            id: string(&task["ID"]),
            service_id: string(&task["ServiceID"]),
            node_id: string(&task["NodeID"]),
            slot: task.get("Slot").unwrap_or(&task["NodeID"]).to_string(),
            version: task["Version"]["Index"].as_u64().unwrap_or(0),
            state: string(&task["Status"]["State"]),
            desired_state: string(&task["DesiredState"]),
            error: string(&task["Status"]["Err"]),
            has_ports: !list(&task["Status"]["PortStatus"]["Ports"]).is_empty(),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceReplicas {
    /// 0 for a job, and for a service that is scaled down or has finished.
    pub wanted: usize,
    pub running_task_ids: Vec<String>,
    /// The last error of a task. It can contain paths.
    pub error: String,
    /// Machines that could run a task now.
    pub machines: usize,
}

impl SwarmService {
    /// Docker's own count includes the tasks of dead machines, and takes a finished job for a missing replica.
    #[must_use]
    pub fn replicas(&self, tasks: &[SwarmTask], nodes: &[SwarmNode]) -> ServiceReplicas {
        let mut tasks: Vec<_> = tasks.iter().filter(|task| task.service_id == self.id).collect();
        // The current task of each slot comes last. A `ready` one only waits for its delay.
        tasks.sort_by_key(|task| {
            (
                task.desired_state == "running",
                task.desired_state != "ready",
                task.version,
            )
        });
        let slots = BTreeMap::from_iter(tasks.iter().map(|task| (&task.slot, *task)));
        let is_allowed = |node: &SwarmNode| self.constraints.iter().all(|rule| node.fulfils(rule));
        let is_usable = |node: &SwarmNode| node.takes_tasks() && is_allowed(node);
        let node_of = |task: &SwarmTask| nodes.iter().find(|node| node.id == task.node_id);
        let is_finished = |task: &SwarmTask| self.may_finish && task.state == "complete";
        let running = tasks.iter().filter(|task| {
            task.state == "running"
                && task.desired_state == "running"
                && node_of(task).is_some_and(|node| !node.is_down)
        });
        let (running, portless): (Vec<&SwarmTask>, _) =
            running.partition(|task| task.has_ports || !self.may_lose_ports);
        let finished = slots.values().filter(|task| is_finished(task)).count();
        let wanted = match self.mode {
            ServiceMode::Replicated(replicas) => replicas,
            // A global service cannot be scaled down, so people stop it with a constraint that no machine fulfils.
            ServiceMode::Global => slots
                .values()
                .filter(|task| node_of(task).is_some_and(is_usable))
                .count()
                .max(nodes.iter().any(is_allowed).into()),
            ServiceMode::Job => 0,
        };
        let error = match tasks.iter().rfind(|task| !task.error.is_empty()) {
            _ if !portless.is_empty() => "a task runs without its published port",
            failed => failed.map_or("", |task| &task.error),
        };
        ServiceReplicas {
            wanted: wanted.saturating_sub(finished),
            running_task_ids: running.iter().map(|task| task.id.clone()).collect(),
            error: error.to_owned(),
            machines: nodes.iter().filter(|node| is_usable(node)).count(),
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
