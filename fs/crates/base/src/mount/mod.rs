//! Bramble's mount as the kernel and other processes see it.
//!
//! [`mount_point`] checks, protects and unmounts the mount point. [`mount_table`] parses the kernel's table
//! of mounts. [`probe`] tests from a separate process whether the mount answers.

pub mod mount_point;
pub mod mount_table;
pub mod probe;

/// An extended attribute that no file has. The threads that serve the mount answer a request for it
/// themselves, without the layers below. The daemon's watchdog sends such requests.
pub const ALIVE_XATTR: &str = "trusted.bramble.alive";

/// An ending that a directory's name can have in the kernel's tables of mounts, and that their readers must
/// remove.
///
/// When another node removes a directory, this node repeats the removal in its kernel's cache, and for that
/// gives the directory its old name there. If another file has taken that name meanwhile, it uses the name
/// with this ending. The tables of mounts show that name for bind mounts of the removed directory, so a
/// restore can still find them.
pub const DISPLACED_SUFFIX: &str = ".bramble-replay";
