//! Cares for the applications that have lost the mount. `docs/design/dead-mounts.md` has the rules.
//!
//! When a mount ends, the kernel keeps a dead copy of it in each container and bind mount, and behind each open file.
//! The kernel's tables show these copies ([`processes`]). The daemon then takes four steps ([`ApplicationRescue`]):
//!
//! 1. Before it mounts again, it kills the applications that could write beside a successor ([`ending`]).
//! 2. Before it serves the mount, it takes back what the kernel has passed on to sandboxes ([`access`]).
//! 3. It puts the new mount in the place of each dead copy, or restarts the application ([`repair`], [`containers`]).
//! 4. It starts the containers and services that are down ([`restarts`]).
//!
//! The applications that have lost files to a restore end and start by the same rules ([`replaced`]), and the plan of a restore
//! reports them beforehand ([`forecast`]).
//!
//! Signals and mounts need privileges, so a [`helper`] makes these calls.

mod access;
mod containers;
mod copies;
mod ending;
mod forecast;
pub mod helper;
mod pods;
mod process_scan;
mod processes;
mod record;
mod repair;
mod replaced;
mod report;
mod rescue;
mod restarts;
mod runtimes;
mod services;
mod supervised;

pub use forecast::{LostMount, RestoreEffect, RestoreForecast, RestoreForecaster};
pub use replaced::{FileFate, FileFates, ReplacedSearch};
pub use report::LostApplications;
pub use rescue::{ApplicationRescue, MountLocks, RescueSettings};
