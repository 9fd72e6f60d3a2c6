//! Reading a file. The result has three layers: zeros for holes, the bytes of the committed *extents*, each
//! of which maps a range of the file to an immutable *chunk*, and on top the *unflushed* bytes, which this
//! node has written and not committed yet.
//!
//! A read locks nothing, so writes, truncations and commits can happen during it. It reads the inode, then
//! the unflushed bytes, then the extents, and then the inode again. It starts over if the inode's
//! `data_version`, which counts the changes of its contents, has changed, or if a chunk has vanished before
//! it was fetched. Chunks never change, so the bytes of extents that passed this check belong together. A
//! file that keeps changing must not starve its readers, so after eight attempts a read only requires that
//! the file still covers the range, and may then mix bytes from before and after a write. A read that needs
//! no extents skips the second read of the inode, and so does one short cut in [`Vfs::try_read`].
//!
//! The bytes of an extent come from `read_ahead.rs` if it has fetched them early, and otherwise from
//! `pieces.rs`.

use bramble_backend::{BackendError, ReadSet};
use bytes::{Bytes, BytesMut};
use raftstore::meta::{Extent, Ino, Inode, Reader, snapshot_number};

use super::pieces::{Fetcher, clip};
use super::vfs::present;
use super::{FsError, Vfs};

/// The most attempts of a read whose file keeps changing. Then it fails with EIO.
const READ_TRIES: u32 = 64;
/// After this many tries, a read may combine bytes from before and after a change, but none beyond the end.
const STRICT_TRIES: u32 = 8;

/// What an attempt to read requires of a file that changes meanwhile.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    /// The file's data has not changed at all.
    SameVersion,
    /// The file still reaches to the end of the read.
    StillCovered,
}

impl Vfs {
    /// Waits until this node may read the file. Another node may first have to commit its changes, and return
    /// its *lease*, which is its permission to use the file without asking.
    pub async fn await_contents(&self, ino: Ino) -> Result<(), FsError> {
        Ok(self.refresh(ReadSet::whole(&[ino])).await?)
    }

    /// Returns up to `len` bytes from `offset`. Returns fewer only at the end of the file.
    pub async fn read(&self, ino: Ino, offset: u64, len: u32) -> Result<Bytes, FsError> {
        // A snapshot that an application reads is not removed for space. The open gives that protection only
        // for a limited time, and a file can stay open for longer, so each read renews it.
        self.keep_snapshot(snapshot_number(ino)).await;

        for attempt in 0..READ_TRIES {
            // Wait until this node's copy of the metadata is current. Each try does so: a chunk can be gone
            // because of a change that this node has not applied yet.
            self.refresh(ReadSet::whole(&[ino])).await?;

            let consistency = if attempt < STRICT_TRIES {
                Consistency::SameVersion
            } else {
                Consistency::StillCovered
            };
            match self.try_read(ino, offset, len, consistency).await {
                // The chunk's bytes were moved to another chunk, truncated or overwritten after the extents
                // were read.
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
        // Only a `write` on this node can race with this read and leave an old page in the cache, which
        // `mapped_pages.rs` handles. Another node needs the file's lease first, and this node drops the pages
        // before it returns that.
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
        consistency: Consistency,
    ) -> Result<Option<Bytes>, FsError> {
        let reader = self.backend.reader();
        let before = present(&reader, ino)?;
        let end = offset.saturating_add(u64::from(len)).min(before.size);
        if offset >= end {
            return Ok(Some(Bytes::new()));
        }

        // If more of the file follows, the application may be reading through it. Its lease then stays for a
        // moment when another node wants it.
        let _running = (end < before.size).then(|| self.long_reads.begin(ino, len));
        let length = usize::try_from(end - offset).unwrap_or(usize::MAX);

        // Take the unflushed bytes after the inode, or bytes that its size includes could be missing. Take
        // them before the extents, or bytes that are committed in between would be in neither.
        let unflushed = self.backend.unflushed(ino, offset, end);
        // Extents are needed only up to here: not at all if unflushed bytes cover the read, and not beyond
        // the offset of an uncommitted truncation.
        let committed_end = if unflushed.covers(offset, end) {
            offset
        } else {
            unflushed.committed_end(end)
        };

        let ahead = self.read_ahead.advance(&self.backend, &before, offset..end);
        // A short cut: read-ahead has one extent with all `len` bytes, and the file still has exactly that
        // extent. This one check proves the bytes current, without a search for extents or a second read of
        // the inode.
        if unflushed.is_empty()
            && committed_end == offset.saturating_add(u64::from(len))
            && let Some(extent) = ahead.extent_around(offset..end)
            && reader.has_extent(ino, extent)?
            && let Some(bytes) = ahead.bytes(extent, offset, len).await
        {
            return Ok(Some(bytes));
        }

        let fetcher = Fetcher::new(&*self.backend, self.limits.chunk_reads_max);
        let mut data = BytesMut::new();
        let mut from = offset;
        while from < committed_end {
            let extents = reader.extents(ino, from, committed_end, self.limits.extents_max)?;
            if !still_same(&reader, &before, end, consistency)? {
                return Ok(None);
            }

            // One chunk has all of it, as in a file that was written sequentially. So nothing needs to be
            // copied.
            if unflushed.is_empty()
                && let [extent] = extents.as_slice()
                && let Some(piece) = clip(extent, offset, offset, end)
                && piece.len as usize == length
            {
                return Ok(Some(match ahead.bytes(extent, offset, piece.len).await {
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
                    match ahead.bytes(&extent, offset + piece.at as u64, piece.len).await {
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

/// Whether extents that were read after the inode `before` match it. If the file was truncated meanwhile, the
/// result would have zeros that the file never had.
fn still_same(reader: &Reader, before: &Inode, end: u64, consistency: Consistency) -> Result<bool, FsError> {
    let now = present(reader, before.ino)?;
    Ok(now.data_version == before.data_version
        || (consistency == Consistency::StillCovered && now.size >= end))
}
