//! Docker and its Swarm.
//!
//! [`Docker`] is the interface to Docker on one machine, and [`DockerSocket`] implements it. `enrolment` and `paths` build on it.

mod containers;
pub mod docker;
mod docker_client;
mod enrolment;
mod images;
mod paths;
mod services;
mod setbacks;
mod shutdown;
mod tasks;

pub use containers::{Container, ContainerDetails, LastRun, RunPhase, StartObstacle};
pub use docker::{Docker, DockerError, DrainOrigin, JoinTokens, SwarmNode, SwarmState};
pub use docker_client::runs::{TaskRestart, TaskVerdict};
pub use docker_client::{DEFAULT_SOCKET, DockerSocket, is_service_stopped, pid_file};
pub use enrolment::enroll::{Enroll, EnrollLock, RECORD_NAME, SwarmPeers, SwarmRegister};
pub use enrolment::rules::{NodeSwarmReport, SwarmReport};
pub use enrolment::{managers, rules};
pub use images::has_image;
pub use paths::bind_mounts::find_bind_mount;
pub use paths::known_stacks::{KnownStack, StackMemory, StackMounts};
pub use paths::path_users::{DockerMount, PathUser, PathUserKind};
pub use paths::storage::{FilesLocation, ServiceFiles};
pub use services::{ServiceReplicas, SwarmService};
pub use setbacks::{Setback, SetbackKind};
pub use shutdown::ShutdownStep;
pub use tasks::{ReplicaState, SwarmTask};
