//! Open files and directories of this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use bramble_backend::{FileClose, LossMark};
use raftstore::meta::Ino;

/// Handles from here on belong to a request of the kernel. Older daemons count from 1, or from the highest open handle.
pub(super) const FIRST_REQUEST_HANDLE: u64 = 1 << 56;

/// The handle that a request opens. It stays the same if the kernel repeats the request for the next daemon.
pub(super) fn handle_of_request(request: u64) -> u64 {
    // The gaps are for an older daemon that continues the mount.
    FIRST_REQUEST_HANDLE + (request << 12)
}

/// An open file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OpenHandle {
    pub(super) writes: bool,
    /// It may have O_SYNC or O_DSYNC. The kernel repeats these flags with each write, but not with a copy.
    pub(super) may_be_synchronous: bool,
    /// The losses that an fsync through it has reported, or need not report.
    pub(super) reported: LossMark,
    /// The losses before it was opened. Its close does not report them.
    pub(super) earlier_losses: LossMark,
    /// See [`bramble_backend::FileClose::earlier_size_bytes`]. It is 0 for a reader, so that readers share their values.
    pub(super) earlier_size_bytes: u64,
    /// One of its descriptors has been closed after a write.
    pub(super) was_closed: bool,
}

#[derive(Debug, Default)]
pub(super) struct OpenHandles {
    /// By inode and handle. Handles rarely differ, so they share their values to save memory.
    handles: BTreeMap<(Ino, u64), Arc<OpenHandle>>,
    last_reader: Option<Arc<OpenHandle>>,
    last_writer: Option<Arc<OpenHandle>>,
    /// For each file with a writer: the bytes since it was opened, or since the last close that has waited for their commit.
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

    pub(super) fn note_close(&mut self, ino: Ino, handle: u64) -> FileClose {
        let written_bytes = self.written_bytes.get(&ino).copied().unwrap_or(0);
        let open = self.get(ino, handle).copied();

        // A shell closes a descriptor before its command writes through the copy.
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
