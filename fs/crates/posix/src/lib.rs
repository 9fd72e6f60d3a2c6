//! The rules of a POSIX filesystem, on top of replicated metadata and chunks. This crate needs no kernel:
//! `fuse` only translates the kernel's requests into its calls.
//!
//! [`Vfs`] is the filesystem of one node, with one method for each kind of request. The methods take plain
//! values, and return inodes, bytes or an [`FsError`], which has an errno. Below it lies a `Backend`, which
//! commits changes through Raft, and owns the *leases*: this node's permissions to use an inode without
//! asking the others. [`Invalidations`] queues the pages that the kernel must drop, and the [`Announcer`]
//! turns the changes of other nodes into inotify events.
//!
//! Most files add the methods of one subject to [`Vfs`]. Read them in this order:
//!
//! 1. `vfs.rs`, `types.rs` and `error.rs`: the state, and how each call reads and changes metadata.
//! 2. The basic calls: `namespace.rs`, `open.rs`, `read.rs`, `write.rs` and `sync.rs`; then `dir.rs`,
//!    `attr.rs`, `xattr.rs` and `file_ranges.rs`. `pieces.rs`, `read_ahead.rs` and `long_reads.rs` serve
//!    reads.
//! 3. What the kernel may cache: `answers.rs` with `listings.rs`, `path_walks.rs` and `written_attributes.rs`
//!    for names and attributes; `invalidate.rs` and `mapped_pages.rs` for pages.
//! 4. What keeps a removed file alive: `open_handles.rs`, `open_inodes.rs` and `kernel_inodes.rs`.
//! 5. Locks: `lock.rs` and `lock_table.rs`; then the rules that are built on locks, in `execution.rs`,
//!    `pid_file.rs`, `volume_lock.rs`, `shared_memory.rs` and `lock_directories.rs`.
//! 6. statfs and ENOSPC: `free_space.rs` and `removals.rs`.
//! 7. `watches/` for inotify, `load/` for the counters of `bramble top`, and `name_search.rs` for the paths
//!    in messages. `testing.rs` is a cluster in memory.

mod answers;
mod attr;
mod dir;
mod error;
mod execution;
mod file_ranges;
mod free_space;
mod invalidate;
mod kernel_inodes;
mod listings;
pub mod load;
mod lock;
mod lock_directories;
mod lock_table;
mod long_reads;
mod mapped_pages;
mod name_search;
mod namespace;
mod open;
mod open_handles;
mod open_inodes;
mod path_walks;
mod pid_file;
mod pieces;
mod read;
mod read_ahead;
mod removals;
mod shared_memory;
mod sync;
pub mod testing;
#[cfg(test)]
#[allow(clippy::duplicate_mod, reason = "see below")]
mod tests;
/// The same tests, on nodes that work under leases.
#[cfg(test)]
#[allow(
    clippy::duplicate_mod,
    reason = "what holds on the one backend is to hold on the other"
)]
#[path = "tests/mod.rs"]
mod tests_leased;
mod types;
mod vfs;
mod volume_lock;
pub mod watches;
mod write;
mod written_attributes;
mod xattr;

pub use dir::DirEntry;
pub use error::FsError;
pub use file_ranges::Seek;
pub use free_space::SpaceReclaimer;
pub use invalidate::Invalidations;
pub use kernel_inodes::KernelInodes;
pub use lock::LockRequest;
pub use lock_directories::DirectoryLock;
pub use open_inodes::OpenInodes;
pub use pid_file::{PID_FILE_NAME, claims_pid_file};
pub use shared_memory::remote_process_words;
pub use types::{
    Caller, FileSystemSpace, LockRange, OpenCache, OpenFlags, OpenedFile, ProcessFate, WriteRequest, Written,
};
pub use vfs::{BACKGROUND_REQUESTS_MAX, PosixLimits, Vfs};
pub use volume_lock::volume_holder;
pub use watches::{Announcer, RemoteChanges};
