//! Brings back the applications that have lost the mount, or whose files a restore has replaced.
//!
//! A mount ends when the daemon stops, when a crashed daemon's successor cannot continue it, or when the node
//! is *fenced*: it has lost its session, so its applications must not write any more. The kernel then keeps a
//! *dead copy* of the mount in each container and bind mount, and behind each open file. Calls on a dead copy
//! fail, and a new mount does not replace it. Meanwhile another node may have started a *successor*, a second
//! instance of the same application. A process that could still write beside its successor is a *stale
//! writer*.
//!
//! [`ApplicationRescue`] takes four steps for each new mount:
//!
//! 1. Before the daemon mounts, it kills the stale writers (`ending.rs`).
//! 2. Before the daemon serves the mount, it takes back the access that the kernel has passed on to
//!    sandboxes, such as a service with `ProtectSystem=strict` (`access.rs`).
//! 3. It puts the new mount in the place of each dead copy, or has the application restarted (`repair.rs`,
//!    `containers.rs`).
//! 4. It starts the containers and services that are down (`restarts.rs`).
//!
//! After a restore, [`ReplacedFileSearch`] ends and starts applications by the same rules (`replaced.rs`).
//! [`RestoreForecaster`] predicts that for the restore's plan (`forecast.rs`). [`LostApplications`] tells
//! `bramble status` what is left for the administrator (`report.rs`).
//!
//! Read `rescue.rs` first, which orders the steps, and `record.rs`, which one daemon leaves for the next.
//! Then read how the crate sees the machine: `processes.rs`, `copies.rs` and `process_scan.rs`. The four
//! steps follow. `supervised.rs`, `services.rs`, `runtimes.rs` and `pods.rs` know systemd and the runtimes of
//! containers. Signals and mounts need privileges that the daemon lacks, so a [`helper`] process makes those
//! calls.
//!
//! `docs/design/dead-mounts.md` has the overview, and `docs/SEMANTICS.md` the rules that users can rely on.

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
pub use replaced::{FileFate, FileFates, ReplacedFileSearch};
pub use report::LostApplications;
pub use rescue::{ApplicationRescue, MountLocks, RescueSettings};
