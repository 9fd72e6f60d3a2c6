//! The daemon as a process: its signals, log, locks and service manager. Nothing here starts or stops a node.

pub mod failed_starts;
pub mod fd_store;
pub mod instance_locks;
pub mod logging;
pub mod malloc;
pub mod panics;
pub mod pid_file;
pub mod program;
pub mod signals;
pub mod systemd;
