//! Assembles the journal's frames from records, and splits them again. It also defines the bodies of the
//! journal's own records.
//!
//! A *record* is one change of Raft's log, such as an entry or a vote. A *frame* is a group of records that
//! is written and synced at once, into a reusable file, a *segment*. The writer thread builds frames, and
//! recovery reads them. `format.rs` encodes the headers.
//!
//! The checksums of a frame and of its records begin with a *seed*, which is new for each use (*generation*)
//! of a segment. So neither a frame that a power cut has torn nor one from an earlier use of the file passes
//! its check. Each record has checksums of its own, so that a reader can verify one entry without its frame.

use serde::{Deserialize, Serialize};

use super::bounds::Bounds;
use super::format::{
    BLOCK_BYTES, ChecksumSeed, DECODED_BYTES_MAX, FRAME_HEADER_BYTES, FrameHeader, FrameKind, Record,
    RecordKind, decode_record, encode_record,
};
use crate::compression::Encoder;
use crate::raft::{LogId, Vote};

/// The first record of each segment: the state that all earlier segments have led to. Recovery can start from
/// it, so the journal can reuse earlier segments once it needs none of their entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct HeadState {
    pub(super) bounds: Bounds,
    pub(super) vote: Option<Vote>,
    /// Entries below this index are committed.
    pub(super) committed_end: u64,
}

/// Upper bound for the size of a [`HeadState`] record.
pub(super) const STATE_RECORD_BYTES_MAX: usize = 256;

/// Body of the record of a *purge*, which removes the oldest entries from the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PurgeBody {
    /// The last entry that the purge removes.
    pub(super) upto: LogId,
    /// The purged entries below this index are known to be committed, so files may still use their payload
    /// (their file data). The payload of the other purged entries is void: a Raft snapshot, the leader's copy
    /// of the whole state, has replaced those entries, and the cluster may have committed different ones.
    pub(super) trusted_end: u64,
}

/// Body of a seal, the frame that ends a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SealBody {
    /// Generation of the segment that continues the log.
    pub(super) next_generation: u64,
}

impl SealBody {
    pub(super) fn encode(self) -> [u8; 8] {
        self.next_generation.to_le_bytes()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self {
            next_generation: u64::from_le_bytes(bytes.try_into().ok()?),
        })
    }
}

/// The fields of a [`FrameHeader`] that do not follow from the frame's records.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameMeta {
    pub(super) kind: FrameKind,
    pub(super) generation: u64,
    pub(super) sequence: u64,
    pub(super) oldest_generation: u64,
    pub(super) committed: Option<LogId>,
}

/// Where [`FrameBuilder::push`] has put a record.
#[derive(Debug, Clone, Copy)]
pub(super) struct PushedRecord {
    /// Offset from the beginning of the frame.
    pub(super) offset: usize,
    pub(super) stored_payload_bytes: u32,
}

/// A frame in memory. It begins with zeros in place of the header, which `finish` fills in.
pub(super) struct FrameBuilder {
    bytes: Vec<u8>,
    records: u32,
    seed: ChecksumSeed,
}

impl FrameBuilder {
    pub(super) fn new(seed: ChecksumSeed) -> Self {
        Self {
            bytes: vec![0; FRAME_HEADER_BYTES],
            records: 0,
            seed,
        }
    }

    /// Allocates memory for records of about this size, so that the frame is not copied while it grows.
    pub(super) fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes + 2 * BLOCK_BYTES as usize);
    }

    /// Adds a record. With an encoder, its payload is compressed if it shrinks.
    pub(super) fn push(
        &mut self,
        kind: RecordKind,
        index: u64,
        body: &[u8],
        payload: &[u8],
        encoder: Option<&mut Encoder>,
    ) -> PushedRecord {
        let shrunk = match encoder {
            Some(encoder) if (1..=DECODED_BYTES_MAX).contains(&payload.len()) => encoder.shrink(payload),
            _ => None,
        };
        let stored = shrunk.unwrap_or(payload);
        let decoded_bytes = shrunk.is_some().then_some(payload.len() as u32);

        let offset = self.bytes.len();
        encode_record(
            &mut self.bytes,
            self.seed,
            kind,
            index,
            body,
            stored,
            decoded_bytes,
        );
        self.records += 1;
        PushedRecord {
            offset,
            stored_payload_bytes: stored.len() as u32,
        }
    }

    /// Adds the body of a frame without records.
    pub(super) fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the frame, padded to whole blocks. So the next frame shares no block with this one, and a
    /// power cut during its write cannot harm these records.
    pub(super) fn finish(mut self, meta: FrameMeta) -> Vec<u8> {
        let body = &self.bytes[FRAME_HEADER_BYTES..];
        let header = FrameHeader {
            kind: meta.kind,
            generation: meta.generation,
            sequence: meta.sequence,
            oldest_generation: meta.oldest_generation,
            body_bytes: u32::try_from(body.len()).unwrap_or(u32::MAX),
            body_crc: self.seed.crc(&[body]),
            records: self.records,
            committed: meta.committed.map(|id| (id.leader_id.term, id.index)),
        };

        self.bytes[..FRAME_HEADER_BYTES].copy_from_slice(&header.encode(self.seed));
        self.bytes
            .resize(self.bytes.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        self.bytes
    }
}

/// Decodes the records of a frame's body, with their offsets in it. If a record is malformed, or bytes are
/// left after as many records as the header names, the iterator yields one `None` item and then ends.
pub(super) fn records(
    header: FrameHeader,
    body: &[u8],
    seed: ChecksumSeed,
) -> impl Iterator<Item = Option<(usize, Record<'_>)>> {
    let mut at = 0;
    let mut left = header.records;
    std::iter::from_fn(move || {
        if left == 0 {
            let has_stray_bytes = at != body.len();
            // The next call ends the iteration.
            at = body.len();
            return has_stray_bytes.then_some(None);
        }

        left -= 1;
        let record = body.get(at..).and_then(|bytes| decode_record(bytes, seed));
        let offset = at;
        match record {
            Some(record) => at += record.total_bytes(),
            None => {
                left = 0;
                at = body.len();
            }
        }
        Some(record.map(|record| (offset, record)))
    })
}
