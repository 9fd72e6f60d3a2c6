//! A mount as other processes see it.

pub mod mount_point;
pub mod mount_table;
pub mod probe;

/// An extended attribute that no file has. The threads that serve the mount answer a request for it
/// themselves, without the layers below. The daemon's watchdog sends such requests.
pub const ALIVE_XATTR: &str = "trusted.bramble.alive";

/// In the kernel's cache, a removed directory can get this ending if another one has taken its name. The mount tables then show it.
pub const DISPLACED_SUFFIX: &str = ".bramble-replay";
