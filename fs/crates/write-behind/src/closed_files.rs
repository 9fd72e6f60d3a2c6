//! Files that programs have closed without a sync.
//!
//! A web application writes an upload, closes it, and syncs only its row in a database. After a failover, that row must
//! not point to an empty file. So the next commit that anybody waits for takes the bytes of closed files along.
//! The database may run on another node, so a new file is also due soon by itself. An old one is not, because PHP closes
//! a session file in each request.

use std::collections::BTreeSet;
use std::time::Duration;

use raftstore::meta::Ino;

use super::pending::{Files, Pending};

/// Estimated memory of the closed files that one batch carries: 256 KiB that were written in pages.
const CARRIED_BYTES_MAX: usize = 288 << 10;

/// New files cause at most one commit in this time. It is a little less than the flusher's tick.
const NEW_FILES_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Default)]
pub(super) struct ClosedFiles {
    /// Their bytes wait for the next flush of any file, or for their age.
    waiting: BTreeSet<Ino>,
    /// A flush could not carry their bytes. They are stored at once, and no flush waits for that.
    left_behind: BTreeSet<Ino>,
    /// These were closed for the first time. Each has a creation in the queue, or was open, so their number has a limit.
    new: BTreeSet<Ino>,
    new_due_at: Duration,
    /// The flusher must take the closed files as if a flush waited.
    pub(super) are_due: bool,
}

impl ClosedFiles {
    pub(super) fn note_close(&mut self, ino: Ino, is_new: bool, pending: &Pending) {
        self.new.extend(is_new.then_some(ino));
        if pending.is_active(ino) {
            self.waiting.insert(ino);
        }
        // Removed files have left `pending` without a flush.
        if self.waiting.len() > 2 * pending.active_files() {
            self.waiting.retain(|ino| pending.is_active(*ino));
        }
    }

    /// Returns whether a commit must begin for the new files.
    pub(super) fn make_new_due(&mut self, now: Duration, pending: &Pending) -> bool {
        if now < self.new_due_at {
            return false;
        }
        // This includes the bytes of a renamed file, which wait in the queue.
        self.new.retain(|ino| pending.dirty_bytes_of(*ino) > 0);
        let has_new = !self.new.is_empty();
        self.are_due |= has_new;
        self.forget_new(now);
        has_new
    }

    /// Call this when a commit begins that takes the new files.
    pub(super) fn forget_new(&mut self, now: Duration) {
        if !std::mem::take(&mut self.new).is_empty() {
            self.new_due_at = now + NEW_FILES_INTERVAL;
        }
    }

    /// Returns the files whose bytes travel with a waiting flush. Those of a bulk copy would delay each flush.
    pub(super) fn carried(&mut self, pending: &Pending) -> BTreeSet<Ino> {
        let mut small = flushable(&self.waiting, pending);
        small.retain(|(_, bytes)| *bytes <= CARRIED_BYTES_MAX);
        if small.iter().map(|(_, bytes)| bytes).sum::<usize>() > CARRIED_BYTES_MAX {
            small.clear();
        }
        let carried = BTreeSet::from_iter(small.into_iter().map(|(ino, _)| ino));
        self.left_behind.extend(self.waiting.difference(&carried));
        self.waiting.clone_from(&carried);
        carried
    }

    /// Returns the files whose bytes must be stored now.
    pub(super) fn left_behind(&mut self, pending: &Pending) -> impl Iterator<Item = Ino> {
        self.left_behind.retain(|ino| pending.is_active(*ino));
        flushable(&self.left_behind, pending)
            .into_iter()
            .map(|(ino, _)| ino)
    }
}

/// Those of `files` whose bytes the flusher can take now, each with their estimated memory.
fn flushable(files: &BTreeSet<Ino>, pending: &Pending) -> Vec<(Ino, usize)> {
    pending.files_to_flush(&Files::These(files.clone()), u64::MAX).0
}
