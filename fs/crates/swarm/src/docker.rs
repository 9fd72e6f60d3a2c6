//! The interface to Docker on one machine, with the types that describe a Swarm and its machines.
//!
//! [`crate::DockerSocket`] implements [`Docker`] for a real Docker, and tests implement it in memory. In this
//! file, a *node* is a machine as Swarm knows it, and not a node of Bramble.
//!
//! To *drain* a node is to set its availability to `drain`, so that Swarm moves its tasks to other nodes.
//! Bramble notes in the node's labels how to undo its own drains.

use std::collections::BTreeMap;
use std::net::IpAddr;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::containers::Container;
use crate::paths::path_users::PathUser;

/// `bramble drain --swarm` keeps a node's former availability in this label. One update of the node sets both
/// the label and the availability, so no drain can lose its label halfway.
pub(crate) const DRAIN_LABEL: &str = "bramble.availability-before-drain";
/// Marks a drain that ends when the machine is down, or at the next start of its Docker.
pub(crate) const SHUTDOWN_LABEL: &str = "bramble.drained-for-shutdown";

/// What a drain records, so that it can be undone.
#[derive(Debug, Clone, Copy)]
pub struct DrainOrigin<'a> {
    /// The node's availability before the drain.
    pub availability: &'a str,
    /// Whether a shutdown of the machine or of its Docker has caused the drain, which then ends by itself.
    pub is_shutdown: bool,
}

/// A machine's state in Swarm, as Docker names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SwarmState {
    /// In no Swarm.
    #[default]
    Inactive,
    /// Joining a Swarm.
    Pending,
    /// In a Swarm.
    Active,
    /// In a Swarm that does not accept the machine, or that the machine cannot reach.
    Error,
    /// A manager that waits for its unlock key.
    Locked,
}

impl SwarmState {
    /// Parses Docker's name of a state. Returns `None` if it is unknown.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        Some(match word {
            "inactive" | "" => Self::Inactive,
            "pending" => Self::Pending,
            "active" => Self::Active,
            "error" => Self::Error,
            "locked" => Self::Locked,
            _ => return None,
        })
    }

    /// Returns Docker's name of the state.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Pending => "pending",
            Self::Active => "active",
            Self::Error => "error",
            Self::Locked => "locked",
        }
    }
}

/// What Docker reports about its own machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OwnSwarm {
    /// The machine's name, as Swarm shows it.
    pub hostname: String,
    pub state: SwarmState,
    /// The reason, if that state is bad.
    pub error: String,
    /// The machine's id in Swarm; empty if it is in none.
    pub node_id: String,
    /// The id of the Swarm; only a manager knows it.
    pub swarm_id: Option<String>,
    /// IP:PORT of the Swarm's managers. A manager lists itself first. A worker knows only some.
    pub managers: Vec<String>,
}

/// A node of a Swarm, as a manager sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SwarmNode {
    pub id: String,
    /// Its machine's host name.
    pub hostname: String,
    /// Its machine's IP address.
    pub address: String,
    pub is_manager: bool,
    /// For a manager: whether the other managers reach it.
    pub is_reachable: bool,
    /// Whether Swarm considers it dead.
    pub is_down: bool,
    /// Whether Swarm's leader has yet to hear from it, as after an election. Swarm then still lists its tasks
    /// with their earlier states.
    pub is_unconfirmed: bool,
    /// `active`, `pause` or `drain`.
    pub availability: String,
    pub labels: BTreeMap<String, String>,
    /// 0 if it is unknown.
    pub memory_bytes: u64,
    /// The first number of Docker's version. 0 if it is unknown.
    pub docker_release: u32,
}

impl SwarmNode {
    /// Whether it is neither paused nor drained. It can still be down.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.availability == "active"
    }

    /// Whether Swarm can place a new task on it.
    #[must_use]
    pub fn takes_tasks(&self) -> bool {
        self.is_active() && !self.is_down
    }

    #[must_use]
    pub fn is_drained_for_shutdown(&self) -> bool {
        self.availability_before_drain().is_some() && self.labels.contains_key(SHUTDOWN_LABEL)
    }

    /// `None` unless `bramble drain --swarm` has drained the node.
    #[must_use]
    pub fn availability_before_drain(&self) -> Option<&str> {
        if self.availability != "drain" {
            return None;
        }
        self.labels.get(DRAIN_LABEL).map(String::as_str)
    }
}

/// The secrets that let a machine join.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinTokens {
    /// As a manager.
    pub manager: String,
    /// As a worker.
    pub worker: String,
}

impl std::fmt::Debug for JoinTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The tokens must not appear in logs.
        f.write_str("JoinTokens")
    }
}

/// Why a request to Docker failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DockerError {
    /// Docker is not installed on this machine.
    #[error("there is no Docker on this machine")]
    Absent,
    /// Docker is installed, but does not answer. The fields are the path of its socket, and the cause.
    #[error("Docker does not answer on {0}: {1}")]
    Silent(String, String),
    /// Docker has refused the request, and the text is Docker's. An unreadable answer counts as a refusal
    /// too.
    #[error("Docker says: {0}")]
    Refused(String),
}

/// What a machine is in its Swarm. Managers keep the Swarm's state, and workers only run tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SwarmRole {
    Manager,
    Worker,
}

/// Docker on one machine.
#[async_trait]
pub trait Docker: Send + Sync {
    /// Whether Docker is not running. Callers should then send no request: systemd may listen on Docker's
    /// socket, and would start Docker for it.
    fn is_stopped(&self) -> bool {
        false
    }
    /// Returns what Docker knows about this machine.
    async fn own(&self) -> Result<OwnSwarm, DockerError>;
    /// Returns the containers on this machine, including the stopped ones. Never starts a stopped Docker.
    async fn containers(&self) -> Result<Vec<Container>, DockerError>;
    /// Returns each mount of the containers and the local volumes. A manager adds those of all services.
    async fn path_users(&self) -> Result<Vec<PathUser>, DockerError>;
    /// Returns all nodes. Only for managers.
    async fn nodes(&self) -> Result<Vec<SwarmNode>, DockerError>;
    /// Returns the join tokens. Only for managers.
    async fn tokens(&self) -> Result<JoinTokens, DockerError>;
    /// Creates a Swarm with this machine as its manager.
    async fn init(&self, advertise: IpAddr) -> Result<(), DockerError>;
    /// Joins the Swarm of these managers (IP:PORT).
    async fn join(&self, advertise: IpAddr, managers: &[String], token: &str) -> Result<(), DockerError>;
    /// Leaves the Swarm, even if that breaks it.
    async fn leave(&self) -> Result<(), DockerError>;
    /// Makes a node a manager or a worker. Only for managers.
    async fn set_role(&self, node_id: &str, role: SwarmRole) -> Result<(), DockerError>;
    /// Removes a worker that is down. Only for managers.
    async fn remove(&self, node_id: &str) -> Result<(), DockerError>;
}
