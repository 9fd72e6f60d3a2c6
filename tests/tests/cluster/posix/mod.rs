//! What programs get from the calls of a filesystem, on one node and across nodes.

mod acknowledged;
mod coherence;
mod contention;
mod files;
mod inodes;
mod kernel_cache;
mod locks;
mod pending;
mod processes;
pub(crate) mod replicas;
mod same_times;
mod shell;
mod signals;
mod suites;
pub(crate) mod twins;
mod whole_trees;
mod whole_writes;
mod written_files;
