//! Reading: joins the bytes of extents, and fills holes with zeros.

use bramble_backend::{BackendError, ReadSet};
use bytes::{Bytes, BytesMut};
use futures::stream::{self, StreamExt, TryStreamExt};
use raftstore::meta::{ChunkId, Extent, Ino, Inode, Reader, Source};

use super::vfs::present;
use super::{FsError, Vfs};

/// How often a read is repeated because the file changed meanwhile.
const READ_TRIES: u32 = 64;
/// After this many tries, a read may combine bytes from before and after a change, but none beyond the end.
const STRICT_TRIES: u32 = 8;
/// Unneeded bytes between two pieces of a chunk that one read may include.
const GAP_BYTES_MAX: u32 = 16 << 10;

/// Bytes of a chunk that a read needs.
#[derive(Debug, Clone, Copy)]
struct Piece {
    /// Offset in the result.
    at: usize,
    chunk: ChunkId,
    /// Offset in the chunk.
    offset: u32,
    len: u32,
}

impl Piece {
    fn end(&self) -> u32 {
        self.offset.saturating_add(self.len)
    }

    /// Whether one read for this piece and the `next` one is cheaper than two.
    fn is_read_with(&self, next: &Self) -> bool {
        // The journal reads and verifies a whole payload for any part of it.
        self.chunk == next.chunk
            && (self.chunk.payload_index().is_some()
                || next.offset.saturating_sub(self.end()) <= GAP_BYTES_MAX)
    }
}

impl Vfs {
    /// Waits until this node may read the file. Another node may have to return its lease first.
    pub async fn await_contents(&self, ino: Ino) -> Result<(), FsError> {
        Ok(self.refresh(ReadSet::whole(&[ino])).await?)
    }

    /// Returns up to `len` bytes from `offset`. Returns fewer only at the end of the file.
    pub async fn read(&self, ino: Ino, offset: u64, len: u32) -> Result<Bytes, FsError> {
        for attempt in 0..READ_TRIES {
            // Repeated for each try: a chunk can be gone because of a change that this node has not applied
            // yet.
            self.refresh(ReadSet::whole(&[ino])).await?;
            match self.try_read(ino, offset, len, attempt < STRICT_TRIES).await {
                // The chunk was merged, truncated or overwritten after the extents were read.
                Err(FsError::Backend(BackendError::ChunkGone(_))) => {}
                Err(error) => return Err(error),
                Ok(Some(data)) => return Ok(data),
                Ok(None) => {}
            }
        }
        Err(FsError::Unstable)
    }

    /// As [`Vfs::read`], for the kernel's page cache.
    pub async fn read_pages(&self, ino: Ino, offset: u64, len: u32) -> Result<Bytes, FsError> {
        self.invalidations().mark_cached(ino);
        // Only a `write` on this node can make the page stale: see `mapped_pages`.
        if !self.locks.is_written(ino) {
            return self.read(ino, offset, len).await;
        }
        let range = offset..offset.saturating_add(u64::from(len));
        self.mapped_pages.begin_read(ino, range.clone());
        let data = self.read(ino, offset, len).await?;
        self.mapped_pages.end_read(ino, &range, &data);
        Ok(data)
    }

    /// Returns `None` if the file changed while its extents were read.
    async fn try_read(
        &self,
        ino: Ino,
        offset: u64,
        len: u32,
        strict: bool,
    ) -> Result<Option<Bytes>, FsError> {
        let reader = self.backend.reader();
        let before = present(&reader, ino)?;
        let end = offset.saturating_add(u64::from(len)).min(before.size);
        if offset >= end {
            return Ok(Some(Bytes::new()));
        }
        let length = usize::try_from(end - offset).unwrap_or(usize::MAX);
        // Read these after the inode, or bytes that its size includes could be missing. Read them before the
        // extents, or bytes that are committed in between would be in neither.
        let unflushed = self.backend.unflushed(ino, offset, end);
        let committed_end = if unflushed.covers(offset, end) {
            offset
        } else {
            unflushed.committed_end(end)
        };
        let mut data = BytesMut::new();
        let mut from = offset;
        while from < committed_end {
            let extents = reader.extents(ino, from, committed_end, self.limits.extents_max)?;
            if !still_same(&reader, &before, end, strict)? {
                return Ok(None);
            }
            if unflushed.is_empty()
                && let [extent] = extents.as_slice()
                && let Some(piece) = clip(extent, offset, offset, end)
                && piece.len as usize == length
            {
                // One chunk has all of it, as in a file that was written sequentially. So nothing needs to be
                // copied.
                return Ok(Some(self.fetch_piece(piece).await?));
            }
            let more = extents.len() >= self.limits.extents_max;
            let next = extents.last().map_or(end, Extent::end);
            data.resize(length, 0);
            self.fetch(&extents, offset, from, committed_end, &mut data)
                .await?;
            if !more || next <= from {
                break;
            }
            from = next;
        }
        data.resize(length, 0);
        unflushed.put_over(offset, &mut data);
        Ok(Some(data.freeze()))
    }

    /// Copies the bytes of `extents` in `from..end` to `data`. The first byte of `data` is at `start` in the
    /// file.
    async fn fetch(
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
        let mut groups = Vec::new();
        for group in pieces.chunk_by(Piece::is_read_with) {
            groups.push(self.fetch_group(group));
        }
        let mut fetched = stream::iter(groups).buffered(self.limits.chunk_reads_max);
        while let Some(group) = fetched.try_next().await? {
            for (at, bytes) in group {
                if let Some(target) = data.get_mut(at..at + bytes.len()) {
                    target.copy_from_slice(&bytes);
                }
            }
        }
        Ok(())
    }

    /// Fetches sorted pieces of one chunk with one read. Returns their bytes, each with its offset in the result.
    async fn fetch_group(&self, pieces: &[Piece]) -> Result<Vec<(usize, Bytes)>, FsError> {
        let (Some(first), Some(end)) = (pieces.first(), pieces.iter().map(Piece::end).max()) else {
            return Ok(Vec::new());
        };
        let len = end - first.offset;
        let bytes = self.fetch_piece(Piece { len, ..*first }).await?;
        let within = |offset: u32| (offset - first.offset) as usize;
        let cut = |piece: &Piece| (piece.at, bytes.slice(within(piece.offset)..within(piece.end())));
        Ok(pieces.iter().map(cut).collect())
    }

    async fn fetch_piece(&self, piece: Piece) -> Result<Bytes, FsError> {
        let bytes = self
            .backend
            .read_chunk(piece.chunk, piece.offset, piece.len)
            .await?;
        if bytes.len() != piece.len as usize {
            return Err(BackendError::ChunkLost(piece.chunk).into());
        }
        Ok(bytes)
    }
}

/// Returns the part of an extent in `from..end`. `None` if there is none, or if it has only zeros.
fn clip(extent: &Extent, start: u64, from: u64, end: u64) -> Option<Piece> {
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

/// Whether extents that were read after `before` match it. If the file was truncated meanwhile, the result
/// would have zeros that the file never had.
fn still_same(reader: &Reader, before: &Inode, end: u64, strict: bool) -> Result<bool, FsError> {
    let now = present(reader, before.ino)?;
    Ok(now.data_version == before.data_version || (!strict && now.size >= end))
}
