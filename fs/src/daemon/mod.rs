//! Starts a node, hands it over to the next daemon, and ends it.

pub mod background;
mod backup_host;
pub mod control;
mod device_check;
pub mod embedded;
pub mod end;
mod environment;
pub mod failed_starts;
pub mod failure;
pub mod fd_store;
pub mod found;
pub mod instance_locks;
pub mod journal_payloads;
mod keep_alive_stats;
mod lifecycle;
mod logging;
mod malloc;
mod monitoring;
pub mod mount_slots;
mod mounted;
pub mod node;
pub mod offline;
mod panics;
pub mod parts;
mod pid_file;
mod predecessor;
mod program;
mod readiness;
pub mod run;
pub mod run_error;
pub mod serving;
mod shutdown;
mod signals;
mod start_error;
mod systemd;
mod temporary;
pub mod upkeep;
pub mod volume_host;

#[cfg(test)]
mod tests;
