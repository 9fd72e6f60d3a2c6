//! Docker's volume plugin, which the daemon serves on a Unix socket.
//!
//! A volume is a directory of the filesystem, which is already mounted on this machine. So the plugin mounts
//! nothing. When Docker asks it to, it records a *hold*, a note in the replicated state that this node uses
//! the volume, and returns the directory's path. The crate `volumes` manages the volumes themselves.
//!
//! The daemon starts a [`DockerPlugin`] after each mount. [`PluginSocket`] is the setting that says where it
//! listens. Read the files in this order:
//!
//! 1. `plugin.rs` starts and stops the plugin. `socket.rs` has its socket, and `announce.rs` makes Docker
//!    find it.
//! 2. `server.rs` receives Docker's requests over HTTP.
//! 3. `driver.rs` carries them out, on the volumes of `store.rs`. `refusal.rs` decides which errors Docker
//!    may hear.
//! 4. `tree.rs` makes sure that Docker never gets a path on the local disk.
//! 5. `container_watch.rs` and `local_volumes.rs` look regularly for what Docker does not tell a plugin.

mod announce;
mod container_watch;
mod driver;
pub mod local_volumes;
mod plugin;
mod refusal;
mod server;
mod socket;
mod store;
#[cfg(test)]
mod tests;
mod tree;

pub use plugin::DockerPlugin;
pub use socket::PluginSocket;
pub use tree::check_for_parent;
