//! Gives inotify watchers on this node the changes of other nodes.
//!
//! The kernel makes events only for calls on its own mount, and FUSE cannot inject any. So a helper process
//! of the daemon *replays* each change of another node as a system call on this mount: a mkdir, an unlink, a
//! rename. The daemon recognises that process, and confirms its calls without changing anything. The kernel
//! then notifies the watchers as usual. Where a call needs an inode that does not exist any more, or must not
//! disturb the real one, the daemon invents a *phantom* inode for it. The kernel may cache no invented
//! answer, so every other application asks again, and gets the truth.
//!
//! The same process keeps the kernel's cached names right: it moves renamed directories, and evicts the names
//! of removed files. That happens even without watchers.
//!
//! A change passes these files in order:
//!
//! 1. `changes.rs` queues it when this node applies its log entry.
//! 2. `announcer.rs` decides whether and when watchers get it. It uses `scan_schedule.rs` and `index.rs` to
//!    know the watches, `writers.rs` and `logs.rs` for open files, and `new_directories.rs`.
//! 3. `events.rs` and `moves.rs` choose calls that are safe, and give them to the [`MountHost`].
//! 4. `replay.rs` answers the requests that the kernel sends for these calls.
//!
//! The process itself is in the crate `fuse`. docs/design/watchers.md describes what spans both crates.

mod announcer;
mod changes;
mod events;
mod index;
mod logs;
mod moves;
mod new_directories;
mod replay;
mod scan_schedule;
mod writers;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftstore::meta::Ino;
use serde::{Deserialize, Serialize};

pub use self::announcer::Announcer;
pub use self::changes::RemoteChanges;
pub(super) use self::moves::parked_directory;
pub use self::replay::PHANTOM_FILE;
pub(super) use self::replay::ReplayState;
pub use self::writers::RemoteWriters;

/// A name in the root directory that only replayed calls see.
pub const SCRATCH_NAME: &str = ".bramble-replay";

/// For each watched inode, the events that its watchers want, as inotify's mask.
pub type WatchMasks = BTreeMap<Ino, u32>;

/// A name in a directory. An empty name means the inode `parent` itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryPath {
    pub parent: Ino,
    pub name: Bytes,
}

impl EntryPath {
    fn itself(ino: Ino) -> Self {
        Self {
            parent: ino,
            name: Bytes::new(),
        }
    }
}

/// A call on the local mount that changes only the kernel's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replay {
    Create {
        path: EntryPath,
        is_directory: bool,
    },
    Delete {
        path: EntryPath,
        is_directory: bool,
    },
    Move {
        from: EntryPath,
        to: EntryPath,
    },
    /// Sets the mtime, for IN_MODIFY.
    Modify(EntryPath),
    /// Removes an extended attribute, for IN_ATTRIB.
    Attrib(EntryPath),
    /// Opens the file for writing and closes it, for IN_CLOSE_WRITE.
    CloseWrite(EntryPath),
    /// As `CloseWrite`, while a phantom has the name. So the real file is never open for writing.
    ClosePhantom(EntryPath),
    /// Makes the kernel ask for a name that it has cached.
    Revalidate(EntryPath),
    /// Makes the kernel drop a cached name of an orphan, a file that has lost its last name. The orphan's
    /// watchers get IN_DELETE_SELF.
    Evict(Ino),
    /// Makes the kernel drop the unused names below a removed directory. A name that was in use when the
    /// directory lost its own stays cached, and no path leads to it. So the directory gets a name for one
    /// lookup. When the kernel drops that name, it drops the unused ones below it.
    Prune(Ino),
}

#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// This call has failed. Another attempt may succeed.
    #[error("the call has failed: {0}")]
    Failed(std::io::Error),
    /// The replaying process cannot work at all, as without root.
    #[error("cannot make calls on the mount: {0}")]
    Unavailable(std::io::Error),
}

/// The machine that has the mount. Its methods block.
pub trait MountHost: Send + 'static {
    /// Returns the present watches if they have changed, and the processor time of the search.
    fn find_watches(&mut self) -> (Option<WatchMasks>, Duration);

    /// The paths in this filesystem that are bound elsewhere or have a mount on them, as the kernel has
    /// cached them. `None` if they are unknown.
    fn mounted_paths(&mut self) -> Option<Vec<String>>;

    /// Has the replaying process make this call, and waits for its end.
    fn call(&mut self, replay: &Replay) -> Result<(), ReplayError>;
}
