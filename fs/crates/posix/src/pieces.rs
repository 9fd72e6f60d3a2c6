//! Fetches the bytes of a file's extents from their chunks, for reads and for read-ahead.
//!
//! A *chunk* is a block of immutable file data on the devices, and an *extent* says which bytes of a chunk
//! are at which offset of a file. A *piece* is the part of an extent that a read needs. An overwritten file
//! has many small ones, often from the same chunk. So the fetcher sorts them by chunk, joins neighbours into
//! one read, runs several reads at a time, and copies each piece to its position in the result. The bytes of
//! a recent small write are still in the journal, as the *payload* of a Raft log entry. A payload has a chunk
//! id too, and is read in the same way.
//!
//! The extents of a file do not overlap, so the reads may end in any order. The backend verifies the bytes
//! that it returns, and a chunk's id is never used for other bytes. So outdated extents give either their own
//! bytes or an error, and the caller must check that they are still current. The fetcher leaves the holes in
//! the result as they are, so the caller must pass zeros.

use bramble_backend::{Backend, BackendError};
use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use raftstore::meta::{ChunkId, Extent, Source};

use super::FsError;

/// Read-ahead divides a chunk into reads of this size. So none of them keeps a device or a link busy for
/// long.
const AHEAD_BYTES_MAX: u32 = 256 << 10;
const AHEAD_READS_MAX: usize = 4;
/// Unneeded bytes between two pieces of a chunk that one read may include.
const GAP_BYTES_MAX: u32 = 16 << 10;

/// Bytes of a chunk that a read needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Piece {
    /// Offset in the result.
    pub(super) at: usize,
    chunk: ChunkId,
    /// Offset in the chunk.
    offset: u32,
    pub(super) len: u32,
}

impl Piece {
    fn end(&self) -> u32 {
        self.offset.saturating_add(self.len)
    }

    /// Whether one read for this piece and the `next` one is cheaper than two.
    fn is_read_with(&self, next: &Self) -> bool {
        // The journal reads and verifies a whole payload for any part of it, so gaps in one cost nothing.
        self.chunk == next.chunk
            && (self.chunk.payload_index().is_some()
                || next.offset.saturating_sub(self.end()) <= GAP_BYTES_MAX)
    }
}

pub(super) struct Fetcher<'a> {
    backend: &'a dyn Backend,
    reads_max: usize,
    is_ahead: bool,
}

impl<'a> Fetcher<'a> {
    /// For an application that waits.
    pub(super) fn new(backend: &'a dyn Backend, reads_max: usize) -> Self {
        Self {
            backend,
            reads_max,
            is_ahead: false,
        }
    }

    /// For read-ahead, for which no application waits yet.
    pub(super) fn ahead(backend: &'a dyn Backend) -> Self {
        Self {
            backend,
            reads_max: AHEAD_READS_MAX,
            is_ahead: true,
        }
    }

    /// Copies the bytes of `extents` in `from..end` to `data`. The first byte of `data` is at `start` in the
    /// file.
    pub(super) async fn fetch(
        &self,
        extents: &[Extent],
        start: u64,
        from: u64,
        end: u64,
        data: &mut [u8],
    ) -> Result<(), FsError> {
        let mut pieces: Vec<Piece> = extents
            .iter()
            .filter_map(|extent| clip(extent, start, from, end))
            .collect();
        pieces.sort_unstable_by_key(|piece| (piece.chunk, piece.offset));

        // A loop collects them: the compiler cannot prove that a stream over a closure is `Send`.
        let mut reads = Vec::new();
        for group in pieces.chunk_by(Piece::is_read_with) {
            for part in self.reads_for(group) {
                reads.push(async move { Ok::<_, FsError>((group, part, self.fetch_piece(part).await?)) });
            }
        }

        let mut fetched = stream::iter(reads).buffer_unordered(self.reads_max);
        while let Some((group, part, bytes)) = fetched.try_next().await? {
            // Copy from this read what each piece has in common with it.
            for piece in group {
                let first = piece.offset.max(part.offset);
                let last = piece.end().min(part.end());
                if first < last {
                    let source = &bytes[(first - part.offset) as usize..(last - part.offset) as usize];
                    let at = piece.at + (first - piece.offset) as usize;
                    data[at..at + source.len()].copy_from_slice(source);
                }
            }
        }
        Ok(())
    }

    /// The reads that cover one or more sorted pieces of a chunk.
    fn reads_for(&self, pieces: &[Piece]) -> impl Iterator<Item = Piece> + use<> {
        let first = pieces[0];
        let end = pieces.iter().map(Piece::end).fold(0, u32::max);
        let is_divided = self.is_ahead && first.chunk.payload_index().is_none();
        let step = if is_divided { AHEAD_BYTES_MAX } else { u32::MAX };
        (first.offset..end)
            .step_by(step as usize)
            .map(move |offset| Piece {
                offset,
                len: step.min(end - offset),
                ..first
            })
    }

    /// Reads one piece. A short answer counts as a lost chunk.
    pub(super) async fn fetch_piece(&self, piece: Piece) -> Result<Bytes, FsError> {
        let bytes = if self.is_ahead {
            self.backend
                .read_chunk_ahead(piece.chunk, piece.offset, piece.len)
                .await?
        } else {
            self.backend
                .read_chunk(piece.chunk, piece.offset, piece.len)
                .await?
        };
        if bytes.len() != piece.len as usize {
            return Err(BackendError::ChunkLost(piece.chunk).into());
        }
        Ok(bytes)
    }
}

/// Returns the part of an extent in `from..end` of the file, for a result whose first byte is at `start`.
/// `None` if there is no such part, or if the extent has only zeros.
pub(super) fn clip(extent: &Extent, start: u64, from: u64, end: u64) -> Option<Piece> {
    let first = extent.offset.max(from);
    let last = extent.end().min(end);
    if first >= last {
        return None;
    }

    let Source::Chunk { id, offset } = extent.source else {
        return None;
    };
    Some(Piece {
        at: usize::try_from(first - start).ok()?,
        chunk: id,
        offset: offset.checked_add(u32::try_from(first - extent.offset).ok()?)?,
        len: u32::try_from(last - first).ok()?,
    })
}
