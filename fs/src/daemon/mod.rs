//! Starts, watches and stops a node.

pub mod background;
pub mod control;
pub mod create;
mod device_check;
mod device_space;
pub mod drain;
pub mod failed_starts;
pub mod failed_writes;
pub mod failure;
pub mod fd_store;
pub mod found;
pub mod housekeeping;
pub mod idle;
pub mod inspect;
pub mod instance_locks;
pub mod journal_payloads;
pub mod leftovers;
mod malloc;
pub mod mount_slots;
mod mounted;
pub mod node;
pub mod parts;
mod predecessor;
pub mod process;
mod program;
pub mod recovery;
pub mod repairs;
pub mod reserve;
pub mod run;
pub mod serving;
pub mod set_address;
mod signals;
mod stall;
pub mod status;
pub mod storage;
mod systemd;
mod temporary;
pub mod volume_host;

#[cfg(test)]
mod tests;
