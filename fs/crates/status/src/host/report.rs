//! A node's report about its machine: Docker, Swarm and the virtual address. `watch.rs` fills it.
//!
//! It is a part of the node report, and `status --json` prints it, so fields may be added but never changed.
//! The terms are Swarm's: a *service* wants a number of *replicas*, each of which runs as a *task* on a
//! *machine*.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use bramble_swarm::{ReplicaState, ServiceFiles, Setback, ShutdownStep, SwarmNode};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// Time since the node has asked its Docker.
    pub age_ms: u64,
    /// `null` without Docker, and for a stopped Docker that had no part in the cluster.
    pub docker: Option<DockerReport>,
    /// `null` unless `bramble vip` has run on the node.
    pub address: Option<AddressReport>,
    /// `null` unless the machine has Docker, and shuts down.
    pub shutdown: Option<ShutdownStep>,
    /// Whether Docker stops or has stopped on request, while the machine goes on.
    pub is_docker_stopping: bool,
    /// For how long systemd has been starting Docker, as after a boot.
    pub starting_s: Option<u64>,
    /// For how long the node has been waiting for Docker's next answer about Swarm.
    pub waiting_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DockerReport {
    pub socket: PathBuf,
    /// Why Docker does not answer.
    pub error: Option<String>,
    /// Swarm's id for this machine. `null` if it is in no Swarm, and empty if the id is unknown.
    pub swarm_node_id: Option<String>,
    /// Why the machine cannot work in its Swarm.
    pub swarm_error: Option<String>,
    /// Only from a manager that reaches Swarm's leader.
    pub swarm: Option<SwarmView>,
    /// Local volumes that bind another directory than the one in the filesystem that their service names.
    pub outdated_volumes: Vec<String>,
    /// The directory of each named volume on the own disk of a machine of a Swarm.
    pub own_disk_volumes: BTreeMap<String, PathBuf>,
    /// The local volumes with a `device` on a machine of a Swarm.
    pub device_volumes: Vec<ServiceFiles>,
    /// The tags, digests and ids of the images on a machine of a Swarm. `null` if they are unknown or too many.
    pub images: Option<Vec<String>>,
}

/// The whole Swarm, as one manager sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SwarmView {
    pub machines: Vec<SwarmNode>,
    /// The services that should run.
    pub services: Vec<ServiceReport>,
    /// Updates that were paused or rolled back, and jobs that have failed.
    pub setbacks: Vec<Setback>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceReport {
    pub name: String,
    pub stack: Option<String>,
    pub wanted: usize,
    pub running: usize,
    /// The running tasks that do not crash again and again.
    pub steady: usize,
    /// For how long fewer tasks were steady than wanted.
    pub lacking_s: Option<u64>,
    /// Machines that could run it now.
    pub machines: usize,
    /// The last error of a task. It can contain paths.
    pub error: String,
    /// The state of the worst replica.
    pub state: ReplicaState,
    pub image: String,
    /// Swarm's ids of the machines that could run it now.
    pub machine_ids: Vec<String>,
    /// The machine of each running replica.
    pub running_on: Vec<String>,
    /// Whether it runs one task on each machine.
    pub is_global: bool,
    /// Seconds until the first health check of a task.
    pub first_check_s: u64,
    /// The memory that Swarm reserves for each task.
    pub reserved_bytes: u64,
    /// Writable volumes for which a movable service names no plugin.
    pub plain_volumes: Vec<String>,
    /// Whether Swarm may start it on another machine.
    pub is_movable: bool,
    /// Whether it is stuck only because tasks have ended with status 0, and its restart policy leaves them so.
    pub has_ended: bool,
    /// Swarm never restarts it, and it publishes no port.
    pub may_be_job: bool,
    /// Its mounts, without those of the system.
    pub files: Vec<ServiceFiles>,
}

/// The virtual address, which keepalived moves between the machines.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct AddressReport {
    pub ip: IpAddr,
    /// Whether this machine has the address now.
    pub is_held: bool,
    pub runs_keepalived: bool,
}
