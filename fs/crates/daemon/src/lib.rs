//! Starts a node, hands it over to the next daemon, and ends it.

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
