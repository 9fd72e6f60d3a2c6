//! Events by which `apply` tells the other parts of its node what a log entry has changed.
//!
//! Observers use them to invalidate caches, report to inotify, wake calls that wait for a lock, and keep
//! track of chunks. Each node computes the events itself, and they are not stored. An operation that fails
//! with an error causes none. A lock that conflicts is no error, and causes [`Event::LockWanted`].
//!
//! Events are no complete record. After a crash, the node applies its last entries again, and their events
//! come again. Entries that a Raft snapshot replaces cause only one [`Event::Reset`], after which an observer
//! must read the state anew.
//!
//! A *log payload* is the data of a small write, which stays in its log entry and is no chunk yet.

use bytes::Bytes;

use super::types::*;

/// A change of the state. Events are sent in log order: see [`Observer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The contents of a file changed, and with them its attributes.
    Data {
        ino: Ino,
        /// The session that made the change.
        by: SessionId,
    },
    /// Attributes or extended attributes changed.
    Attr {
        ino: Ino,
        /// The session that made the change.
        by: SessionId,
    },
    /// A call has set a file's mtime to the present time, as `touch` does. [`Event::Attr`] follows.
    Touched {
        ino: Ino,
        /// The session that made the change.
        by: SessionId,
    },
    /// A name was added or removed, or refers to another inode. A rename removes the old name directly before
    /// it adds the new one. A tree that is removed as a whole has this event only for its top directory.
    Entry {
        parent: Ino,
        name: Bytes,
        entry: Dirent,
        is_removed: bool,
        /// The session whose kernel made the call. [`SessionId::SYSTEM`] for a volume command.
        by: SessionId,
    },
    /// A lock was released. Nodes that wait for a lock on this inode can try again.
    LockFreed { ino: Ino },
    /// A lock was refused because another lock owner holds a conflicting one. The holder's node can then let
    /// the waiting one go first after the release.
    LockWanted {
        ino: Ino,
        /// The session whose lock was refused.
        by: SessionId,
    },
    /// An inode lost its last name.
    Orphaned {
        ino: Ino,
        /// The session that made the change.
        by: SessionId,
    },
    /// A chunk got its first reference. Not sent for log payloads.
    ChunkAdded { id: ChunkId },
    /// A file uses fewer bytes of a chunk that still has references. Not sent for log payloads.
    ChunkShrunk { id: ChunkId },
    /// A file outside of snapshots uses more bytes of a chunk that had references before. Not sent for log
    /// payloads.
    ChunkShared { id: ChunkId },
    /// A chunk lost its last reference. Not sent for log payloads.
    ///
    /// Keep the bytes until the chunk's session has ended or its `chunk_low_watermark` is above the chunk.
    /// Until then, a proposal may refer to the chunk again.
    ChunkDead { id: ChunkId },
    /// A restore has given this directory or file its name. Applications may still use the one that had the
    /// name before.
    Restored { ino: Ino },
    /// A snapshot of a volume or of the plain directories (all that is in no volume) was taken or removed.
    Snapshots,
    /// A session ended.
    SessionExpired { session: SessionId },
    /// Nodes were added, changed or removed.
    Nodes,
    /// The placement table changed.
    Placement,
    /// A Raft snapshot from another node has replaced the whole state. Everything that was cached is invalid.
    Reset,
}

/// Receives events from the thread that applies the log, in log order. Must not block.
pub trait Observer: Send + Sync + 'static {
    /// Called once readers see the changes, and before the new applied index is announced. `index` is that of
    /// the last log entry that was applied with them.
    fn applied(&self, index: u64, events: &[Event]);

    /// Readers are about to see these changes. [`Observer::applied`] follows, unless the store fails. If the
    /// device is full, the store tries the same entries again, and repeats this call each time.
    fn applying(&self, _events: &[Event]) {}
}
