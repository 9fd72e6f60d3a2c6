//! Applies POSIX rules to replicated metadata and chunks. Needs no kernel.
//!
//! [`Vfs`] has one method for each kind of request. The files of this module group them by subject. Methods
//! take plain values, and return inodes, bytes or an [`FsError`], which has an errno. `fuse` only translates.

mod answers;
mod attr;
mod dir;
mod error;
mod execution;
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
mod space;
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
pub use free_space::SpaceReclaimer;
pub use invalidate::Invalidations;
pub use kernel_inodes::KernelInodes;
pub use lock::LockRequest;
pub use lock_directories::DirectoryLock;
pub use open_inodes::OpenInodes;
pub use pid_file::{PID_FILE_NAME, claims_pid_file};
pub use shared_memory::remote_process_words;
pub use space::Seek;
pub use types::{
    Caller, FileSystemSpace, LockRange, OpenCache, OpenFlags, OpenedFile, ProcessFate, WriteRequest, Written,
};
pub use vfs::{BACKGROUND_REQUESTS_MAX, PosixLimits, Vfs};
pub use volume_lock::volume_holder;
pub use watches::{Announcer, RemoteChanges};
