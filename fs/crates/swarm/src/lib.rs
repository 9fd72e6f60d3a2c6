//! Brings the machines of the cluster into one Docker Swarm: finds the existing Swarm or creates one, and
//! adds a machine to it.
//!
//! [`Docker`] is the interface to Docker on one machine, and [`DockerSocket`] implements it. [`Enroll`] adds
//! this machine. Its next step is decided by pure functions ([`rules`]), from what the daemons of all nodes
//! report about their machines ([`SwarmPeers`]). A [`SwarmRegister`] in the filesystem makes sure that there
//! is one Swarm, whichever machine starts first.

mod bind_mounts;
mod containers;
pub mod docker;
mod docker_client;
mod enroll;
mod images;
pub mod managers;
mod path_users;
pub mod rules;
mod services;
mod setbacks;
mod shutdown;
mod storage;
mod tasks;
#[cfg(test)]
mod tests;

pub use bind_mounts::find_bind_mount;
pub use containers::{Container, ContainerDetails, LastRun, RunPhase, StartObstacle};
pub use docker::{Docker, DockerError, DrainOrigin, JoinTokens, SwarmNode, SwarmState};
pub use docker_client::runs::{TaskRestart, TaskVerdict};
pub use docker_client::{DEFAULT_SOCKET, DockerSocket, is_service_stopped, pid_file};
pub use enroll::{Enroll, EnrollLock, RECORD_NAME, SwarmPeers, SwarmRegister};
pub use images::has_image;
pub use path_users::{DockerMount, PathUser, PathUserKind};
pub use rules::{NodeSwarmReport, SwarmReport};
pub use services::{ServiceReplicas, SwarmService};
pub use setbacks::{Setback, SetbackKind};
pub use shutdown::ShutdownStep;
pub use storage::{FilesPlace, ServiceFiles};
pub use tasks::{ReplicaState, SwarmTask};
