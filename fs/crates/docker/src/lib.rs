//! Docker's volume plugin, which the daemon serves on a Unix socket.
//!
//! A volume is a directory of the filesystem, which is already mounted on this machine. So the plugin mounts
//! nothing, and only returns the path of the directory. [`server`] receives requests over HTTP,
//! [`VolumeDriver`] carries them out, and [`VolumeStore`] manages the volumes. [`VolumeMount`] makes sure
//! that Docker never gets a path on the local disk.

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
pub use tree::describe;
