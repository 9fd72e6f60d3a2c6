//! FUSE: translates between the kernel and [`bramble_posix`], and ends the locks of dead processes.
//!
//! The rules of the filesystem are in [`bramble_posix::Vfs`]. This crate has what depends on the kernel: its
//! requests, its notifications, and the facts that only /proc can tell. The daemon calls [`mount()`], or
//! [`continue_mount`] to take over the mount of an earlier daemon, and gets a [`MountHandle`].
//!
//! A few threads read requests, mostly one at a time. A request that must wait, for example for a lock or a
//! quorum, continues as a tokio task, so that it delays no other request. Invalidations of the kernel's cache
//! have threads of their own: see [`bramble_posix::Invalidations`].
//!
//! **No thread of the daemon should wait in the kernel for its own mount**, or the daemon could not end after
//! a kill. So two helper processes make the calls that could wait: [`notify_process`] and [`replay_process`].
//! Only if the first one fails does the daemon tell the kernel to drop pages itself.
//!
//! # Reading order
//! 1. `mount`: how the parts are put together.
//! 2. The way of a request: `readers` reads it, `filesystem` translates it with `convert`, and `tasks` runs
//!    it. `write_queue` holds the data of writes.
//! 3. The kernel's cache: `notifier` and `notify_process`.
//! 4. What FUSE does not tell about callers and locks: `calling_thread`, `descriptors`, `lock_processes` and
//!    `kernel_locks`.
//! 5. `replay`: inotify events for the changes of other nodes.
//! 6. Counters and the log: `call`, `request_times` and `call_log`.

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
