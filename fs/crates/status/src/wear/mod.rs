//! Records the life of this node's device: writes, time of syncs, repairs and used space.
//!
//! Cheap flash wears out, and most of it does not report that. So each node watches its device over months,
//! and `findings/devices.rs` judges the trends. `history.rs` computes them, and `recorder.rs` keeps the
//! history across restarts. The daemon reads only sysfs, and sends the device no command.

mod history;
mod recorder;
#[cfg(test)]
mod tests;

pub use self::history::DaemonCounters;
pub use self::recorder::WearRecorder;
