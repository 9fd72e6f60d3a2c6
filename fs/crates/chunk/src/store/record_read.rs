//! Reads a part of a chunk from its record in a pack (a large file of chunks), and verifies it. All reads of
//! an open store end here.
//!
//! A record is a header block and a body. The header has a checksum for each 4 KiB block of the body. If the
//! chunk is compressed, it also has the lengths of the *frames*, pieces of 16 KiB that are compressed one by
//! one. A read opens the record by checking its header, fetches only the blocks that cover the wanted bytes,
//! verifies them, and decodes their frames.
//!
//! - The header must name the chunk and the size that the index expects, and its own position. So a misplaced
//!   or outdated record never passes for the chunk.
//! - Checksums cover the stored bytes, and are verified before any decoding.
//! - An I/O error, a wrong checksum and an undecodable frame all end in [`BadBlocks`]. The caller decides
//!   whether that marks the copy as damaged.
//!
//! A read holds no lock, and its [`Location`] may be out of date. That is safe, because a record never
//! changes once the index points to it, and an open pack stays readable after its removal. If the pack is
//! gone before the read opens it, the read fails, and the caller looks the chunk up again.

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

/// For a failure that does not tell how many blocks are bad.
const ONE_BAD_BLOCK: BadBlocks = BadBlocks(1);

/// Where the bytes of a record may come from.
#[derive(Clone, Copy)]
enum ReadSource {
    /// The page cache, or else the device.
    Device,
    /// Only the page cache, so the read never waits for the device. A miss fails just as damage does, so a
    /// failure of such a read proves no damage.
    PageCache,
}

impl ReadSource {
    fn read(self, file: &dyn DiskFile, buf: &mut [u8], offset: u64) -> Result<(), BadBlocks> {
        let is_filled = match self {
            Self::Device => file.read_exact_at(buf, offset).is_ok(),
            Self::PageCache => file.read_cached_at(buf, offset),
        };
        if is_filled { Ok(()) } else { Err(ONE_BAD_BLOCK) }
    }
}

/// A record whose header is intact.
pub(super) struct OpenRecord<'a> {
    store: &'a StoreInner,
    file: Arc<dyn DiskFile>,
    source: ReadSource,
    header: RecordHeader,
    /// Offset of the body in the pack.
    body_at: u64,
}

impl StoreInner {
    /// Reads and checks the header of the chunk's record. Blocks.
    pub(super) fn open_record(&self, id: ChunkId, location: Location) -> Result<OpenRecord<'_>, BadBlocks> {
        let file = self.files.get(location.pack).map_err(|_| ONE_BAD_BLOCK)?;
        self.read_header(id, location, file, ReadSource::Device)
    }

    /// Opens a record for reads that never wait for the device. `None` if its header is not in the page cache, or is damaged.
    pub(super) fn open_cached_record(&self, id: ChunkId, location: Location) -> Option<OpenRecord<'_>> {
        let file = self.files.get_open(location.pack)?;
        self.read_header(id, location, file, ReadSource::PageCache).ok()
    }

    fn read_header(
        &self,
        id: ChunkId,
        location: Location,
        file: Arc<dyn DiskFile>,
        source: ReadSource,
    ) -> Result<OpenRecord<'_>, BadBlocks> {
        let mut block = [0; BLOCK_BYTES];
        source.read(&*file, &mut block, at_block(location.block()))?;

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
            source,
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

    /// Whether the page cache has these bytes of the chunk.
    pub(super) fn is_cached(&self, wanted: Range<u32>) -> bool {
        self.file.is_cached(self.pack_range(wanted))
    }

    /// The verified and decoded bytes of this range, which must be within the chunk.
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
        // Whole blocks, but not the padding after the body, which the last checksum does not cover.
        let blocks = first * unit..wanted.end.next_multiple_of(unit).min(self.header.body_len);

        let mut bytes = self.store.buffers.take(blocks.len());
        let offset = self.body_at + u64::from(blocks.start);
        self.source.read(&*self.file, bytes.as_mut(), offset)?;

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
