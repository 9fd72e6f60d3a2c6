//! Recognises small reads that follow each other in a pack (a large file that holds many chunks), such as the
//! reads of a directory of small files.
//!
//! The kernel's read-ahead on one device serves such reads faster than single reads on three devices. So
//! `balanced_read.rs` keeps them on this node, and `serve.rs` allows read-ahead for them. A wrong guess costs
//! only time.

use std::collections::VecDeque;

use parking_lot::Mutex;
use raftstore::meta::ChunkId;

/// The kernel's usual read-ahead. It does not help larger reads.
const SMALL_BYTES_MAX: u32 = 128 << 10;
const REMEMBERED_READS_MAX: usize = 8;

/// The chunk and the offset at which each of the last small reads ended, newest first.
#[derive(Default)]
pub(super) struct SequentialReads(Mutex<VecDeque<(ChunkId, u32)>>);

impl SequentialReads {
    /// Remembers a read. Returns whether it continues an earlier one.
    pub(super) fn note(&self, id: ChunkId, offset: u32, len: u32) -> bool {
        if len > SMALL_BYTES_MAX {
            return false;
        }

        let mut ends = self.0.lock();
        let continues = ends.iter().any(|&(last, end)| match offset {
            // A writer's session numbers its chunks in order, so its next chunk is probably next in the pack,
            // too.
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
    fn a_read_continues_within_a_chunk_and_into_the_next() {
        let reads = SequentialReads::default();
        let note = |seq, offset, len| reads.note(ChunkId { session: 1, seq }, offset, len);
        assert!(!note(1, 0, 100) && !note(7, 100, 100));
        assert!(note(1, 100, 100) && note(2, 0, 100));
        assert!(!note(2, 5000, 100) && !note(2, 100, SMALL_BYTES_MAX + 1));
    }
}
