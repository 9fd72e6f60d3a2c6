//! The history of the cluster for `bramble events`: absences, restarts, repairs and commands.
//!
//! Each node records the events about itself, and copies those of the others. Raft is not involved, because
//! the events matter most when the cluster has no majority.
//!
//! `event.rs` has the kinds of events, and `set.rs` the set that nodes merge. `recorder.rs` records,
//! exchanges and stores them. It learns why the last daemon has ended from `start.rs`, and why a running
//! daemon was away from `contact.rs`. `report.rs` words the answer.

mod contact;
mod event;
mod recorder;
mod report;
mod set;
mod start;
#[cfg(test)]
mod tests;

pub use self::contact::NodePresence;
pub use self::event::{EventKind, NodeEvent};
pub use self::recorder::{EventRecorder, NodeEvents};
pub use self::report::{EventReport, ListedEvent};
pub use self::start::{DaemonSetup, DaemonStart, RunState, StoreOrigin};
