//! The daemon as a process: its signals, log, locks, memory and supervisor. Nothing here starts or stops a
//! node.
//!
//! The supervisor is systemd. Without systemd, `bramble run` is a small parent process that speaks the same
//! protocol, and starts the daemon as its child.

pub(crate) mod binary;
pub mod failed_starts;
pub mod fd_store;
pub mod instance_locks;
pub mod logging;
pub(crate) mod malloc;
pub mod memory_lock;
pub(crate) mod panics;
pub(crate) mod pid_file;
pub(crate) mod signals;
pub(crate) mod systemd;
pub mod variables;
