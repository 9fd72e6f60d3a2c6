//! Measures the garbage of a compressed chunk whose parts shrink differently, such as text beside photos.
//!
//! The index knows how many bytes of a chunk are unused, but not which. So it counts only the garbage (stored
//! bytes that no file uses) that is certain, and `df` may offer too little. `maintenance/measuring.rs` takes
//! such chunks from here, marks the ranges that the files' extents point to, and hands each chunk back.
//!
//! The measurement then computes what the used bytes would take in a new chunk. A chunk is compressed in
//! *frames* of 16 KiB. A fully used frame counts with its stored length, and needs no read. The used parts of
//! the other frames are read, joined and compressed again in memory. The rest of the chunk's *record*, its
//! form on the device, is garbage.
//!
//! Nothing is written, and the result only steers `df` and the cleaner, the task that frees garbage. The same
//! method measures a chunk's *shadow*, the counts that it would have without the *expiring* snapshots, which
//! Bramble removes by itself when space is needed.

use raftstore::compression::Encoder;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId};

use super::ChunkStore;
use super::format::body_blocks;
use super::frames::FRAME_BYTES;
use super::index::{Location, SEARCHED_CHUNKS_MAX};

/// Use is tracked in sectors of 512 bytes, so that one `u32` covers a frame.
const FRAME_SECTORS: usize = u32::BITS as usize;
const SECTOR_BYTES: usize = FRAME_BYTES / FRAME_SECTORS;

/// The uses of a chunk that a measurement counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MeasuredUses {
    /// The extents of all files and snapshots.
    All,
    /// Only the extents that outlast the expiring snapshots. This measures the chunk's shadow.
    Lasting,
}

/// A chunk that may have more garbage than the store has counted.
pub(crate) struct UnmeasuredChunk {
    pub(crate) id: ChunkId,
    at: Location,
    /// The chunk's shadow, if that is what the measurement is for.
    shadow: Option<Location>,
    /// For each frame, one bit for each sector that a file uses.
    used: [u32; CHUNK_BYTES_MAX as usize / FRAME_BYTES],
}

impl UnmeasuredChunk {
    fn without_uses(id: ChunkId, at: Location, shadow: Option<Location>) -> Self {
        Self {
            id,
            at,
            shadow,
            used: std::array::from_fn(|_| 0),
        }
    }

    /// Records that a file uses these bytes of the chunk.
    pub(crate) fn add_use(&mut self, offset: u32, len: u64) {
        let end = (u64::from(offset) + len).min(self.at.len().into()) as usize;
        for sector in offset as usize / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            self.used[sector / FRAME_SECTORS] |= 1 << (sector % FRAME_SECTORS);
        }
    }
}

impl ChunkStore {
    /// The most garbage that measurements can still find.
    #[must_use]
    pub fn unmeasured_bytes(&self) -> u64 {
        self.shared.index().unmeasured_bytes()
    }

    /// The same for the space that expiring snapshots hold.
    pub(crate) fn unmeasured_expiring_bytes(&self) -> u64 {
        self.shared.index().unmeasured_shadow_bytes()
    }

    /// Up to `chunks_max` chunks after `after` whose shadows need a measurement, in order.
    pub(crate) fn unmeasured_shadows(
        &self,
        after: Option<ChunkId>,
        chunks_max: usize,
    ) -> Vec<UnmeasuredChunk> {
        self.shadows_after(after)
            .filter(|(_, _, shadow)| shadow.counts.unmeasured_blocks() > 0)
            .take(chunks_max)
            .map(|(id, at, shadow)| UnmeasuredChunk::without_uses(id, at, Some(shadow.counts)))
            .collect()
    }

    /// Up to `chunks_max` chunks after `after` that need a measurement, in order.
    pub(crate) fn unmeasured_chunks(
        &self,
        mut after: Option<ChunkId>,
        chunks_max: usize,
    ) -> Vec<UnmeasuredChunk> {
        // Lock the index for one page at a time, because readers need it meanwhile.
        let pages = std::iter::from_fn(|| {
            let page: Vec<_> = self
                .shared
                .index()
                .located_after(after)
                .take(SEARCHED_CHUNKS_MAX)
                .collect();
            after = Some(page.last()?.0);
            Some(page)
        });
        let unmeasured = pages.flatten().filter(|(_, at)| at.unmeasured_blocks() > 0);
        let without_uses = |(id, at)| UnmeasuredChunk::without_uses(id, at, None);
        unmeasured.take(chunks_max).map(without_uses).collect()
    }

    /// Measures the chunk, and records its garbage in the index. The caller must have added all its uses.
    /// Blocks.
    pub(crate) fn measure(&self, chunk: &UnmeasuredChunk, encoder: &mut Encoder) {
        // The stored blocks without the header.
        let body = chunk.at.size().blocks() - 1;
        // A record that cannot be read counts as fully used. Reporting its damage is left to scrubbing.
        let used = self.stored_bytes_in_use(chunk, encoder).map_or(body, body_blocks);
        let garbage_blocks = body.saturating_sub(used);

        let mut index = self.shared.index();
        // No lock was held during the measurement, so the chunk may have changed. The index gets the counts
        // from the start, and ignores the result if more of the chunk is in use by now, or if the result does
        // not fit the chunk's present record.
        match chunk.shadow {
            Some(shadow) => index
                .change()
                .set_shadow_measured(chunk.id, shadow, garbage_blocks),
            None => index.change().set_measured(chunk.id, chunk.at, garbage_blocks),
        }
    }

    /// What the used bytes would take in a new chunk. `None` if the record is raw, or cannot be read.
    fn stored_bytes_in_use(&self, chunk: &UnmeasuredChunk, encoder: &mut Encoder) -> Option<u32> {
        let record = self.shared.open_record(chunk.id, chunk.at).ok()?;
        let frames = record.frames()?;

        let mut bytes = 0;
        // The used sectors of the frames that are used in part.
        let mut pieces = Vec::new();
        for (number, (&stored_len, used)) in frames.stored_lens.iter().zip(chunk.used).enumerate() {
            if used == u32::MAX {
                bytes += usize::from(stored_len);
            } else if used != 0 {
                let frame = record.read(frames.decoded_range(&(number..number + 1))).ok()?;
                let sectors = frame.chunks(SECTOR_BYTES).enumerate();
                for (_, sector) in sectors.filter(|(bit, _)| used & (1 << bit) != 0) {
                    pieces.extend_from_slice(sector);
                }
            }
        }

        for frame in pieces.chunks(FRAME_BYTES) {
            bytes += encoder.shrink(frame).unwrap_or(frame).len();
        }
        Some(bytes as u32)
    }
}
