//! The open files and directories of this node, by handle. A handle is the number that the kernel gets for an
//! open, and names in its later requests. Several descriptors can share one.
//!
//! Each handle has what its fsync and close need to know: whether it writes, and which *losses* it has yet to
//! report. A loss is a change that the node acknowledged and could not commit. The lock table
//! (`lock_table.rs`) owns this table, and guards it with its mutex. So the end of the node's session, which
//! must find all writers, cannot race with a new handle.

use std::collections::BTreeMap;
use std::sync::Arc;

use bramble_backend::{FileClose, LossMark};
use raftstore::meta::Ino;

/// Handles from here on are derived from the number of the kernel's request. Lower ones come from a counter:
/// for opens that the daemon makes itself, and for all opens under older releases.
pub(super) const FIRST_REQUEST_HANDLE: u64 = 1 << 56;

/// The handle that a request opens. If the daemon dies before it answers, the kernel repeats the request for
/// the next daemon. The repeat has the same number, so that daemon computes the same handle, and so can close
/// the first attempt.
pub(super) fn handle_of_request(request: u64) -> u64 {
    // If a daemon of an older release continues the mount, it counts on from the highest open handle. The
    // gaps leave room for its handles.
    FIRST_REQUEST_HANDLE + (request << 12)
}

/// An open file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OpenHandle {
    pub(super) writes: bool,
    /// It may have O_SYNC or O_DSYNC. The kernel repeats these flags with each write, but not with a copy.
    pub(super) may_be_synchronous: bool,
    /// Losses are numbered. An fsync through this handle has reported those up to this number, or need not
    /// report them.
    pub(super) reported: LossMark,
    /// The losses before it was opened. Its close does not report them.
    pub(super) earlier_losses: LossMark,
    /// The file's size before the open: see [`bramble_backend::FileClose::earlier_size_bytes`]. It is 0 for a
    /// reader, so that the handles of readers are equal and can share their memory.
    pub(super) earlier_size_bytes: u64,
    /// One of its descriptors has been closed after a write.
    pub(super) was_closed: bool,
}

#[derive(Debug, Default)]
pub(super) struct OpenHandles {
    /// By inode and handle. To save memory, a new handle shares its value with the last reader or writer if
    /// the two are equal, as they mostly are. A shared value never changes: an update inserts another one for
    /// its handle alone.
    handles: BTreeMap<(Ino, u64), Arc<OpenHandle>>,
    last_reader: Option<Arc<OpenHandle>>,
    last_writer: Option<Arc<OpenHandle>>,
    /// For each file that is open for writing: the bytes written since it was opened, or since the last close
    /// that has waited for their commit.
    pub(super) written_bytes: BTreeMap<Ino, u64>,
}

impl OpenHandles {
    pub(super) fn insert(&mut self, ino: Ino, handle: u64, open: OpenHandle) {
        let last = if open.writes {
            self.written_bytes.entry(ino).or_default();
            &mut self.last_writer
        } else {
            &mut self.last_reader
        };
        last.take_if(|last| **last != open);
        let shared = last.get_or_insert_with(|| Arc::new(open));
        self.handles.insert((ino, handle), shared.clone());
    }

    /// Returns false if it was not open.
    pub(super) fn remove(&mut self, ino: Ino, handle: u64) -> bool {
        let removed = self.handles.remove(&(ino, handle));
        if removed.as_ref().is_some_and(|open| open.writes) && !self.of_inode(ino).any(|open| open.writes) {
            self.written_bytes.remove(&ino);
        }
        removed.is_some()
    }

    pub(super) fn get(&self, ino: Ino, handle: u64) -> Option<&OpenHandle> {
        self.handles.get(&(ino, handle)).map(Arc::as_ref)
    }

    /// A descriptor of `handle` is closed. Returns what the backend needs to decide how soon the bytes
    /// commit.
    pub(super) fn note_close(&mut self, ino: Ino, handle: u64) -> FileClose {
        let written_bytes = self.written_bytes.get(&ino).copied().unwrap_or(0);
        let open = self.get(ino, handle).copied();

        // A close before any write does not count: a shell closes the descriptor of a redirection before its
        // command writes through the duplicate.
        if let Some(mut open) = open.filter(|open| written_bytes > 0 && !open.was_closed) {
            open.was_closed = true;
            self.insert(ino, handle, open);
        }

        FileClose {
            written_bytes,
            earlier_size_bytes: open.map_or(0, |open| open.earlier_size_bytes),
            is_repeated: open.is_some_and(|open| open.was_closed),
        }
    }

    /// Searches all handles.
    pub(super) fn inode_of(&self, handle: u64) -> Option<Ino> {
        self.handles
            .keys()
            .find(|(_, open)| *open == handle)
            .map(|(ino, _)| *ino)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Ino, &OpenHandle)> {
        self.handles.iter().map(|((ino, _), open)| (*ino, &**open))
    }

    /// The handles of one inode.
    pub(super) fn of_inode(&self, ino: Ino) -> impl Iterator<Item = &OpenHandle> {
        self.handles
            .range((ino, 0)..=(ino, u64::MAX))
            .map(|(_, open)| &**open)
    }
}
