//! Reads what is still intact in a damaged journal (the write-ahead log), for the offline recovery of files
//! from a *store*, the directory in which a node keeps everything. A running node never uses this.
//!
//! Normal recovery refuses a journal with a gap. This module instead tries every block of every *segment* (a
//! file of the journal), and keeps each Raft entry of a *frame* (a group of records that was written at once)
//! whose checksums are right. It skips a file without a valid header of this store, and it writes nothing.
//! Files are reused, but the frames of an earlier use do not pass: the checksums depend on the *generation*,
//! the number of the present use, which is in the file's header.
//!
//! It ignores the records with which Raft removes entries (truncations and purges), and does not know what
//! was committed. If an index occurs twice, the entry that was written later counts, because Raft has
//! replaced the earlier one with it. The frames' numbers show which one that is, because they rise across all
//! segments.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::StoreIdentity;
use super::batch::records;
use super::cache::put_payload;
use super::format::{
    BLOCK_BYTES, ChecksumSeed, FRAME_HEADER_BYTES, FRAMES_OFFSET, RecordKind, SEGMENT_HEADER_BYTES,
    SegmentHeader,
};
use super::log::{EntryInfo, RecordLocation};
use super::scan::{self, JournalFrame};
use super::segment::{Segment, segment_name, slot_of};
use crate::disk::{Disk, Open};
use crate::raft::Entry;

/// The intact entries of a journal that cannot be opened. They are good enough for copying files out, but not
/// for running a node, because they may include entries that Raft has removed.
#[derive(Default)]
pub struct Salvage {
    entries: BTreeMap<u64, SalvagedEntry>,
}

struct SalvagedEntry {
    /// Number of the frame. Of two entries with the same index, the one in the later frame counts.
    sequence: u64,
    info: EntryInfo,
    offset: u32,
    segment: Arc<Segment>,
}

impl Salvage {
    /// Reads all segments in `dir`. Blocks, and changes nothing.
    pub fn open(disk: &dyn Disk, dir: &Path, identity: &StoreIdentity) -> io::Result<Self> {
        let mut salvage = Self::default();
        for slot in disk.list(dir)?.iter().filter_map(|name| slot_of(name)) {
            if let Err(error) = salvage.read_segment(disk, dir, identity, slot) {
                tracing::warn!(segment = segment_name(slot), %error, "a journal file cannot be read");
            }
        }
        Ok(salvage)
    }

    /// Adds the entries of one segment. `slot` is the number in its file name, which stays when the file is
    /// reused.
    fn read_segment(
        &mut self,
        disk: &dyn Disk,
        dir: &Path,
        identity: &StoreIdentity,
        slot: u32,
    ) -> io::Result<()> {
        let file = disk.open(&dir.join(segment_name(slot)), Open::Read)?;
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        file.read_exact_at(&mut bytes, 0)?;
        let header = SegmentHeader::decode(&bytes);
        let Some(header) = header.filter(|header| header.identity == *identity && header.slot == slot) else {
            return Ok(());
        };

        let segment = Arc::new(Segment {
            slot,
            generation: header.generation,
            capacity_bytes: header.capacity_bytes.min(file.len()?),
            seed: ChecksumSeed::new(identity, slot, header.generation),
            file,
        });

        let mut offset = FRAMES_OFFSET;
        while offset + BLOCK_BYTES <= segment.capacity_bytes {
            // If there is no intact frame here, or the device cannot read it, one may still start at the next
            // block.
            offset += match scan::frame_at(&segment, offset) {
                Ok(Some(frame)) => {
                    self.add_entries(&segment, offset, &frame);
                    frame.header.total_bytes()
                }
                Ok(None) | Err(_) => BLOCK_BYTES,
            };
        }
        Ok(())
    }

    /// Adds the entries of an intact frame, except those that a later frame has replaced.
    fn add_entries(&mut self, segment: &Arc<Segment>, frame_offset: u64, frame: &JournalFrame) {
        let sequence = frame.header.sequence;
        for (at, record) in records(frame.header, frame.body(), segment.seed).flatten() {
            let offset = u32::try_from(frame_offset + (FRAME_HEADER_BYTES + at) as u64);
            let (RecordKind::Entry, Ok(offset)) = (record.header.kind, offset) else {
                continue;
            };
            let Ok(entry) = postcard::from_bytes::<Entry>(record.body) else {
                continue;
            };

            let index = record.header.index;
            if self
                .entries
                .get(&index)
                .is_some_and(|known| known.sequence > sequence)
            {
                continue;
            }

            let location = RecordLocation::At {
                generation: segment.generation,
                offset,
            };
            let info = EntryInfo::of_record(entry.log_id.leader_id.term, location, &record.header);
            let segment = Arc::clone(segment);
            let kept = SalvagedEntry {
                sequence,
                info,
                offset,
                segment,
            };
            self.entries.insert(index, kept);
        }
    }

    /// Index of the last intact entry.
    #[must_use]
    pub fn last_index(&self) -> Option<u64> {
        self.entries.keys().next_back().copied()
    }

    /// Whether the entry at `index` was found.
    #[must_use]
    pub fn contains(&self, index: u64) -> bool {
        self.entries.contains_key(&index)
    }

    /// An entry with its *payload*, the file data of small writes, if it can be read. Blocks.
    #[must_use]
    pub fn entry(&self, index: u64) -> Option<Entry> {
        let kept = self.entries.get(&index)?;
        let decoded = kept
            .segment
            .read_entry(index, &kept.info, kept.offset, |record, payload| {
                let entry = postcard::from_bytes::<Entry>(record.body);
                Ok(entry.ok().map(|mut entry| {
                    put_payload(&mut entry, payload);
                    entry
                }))
            });
        decoded.ok().flatten()
    }

    /// The payload of an entry, if it can be read. Blocks.
    #[must_use]
    pub fn payload(&self, index: u64) -> Option<Bytes> {
        let kept = self.entries.get(&index)?;
        kept.segment
            .read_entry(index, &kept.info, kept.offset, |_, payload| Ok(payload))
            .ok()
    }
}
