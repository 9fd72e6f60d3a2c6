//! The history of the cluster: absences, restarts, repairs and commands.
//!
//! Each node records its own events, and copies those of the others. Raft is not involved, because the events matter
//! most when the cluster has no majority.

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
