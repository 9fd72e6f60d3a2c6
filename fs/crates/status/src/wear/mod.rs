//! Records the life of this node's device: writes, time of syncs, repairs and used space.

mod history;
mod recorder;
#[cfg(test)]
mod tests;

pub use self::history::DaemonCounters;
pub use self::recorder::WearRecorder;
