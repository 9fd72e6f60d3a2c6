//! Compresses a chunk so that a reader can still fetch and decode only a small part of it.
//!
//! The chunk is cut into *frames* of 16 KiB, and each is compressed by itself. A frame that does not shrink
//! stays raw. The stored frames follow each other without gaps in the *body* of the chunk's record on the
//! device. The record's header has a [`FrameTable`] with their stored lengths, from which a reader computes
//! where a frame begins. A compressed frame is always shorter than its decoded bytes, so the length also
//! tells which frames are raw.
//!
//! The table also records how unevenly the frames have shrunk: the sum of the bytes by which frames exceed
//! the size that they would have at the chunk's mean ratio. Any set of frames takes at most its share of the
//! body plus that sum, because at worst it has all the frames that exceed their share. For a part that cuts
//! through frames, the bound is only approximate. The store needs this bound for the part that files still
//! use, because it knows only how large that part is, not where it lies. `docs/FORMAT.md` has the layout.
//!
//! Frames have no checksums of their own. Before a reader decodes any, it has verified the record's
//! checksums, which cover the table and the stored bytes. The table has then also passed
//! [`FrameTable::fits`], so the ranges that are computed from it lie within the body.

use std::ops::Range;

use raftstore::compression::{Encoder, PROBE_BYTES, Undecodable, expand, looks_random};

use super::format::{BLOCK_BYTES, body_blocks};

/// Decoded size of each frame but the last: a page of InnoDB, the engine of MySQL and MariaDB.
pub(super) const FRAME_BYTES: usize = 16 << 10;
/// A chunk that saves less than 1/16 of its blocks stays raw. A read then returns the bytes as they come from
/// the device, without decoding them into a second buffer.
const SAVED_PARTS_MAX: u32 = 16;

/// How the body of a record holds a compressed chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrameTable {
    /// Decoded length of the chunk.
    pub len: u32,
    /// See [`RecordSize::uneven_blocks`](super::format::RecordSize::uneven_blocks).
    pub uneven_blocks: u8,
    /// The stored length of each frame. A frame whose stored length equals its decoded length is raw.
    pub stored_lens: Vec<u16>,
}

/// The body and the table of a chunk; `None` if it is better stored raw.
pub(super) fn compress(encoder: &mut Encoder, data: &[u8]) -> Option<(Vec<u8>, FrameTable)> {
    let raw_blocks = body_blocks(data.len() as u32);
    // A body takes whole blocks, so a single block cannot shrink.
    if raw_blocks == 1 || looks_random(data) {
        return None;
    }

    let mut body = Vec::with_capacity(data.len());
    let mut stored_lens = Vec::new();
    for frame in data.chunks(FRAME_BYTES) {
        let stored = encoder.shrink(frame).unwrap_or(frame);
        stored_lens.push(stored.len() as u16);
        body.extend_from_slice(stored);
    }
    if raw_blocks - body_blocks(body.len() as u32) < raw_blocks.div_ceil(SAVED_PARTS_MAX) {
        return None;
    }

    // The unevenness is the sum of the bytes by which pieces exceed the size that they would have at the
    // chunk's mean ratio.
    let above_mean = |stored: usize, decoded: usize| {
        stored.saturating_sub((decoded as u64 * body.len() as u64 / data.len() as u64) as usize)
    };
    let frame_excess = |(frame, stored): (&[u8], &u16)| {
        // A frame can hold several small files, such as a photo beside a text, and the photo may outlive the
        // text. So the frame's incompressible pieces count as one part, and its other bytes as another.
        let stored = usize::from(*stored);
        let random = frame
            .chunks(PROBE_BYTES)
            .filter(|piece| looks_random(piece))
            .count()
            * PROBE_BYTES;
        // Random pieces do not shrink, so their stored and decoded sizes are the same. They are only judged
        // by samples, so cap them at what the frame really takes.
        let random = random.min(stored);
        above_mean(random, random) + above_mean(stored - random, frame.len() - random)
    };
    let uneven_bytes: usize = data.chunks(FRAME_BYTES).zip(&stored_lens).map(frame_excess).sum();

    let table = FrameTable {
        len: data.len() as u32,
        uneven_blocks: (uneven_bytes / BLOCK_BYTES) as u8,
        stored_lens,
    };
    Some((body, table))
}

impl FrameTable {
    /// Checks a table from the device: its frames must fill a body of this length, and none may be empty or
    /// longer than its decoded bytes.
    pub(super) fn fits(&self, body_bytes: u32) -> bool {
        let is_possible = |(number, stored): (usize, &u16)| {
            (1..=self.decoded_range(&(number..number + 1)).len()).contains(&usize::from(*stored))
        };
        self.stored_lens.iter().enumerate().all(is_possible)
            && self.stored_range(&(0..self.stored_lens.len())).end == body_bytes
    }

    /// The numbers of the frames with these bytes of the chunk.
    pub(super) fn numbers_of(wanted: &Range<u32>) -> Range<usize> {
        wanted.start as usize / FRAME_BYTES..(wanted.end as usize).div_ceil(FRAME_BYTES)
    }

    /// The bytes of the body that hold these frames.
    pub(super) fn stored_range(&self, numbers: &Range<usize>) -> Range<u32> {
        let start_of = |number| self.stored_lens[..number].iter().copied().map(u32::from).sum();
        start_of(numbers.start)..start_of(numbers.end)
    }

    /// The bytes of the chunk in these frames.
    pub(super) fn decoded_range(&self, numbers: &Range<usize>) -> Range<u32> {
        let start_of = |number| ((number * FRAME_BYTES) as u32).min(self.len);
        start_of(numbers.start)..start_of(numbers.end)
    }

    /// Decodes the frames with these numbers. `stored` has the bytes of their [`FrameTable::stored_range`],
    /// and `data` gets those of their [`FrameTable::decoded_range`].
    pub(super) fn decode(
        &self,
        numbers: Range<usize>,
        mut stored: &[u8],
        data: &mut [u8],
    ) -> Result<(), Undecodable> {
        for (stored_len, frame) in self.stored_lens[numbers].iter().zip(data.chunks_mut(FRAME_BYTES)) {
            let bytes = stored.split_off(..usize::from(*stored_len)).ok_or(Undecodable)?;
            if bytes.len() == frame.len() {
                frame.copy_from_slice(bytes);
            } else {
                expand(bytes, frame)?;
            }
        }
        Ok(())
    }
}
