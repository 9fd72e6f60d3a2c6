//! The daemon: it assembles a node from the other crates, mounts its filesystem, and ends both in order.
//!
//! Three words must be kept apart. The *daemon* is one process of `bramble run`. The *node* is the member of
//! the cluster that this process runs, from a *store* on a local device. The *mount* is the FUSE filesystem
//! that applications use. A mount can outlive many daemons: systemd keeps its connection to the kernel open,
//! and each daemon continues where the last one has ended. So after a crash, an upgrade or even the failure
//! of the device, applications only notice a pause. `docs/design/daemon.md` describes that takeover across
//! all crates.
//!
//! The main types are `RunningNode` (Raft, storage, network and background tasks), `MountedFilesystem` (the
//! layers between the kernel and that node), and `DaemonEnd` (what becomes of both when the process ends).
//!
//! Read the files in this order:
//!
//! 1. `run.rs` sets up the process, and `lifecycle.rs` has a daemon's life from start to end.
//! 2. `node/` starts the node, and `mounted.rs` mounts its filesystem.
//! 3. `end.rs` decides how the daemon ends, and `shutdown.rs` carries that out. `predecessor.rs` finds what
//!    the last daemon has left.
//! 4. `upkeep/` opens and repairs the store, and keeps it within its limits.
//! 5. `temporary.rs` continues the mount after the device has failed, with `device_check.rs` and
//!    `remount.rs`.
//!
//! The rest can be read alone. `control/` answers the command line, and `offline/` works on a store without a
//! daemon. `process/` and `readiness.rs` deal with systemd, signals and the log. `restores.rs` follows
//! restores of snapshots, `store_move.rs` waits for `bramble move`, and `embedded.rs` is the simulation's
//! entry point.

pub mod control;
mod device_check;
pub mod embedded;
pub mod end;
mod lifecycle;
mod mounted;
mod node;
pub mod offline;
mod predecessor;
pub mod process;
mod readiness;
mod remount;
mod restores;
pub mod run;
mod run_error;
mod shutdown;
mod store_move;
mod temporary;
mod upkeep;

pub use self::node::swarm_host::parse_swarm_report;
pub use self::upkeep::leftovers::is_set_aside;

#[cfg(test)]
mod tests;
