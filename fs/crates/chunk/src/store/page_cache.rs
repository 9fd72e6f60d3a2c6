//! Two special reads that control how the kernel's page cache is used.
//!
//! A *cached* read answers only from the page cache. Waking another thread and waiting for its answer costs
//! several times as much as copying a page, so the thread that has received a request tries this read itself.
//! That thread must not wait for a device that hangs. So the read uses only packs (files of chunks) that are
//! open already, and `record_read.rs` reads them with `DiskFile::read_cached_at`, which fails instead of
//! waiting. It verifies the bytes as any read does, by the checksums in the header of the chunk's *record* in
//! the pack, but treats each failure as a miss. The ordinary read that follows reports real damage.
//!
//! An *exact* read avoids the kernel's read-ahead. When a reader spreads its reads over the nodes that have a
//! copy, read-ahead on each would fetch bytes that another node delivers. So this read first asks the kernel
//! to load exactly the blocks that it needs, and then makes an ordinary read, which finds them in the cache.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use raftstore::disk::DiskFile;
use raftstore::meta::ChunkId;

use super::files::at_block;
use super::index::Location;
use super::record_read::OpenRecord;
use super::{ChunkStore, ReadError};

/// A part of a chunk, and its position in a pack.
struct PackedPart {
    id: ChunkId,
    /// The wanted bytes of the chunk.
    wanted: Range<u32>,
    location: Location,
    file: Arc<dyn DiskFile>,
    /// The bytes of the pack with the record's header, whose checksums each read needs.
    header: Range<u64>,
    /// The bytes of the pack with the wanted part. `None` for a part of a compressed chunk, because only the
    /// record's header tells where that is.
    body: Option<Range<u64>>,
}

impl ChunkStore {
    /// As [`ChunkStore::read`], but only if the bytes are in the page cache, and good. Does not wait for the
    /// device. A `len` of 0 means no bytes here, while for `read` it means all up to the end.
    pub(crate) fn read_cached(&self, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        let (record, wanted) = self.cached_record(id, offset, len)?;
        record.read(wanted).ok()
    }

    /// Whether a read of these bytes would not need the device. Does not wait for it.
    pub(crate) fn is_cached(&self, id: ChunkId, offset: u32, len: u32) -> bool {
        self.cached_record(id, offset, len)
            .is_some_and(|(record, wanted)| record.is_cached(wanted))
    }

    fn cached_record(&self, id: ChunkId, offset: u32, len: u32) -> Option<(OpenRecord<'_>, Range<u32>)> {
        let location = self.shared.index().get(id)?;
        let end = offset.checked_add(len).filter(|end| *end <= location.len())?;
        let record = self.shared.open_cached_record(id, location)?;
        Some((record, offset..end))
    }

    /// As [`ChunkStore::read`], without the kernel's read-ahead. That would waste the device's time on bytes
    /// that other nodes read. With a `len` of 0, the read goes to the end of the chunk, but the body is not
    /// loaded ahead, so read-ahead can happen.
    pub(crate) fn read_exactly(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, ReadError> {
        if let Some(part) = self.packed_part(id, offset, len) {
            match part.body.clone() {
                // The wanted part follows the header, so one request loads both.
                Some(body) if body.start == part.header.end => {
                    part.file.prefetch(part.header.start..body.end)
                }
                body => {
                    part.file.prefetch(part.header.clone());
                    if let Some(body) = body.or_else(|| self.frames_of(&part)) {
                        part.file.prefetch(body);
                    }
                }
            }
        }
        // The requests above are only hints. This read looks the chunk up again and verifies it, so it does
        // no harm if they have failed, or if the chunk has moved meanwhile.
        self.read(id, offset, len)
    }

    /// Finds a part of a chunk without reading its record. `None` if there is no such part.
    fn packed_part(&self, id: ChunkId, offset: u32, len: u32) -> Option<PackedPart> {
        let location = self.shared.index().get(id)?;
        let size = location.size();
        let end = offset.checked_add(len).filter(|end| *end <= size.len)?;
        let header = at_block(location.block())..at_block(location.block() + 1);
        // Compression has saved no blocks, so the chunk is stored raw.
        let body = if size.saved_blocks == 0 {
            Some(header.end + u64::from(offset)..header.end + u64::from(end))
        } else {
            (len == size.len).then(|| header.end..at_block(location.block() + size.blocks()))
        };
        Some(PackedPart {
            id,
            wanted: offset..end,
            location,
            file: self.shared.files.get(location.pack).ok()?,
            header,
            body,
        })
    }

    /// The bytes of the pack with the compressed frames that hold the part. Reads the record's header.
    fn frames_of(&self, part: &PackedPart) -> Option<Range<u64>> {
        let record = self.shared.open_record(part.id, part.location).ok()?;
        Some(record.pack_range(part.wanted.clone()))
    }
}
