//! Reads that depend on the kernel's page cache.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use raftstore::disk::DiskFile;
use raftstore::meta::ChunkId;

use super::files::at_block;
use super::{ChunkStore, ReadError};

/// Where a pack has a record's header, and the wanted part of its body.
struct PackRanges {
    file: Arc<dyn DiskFile>,
    header: Range<u64>,
    body: Range<u64>,
}

impl ChunkStore {
    /// As [`ChunkStore::read`], but only if the bytes are in the page cache, and good.
    pub(crate) fn read_cached(&self, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        let PackRanges { file, body, .. } = self.pack_ranges(id, offset, len)?;
        file.is_cached(body).then(|| self.read(id, offset, len).ok())?
    }

    /// As [`ChunkStore::read`], without the kernel's read-ahead. That would waste the device's time on bytes that
    /// other nodes read.
    pub(crate) fn read_exactly(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, ReadError> {
        if let Some(PackRanges { file, header, body }) = self.pack_ranges(id, offset, len) {
            if header.end == body.start {
                file.prefetch(header.start..body.end);
            } else {
                file.prefetch(header);
                file.prefetch(body);
            }
        }
        self.read(id, offset, len)
    }

    fn pack_ranges(&self, id: ChunkId, offset: u32, len: u32) -> Option<PackRanges> {
        let location = self.shared.index().get(id)?;
        let end = offset.checked_add(len).filter(|end| *end <= location.len())?;
        let header = at_block(location.block)..at_block(location.block + 1);
        let body = header.end + u64::from(offset)..header.end + u64::from(end);
        let file = self.shared.files.get(location.pack).ok()?;
        Some(PackRanges { file, header, body })
    }
}
