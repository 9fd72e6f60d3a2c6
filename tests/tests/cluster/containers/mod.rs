//! Docker, Swarm, and the programs whose mount has ended.

mod bound_directories;
mod dead_mounts;
mod docker;
mod exclusive;
mod sites;
pub(crate) mod stacks;
