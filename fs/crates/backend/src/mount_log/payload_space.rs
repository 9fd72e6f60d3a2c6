//! Allocates space for the data of large writes in the mount log's file.
//!
//! The mount log keeps each uncommitted write in a sparse file in memory, so that the next daemon can repeat
//! it after a crash. Large data, the *payload*, lies in an area of its own, and is freed when its write
//! commits. This module only computes offsets in that area. `MemoryFile` copies the bytes.
//!
//! Each page that was ever written takes memory until the caller punches it out of the file. So the allocator
//! takes whole pages, always from the first gap that fits, and merges neighbouring gaps. The payloads stay
//! near the start, and use the same memory again. Only the unused end of the area is returned to the system,
//! and only when it is large.
//!
//! After a restart, the payloads of the earlier daemon's log must stay until the new log replaces that one.
//! They are *reserved* as one block at the start.
//!
//! The allocator's own state need not survive a crash, because the log's records have each payload's offset
//! and length. It trusts its caller to free each payload once, with the length that it has taken. A punch
//! never harms a payload, because it covers only pages after the last one in use.

use std::collections::BTreeMap;
use std::ops::Range;

const PAGE_BYTES: usize = 4096;
/// Memory after the last payload that is kept for the next ones.
const SPARE_BYTES: usize = 2 << 20;

/// Which parts of the area are in use. All offsets count from its start.
pub(super) struct PayloadSpace {
    size: usize,
    /// Offset and length of unused parts below `end`. No two of them are neighbours.
    free: BTreeMap<usize, usize>,
    /// Everything from this offset on is unused.
    end: usize,
    /// The end of the pages that may have been written, and so take memory.
    touched: usize,
    /// Everything below this belongs to an earlier log.
    reserved: usize,
}

impl PayloadSpace {
    pub(super) fn new(size: usize) -> Self {
        Self {
            size,
            free: BTreeMap::new(),
            end: 0,
            touched: 0,
            reserved: 0,
        }
    }

    /// Leaves everything below `end` to an earlier log. Must be called before the first `take`.
    pub(super) fn reserve(&mut self, end: u64) {
        let end = usize::try_from(end).unwrap_or(usize::MAX).min(self.size);
        self.reserved = end.next_multiple_of(PAGE_BYTES);
        self.end = self.reserved;
        self.touched = self.reserved;
    }

    /// The earlier log is not needed any more, so its block can be used again. Returns a range to punch out,
    /// as `give_back` does.
    pub(super) fn release_reserved(&mut self) -> Option<Range<usize>> {
        let len = std::mem::take(&mut self.reserved);
        if len == 0 {
            return None;
        }
        self.give_back(0, len)
    }

    /// Returns the offset of `len` unused bytes, or `None` if there is no space.
    pub(super) fn take(&mut self, len: usize) -> Option<usize> {
        let len = len.next_multiple_of(PAGE_BYTES);
        let fitting = self.free.iter().find(|(_, free)| **free >= len);
        if let Some((offset, free)) = fitting.map(|(offset, free)| (*offset, *free)) {
            self.free.remove(&offset);
            if free > len {
                self.free.insert(offset + len, free - len);
            }
            return Some(offset);
        }

        // No gap fits, so the used part grows.
        let offset = self.end;
        let end = offset.checked_add(len).filter(|end| *end <= self.size)?;
        self.end = end;
        self.touched = self.touched.max(end);
        Some(offset)
    }

    /// Frees a payload. If much memory after the last payload is unused now, returns that range, which the
    /// caller should punch out of the file.
    pub(super) fn give_back(&mut self, mut offset: usize, len: usize) -> Option<Range<usize>> {
        let mut len = len.next_multiple_of(PAGE_BYTES);

        // Merge with the gaps before and after it.
        if let Some((before, free)) = self
            .free
            .range(..offset)
            .next_back()
            .map(|(at, free)| (*at, *free))
            && before + free == offset
        {
            self.free.remove(&before);
            offset = before;
            len += free;
        }
        if let Some(after) = self.free.remove(&(offset + len)) {
            len += after;
        }

        if offset + len < self.end {
            self.free.insert(offset, len);
            return None;
        }

        // It was the last payload, so the used part shrinks.
        self.end = offset;
        let keep = self.end + SPARE_BYTES;
        // Return memory only when twice `SPARE_BYTES` are unused, so that it happens seldom: freeing memory
        // costs more than writing to it.
        (self.touched > keep + SPARE_BYTES).then(|| {
            let unused = keep..self.touched;
            self.touched = keep;
            unused
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = PAGE_BYTES;

    #[test]
    fn freed_space_is_used_again() {
        let mut space = PayloadSpace::new(10 * PAGE);
        let taken: Vec<_> = (0..5).map(|_| space.take(2 * PAGE - 1).unwrap()).collect();
        assert_eq!(taken, [0, 2 * PAGE, 4 * PAGE, 6 * PAGE, 8 * PAGE]);
        assert_eq!(space.take(1), None);
        for offset in [2 * PAGE, 6 * PAGE, 4 * PAGE] {
            assert_eq!(space.give_back(offset, 2 * PAGE), None);
        }
        assert_eq!(space.take(5 * PAGE), Some(2 * PAGE));
        assert_eq!(space.take(PAGE), Some(7 * PAGE));
        assert_eq!(space.take(1), None);
    }

    #[test]
    fn memory_is_returned_when_much_of_it_is_unused() {
        let mut space = PayloadSpace::new(16 << 20);
        let (first, second) = (space.take(1 << 20).unwrap(), space.take(8 << 20).unwrap());
        let unused = space.give_back(second, 8 << 20).unwrap();
        assert_eq!(unused, first + (3 << 20)..9 << 20);
        assert_eq!(space.give_back(first, 1 << 20), None);
        assert_eq!(space.take(10), Some(0));
    }

    #[test]
    fn an_earlier_log_keeps_its_payloads_until_it_is_replaced() {
        let mut space = PayloadSpace::new(10 * PAGE);
        space.reserve(3 * PAGE as u64 - 5);
        assert_eq!(space.take(PAGE), Some(3 * PAGE));
        space.release_reserved();
        assert_eq!(space.take(3 * PAGE), Some(0));
    }
}
