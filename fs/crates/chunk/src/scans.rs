//! Recognises small reads that follow each other in a pack, such as those of a directory of small files. The kernel's
//! read-ahead on one device serves them faster than single reads on three.

use std::collections::VecDeque;

use parking_lot::Mutex;
use raftstore::meta::ChunkId;

/// The kernel's usual read-ahead. It does not help larger reads.
const SMALL_BYTES_MAX: u32 = 128 << 10;
const REMEMBERED_READS_MAX: usize = 8;

/// Where the last small reads ended.
#[derive(Default)]
pub(super) struct Scans(Mutex<VecDeque<(ChunkId, u32)>>);

impl Scans {
    /// Remembers a read. Returns whether it continues an earlier one.
    pub(super) fn note(&self, id: ChunkId, offset: u32, len: u32) -> bool {
        if len > SMALL_BYTES_MAX {
            return false;
        }
        let mut ends = self.0.lock();
        let continues = ends.iter().any(|&(last, end)| match offset {
            0 => last.session == id.session && last.seq.wrapping_add(1) == id.seq,
            _ => (last, end) == (id, offset),
        });
        ends.truncate(REMEMBERED_READS_MAX - 1);
        ends.push_front((id, offset.saturating_add(len)));
        continues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_continues_within_a_chunk_and_into_the_next() {
        let scans = Scans::default();
        let note = |seq, offset, len| scans.note(ChunkId { session: 1, seq }, offset, len);
        assert!(!note(1, 0, 100) && !note(7, 100, 100));
        assert!(note(1, 100, 100) && note(2, 0, 100));
        assert!(!note(2, 5000, 100) && !note(2, 100, SMALL_BYTES_MAX + 1));
    }
}
