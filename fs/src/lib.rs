//! The `bramble` program. ARCHITECTURE.md draws its layers, and `layers.rs` keeps their imports pointing one way.
//!
//! Only [`cli`] and [`embedded`] are public: the compiler reports everything that neither they nor a test use.

#[cfg(test)]
mod layers;

mod backend;
mod backup;
mod bootstrap;
mod chunk;
pub mod cli;
mod cluster;
mod command;
mod daemon;
mod data_dir;
mod device;
mod docker;
mod fuse;
mod human;
mod import;
mod lease;
#[cfg(test)]
mod manual_clock;
mod mount;
mod mount_log;
mod posix;
mod status;
mod swarm;
mod task;
mod vip;
mod volumes;
mod write_behind;

pub use daemon::embedded;
