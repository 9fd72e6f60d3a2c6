//! What the sites need on each machine beside the files: Docker, Swarm and the virtual address.

mod network;
mod outlook;
mod placement;
mod report;
mod services;
mod watch;

pub use self::network::{interface_bytes, runs_keepalived};
pub(crate) use self::placement::LocalFiles;
pub use self::report::{AddressReport, DockerReport, HostReport, ServiceReport, SwarmView};
pub use self::watch::HostWatch;
