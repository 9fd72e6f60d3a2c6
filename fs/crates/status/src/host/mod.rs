//! What the sites need on each machine beside the files: Docker, Swarm and the virtual address.

mod network;
mod outlook;
mod report;
mod services;
mod watch;

pub use self::network::runs_keepalived;
pub use self::report::{AddressReport, DockerReport, HostReport, ServiceReport, SwarmView};
pub use self::watch::HostWatch;
