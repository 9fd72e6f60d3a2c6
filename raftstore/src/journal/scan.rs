//! Finds frames in the *segments*, the files of the journal (the write-ahead log), for its recovery and for
//! the salvage of a damaged one. The files may contain any bytes.
//!
//! A *frame* is a group of records that was written at once, and begins at a multiple of 4 KiB. Files are
//! reused, so they also contain old frames. Each use has a number, its *generation*, which is in each frame's
//! header and in the seed of its checksums. So an old frame does not pass as one of the present generation.
//!
//! `frame_at` reads one frame and verifies all of it. `find_header` and `find_later` try each block, and
//! verify only headers. Recovery uses them to search the blocks after a bad frame. The journal writes a frame
//! only after it has synced the previous one. So the header of a later frame proves that the bad one is
//! damaged, and not merely torn by a crash.

use std::io;

use super::format::{
    BLOCK_BYTES, ChecksumSeed, FRAME_HEADER_BYTES, FRAMES_OFFSET, FrameHeader, FrameKind, round_up_to_blocks,
};
use super::segment::Segment;
use crate::disk::DiskFile;

/// The search for frames reads pieces of this size.
const WINDOW_BYTES: u64 = 1 << 20;

/// An intact frame.
pub(super) struct JournalFrame {
    pub(super) header: FrameHeader,
    /// Header, body and padding.
    bytes: Vec<u8>,
}

impl JournalFrame {
    pub(super) fn body(&self) -> &[u8] {
        let end = FRAME_HEADER_BYTES + self.header.body_bytes as usize;
        self.bytes.get(FRAME_HEADER_BYTES..end).unwrap_or_default()
    }

    /// The whole frame as it is on the device.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Reads the frame at `offset`. Returns `None` if there is no intact frame of this generation.
pub(super) fn frame_at(segment: &Segment, offset: u64) -> io::Result<Option<JournalFrame>> {
    if offset + BLOCK_BYTES > segment.capacity_bytes {
        return Ok(None);
    }

    let mut bytes = vec![0; BLOCK_BYTES as usize];
    segment.file.read_exact_at(&mut bytes, offset)?;
    let Some(header) = FrameHeader::decode(&bytes, |_| segment.seed) else {
        return Ok(None);
    };

    // The last block of a segment is reserved for its seal, the frame that ends it.
    let total = header.total_bytes();
    let end = if header.kind == FrameKind::Seal {
        segment.capacity_bytes
    } else {
        segment.frames_end()
    };
    if header.generation != segment.generation || offset + total > end {
        return Ok(None);
    }

    bytes.resize(usize::try_from(total).map_err(io::Error::other)?, 0);
    if total > BLOCK_BYTES {
        segment
            .file
            .read_exact_at(&mut bytes[BLOCK_BYTES as usize..], offset + BLOCK_BYTES)?;
    }
    let frame = JournalFrame { header, bytes };
    Ok((segment.seed.crc(&[frame.body()]) == header.body_crc).then_some(frame))
}

/// Finds the first valid frame header at or after byte `from` that `wanted` accepts, and returns it with its
/// offset. `len` is the file's length. `seed_of` returns the checksum seed for a generation.
pub(super) fn find_header(
    file: &dyn DiskFile,
    len: u64,
    from: u64,
    seed_of: impl Fn(u64) -> ChecksumSeed,
    wanted: impl Fn(&FrameHeader) -> bool,
) -> io::Result<Option<(u64, FrameHeader)>> {
    let end = len - len % BLOCK_BYTES;
    let mut offset = round_up_to_blocks(from.max(FRAMES_OFFSET));
    let mut window = Vec::new();

    while offset < end {
        window.resize(
            usize::try_from((end - offset).min(WINDOW_BYTES)).map_err(io::Error::other)?,
            0,
        );
        file.read_exact_at(&mut window, offset)?;
        for block in window.chunks(BLOCK_BYTES as usize) {
            if let Some(header) = FrameHeader::decode(block, &seed_of)
                && wanted(&header)
            {
                return Ok(Some((offset, header)));
            }
            offset += BLOCK_BYTES;
        }
    }
    Ok(None)
}

/// Finds the first frame header of this generation at or after `from` whose number is at least
/// `sequence_min`.
pub(super) fn find_later(
    segment: &Segment,
    from: u64,
    sequence_min: u64,
) -> io::Result<Option<(u64, FrameHeader)>> {
    find_header(
        &*segment.file,
        segment.capacity_bytes,
        from,
        |_| segment.seed,
        |header| header.generation == segment.generation && header.sequence >= sequence_min,
    )
}
