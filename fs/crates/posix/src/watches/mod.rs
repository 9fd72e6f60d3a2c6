//! Gives inotify watchers on this node the changes of other nodes.
//!
//! The kernel makes events only for calls on its own mount. So a process of the daemon *replays* each change there, and
//! the daemon confirms the call without changing anything. See docs/design/watchers.md.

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
    Modify(EntryPath),
    Attrib(EntryPath),
    CloseWrite(EntryPath),
    /// As `CloseWrite`, while a phantom has the name.
    ClosePhantom(EntryPath),
    /// Makes the kernel ask for a name that it has cached.
    Revalidate(EntryPath),
    /// Makes the kernel drop a cached name of an orphan. The orphan's watchers get IN_DELETE_SELF.
    Evict(Ino),
    /// Makes the kernel drop the unused names below a removed directory that has no name there any more.
    Prune(Ino),
}

#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("the call has failed: {0}")]
    Failed(std::io::Error),
    #[error("cannot make calls on the mount: {0}")]
    Unavailable(std::io::Error),
}

/// The machine that has the mount. Its methods block.
pub trait MountHost: Send + 'static {
    /// Returns the present watches if they have changed, and the processor time of the search.
    fn find_watches(&mut self) -> (Option<WatchMasks>, Duration);

    /// The paths in this filesystem that are bound elsewhere or have a mount on them, as the kernel has cached them.
    /// `None` if they are unknown.
    fn mounted_paths(&mut self) -> Option<Vec<String>>;

    fn call(&mut self, replay: &Replay) -> Result<(), ReplayError>;
}
