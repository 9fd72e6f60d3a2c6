//! Reads a part of a chunk from its record, and verifies it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use raftstore::disk::DiskFile;
use raftstore::meta::ChunkId;

use super::StoreInner;
use super::files::at_block;
use super::format::{BLOCK_BYTES, RecordHeader, RecordPosition, decode_chunk_header};
use super::frames::FrameTable;
use super::index::Location;

/// The number of damaged blocks that a read has met.
pub(super) struct BadBlocks(pub(super) u64);

const ONE_BAD_BLOCK: BadBlocks = BadBlocks(1);

/// A record whose header is intact.
pub(super) struct OpenRecord<'a> {
    store: &'a StoreInner,
    file: Arc<dyn DiskFile>,
    header: RecordHeader,
    /// Offset of the body in the pack.
    body_at: u64,
}

impl StoreInner {
    pub(super) fn open_record(&self, id: ChunkId, location: Location) -> Result<OpenRecord<'_>, BadBlocks> {
        let file = self.files.get(location.pack).map_err(|_| ONE_BAD_BLOCK)?;
        let mut block = vec![0; BLOCK_BYTES];
        file.read_exact_at(&mut block, at_block(location.block()))
            .map_err(|_| ONE_BAD_BLOCK)?;
        let position = RecordPosition {
            identity: self.identity,
            pack: location.pack,
            block: location.block(),
        };
        let header = decode_chunk_header(&block, &position)
            .filter(|header| (header.id, header.size()) == (id, location.size()))
            .ok_or(ONE_BAD_BLOCK)?;
        Ok(OpenRecord {
            store: self,
            file,
            header,
            body_at: at_block(location.block() + 1),
        })
    }
}

impl OpenRecord<'_> {
    /// `None` for a raw record.
    pub(super) fn frames(&self) -> Option<&FrameTable> {
        self.header.frames.as_ref()
    }

    /// Where the pack stores these bytes of the chunk.
    pub(super) fn pack_range(&self, wanted: Range<u32>) -> Range<u64> {
        let stored = match &self.header.frames {
            Some(frames) => frames.stored_range(&FrameTable::numbers_of(&wanted)),
            None => wanted,
        };
        self.body_at + u64::from(stored.start)..self.body_at + u64::from(stored.end)
    }

    /// `wanted` must be within the chunk.
    pub(super) fn read(&self, wanted: Range<u32>) -> Result<Bytes, BadBlocks> {
        let Some(frames) = &self.header.frames else {
            return self.read_body(wanted);
        };
        let numbers = FrameTable::numbers_of(&wanted);
        let stored = self.read_body(frames.stored_range(&numbers))?;
        let decoded = frames.decoded_range(&numbers);
        let mut data = self.store.buffers.take(decoded.len());
        frames
            .decode(numbers, &stored, data.as_mut())
            .map_err(|_| ONE_BAD_BLOCK)?;
        Ok(part_from(decoded.start, data.freeze(), wanted))
    }

    /// Reads and verifies the blocks with these bytes of the body.
    fn read_body(&self, wanted: Range<u32>) -> Result<Bytes, BadBlocks> {
        let unit = BLOCK_BYTES as u32;
        let first = wanted.start / unit;
        let blocks = first * unit..wanted.end.next_multiple_of(unit).min(self.header.len);
        let mut bytes = self.store.buffers.take(blocks.len());
        self.file
            .read_exact_at(bytes.as_mut(), self.body_at + u64::from(blocks.start))
            .map_err(|_| ONE_BAD_BLOCK)?;
        match self.header.bad_blocks(first as usize, bytes.as_ref()) {
            0 => Ok(part_from(blocks.start, bytes.freeze(), wanted)),
            bad => Err(BadBlocks(bad)),
        }
    }
}

/// The part `wanted` of bytes that begin at the offset `start`.
fn part_from(start: u32, bytes: Bytes, wanted: Range<u32>) -> Bytes {
    bytes.slice((wanted.start - start) as usize..(wanted.end - start) as usize)
}
