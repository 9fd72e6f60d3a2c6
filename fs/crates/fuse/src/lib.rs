//! FUSE: translates between the kernel and [`bramble_posix`], and ends the locks of dead processes.
//!
//! A few threads read requests, mostly one at a time. A request that must wait, for example for a lock or a
//! quorum, continues as a tokio task, so that it delays no other request. Invalidations of the kernel's cache
//! have threads of their own: see [`bramble_posix::Invalidations`].

mod call;
mod call_log;
mod calling_thread;
mod convert;
mod descriptors;
mod filesystem;
mod kernel_locks;
mod lock_processes;
mod mount;
mod notifier;
pub mod notify_process;
mod readers;
mod replay;
mod reply;
mod request_times;
mod tasks;
#[cfg(test)]
mod tests;
mod write_queue;

pub use calling_thread::describe_process;
pub use mount::{MountError, MountHandle, MountOptions, MountParts, can_be_continued, continue_mount, mount};
pub use replay::calls as replay_process;
pub use request_times::request_times;
