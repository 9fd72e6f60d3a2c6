//! Keeps a shared mapping from undoing a `write` to the same page, on the same node.
//!
//! **Problem.** `write` bypasses the kernel's page cache: the kernel first drops the pages that will change,
//! and then sends the bytes. If an application accesses such a page through a mapping in between, the kernel
//! reads the page again, with the old bytes. The mapping would keep showing them. If the application also
//! changes the page, the kernel later writes back the whole page, and the old bytes would replace those of
//! the `write`.
//!
//! **Method.** `write.rs` makes the kernel drop the range again after the bytes are applied. A changed page
//! is written back before it is dropped, so this table keeps the old bytes that the kernel may have read:
//! those of page reads since the previous `write` began, and those of page reads during this one. The `write`
//! counts as in progress until it returns, which is normally after that second drop. During this time, a
//! write-back stores only the bytes that differ from these old ones, because only those can be changes that
//! were made through the mapping.
//!
//! **Limits.** If the mapping stores the very value that a byte had before, that store is not seen, and the
//! byte of the `write` stays. The two were concurrent, so that order is valid. Two cases are not protected.
//! One `write` keeps the bytes of at most [`OLD_MAX`] reads, and ignores further ones. And a `write` returns
//! before its drop if too many writes wait for one already.

use std::collections::HashMap;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raftstore::meta::Ino;

/// Page reads whose bytes one `write` remembers. The kernel reads a page again only after it has dropped it.
const OLD_MAX: usize = 256;

/// Bytes that a `write` replaces, and that the kernel may still have in a page.
#[derive(Debug)]
struct OldBytes {
    range: Range<u64>,
    /// If this is shorter than `range`, zeros follow: the file was shorter.
    bytes: Bytes,
}

#[derive(Debug)]
struct ActiveWrite {
    id: u64,
    ino: Ino,
    range: Range<u64>,
    old: Vec<OldBytes>,
}

#[derive(Debug, Default)]
struct MappedPagesState {
    /// For each file, the first to the last byte that the kernel has read since the file's last `write`
    /// began.
    read: HashMap<Ino, Range<u64>>,
    writes: Vec<ActiveWrite>,
    next_id: u64,
}

impl MappedPagesState {
    fn writes_to(&mut self, ino: Ino) -> impl Iterator<Item = &mut ActiveWrite> {
        self.writes.iter_mut().filter(move |write| write.ino == ino)
    }
}

/// Page reads and `write`s of files that are open for writing on this node.
#[derive(Debug, Default)]
pub(super) struct MappedPages(Mutex<MappedPagesState>);

impl MappedPages {
    /// The kernel reads pages of a file that is open for writing. Must be called before their bytes are read.
    pub(super) fn begin_read(&self, ino: Ino, range: Range<u64>) {
        let mut state = self.lock();
        let known = state.read.entry(ino).or_insert_with(|| range.clone());
        *known = known.start.min(range.start)..known.end.max(range.end);
    }

    /// A handle of the file was closed. Forgets the file's page reads unless it is still open for writing.
    pub(super) fn forget_unless(&self, ino: Ino, is_written: impl FnOnce() -> bool) {
        let mut state = self.lock();
        if state.read.contains_key(&ino) && !is_written() {
            state.read.remove(&ino);
        }
    }

    /// The kernel is about to receive these bytes of `range`. Each `write` in progress keeps them as old
    /// bytes. A read that has failed gives the kernel nothing, and needs no such call.
    pub(super) fn end_read(&self, ino: Ino, range: &Range<u64>, bytes: &Bytes) {
        for write in self.lock().writes_to(ino) {
            write.keep_old(range, bytes);
        }
    }

    /// A `write` of this range begins.
    pub(super) fn begin_write(&self, ino: Ino, range: Range<u64>) -> ActiveWriteGuard<'_> {
        let mut state = self.lock();
        state.next_id += 1;
        let id = state.next_id;
        // The record of reads begins anew. The kernel drops the pages of the next `write` before it sends
        // that, so only later reads can matter to it.
        let stale_range = state.read.remove(&ino).and_then(|read| overlap(&read, &range));
        state.writes.push(ActiveWrite {
            id,
            ino,
            range,
            old: Vec::new(),
        });
        ActiveWriteGuard {
            pages: self,
            id,
            stale_range,
        }
    }

    /// The parts of a page that a mapping has changed. Bytes that still equal those from before a `write` in
    /// progress are not among them.
    pub(super) fn changed_parts(&self, ino: Ino, offset: u64, data: &[u8]) -> Vec<Range<usize>> {
        let mut state = self.lock();
        let old: Vec<&OldBytes> = state.writes_to(ino).flat_map(|write| &write.old).collect();
        if old.is_empty() {
            return std::iter::once(0..data.len()).collect();
        }

        let is_changed = |at: usize| {
            let position = offset + at as u64;
            !old.iter().any(|old| old.at(position) == Some(data[at]))
        };
        let mut parts: Vec<Range<usize>> = Vec::new();
        for at in (0..data.len()).filter(|at| is_changed(*at)) {
            match parts.last_mut() {
                Some(part) if part.end == at => part.end += 1,
                _ => parts.push(at..at + 1),
            }
        }
        parts
    }

    fn lock(&self) -> MutexGuard<'_, MappedPagesState> {
        self.0.lock()
    }
}

impl ActiveWrite {
    /// Remembers bytes of `range` that may be from before this write.
    fn keep_old(&mut self, range: &Range<u64>, bytes: &Bytes) {
        if let Some(common) = overlap(&self.range, range)
            && self.old.len() < OLD_MAX
        {
            let skipped = usize::try_from(common.start - range.start).unwrap_or(usize::MAX);
            self.old.push(OldBytes {
                bytes: bytes.slice(skipped.min(bytes.len())..),
                range: common,
            });
        }
    }
}

impl OldBytes {
    /// The old byte at this offset of the file. `None` outside of the range.
    fn at(&self, position: u64) -> Option<u8> {
        let from_start = usize::try_from(position.wrapping_sub(self.range.start)).unwrap_or(usize::MAX);
        let is_inside = self.range.contains(&position);
        is_inside.then(|| self.bytes.get(from_start).copied().unwrap_or(0))
    }
}

/// A `write` in progress. It ends when this is dropped.
#[must_use]
pub(super) struct ActiveWriteGuard<'a> {
    pages: &'a MappedPages,
    id: u64,
    /// The part of the range that the kernel may have read too early. The caller must pass its bytes from
    /// before the write to [`ActiveWriteGuard::keep_old`].
    pub(super) stale_range: Option<Range<u64>>,
}

impl ActiveWriteGuard<'_> {
    pub(super) fn keep_old(&self, range: &Range<u64>, bytes: &Bytes) {
        self.change(|write| write.keep_old(range, bytes));
    }

    fn change<T>(&self, change: impl FnOnce(&mut ActiveWrite) -> T) -> Option<T> {
        let mut state = self.pages.lock();
        let own = state.writes.iter_mut().find(|write| write.id == self.id);
        own.map(change)
    }
}

impl Drop for ActiveWriteGuard<'_> {
    fn drop(&mut self) {
        self.pages.lock().writes.retain(|write| write.id != self.id);
    }
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> Option<Range<u64>> {
    let common = one.start.max(other.start)..one.end.min(other.end);
    (!common.is_empty()).then_some(common)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = 7;

    #[test]
    fn a_page_that_was_read_too_early_gives_back_only_what_its_mapping_changed() {
        let pages = MappedPages::default();
        pages.begin_read(FILE, 0..8);
        let write = pages.begin_write(FILE, 2..6);
        assert_eq!(write.stale_range, Some(2..6));
        // The file had three bytes.
        write.keep_old(&(2..6), &Bytes::from_static(b"c"));
        assert_eq!(pages.changed_parts(FILE, 0, b"Xbc\0\0\0\0Y"), [0..2, 6..8]);
        assert_eq!(pages.changed_parts(FILE, 0, b"abcd\0\0\0\0"), [0..2, 3..4, 6..8]);
        drop(write);
        assert_eq!(pages.changed_parts(FILE, 0, b"abc"), vec![0..3]);
        assert!(pages.lock().read.is_empty() && pages.lock().writes.is_empty());
        // The kernel drops the page before the next write begins.
        assert_eq!(pages.begin_write(FILE, 0..8).stale_range, None);
    }

    #[test]
    fn a_page_that_is_read_during_a_write_counts_as_old() {
        let pages = MappedPages::default();
        let write = pages.begin_write(FILE, 2..6);
        assert!(write.stale_range.is_none());
        pages.begin_read(FILE, 8..16);
        pages.begin_read(FILE, 0..8);
        pages.end_read(FILE, &(0..8), &Bytes::from_static(b"abcdefgh"));
        assert_eq!(pages.changed_parts(FILE, 0, b"abcdefgH"), [0..2, 6..8]);
    }
}
