//! A mount as other processes see it.

pub mod mount_point;
pub mod mount_table;
pub mod probe;

/// An extended attribute that no file has. The threads that serve the mount answer a request for it
/// themselves, without the layers below. The daemon's watchdog sends such requests.
pub const ALIVE_XATTR: &str = "trusted.bramble.alive";
