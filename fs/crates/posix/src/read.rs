//! Reading: joins the bytes of extents, and fills holes with zeros.

use bramble_backend::{BackendError, ReadSet};
use bytes::{Bytes, BytesMut};
use raftstore::meta::{Extent, Ino, Inode, Reader, snapshot_number};

use super::pieces::{Fetcher, clip};
use super::vfs::present;
use super::{FsError, Vfs};

/// How often a read is repeated because the file changed meanwhile.
const READ_TRIES: u32 = 64;
/// After this many tries, a read may combine bytes from before and after a change, but none beyond the end.
const STRICT_TRIES: u32 = 8;

impl Vfs {
    /// Waits until this node may read the file. Another node may have to return its lease first.
    pub async fn await_contents(&self, ino: Ino) -> Result<(), FsError> {
        Ok(self.refresh(ReadSet::whole(&[ino])).await?)
    }

    /// Returns up to `len` bytes from `offset`. Returns fewer only at the end of the file.
    pub async fn read(&self, ino: Ino, offset: u64, len: u32) -> Result<Bytes, FsError> {
        // A file can stay open for longer than its open protects the snapshot.
        self.keep_snapshot(snapshot_number(ino)).await;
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
        let _running = (end < before.size).then(|| self.long_reads.begin(ino, len));
        let length = usize::try_from(end - offset).unwrap_or(usize::MAX);
        // Read these after the inode, or bytes that its size includes could be missing. Read them before the
        // extents, or bytes that are committed in between would be in neither.
        let unflushed = self.backend.unflushed(ino, offset, end);
        let committed_end = if unflushed.covers(offset, end) {
            offset
        } else {
            unflushed.committed_end(end)
        };
        let early = self.read_ahead.advance(&self.backend, &before, offset..end);
        // One row proves all bytes of such a read, so it needs neither a search nor a second read of the inode.
        if unflushed.is_empty()
            && committed_end == offset.saturating_add(u64::from(len))
            && let Some(extent) = early.extent_around(offset..end)
            && reader.has_extent(ino, extent)?
            && let Some(bytes) = early.bytes(extent, offset, len).await
        {
            return Ok(Some(bytes));
        }
        let fetcher = Fetcher::new(&*self.backend, self.limits.chunk_reads_max);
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
                return Ok(Some(match early.bytes(extent, offset, piece.len).await {
                    Some(bytes) => bytes,
                    None => fetcher.fetch_piece(piece).await?,
                }));
            }
            let more = extents.len() >= self.limits.extents_max;
            let next = extents.last().map_or(end, Extent::end);
            data.resize(length, 0);
            let mut missing = Vec::with_capacity(extents.len());
            for extent in extents {
                if let Some(piece) = clip(&extent, offset, from, committed_end) {
                    match early.bytes(&extent, offset + piece.at as u64, piece.len).await {
                        Some(bytes) => data[piece.at..piece.at + bytes.len()].copy_from_slice(&bytes),
                        None => missing.push(extent),
                    }
                }
            }
            fetcher
                .fetch(&missing, offset, from, committed_end, &mut data)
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
}

/// Whether extents that were read after `before` match it. If the file was truncated meanwhile, the result
/// would have zeros that the file never had.
fn still_same(reader: &Reader, before: &Inode, end: u64, strict: bool) -> Result<bool, FsError> {
    let now = present(reader, before.ino)?;
    Ok(now.data_version == before.data_version || (!strict && now.size >= end))
}
