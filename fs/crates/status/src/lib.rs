//! Collects the state of the cluster, judges it, and shows it as text, JSON, metrics, a web page and alerts.
//!
//! One value describes the cluster, one place judges it, and every view shows the same findings:
//!
//! 1. The [`Inspector`] of a daemon collects a [`Status`]. It reads its own node, and asks each other node
//!    for its [`NodeReport`]. So any one node shows the whole cluster.
//! 2. [`Status::findings`] derives the findings: the present problems, each with a [`FindingKind`], an
//!    [`Urgency`] and advice. Judging needs nothing but the `Status`, so a command that has received the
//!    status as JSON comes to the same result as the daemon.
//! 3. The views format the status and its findings.
//!
//! The web page has no password, and alerts leave the cluster. So these two views show the *public text* of
//! a finding, which has no paths, secrets or names of applications.
//!
//! Read the files in this order:
//!
//! - `document.rs` has the `Status`, and `inspect.rs` collects it.
//! - `outlook.rs` and `copies.rs` compute how many nodes may fail.
//! - `findings/` judges. Begin with `mod.rs`, `finding.rs` and the table in `kinds.rs`.
//! - `text/`, `json.rs` and `web/` are views. `alerts/` sends a message when a finding lasts.
//! - Each other directory measures one topic: `load/` (`bramble top`), `space/` (`bramble df`), `events/`
//!   (`bramble events`), `wear/` (the aging of the device), `host/` (Docker, Swarm and the virtual address)
//!   and `machine/` (voltage, clock and kernel).

pub mod alerts;
mod chunk_growth;
mod commit;
mod copies;
mod data_roles;
mod device_space;
mod document;
pub mod events;
mod findings;
pub mod host;
mod inspect;
mod json;
mod last_seen;
pub mod load;
mod machine;
mod outlook;
mod probe;
pub mod process;
mod progress;
mod site_reach;
mod snapshot_use;
pub mod space;
mod store_device;
#[cfg(test)]
mod testing;
mod text;
mod warnings;
pub mod wear;
pub mod web;

pub use self::document::*;
pub use self::findings::FindingKind;
pub use self::inspect::{DaemonState, Inspector, InspectorParts};
pub use self::last_seen::LastSeen;
pub use self::machine::MachineReader;
pub use self::store_device::StoreDevice;
pub use self::warnings::{NodeWarning, WarningKinds};
pub use commit::set_commit;
