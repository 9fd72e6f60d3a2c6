//! What is known about the cluster, and its views.
//!
//! `inspect` collects one value, the [`Status`]. `findings` judges it. Text, JSON, metrics, page and alerts show both.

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
