//! The segment files of the journal (the write-ahead log): creating, reusing and removing them, and reading
//! an entry from one.
//!
//! A segment is a file of a fixed size, which the journal overwrites in place, so that a sync never has to
//! save a new length or new blocks. Its *slot* is the number in its name. Each use of the file is a
//! *generation*. The preparer thread and recovery take a file through these steps:
//!
//! 1. `create` fills it with zeros under the name `unfinished`, syncs it, and renames it. So a file with a
//!    segment's name is always complete.
//! 2. `begin` writes and syncs a header with a new generation. The old *frames*, the groups of records that
//!    were synced together, stay in the file, but are invalid from then on, because their checksums depend on
//!    the generation. Each reuse repeats only this step.
//! 3. `discard` deletes a surplus file, and `set_aside` retires one with a bad sector.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::format::{
    BLOCK_BYTES, ChecksumSeed, FORMAT_VERSION, FRAMES_OFFSET, Record, SegmentHeader, decode_record,
    record_bytes,
};
use super::log::EntryInfo;
use super::meter::Meter;
use super::{JournalError, StoreIdentity};
use crate::compression;
use crate::disk::{Disk, DiskFile, Open, is_unreadable};

/// A new file is filled with zeros in pieces of this size, so that a concurrent append waits for one piece at
/// most.
const ZEROS_BYTES: usize = 1 << 20;
/// Size of each write within a piece. The kernel may cache a file in folios (groups of pages) as large as the
/// writes that have filled it. For each later append, the kernel walks through all blocks of its folio, so
/// large ones slow it down.
const FOLIO_BYTES_MAX: usize = 64 << 10;

/// One generation of a segment file: from the writing of its header until the file is reused. Readers keep an
/// `Arc` of it, and the journal does not reuse the file before they drop it.
pub(super) struct Segment {
    pub(super) slot: u32,
    pub(super) generation: u64,
    pub(super) capacity_bytes: u64,
    pub(super) seed: ChecksumSeed,
    pub(super) file: Arc<dyn DiskFile>,
}

impl Segment {
    /// The file's name in the journal's directory.
    pub(super) fn name(&self) -> String {
        segment_name(self.slot)
    }

    /// End of the space for frames. The last block is reserved for the seal, the frame that ends a segment
    /// and names the next one.
    pub(super) fn frames_end(&self) -> u64 {
        self.capacity_bytes - BLOCK_BYTES
    }

    /// Size of the largest frame that fits.
    pub(super) fn frame_bytes_max(&self) -> u64 {
        self.frames_end() - FRAMES_OFFSET
    }

    pub(super) fn damaged(&self, offset: u64, detail: impl Into<String>) -> JournalError {
        JournalError::Damaged {
            segment: self.name(),
            offset,
            detail: detail.into(),
        }
    }

    /// Converts an error of the device at `offset`.
    pub(super) fn failed(&self, offset: u64, error: &io::Error) -> JournalError {
        JournalError::in_segment(self.name(), offset, error)
    }

    /// Reads the record of entry `index` at `offset`, and passes it to `decode` together with its
    /// decompressed *payload*, the file data that the entry carries. A record that fails its checksums, or
    /// has another index or other sizes than `info`, is damage.
    pub(super) fn read_entry<T>(
        &self,
        index: u64,
        info: &EntryInfo,
        offset: u32,
        decode: impl FnOnce(Record<'_>, bytes::Bytes) -> Result<T, JournalError>,
    ) -> Result<T, JournalError> {
        let offset = u64::from(offset);
        let mut bytes = vec![0; record_bytes(info.body_bytes as usize, info.stored_payload_bytes as usize)];
        self.file
            .read_exact_at(&mut bytes, offset)
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => self.damaged(offset, "the file is shorter than it was"),
                _ => self.failed(offset, &error),
            })?;

        let bytes = bytes::Bytes::from(bytes);
        let record = decode_record(&bytes, self.seed)
            .filter(|record| {
                record.header.index == index
                    && EntryInfo::of_record(info.term, info.location, &record.header) == *info
            })
            .ok_or_else(|| self.damaged(offset, format!("the record of entry {index} is not intact")))?;

        let Some(decoded_bytes) = record.header.decoded_bytes else {
            return decode(record, bytes.slice_ref(record.payload));
        };
        let mut payload = vec![0; decoded_bytes as usize];
        compression::expand(record.payload, &mut payload)
            .map_err(|error| self.damaged(offset, format!("the payload of entry {index}: {error}")))?;
        decode(record, payload.into())
    }
}

pub(super) fn segment_name(slot: u32) -> String {
    format!("segment-{slot:08}")
}

/// File name of a segment that the device cannot read or write. The file stays, so that no other file uses
/// its blocks.
fn unreadable_name(slot: u32) -> String {
    format!("unreadable-{slot:08}")
}

/// Returns the slot in a segment's file name. `None` unless `name` is exactly what [`segment_name`] returns.
pub(super) fn slot_of(name: &str) -> Option<u32> {
    let digits = name.strip_prefix("segment-")?;
    (digits.len() >= 8)
        .then(|| digits.parse().ok())
        .flatten()
        .filter(|slot| segment_name(*slot) == name)
}

/// Name of a file that is not filled with zeros yet.
pub(super) const UNFINISHED_NAME: &str = "unfinished";

/// Creates, reuses and deletes the segment files in a directory.
pub(super) struct SegmentFiles {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) identity: StoreIdentity,
    pub(super) meter: Arc<Meter>,
    /// Bytes written so far to the segment that is being created. The device's free space already lacks them,
    /// but the journal does not count that segment yet.
    pub(super) unfinished_bytes: AtomicU64,
}

impl SegmentFiles {
    /// Creates a segment file full of zeros. The zeros and the file's final name are durable when this
    /// returns. Calls `pause` between pieces.
    pub(super) fn create(
        &self,
        slot: u32,
        capacity_bytes: u64,
        pause: &dyn Fn(),
    ) -> io::Result<Arc<dyn DiskFile>> {
        let unfinished = self.dir.join(UNFINISHED_NAME);
        let result = self.fill(&unfinished, capacity_bytes, pause).and_then(|file| {
            self.disk
                .rename(&unfinished, &self.dir.join(segment_name(slot)))?;
            self.meter.sync(|| self.disk.sync_dir(&self.dir))?;
            Ok(file)
        });

        // A file with a bad sector stays under another name, so that no other file gets its blocks.
        match &result {
            Err(error) if is_unreadable(error) => {
                let _ = self
                    .disk
                    .rename(&unfinished, &self.dir.join(unreadable_name(slot)));
            }
            // Free the space. The next attempt starts from the beginning in any case.
            Err(_) => drop(self.disk.remove(&unfinished)),
            Ok(_) => {}
        }
        result
    }

    /// Writes `capacity_bytes` zeros to `path`, and syncs them.
    fn fill(&self, path: &Path, capacity_bytes: u64, pause: &dyn Fn()) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.open(path, Open::Any)?;
        file.set_len(0)?;

        let zeros = vec![0; FOLIO_BYTES_MAX];
        let mut offset = 0;
        while offset < capacity_bytes {
            let take = usize::try_from(capacity_bytes - offset)
                .unwrap_or(ZEROS_BYTES)
                .min(ZEROS_BYTES);
            for start in (0..take).step_by(FOLIO_BYTES_MAX) {
                self.meter.write(
                    &*file,
                    &zeros[..FOLIO_BYTES_MAX.min(take - start)],
                    offset + start as u64,
                )?;
            }

            self.unfinished_bytes
                .store(offset + take as u64, Ordering::Relaxed);

            // Send the piece to the device now, so that the final sync does not block other writes for long.
            // A sync after each piece would make the filesystem commit its own journal each time.
            file.write_back(offset, take as u64)?;
            offset += take as u64;
            pause();
        }

        self.meter.sync(|| file.sync_data())?;
        Ok(file)
    }

    /// Starts a new generation of a file: writes and syncs its header. The caller passes a new file, or one
    /// whose frames nobody needs any more. So a crash that tears the header loses nothing, and recovery
    /// deletes that file.
    pub(super) fn begin(
        &self,
        file: Arc<dyn DiskFile>,
        slot: u32,
        capacity_bytes: u64,
        generation: u64,
    ) -> io::Result<Arc<Segment>> {
        let identity = self.identity.clone();
        let header = SegmentHeader {
            version: FORMAT_VERSION,
            generation,
            capacity_bytes,
            slot,
            identity,
        };
        self.meter.write(&*file, &header.encode(), 0)?;
        self.meter.sync(|| file.sync_data())?;

        let seed = ChecksumSeed::new(&self.identity, slot, generation);
        Ok(Arc::new(Segment {
            slot,
            generation,
            capacity_bytes,
            seed,
            file,
        }))
    }

    /// Renames a segment that the device cannot read or write, so that the journal does not use it again.
    pub(super) fn set_aside(&self, slot: u32) -> io::Result<()> {
        let from = self.dir.join(segment_name(slot));
        self.disk.rename(&from, &self.dir.join(unreadable_name(slot)))?;
        self.meter.sync(|| self.disk.sync_dir(&self.dir))
    }

    /// Deletes a segment file.
    pub(super) fn discard(&self, slot: u32) -> io::Result<()> {
        self.disk.remove(&self.dir.join(segment_name(slot)))?;
        self.meter.sync(|| self.disk.sync_dir(&self.dir))
    }
}
