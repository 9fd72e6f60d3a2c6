//! Helpers for scans of a key-value engine.
//!
//! An ordinary scan borrows its source, so it cannot be stored beside it or moved to another thread on its
//! own. `PagedScan` owns its source instead, and is the default of `Read::scan_owned`. It holds no borrow
//! between calls: it copies a page of pairs with a short scan, and begins the next one after the last key.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::{KeyRange, KvError, Pair, Read};

/// Maximum number of pairs in a page.
const PAGE_PAIRS_MAX: usize = 128;

/// A scan in pages. Each page is a separate scan that continues where the last one ended. All pages show the
/// same state only if `read` is a snapshot.
pub(super) struct PagedScan<R: ?Sized> {
    read: Arc<R>,
    /// The rest of the range, or `None` at the end.
    rest: Option<KeyRange>,
    reverse: bool,
    /// The rest of the current page. It is in reverse order, so that `pop` returns the next pair.
    page: Vec<Pair>,
    /// Number of pairs that the next page asks for. It grows with each page.
    page_pairs: usize,
}

impl<R: Read + ?Sized> PagedScan<R> {
    pub(super) fn new(read: Arc<R>, range: KeyRange, reverse: bool) -> Self {
        // Most scans end after a few pairs, so the first page is small.
        Self {
            read,
            rest: Some(range),
            reverse,
            page: Vec::new(),
            page_pairs: 8,
        }
    }

    /// Reads the first page of `range`. The caller has taken `rest`, which stays `None` if this is the last
    /// page.
    fn fetch(&mut self, range: KeyRange) -> Result<(), KvError> {
        let page: Result<Vec<Pair>, KvError> = self
            .read
            .scan(range.clone(), self.reverse)
            .take(self.page_pairs)
            .collect();
        self.page = page?;

        // Only a full page can have more pairs after it.
        if self.page.len() == self.page_pairs {
            self.rest = self
                .page
                .last()
                .map(|(last, _)| rest_after(range, last, self.reverse));
        }

        self.page.reverse();
        self.page_pairs = (self.page_pairs * 4).min(PAGE_PAIRS_MAX);
        Ok(())
    }
}

impl<R: Read + ?Sized> Iterator for PagedScan<R> {
    type Item = Result<Pair, KvError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.page.is_empty() {
            let range = self.rest.take()?;
            if let Err(error) = self.fetch(range) {
                return Some(Err(error));
            }
        }
        self.page.pop().map(Ok)
    }
}

/// Returns the rest of `range` for a scan that has returned `key`.
pub(crate) fn rest_after(range: KeyRange, key: &Bytes, reverse: bool) -> KeyRange {
    let passed = Bound::Excluded(key.to_vec());
    if reverse {
        (range.0, passed)
    } else {
        (passed, range.1)
    }
}

/// Whether no key can be in `range`. This is also true for a range that ends before it starts.
#[must_use]
pub fn is_empty_range(range: &KeyRange) -> bool {
    match range {
        (Bound::Included(start), Bound::Included(end)) => start > end,
        (Bound::Included(start) | Bound::Excluded(start), Bound::Excluded(end))
        | (Bound::Excluded(start), Bound::Included(end)) => start >= end,
        _ => false,
    }
}
