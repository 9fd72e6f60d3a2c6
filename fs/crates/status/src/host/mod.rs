//! What the sites need on each machine beside the files: Docker, Swarm and the virtual address.

mod files;
mod network;
mod outlook;
mod placement;
mod report;
mod services;
mod verdict;
mod watch;

pub(crate) use self::files::LocalFiles;
pub use self::network::{interface_bytes, runs_keepalived};
pub use self::report::{AddressReport, DockerReport, HostReport, ServiceReport, SwarmView};
pub(crate) use self::services::service_names;
pub use self::verdict::ServiceVerdict;
pub use self::watch::HostWatch;
