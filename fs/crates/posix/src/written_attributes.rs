//! Lets the kernel cache the attributes of a file that is open for writing on this node.
//!
//! **Problem.** A database such as PostgreSQL asks for the size of its files before each query, so these
//! answers must be cached. But the kernel does not reliably drop cached attributes when the file changes. For
//! an asynchronous write, it drops them when the write begins, and not when it ends. After an `fallocate` or
//! the write-back of a mapped page, it still stores an older answer that was on its way.
//!
//! **Method.** The node marks a file when it gives such an answer. The next change tells the kernel to drop
//! the attributes, after it is applied and before it replies. That notification never waits, and makes the
//! kernel discard the answers that are on their way. Changes of a file without a mark cost nothing. Changes
//! by other nodes are not the concern of this file: the node invalidates the attributes before it lets
//! another node write.
//!
//! **Invariants.**
//!
//! - An answer first sets the mark, and then checks that it is still current. A change is first applied, and
//!   then looks for the mark. So either the answer sees the change, and is not cached, or the change sees the
//!   mark.
//! - A mark stays until its notification has ended, so that a second change cannot reply before that.

use std::collections::HashMap;

use bramble_backend::{AnswerKind, KernelEntry};
use parking_lot::Mutex;
use raftstore::meta::{Ino, Inode};

use super::Vfs;

/// For each marked file, a number that is new with each cached answer. So a change can tell whether the mark
/// was set again. Only files that are open for writing have a mark.
#[derive(Debug, Default)]
pub(super) struct AttributeMarks(Mutex<MarkTable>);

#[derive(Debug, Default)]
struct MarkTable {
    by_inode: HashMap<Ino, u64>,
    last_number: u64,
}

impl Vfs {
    /// Marks a file if it is open for writing. Returns whether it is. *Written* means just that in all names
    /// here. `self.locks` knows it, because it also keeps the open handles.
    pub(super) fn mark_if_written(&self, ino: Ino) -> bool {
        let mut marks = self.attribute_marks.0.lock();
        // This check and that of `unmark_unless_written` both run under the lock of the marks. So a close
        // cannot come between the check and the mark, and leave a mark that nobody removes.
        if !self.locks.is_written(ino) {
            return false;
        }

        marks.last_number += 1;
        let number = marks.last_number;
        marks.by_inode.insert(ino, number);
        true
    }

    /// Call this after a handle was closed.
    pub(super) fn unmark_unless_written(&self, ino: Ino) {
        let mut marks = self.attribute_marks.0.lock();
        if marks.by_inode.contains_key(&ino) && !self.locks.is_written(ino) {
            marks.by_inode.remove(&ino);
        }
    }

    /// Whether this node's writers allow the kernel to cache an answer with the attributes of `inode`. For an
    /// answer of the kind `Attributes`, this also sets the mark if the file has a writer.
    pub(super) fn do_writers_allow_caching(&self, inode: &Inode, kind: AnswerKind) -> bool {
        // The name of a file with a writer is never cached. This node would have to invalidate the name
        // before another node could have the file. The kernel delays that while an application changes the
        // directory, which writers often do. So the other node would wait too.
        if kind != AnswerKind::Attributes {
            return !self.locks.is_written(inode.ino);
        }
        if !self.mark_if_written(inode.ino) {
            return true;
        }

        // A mapping fills a file without a request. With cached attributes, tar would still see a file
        // without blocks, and take it for one hole.
        let may_fill_unnoticed = inode.allocated_bytes == 0 && inode.size > 0;
        // The kernel may still have pages that a change has made stale, and whose invalidation is due.
        // Without cached attributes, it asks for them before a read, and that answer waits until the stale
        // pages are dropped.
        let has_old_pages = self.invalidations().is_due(inode.ino);
        let current = self.backend.reader().inode(inode.ino);
        let is_current = current.is_ok_and(|current| current.as_ref() == Some(inode));
        is_current && !may_fill_unnoticed && !has_old_pages && self.notifier.get().is_some()
    }

    /// Call this after a change of the file's contents, and before the reply.
    pub(super) fn expire_attributes(&self, ino: Ino) {
        let Some(number) = self.attribute_marks.0.lock().by_inode.get(&ino).copied() else {
            return;
        };
        if let Some(notifier) = self.notifier.get() {
            // This fails only if the kernel has no such inode.
            notifier.forget(&KernelEntry::Attributes(ino));
        }

        let mut marks = self.attribute_marks.0.lock();
        // A newer answer may have set the mark again meanwhile. That mark stays.
        if marks.by_inode.get(&ino) == Some(&number) {
            marks.by_inode.remove(&ino);
        }
    }
}
