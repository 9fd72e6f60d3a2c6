//! A node's report about its machine. `status --json` prints it, so fields may be added but never changed.

use std::net::IpAddr;
use std::path::PathBuf;

use bramble_swarm::SwarmNode;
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
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DockerReport {
    pub socket: PathBuf,
    /// Why Docker does not answer.
    pub error: Option<String>,
    /// `null` if the machine is in no Swarm.
    pub swarm_node_id: Option<String>,
    /// Why the machine cannot work in its Swarm.
    pub swarm_error: Option<String>,
    /// Only from a manager that reaches Swarm's leader.
    pub swarm: Option<SwarmView>,
    /// Local volumes that bind another directory than the one in the filesystem that their service names.
    pub outdated_volumes: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SwarmView {
    pub machines: Vec<SwarmNode>,
    /// The services that have files in the filesystem, and should run.
    pub services: Vec<ServiceReport>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceReport {
    pub name: String,
    pub wanted: usize,
    pub running: usize,
    /// The running tasks that have not just started.
    pub steady: usize,
    /// For how long fewer tasks were steady than wanted.
    pub lacking_s: Option<u64>,
    /// Machines that could run it now.
    pub machines: usize,
    /// The last error of a task. It can contain paths.
    pub error: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct AddressReport {
    pub ip: IpAddr,
    /// Whether this machine has the address now.
    pub is_held: bool,
    pub runs_keepalived: bool,
}
