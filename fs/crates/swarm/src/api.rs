//! The parts of Docker's answers that Bramble reads: services, tasks, containers, images and errors.
//!
//! The structs follow the JSON of Docker's Engine API, and have only the fields that this crate uses. The
//! other modules turn them into the crate's public types. Nodes, volumes and the list of containers have
//! their structs beside the code that reads them.
//!
//! The answers come from many releases of Docker, and from Podman. Docker leaves many empty fields out, and
//! sends `null` for other empty lists and maps. So no single field here can make an answer unreadable:
//!
//! - An unknown field is ignored.
//! - A field that is missing, is `null` or has an unexpected value gets its default ([`or_default`]).
//! - An odd item of a list or of the labels is left out, and the other items stay ([`fitting_items`],
//!   [`text_values`]).
//! - A specification that is compared with another one keeps all its JSON ([`Whole`]). One that is changed
//!   and sent back keeps its unknown fields ([`EditedServiceSpec`]).

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// Reads a field, and takes the default for `null` and for any other value that does not fit the type.
pub(crate) fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    let json = Value::deserialize(deserializer)?;
    Ok(serde_json::from_value(json).unwrap_or_default())
}

/// Reads a list, and leaves out the items that do not fit the type. Anything but a list counts as empty.
fn fitting_items<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    let items: Vec<Value> = or_default(deserializer)?;
    Ok(items
        .into_iter()
        .filter_map(|item| serde_json::from_value::<T>(item).ok())
        .collect())
}

/// Reads labels, and leaves out those whose value is no text. Anything but an object counts as empty.
fn text_values<'de, D>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error>
where
    D: Deserializer<'de>,
{
    let labels: BTreeMap<String, Value> = or_default(deserializer)?;
    let texts = labels
        .into_iter()
        .filter_map(|(name, value)| Some((name, value.as_str()?.to_owned())));
    Ok(texts.collect())
}

/// An object with its known fields, and with all its JSON. A comparison of the JSON also notices a change
/// of a field that Bramble does not know.
#[derive(Debug, Default)]
pub(crate) struct Whole<T> {
    pub(crate) known: T,
    pub(crate) json: Value,
}

impl<'de, T: DeserializeOwned + Default> Deserialize<'de> for Whole<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let known = T::deserialize(&json).unwrap_or_default();
        Ok(Self { known, json })
    }
}

/// An object of which only the presence matters.
#[derive(Debug, Deserialize)]
pub(crate) struct AnyObject {}

/// Swarm's version of one of its objects. It grows with each change, and an update must name the latest.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Version {
    #[serde(deserialize_with = "or_default")]
    pub(crate) index: u64,
}

/// An item of `GET /services`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Service {
    #[serde(rename = "ID", deserialize_with = "or_default")]
    pub(crate) id: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) updated_at: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) spec: ServiceSpec,
    /// The specification that `docker service rollback` would bring back.
    #[serde(deserialize_with = "or_default")]
    pub(crate) previous_spec: Option<ServiceSpec>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) update_status: UpdateStatus,
    #[serde(deserialize_with = "or_default")]
    pub(crate) job_status: JobStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServiceSpec {
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: String,
    #[serde(deserialize_with = "text_values")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) mode: Mode,
    #[serde(deserialize_with = "or_default")]
    pub(crate) task_template: TaskSpec,
    /// Older versions of the API have the networks here, and newer ones in the task's template.
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) networks: Vec<AnyObject>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) endpoint_spec: PortList,
}

/// Docker sets one field. With none of these, the service is a replicated job.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Mode {
    #[serde(deserialize_with = "or_default")]
    pub(crate) replicated: Replicated,
    #[serde(deserialize_with = "or_default")]
    pub(crate) global: Option<AnyObject>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) global_job: Option<AnyObject>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Replicated {
    #[serde(deserialize_with = "or_default")]
    pub(crate) replicas: Option<usize>,
}

/// The ports that a service asks for, or that a task has got.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct PortList {
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) ports: Vec<Port>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Port {
    /// `host` for a port on the task's own machine, `ingress` for one of Swarm's routing mesh.
    #[serde(deserialize_with = "or_default")]
    pub(crate) publish_mode: String,
}

/// How the last update of a service has gone.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct UpdateStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) state: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) started_at: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct JobStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) last_execution: String,
}

/// What a task runs. A service has it as the template for its tasks.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TaskSpec {
    #[serde(deserialize_with = "or_default")]
    pub(crate) container_spec: Whole<ContainerSpec>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) resources: TaskResources,
    #[serde(deserialize_with = "or_default")]
    pub(crate) restart_policy: TaskRestartPolicy,
    #[serde(deserialize_with = "or_default")]
    pub(crate) placement: Placement,
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) networks: Vec<AnyObject>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerSpec {
    #[serde(deserialize_with = "or_default")]
    pub(crate) image: String,
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) mounts: Vec<MountSpec>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) healthcheck: Option<HealthCheck>,
}

/// A time of 0 stands for Docker's default.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct HealthCheck {
    /// The command. `["NONE"]` turns the image's check off.
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) test: Vec<String>,
    #[serde(rename = "Interval", deserialize_with = "or_default")]
    pub(crate) interval_ns: u64,
    #[serde(rename = "StartPeriod", deserialize_with = "or_default")]
    pub(crate) start_period_ns: u64,
    #[serde(rename = "StartInterval", deserialize_with = "or_default")]
    pub(crate) start_interval_ns: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TaskResources {
    #[serde(deserialize_with = "or_default")]
    pub(crate) reservations: Resources,
}

/// What a task reserves, or what a machine has.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Resources {
    #[serde(deserialize_with = "or_default")]
    pub(crate) memory_bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TaskRestartPolicy {
    #[serde(deserialize_with = "or_default")]
    pub(crate) condition: RestartCondition,
    #[serde(rename = "Delay", deserialize_with = "or_default")]
    pub(crate) delay_ns: u64,
    /// 0 for no limit.
    #[serde(deserialize_with = "or_default")]
    pub(crate) max_attempts: u64,
}

/// After which ends of a task Swarm starts another one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RestartCondition {
    #[serde(rename = "none")]
    Never,
    OnFailure,
    #[default]
    Any,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Placement {
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) constraints: Vec<String>,
    /// For each machine. 0 for no limit.
    #[serde(deserialize_with = "or_default")]
    pub(crate) max_replicas: usize,
}

/// A mount, as the definition of a service or of a container asks for it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct MountSpec {
    #[serde(rename = "Type", deserialize_with = "or_default")]
    pub(crate) kind: MountType,
    /// A path of the machine for a bind mount, and the name for a volume.
    #[serde(deserialize_with = "or_default")]
    pub(crate) source: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) read_only: bool,
    #[serde(deserialize_with = "or_default")]
    pub(crate) volume_options: VolumeOptions,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum MountType {
    Bind,
    Volume,
    Tmpfs,
    Image,
    #[default]
    Other,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct VolumeOptions {
    #[serde(deserialize_with = "or_default")]
    pub(crate) driver_config: DriverConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct DriverConfig {
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) options: Option<BTreeMap<String, String>>,
}

/// An item of `GET /tasks`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Task {
    #[serde(rename = "ServiceID", deserialize_with = "or_default")]
    pub(crate) service_id: String,
    /// Empty until Swarm has chosen a machine.
    #[serde(rename = "NodeID", deserialize_with = "or_default")]
    pub(crate) node_id: String,
    /// The number of the replica. Docker leaves it out for a global service, and if it is 0.
    #[serde(deserialize_with = "or_default")]
    pub(crate) slot: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) version: Version,
    #[serde(deserialize_with = "or_default")]
    pub(crate) created_at: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) spec: Whole<TaskSpec>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: TaskStatus,
    #[serde(deserialize_with = "or_default")]
    pub(crate) desired_state: TaskState,
    /// Only the task of a job has it.
    #[serde(deserialize_with = "or_default")]
    pub(crate) job_iteration: Option<AnyObject>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TaskStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) state: TaskState,
    #[serde(rename = "Err", deserialize_with = "or_default")]
    pub(crate) error: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) container_status: TaskContainerStatus,
    #[serde(deserialize_with = "or_default")]
    pub(crate) port_status: PortList,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct TaskContainerStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) exit_code: i64,
}

/// The states of a task that Bramble tells apart. `Pending` waits for a machine, and `Ready` for its start.
/// `Complete` has ended with status 0, and `Rejected` could not start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum TaskState {
    Pending,
    Ready,
    Starting,
    Running,
    Complete,
    Failed,
    Rejected,
    Remove,
    #[default]
    Other,
}

/// The answer to `GET /services/NAME`, for a caller that sends the specification back.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServiceToUpdate {
    #[serde(rename = "ID", deserialize_with = "or_default")]
    pub(crate) id: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) version: Version,
    #[serde(deserialize_with = "or_default")]
    pub(crate) spec: EditedServiceSpec,
}

/// An update replaces the whole specification, so the fields that Bramble does not know must go back too.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct EditedServiceSpec {
    #[serde(deserialize_with = "or_default")]
    pub(crate) task_template: EditedTaskSpec,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct EditedTaskSpec {
    /// Swarm replaces all tasks of the service when this counter changes.
    #[serde(deserialize_with = "or_default")]
    pub(crate) force_update: u64,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

/// The answer to `GET /containers/ID/json`, which `docker inspect` prints.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct InspectedContainer {
    /// With a leading slash.
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) config: ContainerConfig,
    #[serde(deserialize_with = "or_default")]
    pub(crate) host_config: InspectedHostConfig,
    #[serde(deserialize_with = "or_default")]
    pub(crate) state: ContainerState,
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) mounts: Vec<InspectedMount>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerConfig {
    #[serde(deserialize_with = "text_values")]
    pub(crate) labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct InspectedHostConfig {
    #[serde(deserialize_with = "or_default")]
    pub(crate) restart_policy: ContainerRestartPolicy,
    /// Set by `docker run --rm`.
    #[serde(deserialize_with = "or_default")]
    pub(crate) auto_remove: bool,
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) mounts: Vec<MountSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerRestartPolicy {
    #[serde(deserialize_with = "or_default")]
    pub(crate) name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ContainerState {
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: ContainerStatus,
    /// Why the last start has failed. Empty if it has not.
    #[serde(deserialize_with = "or_default")]
    pub(crate) error: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) started_at: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) finished_at: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) health: Health,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ContainerStatus {
    Running,
    Paused,
    Restarting,
    Stopping,
    Removing,
    Exited,
    #[default]
    Other,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Health {
    /// Missing or `none` without a health check.
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: Option<String>,
}

/// A mount, as the runtime has given it to a container.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct InspectedMount {
    #[serde(rename = "Type", deserialize_with = "or_default")]
    pub(crate) kind: MountType,
    #[serde(deserialize_with = "or_default")]
    pub(crate) source: PathBuf,
    #[serde(deserialize_with = "or_default")]
    pub(crate) driver: String,
    #[serde(rename = "RW", deserialize_with = "or_default")]
    pub(crate) is_writable: bool,
}

/// An item of `GET /images/json`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Image {
    #[serde(deserialize_with = "or_default")]
    pub(crate) id: Option<String>,
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) repo_tags: Vec<String>,
    #[serde(deserialize_with = "fitting_items")]
    pub(crate) repo_digests: Vec<String>,
}

/// The answer to `GET /swarm`. It has no `Debug`, because the tokens must not appear in logs.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Swarm {
    #[serde(deserialize_with = "or_default")]
    pub(crate) join_tokens: InspectedTokens,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct InspectedTokens {
    #[serde(deserialize_with = "or_default")]
    pub(crate) manager: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) worker: Option<String>,
}

/// The body of an answer with a failing status.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Failure {
    #[serde(rename = "message", deserialize_with = "or_default")]
    pub(crate) message: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_odd_field_spoils_no_other() {
        let task: Task = serde_json::from_value(json!({
            "NodeID": "n1",
            "Slot": "odd",
            "DesiredState": "of a newer Docker",
            "Status": { "State": "running", "PortStatus": { "Ports": null }, "ContainerStatus": null },
            "Unknown": 1,
        }))
        .unwrap();
        assert_eq!(task.node_id, "n1");
        assert_eq!(task.slot, None);
        assert_eq!(task.desired_state, TaskState::Other);
        assert_eq!(task.status.state, TaskState::Running);
    }

    #[test]
    fn an_odd_item_spoils_no_other() {
        let container: InspectedContainer = serde_json::from_value(json!({
            "Config": { "Labels": { "odd": null, "plain": "text" } },
            "Mounts": [null, { "Source": "/data", "RW": true }],
        }))
        .unwrap();
        assert_eq!(container.config.labels.len(), 1);
        assert_eq!(container.config.labels["plain"], "text");
        assert_eq!(container.mounts.len(), 1);
        assert!(container.mounts[0].is_writable);
    }

    #[test]
    fn an_edited_specification_keeps_its_unknown_fields() {
        let spec = json!({
            "Name": "db",
            "Labels": null,
            "TaskTemplate": { "ForceUpdate": 2, "ContainerSpec": { "Env": ["A=1"] } },
        });
        let service: ServiceToUpdate = serde_json::from_value(json!({ "Spec": spec })).unwrap();
        assert_eq!(service.spec.task_template.force_update, 2);
        assert_eq!(json!(service.spec), spec);
    }
}
