//! Encodes and decodes the frames of a Raft snapshot, in which one node sends all its metadata to another.
//!
//! A snapshot is a header frame, any number of frames with key-value pairs, and an end frame with the
//! *totals*: the number of all pairs, and of their bytes. Each frame is `kind (1 byte) | number (4) | body |
//! crc32 of all that (4)`, with little-endian numbers. The checksum detects a changed frame, and the number a
//! lost, repeated or reordered one. A stream that breaks off lacks the end frame. A frame does not say which
//! snapshot it belongs to, so each transfer needs its own stream and a new receiver.
//!
//! The decoder takes any bytes without a panic. The receiver (`receiver.rs`) checks what spans several
//! frames: the order of their kinds, the order of the keys, and the totals.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::SnapshotError;
use crate::kv::Pair;
use crate::raft::SnapshotMeta;

/// The sender fills a frame up to this size. A pair that does not fit even alone gets a larger frame.
pub const FRAME_BYTES_MAX: usize = 256 << 10;
/// The receiver refuses larger frames.
const ACCEPTED_BYTES_MAX: usize = 2 << 20;
const MAGIC: [u8; 4] = *b"BRSN";
/// Version of the stream and of the state in it.
const VERSION: u16 = 1;

const KIND_HEADER: u8 = 1;
const KIND_PAIRS: u8 = 2;
const KIND_END: u8 = 3;

/// Kind and number before the body, checksum after it.
const OVERHEAD_BYTES: usize = 1 + 4 + 4;
/// The two lengths before each pair.
const LENGTHS_BYTES: usize = 8;

/// Contents of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SnapshotFrame {
    /// Always the first frame: the last log id and the membership of the state.
    Header(Box<SnapshotMeta>),
    /// Rows in ascending order of their keys, also from one frame to the next.
    Pairs(Vec<Pair>),
    /// Always the last frame.
    End(Totals),
}

/// Totals of all frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Totals {
    pub(super) pairs: u64,
    /// Total size of keys and values.
    pub(super) bytes: u64,
}

impl Totals {
    pub(super) fn add(&mut self, (key, value): &Pair) {
        self.pairs += 1;
        self.bytes += (key.len() + value.len()) as u64;
    }
}

/// Size of a pair in a frame.
pub(super) fn pair_bytes((key, value): &Pair) -> usize {
    LENGTHS_BYTES + key.len() + value.len()
}

/// Whether pairs of this total size (by [`pair_bytes`]) fit into a frame.
pub(super) fn fits(bytes: usize) -> bool {
    bytes + OVERHEAD_BYTES <= FRAME_BYTES_MAX
}

impl SnapshotFrame {
    /// Encodes this as frame `number` of its snapshot, counted from 0.
    pub(super) fn encode(&self, number: u32) -> Result<Bytes, SnapshotError> {
        let mut frame = BytesMut::new();
        frame.put_u8(match self {
            Self::Header(_) => KIND_HEADER,
            Self::Pairs(_) => KIND_PAIRS,
            Self::End(_) => KIND_END,
        });
        frame.put_u32_le(number);

        match self {
            Self::Header(meta) => {
                frame.put_slice(&MAGIC);
                frame.put_u16_le(VERSION);
                let meta = postcard::to_vec(&**meta)
                    .map_err(|_| SnapshotError::Malformed("metadata that cannot be encoded"))?;
                frame.put_slice(&meta);
            }
            Self::Pairs(pairs) => {
                let len = |bytes: &Bytes| {
                    u32::try_from(bytes.len()).map_err(|_| SnapshotError::Malformed("a value beyond 4 GiB"))
                };
                frame.reserve(pairs.iter().map(pair_bytes).sum::<usize>() + 4);
                for (key, value) in pairs {
                    frame.put_u32_le(len(key)?);
                    frame.put_u32_le(len(value)?);
                    frame.put_slice(key);
                    frame.put_slice(value);
                }
            }
            Self::End(totals) => {
                frame.put_u64_le(totals.pairs);
                frame.put_u64_le(totals.bytes);
            }
        }

        let crc = crc32fast::hash(&frame);
        frame.put_u32_le(crc);
        Ok(frame.freeze())
    }

    /// Decodes a frame, which must have the number `expected`.
    pub(super) fn decode(frame: &Bytes, expected: u32) -> Result<Self, SnapshotError> {
        if !(OVERHEAD_BYTES..=ACCEPTED_BYTES_MAX).contains(&frame.len()) {
            return Err(SnapshotError::Malformed("a frame of an impossible length"));
        }

        let mut body = frame.slice(..frame.len() - 4);
        let crc = (&frame[frame.len() - 4..]).get_u32_le();
        if crc32fast::hash(&body) != crc {
            return Err(SnapshotError::Corrupted(expected));
        }

        let kind = body.get_u8();
        let found = body.get_u32_le();
        if found != expected {
            return Err(SnapshotError::OutOfOrder { expected, found });
        }

        match kind {
            KIND_HEADER => decode_header(body),
            KIND_PAIRS => decode_pairs(body),
            KIND_END if body.len() == 16 => Ok(Self::End(Totals {
                pairs: body.get_u64_le(),
                bytes: body.get_u64_le(),
            })),
            _ => Err(SnapshotError::Malformed("a frame of an unknown kind")),
        }
    }
}

/// The body is the magic (4 bytes), the version (2 bytes), and the metadata, with nothing after it.
fn decode_header(mut body: Bytes) -> Result<SnapshotFrame, SnapshotError> {
    if body.len() < 6 || body.split_to(4) != MAGIC[..] {
        return Err(SnapshotError::Malformed("it is not a snapshot"));
    }
    let found = body.get_u16_le();
    if found != VERSION {
        return Err(SnapshotError::Unsupported {
            found,
            known: VERSION,
        });
    }

    match postcard::take_from_bytes::<SnapshotMeta>(&body) {
        Ok((meta, [])) => Ok(SnapshotFrame::Header(Box::new(meta))),
        _ => Err(SnapshotError::Malformed("unreadable metadata")),
    }
}

/// The body repeats: length of the key (4 bytes), length of the value (4 bytes), key, value.
fn decode_pairs(mut body: Bytes) -> Result<SnapshotFrame, SnapshotError> {
    const SHORT: SnapshotError = SnapshotError::Malformed("a pair longer than its frame");
    let mut pairs = Vec::new();
    while !body.is_empty() {
        if body.len() < LENGTHS_BYTES {
            return Err(SHORT);
        }
        let mut len = || usize::try_from(body.get_u32_le()).map_err(|_| SHORT);
        let key_len = len()?;
        let value_len = len()?;
        if key_len.checked_add(value_len).is_none_or(|len| len > body.len()) {
            return Err(SHORT);
        }
        pairs.push((body.split_to(key_len), body.split_to(value_len)));
    }
    Ok(SnapshotFrame::Pairs(pairs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_frames() {
        let frames = [
            SnapshotFrame::Header(Box::default()),
            SnapshotFrame::Pairs(vec![("key".into(), "value".into()); 2]),
            SnapshotFrame::End(Totals::default()),
        ];
        let samples = frames.map(|frame| {
            frame
                .encode(0)
                .unwrap()
                .split_last_chunk::<4>()
                .unwrap()
                .0
                .to_vec()
        });
        bramble_fuzz::run("snapshot frames", &samples, &|bytes| {
            let frame = [bytes, &crc32fast::hash(bytes).to_le_bytes()].concat();
            SnapshotFrame::decode(&frame.into(), 0).is_ok()
        });
    }
}
