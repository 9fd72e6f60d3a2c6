//! Reads that depend on the kernel's page cache.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use raftstore::disk::DiskFile;
use raftstore::meta::ChunkId;

use super::files::at_block;
use super::{ChunkStore, ReadError};

impl ChunkStore {
    /// As [`ChunkStore::read`], but only if the bytes are in the page cache, and good.
    pub(crate) fn read_cached(&self, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        let (file, [_header, body]) = self.pack_ranges(id, offset, len)?;
        file.is_cached(body).then(|| self.read(id, offset, len).ok())?
    }

    /// As [`ChunkStore::read`], without the kernel's read-ahead. That would waste the device's time on bytes that
    /// other nodes read.
    pub(crate) fn read_exactly(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, ReadError> {
        if let Some((file, [header, body])) = self.pack_ranges(id, offset, len) {
            if header.end == body.start {
                file.prefetch(header.start..body.end);
            } else {
                file.prefetch(header);
                file.prefetch(body);
            }
        }
        self.read(id, offset, len)
    }

    /// The chunk's pack, and where it has the record's header and these bytes.
    fn pack_ranges(
        &self,
        id: ChunkId,
        offset: u32,
        len: u32,
    ) -> Option<(Arc<dyn DiskFile>, [Range<u64>; 2])> {
        let location = self.shared.index().get(id)?;
        let end = offset.checked_add(len).filter(|end| *end <= location.len())?;
        let header = at_block(location.block)..at_block(location.block + 1);
        let body = header.end + u64::from(offset)..header.end + u64::from(end);
        Some((self.shared.files.get(location.pack).ok()?, [header, body]))
    }
}
