//! Encodes and decodes the three layers of the journal, Bramble's write-ahead log. The writer thread calls
//! the encoders; recovery and reads call the decoders. docs/FORMAT.md has a table of the offsets in each
//! header.
//!
//! ```text
//! segment (a file):   header | zeros up to 4 KiB | frame | frame | ... | old data or zeros
//! frame (one sync):   header | body: record, record, ... | zeros up to a multiple of 4 KiB
//! record (a change):  header | body | payload | zeros up to a multiple of 8
//! ```
//!
//! A record's *body* is a serialised Raft entry, vote or other change of the log. Its *payload* is the file
//! data of small writes that an entry carries. The payload has a checksum of its own, and may be compressed.
//!
//! Segment files are overwritten in place without being cleared, so frames of an earlier use can follow the
//! newest one. A file's *slot* is the number in its name, and each use of a file has a unique *generation*.
//! Both go into the checksums of frames and records, so the leftovers of an earlier use fail their checks. A
//! frame's header also has the generation itself, in case 32 bits of a checksum match by chance.
//!
//! All numbers are little-endian. This module does no I/O. Its decoders take any bytes without a panic.

use serde::Serialize;

use super::{JournalError, StoreIdentity};
use crate::compression::CODEC_ZSTD;

/// Frames start at multiples of this. So a new frame never shares a block with acknowledged records, which a
/// power cut during its write could destroy.
pub(super) const BLOCK_BYTES: u64 = 4096;
/// The version that this release writes, and the newest one that it reads.
pub(super) const FORMAT_VERSION: u32 = 1;
/// One sector, the least that a device writes at once.
pub(super) const SEGMENT_HEADER_BYTES: usize = 512;
/// Offset of a segment's first frame.
pub(super) const FRAMES_OFFSET: u64 = BLOCK_BYTES;
pub(super) const FRAME_HEADER_BYTES: usize = 64;
pub(super) const RECORD_HEADER_BYTES: usize = 32;
pub(super) const CLUSTER_ID_BYTES_MAX: usize = 64;
/// Only payloads up to this size are compressed, and the decoder refuses a record that claims more. So no
/// record can make its reader allocate a larger buffer.
pub(super) const DECODED_BYTES_MAX: usize = 8 << 20;

const SEGMENT_MAGIC: [u8; 8] = *b"BRMBLJNL";
const FRAME_MAGIC: [u8; 4] = *b"BRJF";

/// The smallest multiple of [`BLOCK_BYTES`] that is at least `len`, in bytes.
pub(super) fn round_up_to_blocks(len: u64) -> u64 {
    len.next_multiple_of(BLOCK_BYTES)
}

/// Size of a record in a frame. Records start at multiples of 8.
pub(super) fn record_bytes(body: usize, payload: usize) -> usize {
    (RECORD_HEADER_BYTES + body + payload).next_multiple_of(8)
}

/// Serialises `value` as the body of a record.
pub(super) fn encode(value: &impl Serialize) -> Result<Vec<u8>, JournalError> {
    postcard::to_vec(value).map_err(|error| JournalError::Io {
        what: "encode a record".into(),
        error: error.to_string(),
    })
}

/// The initial value of all checksums in one generation of a segment. Bytes of another store, file or
/// generation were written with another seed, so their checksums do not match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChecksumSeed(u32);

impl ChecksumSeed {
    pub(super) fn new(identity: &StoreIdentity, slot: u32, generation: u64) -> Self {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(identity.cluster_id.as_bytes());
        hasher.update(&identity.node_id.to_le_bytes());
        hasher.update(&slot.to_le_bytes());
        hasher.update(&generation.to_le_bytes());
        Self(hasher.finalize())
    }

    /// The checksum of the concatenated `parts`.
    pub(super) fn crc(self, parts: &[&[u8]]) -> u32 {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.0);
        for part in parts {
            hasher.update(part);
        }
        hasher.finalize()
    }
}

/// The first sector of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) version: u32,
    pub(super) generation: u64,
    /// Length of the file.
    pub(super) capacity_bytes: u64,
    pub(super) slot: u32,
    pub(super) identity: StoreIdentity,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        bytes[0..8].copy_from_slice(&SEGMENT_MAGIC);
        bytes[8..12].copy_from_slice(&self.version.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.generation.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.capacity_bytes.to_le_bytes());
        bytes[32..36].copy_from_slice(&self.slot.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.identity.node_id.to_le_bytes());

        let name = self.identity.cluster_id.as_bytes();
        let len = name.len().min(CLUSTER_ID_BYTES_MAX);
        bytes[48] = len as u8;
        bytes[49..49 + len].copy_from_slice(&name[..len]);

        let crc = segment_crc(&bytes);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Returns `None` if these bytes are not a segment header. Does not check the version, because all
    /// versions keep the magic, the version, the checksum and the length of this sector.
    pub(super) fn decode(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> Option<Self> {
        if bytes[0..8] != SEGMENT_MAGIC || u32_at(bytes, 12)? != segment_crc(bytes) {
            return None;
        }

        let len = usize::from(bytes[48]);
        if len > CLUSTER_ID_BYTES_MAX {
            return None;
        }
        let name = bytes.get(49..49 + len)?;
        Some(Self {
            version: u32_at(bytes, 8)?,
            generation: u64_at(bytes, 16)?,
            capacity_bytes: u64_at(bytes, 24)?,
            slot: u32_at(bytes, 32)?,
            identity: StoreIdentity {
                cluster_id: String::from_utf8_lossy(name).into_owned(),
                node_id: u64_at(bytes, 40)?,
            },
        })
    }
}

/// The checksum of a segment header. It covers all bytes except its own field, bytes 12 to 15.
fn segment_crc(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..12]);
    hasher.update(&bytes[16..]);
    hasher.finalize()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameKind {
    /// An ordinary frame, whose body consists of records.
    Records,
    /// End of a segment. The log continues in another one, whose first frame is durable.
    Seal,
    /// The journal was shut down cleanly.
    Close,
}

impl FrameKind {
    fn code(self) -> u8 {
        match self {
            Self::Records => 1,
            Self::Seal => 2,
            Self::Close => 3,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        [Self::Records, Self::Seal, Self::Close]
            .into_iter()
            .find(|kind| kind.code() == code)
    }
}

/// Header of a frame, which is written and synced as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FrameHeader {
    pub(super) kind: FrameKind,
    pub(super) generation: u64,
    /// Number of the frame, counted since the journal was created. A seal uses up no number: it is written
    /// after the next segment's first frame, and repeats that frame's number. So the numbers have no gap,
    /// whether or not a crash has prevented the seal.
    pub(super) sequence: u64,
    /// Once this frame is durable, segments of lower generations are not needed and may be reused.
    pub(super) oldest_generation: u64,
    /// Size of the body, without the padding to the next block.
    pub(super) body_bytes: u32,
    pub(super) body_crc: u32,
    /// Number of records in the body.
    pub(super) records: u32,
    /// Term and index of an entry that the cluster has committed.
    pub(super) committed: Option<(u64, u64)>,
}

impl FrameHeader {
    /// Size on the device, including padding.
    pub(super) fn total_bytes(&self) -> u64 {
        round_up_to_blocks(FRAME_HEADER_BYTES as u64 + u64::from(self.body_bytes))
    }

    pub(super) fn encode(&self, seed: ChecksumSeed) -> [u8; FRAME_HEADER_BYTES] {
        let mut bytes = [0; FRAME_HEADER_BYTES];
        bytes[0..4].copy_from_slice(&FRAME_MAGIC);
        bytes[8..16].copy_from_slice(&self.generation.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.oldest_generation.to_le_bytes());
        bytes[32..36].copy_from_slice(&self.body_bytes.to_le_bytes());
        bytes[36..40].copy_from_slice(&self.body_crc.to_le_bytes());
        bytes[40..44].copy_from_slice(&self.records.to_le_bytes());
        bytes[44] = self.kind.code();
        if let Some((term, index)) = self.committed {
            bytes[45] = 1;
            bytes[48..56].copy_from_slice(&term.to_le_bytes());
            bytes[56..64].copy_from_slice(&index.to_le_bytes());
        }

        let crc = seed.crc(&[&bytes[8..]]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Returns `None` unless these bytes start with a valid frame header. `seed_of` returns the seed for the
    /// generation in the header. A caller that reads a known generation must return that one's seed: with the
    /// seed of the header's own generation, a frame of an earlier use is valid, too. This does not check the
    /// body, which a power cut may have torn, so the caller must compare `body_crc`.
    pub(super) fn decode(bytes: &[u8], seed_of: impl FnOnce(u64) -> ChecksumSeed) -> Option<Self> {
        let bytes = bytes.get(..FRAME_HEADER_BYTES)?;
        if bytes[0..4] != FRAME_MAGIC {
            return None;
        }

        let generation = u64_at(bytes, 8)?;
        if u32_at(bytes, 4)? != seed_of(generation).crc(&[&bytes[8..]]) {
            return None;
        }

        let committed = (u64_at(bytes, 48)?, u64_at(bytes, 56)?);
        Some(Self {
            kind: FrameKind::from_code(bytes[44])?,
            generation,
            sequence: u64_at(bytes, 16)?,
            oldest_generation: u64_at(bytes, 24)?,
            body_bytes: u32_at(bytes, 32)?,
            body_crc: u32_at(bytes, 36)?,
            records: u32_at(bytes, 40)?,
            committed: (bytes[45] == 1).then_some(committed),
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordKind {
    /// A Raft entry. Its file data, if it has any, is not in the record's body but in its payload.
    Entry,
    Vote,
    /// Entries after an index are void.
    TruncateAfter,
    /// Entries up to a log id are no longer part of the log.
    Purge,
    /// First record of a segment: the vote and the log's bounds as all earlier segments have left them.
    State,
}

impl RecordKind {
    fn code(self) -> u8 {
        match self {
            Self::Entry => 1,
            Self::Vote => 2,
            Self::TruncateAfter => 3,
            Self::Purge => 4,
            Self::State => 5,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        [
            Self::Entry,
            Self::Vote,
            Self::TruncateAfter,
            Self::Purge,
            Self::State,
        ]
        .into_iter()
        .find(|kind| kind.code() == code)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) kind: RecordKind,
    pub(super) body_bytes: u32,
    /// Size of the payload in the record, where it may be compressed.
    pub(super) stored_payload_bytes: u32,
    /// Size of a compressed payload after decoding. `None` if the payload is not compressed.
    pub(super) decoded_bytes: Option<u32>,
    /// Log index of an entry, otherwise 0.
    pub(super) index: u64,
}

/// Appends a record, padded to a multiple of 8, to `out`. `payload` is stored as it is. If the caller has
/// compressed it, `decoded_bytes` is its original length.
pub(super) fn encode_record(
    out: &mut Vec<u8>,
    seed: ChecksumSeed,
    kind: RecordKind,
    index: u64,
    body: &[u8],
    payload: &[u8],
    decoded_bytes: Option<u32>,
) {
    let mut bytes = [0; RECORD_HEADER_BYTES];
    if let Some(decoded_bytes) = decoded_bytes {
        bytes[5] = CODEC_ZSTD;
        bytes[20..24].copy_from_slice(&decoded_bytes.to_le_bytes());
    }
    bytes[4] = kind.code();
    bytes[8..12].copy_from_slice(&(body.len() as u32).to_le_bytes());
    bytes[12..16].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    bytes[16..20].copy_from_slice(&seed.crc(&[payload]).to_le_bytes());
    bytes[24..32].copy_from_slice(&index.to_le_bytes());

    let crc = seed.crc(&[&bytes[4..], body]);
    bytes[0..4].copy_from_slice(&crc.to_le_bytes());

    out.extend_from_slice(&bytes);
    out.extend_from_slice(body);
    out.extend_from_slice(payload);
    out.resize(out.len().next_multiple_of(8), 0);
}

/// A record with valid checksums. It borrows the bytes that it was decoded from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Record<'a> {
    pub(super) header: RecordHeader,
    pub(super) body: &'a [u8],
    pub(super) payload: &'a [u8],
}

impl Record<'_> {
    /// Size including padding.
    pub(super) fn total_bytes(&self) -> usize {
        record_bytes(self.body.len(), self.payload.len())
    }
}

/// Decodes the record at the start of `bytes`. Returns `None` if there is none, or if a checksum is wrong.
pub(super) fn decode_record(bytes: &[u8], seed: ChecksumSeed) -> Option<Record<'_>> {
    let head = bytes.get(..RECORD_HEADER_BYTES)?;
    let header = RecordHeader {
        kind: RecordKind::from_code(head[4])?,
        body_bytes: u32_at(head, 8)?,
        stored_payload_bytes: u32_at(head, 12)?,
        // Byte 5 is the payload's codec, and 0 means that it is not compressed.
        decoded_bytes: match (head[5], u32_at(head, 20)?) {
            (0, _) => None,
            (CODEC_ZSTD, bytes) if bytes as usize <= DECODED_BYTES_MAX => Some(bytes),
            _ => return None,
        },
        index: u64_at(head, 24)?,
    };

    let body_end = RECORD_HEADER_BYTES.checked_add(header.body_bytes as usize)?;
    let body = bytes.get(RECORD_HEADER_BYTES..body_end)?;
    let payload = bytes.get(body_end..body_end.checked_add(header.stored_payload_bytes as usize)?)?;

    // The first checksum covers the rest of the header and the body, and the second one the stored payload.
    let intact =
        u32_at(head, 0)? == seed.crc(&[&head[4..], body]) && u32_at(head, 16)? == seed.crc(&[payload]);
    intact.then_some(Record {
        header,
        body,
        payload,
    })
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}
