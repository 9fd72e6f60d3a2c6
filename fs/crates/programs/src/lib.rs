//! Brings back the programs that have lost the mount.
//!
//! When a mount ends, the kernel keeps a dead copy of it in each container and bind mount, and behind each open file.
//! The kernel's tables show these copies ([`processes`]). The daemon then takes three steps ([`ProgramRescue`]):
//!
//! 1. Before it mounts again, it ends the programs that hold something on the dead mount ([`ending`]).
//! 2. It puts the new mount in the place of each dead copy. That and the signals need privileges, so a [`helper`] does it.
//! 3. It starts the containers and services that are down ([`restarts`]).

mod bare;
mod copies;
mod ending;
pub mod helper;
mod owner;
mod pods;
mod processes;
mod record;
mod report;
mod rescue;
mod restarts;
mod runtimes;
mod services;
mod sweep;

pub use report::LostPrograms;
pub use rescue::{ProgramRescue, RescueSettings};
