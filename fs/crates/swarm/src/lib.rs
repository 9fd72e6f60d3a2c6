//! A client of Docker's API, and the rules that Bramble applies to containers and to Docker Swarm.
//!
//! Bramble's users run their applications in Docker. So the daemon and the commands ask Docker who uses a
//! directory, whether a service runs, and whether a container should be restarted. `bramble bootstrap` also
//! brings all machines of the cluster into one Swarm. This crate knows nothing of Raft or of the other nodes.
//!
//! Swarm's terms: a *service* describes containers that Swarm keeps running, and a *task* is one run of one
//! of them. *Managers* are the machines that keep Swarm's state, in a Raft group of their own. The other
//! machines are *workers*. A *stack* is a group of services, or a project of Docker Compose.
//!
//! Read the files in this order:
//!
//! 1. `docker.rs`: [`Docker`], the interface to Docker on one machine.
//! 2. `docker_client.rs` and `docker_client/`: [`DockerSocket`], which implements it over HTTP. `api.rs` has
//!    the shapes of Docker's answers.
//! 3. `containers.rs`: [`Container`] and [`ContainerDetails`], with what they say about a container's last
//!    run.
//! 4. `tasks.rs`, `services.rs` and `setbacks.rs`: whether each [`SwarmService`] runs, for `bramble status`.
//! 5. `paths/`: the containers and services that use a directory, each as a [`PathUser`].
//! 6. `enrolment/`: [`Enroll`] brings a machine into the Swarm, and the managers follow the cluster's voters.
//!
//! `images.rs` and `shutdown.rs` are small, and stand alone.

mod api;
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
pub use docker::{Docker, DockerError, DrainOrigin, JoinTokens, SwarmNode, SwarmRole, SwarmState};
pub use docker_client::runs::{TaskRestart, TaskVerdict};
pub use docker_client::{DEFAULT_SOCKET, DockerSocket, is_service_stopped, pid_file};
pub use enrolment::enroll::{Enroll, EnrollLock, RECORD_NAME, SwarmPeers, SwarmRegister};
pub use enrolment::rules::{NoReport, NodeSwarmReport, SwarmReport};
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
