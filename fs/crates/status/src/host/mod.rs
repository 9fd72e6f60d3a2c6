//! What the sites need on each machine beside the files: Docker, Swarm and the virtual address.
//!
//! A *site* is an application that Docker Swarm runs, and starts on another machine after a failure. Visitors
//! reach it under the *virtual address*, an IP address that keepalived moves between the machines.
//!
//! Each node reads its own machine in the background (`watch.rs`, `network.rs`), and puts the result into its
//! node report (`report.rs`). The other files judge the reports of all nodes together:
//!
//! - `outlook.rs`: which view of the Swarm counts, and which parts would not survive a failure.
//! - `verdict.rs`: whether a service really runs.
//! - `services.rs`, `files.rs` and `placement.rs`: whether another machine has its image, its files, and the
//!   memory for it.

mod files;
mod network;
mod outlook;
mod placement;
mod report;
mod services;
mod verdict;
mod watch;

pub(crate) use self::files::{Audience, LocalFiles};
pub use self::network::{interface_bytes, runs_keepalived};
pub use self::report::{AddressReport, DockerReport, HostReport, ServiceReport, SwarmView};
pub(crate) use self::services::service_names;
pub use self::verdict::ServiceVerdict;
pub use self::watch::HostWatch;
