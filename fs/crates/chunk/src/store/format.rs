//! Encodes and decodes the parts of a pack, the append-only file that holds many chunks. This file does no
//! I/O. `docs/FORMAT.md` has the offset of each field.
//!
//! A pack consists of blocks of 4 KiB:
//!
//! ```text
//! | pack header | record | record | ... | directory body | directory header |
//! ```
//!
//! A *record* is a header block, followed by a body with the bytes of one chunk, raw or compressed. A chunk
//! has at most 1 MiB, which is 256 blocks. A compressed body consists of *frames*: pieces of 16 KiB of the
//! chunk, each compressed by itself (`frames.rs`). The *directory* lists all records. It is written, if the
//! device has space for it, when the pack is *sealed*, which means that it takes no more chunks. A *void* is
//! a header that covers the blocks of a record that a power cut has torn.
//!
//! - A header has a checksum for each block of its body, so a reader verifies only the blocks that it needs.
//!   The header's own checksum covers these, and the chunk's name.
//! - A header names its own cluster, pack and block, and is valid only there. So recovery can search for
//!   headers block by block, even if a chunk contains a copy of a pack.
//! - A header says up to which block the pack was durable when it was written. A power cut cannot tear what
//!   was durable, so recovery takes a bad record below that mark for damage, and one beyond it for a torn
//!   write.
//! - The decoders take any bytes from the device, and reject damaged ones without a panic.
//!   [`decode_directory`] also takes a header, which must be one that [`decode_directory_header`] has
//!   accepted.

use raftstore::compression::CODEC_ZSTD;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId};
use sha2::{Digest, Sha256};

use super::frames::{FRAME_BYTES, FrameTable};

/// Everything in a pack is aligned to blocks of this many bytes, and each block of a chunk has its own crc32.
pub const BLOCK_BYTES: usize = 4096;
/// The format that this build writes, and the newest that it reads.
pub const FORMAT_VERSION: u32 = 1;

const PACK_MAGIC: [u8; 8] = *b"BRMBLPAK";
const RECORD_MAGIC: [u8; 8] = *b"BRMBLREC";

// Byte offsets in the header of a pack. The magic comes first, and all numbers are little-endian.
const PACK_VERSION_AT: usize = 8;
const PACK_NUMBER_AT: usize = 12;
const PACK_IDENTITY_AT: usize = 16;
const PACK_CRC_AT: usize = 60;

// Byte offsets in the header of a record, a directory or a void.
const RECORD_TAG_AT: usize = 8;
const RECORD_PACK_AT: usize = 12;
const RECORD_BLOCK_AT: usize = 16;
const DURABLE_TO_AT: usize = 20;
const ID_SESSION_AT: usize = 24;
const ID_SEQ_AT: usize = 32;
/// The bytes of the body. A void has no body, and has the number of its blocks here.
const LENGTH_AT: usize = 40;
const KIND_AT: usize = 44;
/// Only a compressed chunk has this field and the next two.
const DECODED_LEN_AT: usize = 48;
const CODEC_AT: usize = 52;
const UNEVEN_BLOCKS_AT: usize = 53;
const RECORD_CRC_AT: usize = 60;
/// The checksums of the body's blocks begin here.
const TABLE_AT: usize = 64;
/// The stored lengths of frames follow the checksums of the largest chunk.
const FRAME_TABLE_AT: usize = TABLE_AT + 4 * (CHUNK_BYTES_MAX as usize / BLOCK_BYTES);

const KIND_CHUNK: u32 = 1;
const KIND_DIRECTORY: u32 = 2;
const KIND_VOID: u32 = 3;
const KIND_COMPRESSED_CHUNK: u32 = 4;
/// The size of one entry of a directory: the chunk's session (8 bytes) and number (8), the record's block
/// (2), saved blocks (1), uneven blocks (1), and the decoded length (4).
const ENTRY_BYTES: usize = 24;

/// Largest body of a directory record: as many blocks as its crc table has capacity for.
const DIRECTORY_BYTES_MAX: usize = (BLOCK_BYTES - TABLE_AT) / 4 * BLOCK_BYTES;
/// Most chunks that a pack may hold, so that its directory fits.
pub const PACK_CHUNKS_MAX: usize = DIRECTORY_BYTES_MAX / ENTRY_BYTES;

/// No record begins at or after this block, so a record's block fits into 16 bits. That is 256 MiB, four
/// times the default size of a pack.
pub const PACK_BLOCKS_MAX: u32 = 1 << 16;

/// Tells a cluster's packs from those of other clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreIdentity(pub [u8; 16]);

impl StoreIdentity {
    /// The identity of every chunk store of the cluster with this id: the first half of the id's SHA-256.
    #[must_use]
    pub fn of_cluster(cluster_id: &str) -> Self {
        let digest = Sha256::digest(cluster_id.as_bytes());
        let mut identity = [0; 16];
        identity.copy_from_slice(&digest[..16]);
        Self(identity)
    }

    /// The short form of the identity that each record's header has.
    fn tag(&self) -> u32 {
        crc32fast::hash(&self.0)
    }
}

/// Contents of a pack's first block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackHeader {
    /// A pack of this format.
    Good {
        /// The cluster that it belongs to.
        identity: StoreIdentity,
        pack: u32,
    },
    /// A pack of a later format version.
    Newer(u32),
    /// No pack, or a damaged one.
    Damaged,
}

/// The first block of pack number `pack`.
#[must_use]
pub fn encode_pack_header(identity: &StoreIdentity, pack: u32) -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    block[..8].copy_from_slice(&PACK_MAGIC);
    put_u32(&mut block, PACK_VERSION_AT, FORMAT_VERSION);
    put_u32(&mut block, PACK_NUMBER_AT, pack);
    block[PACK_IDENTITY_AT..][..16].copy_from_slice(&identity.0);
    let crc = crc32fast::hash(&block[..PACK_CRC_AT]);
    put_u32(&mut block, PACK_CRC_AT, crc);
    block
}

#[must_use]
pub fn decode_pack_header(block: &[u8]) -> PackHeader {
    if block.len() < PACK_CRC_AT + 4
        || block[..8] != PACK_MAGIC
        || crc32fast::hash(&block[..PACK_CRC_AT]) != get_u32(block, PACK_CRC_AT)
    {
        return PackHeader::Damaged;
    }

    let version = get_u32(block, PACK_VERSION_AT);
    if version > FORMAT_VERSION {
        return PackHeader::Newer(version);
    }
    let mut identity = [0; 16];
    identity.copy_from_slice(&block[PACK_IDENTITY_AT..][..16]);
    PackHeader::Good {
        identity: StoreIdentity(identity),
        pack: get_u32(block, PACK_NUMBER_AT),
    }
}

/// Position of a record. The record's header must agree with it, so a copy of a pack inside a chunk is not
/// taken for records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordPosition {
    /// The cluster that the pack belongs to.
    pub identity: StoreIdentity,
    pub pack: u32,
    /// Block of the record's header in the pack.
    pub block: u32,
}

/// The header of a chunk's record, whose body follows it. A directory has such a header too, but after its
/// body, and with an `id` of zeros.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordHeader {
    pub id: ChunkId,
    /// The stored bytes of the body: 1 to [`CHUNK_BYTES_MAX`], or up to `DIRECTORY_BYTES_MAX` for a
    /// directory.
    pub body_len: u32,
    /// All blocks of the pack below this were on the device when the record was written.
    pub durable_to: u32,
    /// crc32 of each block of the body; the last one may be shorter than a block.
    pub crcs: Vec<u32>,
    /// `None` if the body has the chunk's bytes themselves.
    pub frames: Option<FrameTable>,
}

/// The length of a chunk, and the space that its record takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSize {
    /// Decoded length in bytes.
    pub len: u32,
    /// Blocks that compression has saved.
    pub saved_blocks: u8,
    /// How unevenly the chunk has shrunk. If all frames had shrunk alike, a quarter of the chunk would take a
    /// quarter of the body. A frame that has shrunk less exceeds its share, and this is the sum of all such
    /// excesses, rounded down to blocks. At worst, a part of the chunk has all these frames. So apart from
    /// rounding, it takes at most its share plus this sum. 0 for a raw record.
    pub uneven_blocks: u8,
}

impl RecordSize {
    /// The size of a record with a body of this length.
    #[must_use]
    pub fn of_body(body_bytes: u32, frames: Option<&FrameTable>) -> Self {
        let len = frames.map_or(body_bytes, |frames| frames.len);
        Self {
            len,
            // A chunk has at most 256 blocks, and its body at least one. So the difference fits into a byte.
            saved_blocks: (body_blocks(len) - body_blocks(body_bytes)) as u8,
            uneven_blocks: frames.map_or(0, |frames| frames.uneven_blocks),
        }
    }

    /// Blocks of the record, header included.
    #[must_use]
    pub fn blocks(self) -> u32 {
        record_blocks(self.len) - u32::from(self.saved_blocks)
    }

    /// The most blocks of the body that any `decoded_blocks` of the chunk can take. The index needs this to
    /// estimate garbage, because it knows how much of a chunk the files use, but not which part.
    ///
    /// It is the lowest of three bounds: the part's share of the body plus `uneven_blocks`, the part's raw
    /// size, and the whole body.
    #[must_use]
    pub fn blocks_of_part(self, decoded_blocks: u32) -> u32 {
        // Without the header block.
        let body = self.blocks() - 1;
        let share = (body * decoded_blocks).div_ceil(body_blocks(self.len));
        (share + u32::from(self.uneven_blocks))
            .min(decoded_blocks)
            .min(body)
    }
}

/// Blocks that `len` bytes take.
#[must_use]
pub fn body_blocks(len: u32) -> u32 {
    len.div_ceil(BLOCK_BYTES as u32)
}

/// Blocks that the raw record of a chunk of `len` bytes takes, header included.
#[must_use]
pub fn record_blocks(len: u32) -> u32 {
    1 + body_blocks(len)
}

fn block_crcs(body: &[u8]) -> impl Iterator<Item = u32> {
    body.chunks(BLOCK_BYTES).map(crc32fast::hash)
}

/// The header block of a record, directory or void, with the fields that all kinds share.
fn encode_record(
    position: &RecordPosition,
    kind: u32,
    id: ChunkId,
    len: u32,
    durable_to: u32,
    crcs: impl Iterator<Item = u32>,
) -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    block[..8].copy_from_slice(&RECORD_MAGIC);
    put_u32(&mut block, RECORD_TAG_AT, position.identity.tag());
    put_u32(&mut block, RECORD_PACK_AT, position.pack);
    put_u32(&mut block, RECORD_BLOCK_AT, position.block);
    put_u32(&mut block, DURABLE_TO_AT, durable_to);
    put_u64(&mut block, ID_SESSION_AT, id.session);
    put_u64(&mut block, ID_SEQ_AT, id.seq);
    put_u32(&mut block, LENGTH_AT, len);
    put_u32(&mut block, KIND_AT, kind);
    for (slot, crc) in crcs.enumerate() {
        put_u32(&mut block, TABLE_AT + 4 * slot, crc);
    }

    let crc = record_crc(&block);
    put_u32(&mut block, RECORD_CRC_AT, crc);
    block
}

/// crc32 of a header block without its own crc field.
fn record_crc(block: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&block[..RECORD_CRC_AT]);
    hasher.update(&block[TABLE_AT..]);
    hasher.finalize()
}

/// Whether this is an undamaged header of a record of this kind at this position.
fn check_record(block: &[u8], position: &RecordPosition, kind: u32) -> bool {
    block.len() == BLOCK_BYTES
        && block[..8] == RECORD_MAGIC
        && get_u32(block, RECORD_TAG_AT) == position.identity.tag()
        && get_u32(block, RECORD_PACK_AT) == position.pack
        && get_u32(block, RECORD_BLOCK_AT) == position.block
        && get_u32(block, KIND_AT) == kind
        && record_crc(block) == get_u32(block, RECORD_CRC_AT)
}

/// Reads what chunk records and directories have in common.
fn decode_record(block: &[u8], position: &RecordPosition, kind: u32, len_max: usize) -> Option<RecordHeader> {
    if !check_record(block, position, kind) {
        return None;
    }

    let len = get_u32(block, LENGTH_AT);
    if len == 0 || len as usize > len_max {
        return None;
    }

    let crcs = (0..body_blocks(len) as usize)
        .map(|slot| get_u32(block, TABLE_AT + 4 * slot))
        .collect();
    Some(RecordHeader {
        id: ChunkId {
            session: get_u64(block, ID_SESSION_AT),
            seq: get_u64(block, ID_SEQ_AT),
        },
        body_len: len,
        durable_to: get_u32(block, DURABLE_TO_AT),
        crcs,
        frames: None,
    })
}

/// The header block of the record of a chunk; `body` is 1 to [`CHUNK_BYTES_MAX`] bytes long.
#[must_use]
pub fn encode_chunk_header(
    position: &RecordPosition,
    id: ChunkId,
    body: &[u8],
    frames: Option<&FrameTable>,
    durable_to: u32,
) -> Vec<u8> {
    let kind = frames.map_or(KIND_CHUNK, |_| KIND_COMPRESSED_CHUNK);
    let mut block = encode_record(
        position,
        kind,
        id,
        body.len() as u32,
        durable_to,
        block_crcs(body),
    );

    // A compressed chunk has further fields, so the header's checksum is computed again.
    if let Some(frames) = frames {
        put_u32(&mut block, DECODED_LEN_AT, frames.len);
        block[CODEC_AT] = CODEC_ZSTD;
        block[UNEVEN_BLOCKS_AT] = frames.uneven_blocks;
        for (slot, len) in block[FRAME_TABLE_AT..]
            .as_chunks_mut()
            .0
            .iter_mut()
            .zip(&frames.stored_lens)
        {
            *slot = len.to_le_bytes();
        }
        let crc = record_crc(&block);
        put_u32(&mut block, RECORD_CRC_AT, crc);
    }
    block
}

/// Reads the header block of a chunk's record; `None` if it is damaged or belongs to anything else.
#[must_use]
pub fn decode_chunk_header(block: &[u8], position: &RecordPosition) -> Option<RecordHeader> {
    let of_kind = |kind| decode_record(block, position, kind, CHUNK_BYTES_MAX as usize);
    if let Some(raw) = of_kind(KIND_CHUNK) {
        return Some(raw);
    }

    let header = of_kind(KIND_COMPRESSED_CHUNK)?;
    let len = get_u32(block, DECODED_LEN_AT);
    if len > CHUNK_BYTES_MAX || block[CODEC_AT] != CODEC_ZSTD {
        return None;
    }

    let slots = block[FRAME_TABLE_AT..]
        .as_chunks()
        .0
        .iter()
        .take((len as usize).div_ceil(FRAME_BYTES));
    let frames = FrameTable {
        len,
        uneven_blocks: block[UNEVEN_BLOCKS_AT],
        stored_lens: slots.map(|slot| u16::from_le_bytes(*slot)).collect(),
    };
    frames.fits(header.body_len).then_some(RecordHeader {
        frames: Some(frames),
        ..header
    })
}

/// The header of a void of `blocks` blocks, itself included. Recovery writes it over a record that a power
/// cut has torn, which would otherwise look like damage at the next start.
#[must_use]
pub fn encode_void(position: &RecordPosition, blocks: u32) -> Vec<u8> {
    let id = ChunkId { session: 0, seq: 0 };
    encode_record(
        position,
        KIND_VOID,
        id,
        blocks,
        position.block,
        std::iter::empty(),
    )
}

/// The length of the void in blocks, if this is the header of a void.
#[must_use]
pub fn decode_void(block: &[u8], position: &RecordPosition) -> Option<u32> {
    check_record(block, position, KIND_VOID)
        .then(|| get_u32(block, LENGTH_AT))
        .filter(|blocks| *blocks > 0)
}

impl RecordHeader {
    #[must_use]
    pub fn size(&self) -> RecordSize {
        RecordSize::of_body(self.body_len, self.frames.as_ref())
    }

    /// Counts the blocks of `bytes` that are bad; `bytes` begins with block `first` of the body, and ends
    /// with a whole block or with the body.
    #[must_use]
    pub fn bad_blocks(&self, first: usize, bytes: &[u8]) -> u64 {
        let bad = |(slot, crc): (usize, u32)| self.crcs.get(first + slot) != Some(&crc);
        block_crcs(bytes).enumerate().filter(|&block| bad(block)).count() as u64
    }
}

/// A chunk of a sealed pack, as the pack's directory lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryEntry {
    pub id: ChunkId,
    /// Its header's block.
    pub block: u32,
    pub size: RecordSize,
}

impl DirectoryEntry {
    /// The first block after its record.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.block + self.size.blocks()
    }
}

/// The directory that seals a pack, from block `first` to the end of the file. Its header follows the body,
/// so that the last block of the file leads to the directory.
#[must_use]
pub fn encode_directory(
    identity: StoreIdentity,
    pack: u32,
    first: u32,
    entries: &[DirectoryEntry],
    durable_to: u32,
) -> Vec<u8> {
    let mut body = Vec::with_capacity(entries.len() * ENTRY_BYTES + 2 * BLOCK_BYTES);
    for entry in entries {
        body.extend_from_slice(&entry.id.session.to_le_bytes());
        body.extend_from_slice(&entry.id.seq.to_le_bytes());
        // The cast loses nothing, because no record begins at or after `PACK_BLOCKS_MAX`.
        body.extend_from_slice(&(entry.block as u16).to_le_bytes());
        body.extend_from_slice(&[entry.size.saved_blocks, entry.size.uneven_blocks]);
        body.extend_from_slice(&entry.size.len.to_le_bytes());
    }

    let len = body.len() as u32;
    let position = RecordPosition {
        identity,
        pack,
        block: first + body_blocks(len),
    };
    let id = ChunkId { session: 0, seq: 0 };
    let header = encode_record(&position, KIND_DIRECTORY, id, len, durable_to, block_crcs(&body));

    body.resize(body_blocks(len) as usize * BLOCK_BYTES, 0);
    body.extend_from_slice(&header);
    body
}

/// Reads the last block of a pack; `None` if the pack was not sealed or the block is damaged. The directory's
/// body ends right before this block.
#[must_use]
pub fn decode_directory_header(block: &[u8], position: &RecordPosition) -> Option<RecordHeader> {
    let header = decode_record(block, position, KIND_DIRECTORY, DIRECTORY_BYTES_MAX)?;
    // The body must fit between the pack's header and this block.
    (body_blocks(header.body_len) < position.block).then_some(header)
}

/// Reads the body of a directory; `None` if it is damaged or lists an impossible record.
#[must_use]
pub fn decode_directory(
    header: &RecordHeader,
    position: &RecordPosition,
    body: &[u8],
) -> Option<Vec<DirectoryEntry>> {
    // The records end where the body of the directory begins. `decode_directory_header` has checked that this
    // subtraction cannot overflow.
    let end = position.block - body_blocks(header.body_len);
    if body.len() != header.body_len as usize
        || header.bad_blocks(0, body) > 0
        || !body.len().is_multiple_of(ENTRY_BYTES)
    {
        return None;
    }

    let entry = |bytes: &[u8; ENTRY_BYTES]| {
        let entry = DirectoryEntry {
            id: ChunkId {
                session: get_u64(bytes, 0),
                seq: get_u64(bytes, 8),
            },
            block: u16::from_le_bytes([bytes[16], bytes[17]]).into(),
            size: RecordSize {
                len: get_u32(bytes, 20),
                saved_blocks: bytes[18],
                uneven_blocks: bytes[19],
            },
        };
        // The second condition leaves the body at least one block, and the third excludes the pack's header.
        let fits = entry.size.len <= CHUNK_BYTES_MAX
            && u32::from(entry.size.saved_blocks) < body_blocks(entry.size.len)
            && entry.block >= 1
            && entry.end() <= end;
        fits.then_some(entry)
    };
    body.as_chunks().0.iter().map(entry).collect()
}

#[must_use]
pub fn pack_name(pack: u32) -> String {
    format!("pack-{pack:08x}")
}

/// The number in a pack's file name.
#[must_use]
pub fn parse_pack_name(name: &str) -> Option<u32> {
    let digits = name.strip_prefix("pack-")?;
    (digits.len() == 8)
        .then(|| u32::from_str_radix(digits, 16).ok())
        .flatten()
}

fn put_u32(block: &mut [u8], at: usize, value: u32) {
    block[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

fn put_u64(block: &mut [u8], at: usize, value: u64) {
    block[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

fn get_u32(block: &[u8], at: usize) -> u32 {
    let mut bytes = [0; 4];
    bytes.copy_from_slice(&block[at..at + 4]);
    u32::from_le_bytes(bytes)
}

fn get_u64(block: &[u8], at: usize) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&block[at..at + 8]);
    u64::from_le_bytes(bytes)
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const IDENTITY: StoreIdentity = StoreIdentity([7; 16]);

    fn position(block: u32) -> RecordPosition {
        RecordPosition {
            identity: IDENTITY,
            pack: 3,
            block,
        }
    }

    #[test]
    fn headers_survive_a_round_trip_and_stand_for_one_place_only() {
        assert_eq!(
            decode_pack_header(&encode_pack_header(&IDENTITY, 3)),
            PackHeader::Good {
                identity: IDENTITY,
                pack: 3
            }
        );
        let id = ChunkId { session: 5, seq: 9 };
        let body = vec![1; BLOCK_BYTES + 1];
        let block = encode_chunk_header(&position(17), id, &body, None, 4);
        let header = decode_chunk_header(&block, &position(17)).expect("good header");
        assert_eq!(
            (header.id, header.body_len, header.durable_to, header.crcs.len()),
            (id, 4097, 4, 2)
        );
        assert_eq!(header.bad_blocks(0, &body), 0);
        assert_eq!(header.bad_blocks(1, &body[BLOCK_BYTES..]), 0);
        assert_eq!(header.bad_blocks(0, &[1, 2, 3]), 1);
        assert_eq!(decode_chunk_header(&block, &position(18)), None);
        let other = RecordPosition {
            identity: StoreIdentity([8; 16]),
            ..position(17)
        };
        assert_eq!(decode_chunk_header(&block, &other), None);
    }

    #[test]
    fn a_later_version_is_recognised() {
        let mut block = encode_pack_header(&IDENTITY, 3);
        put_u32(&mut block, 8, FORMAT_VERSION + 1);
        let crc = crc32fast::hash(&block[..PACK_CRC_AT]);
        put_u32(&mut block, PACK_CRC_AT, crc);
        assert_eq!(decode_pack_header(&block), PackHeader::Newer(FORMAT_VERSION + 1));
    }

    #[test]
    fn a_directory_survives_a_round_trip() {
        let entries: Vec<_> = (0..700)
            .map(|n| DirectoryEntry {
                id: ChunkId { session: 1, seq: n },
                block: 1 + 2 * n as u32,
                size: RecordSize {
                    len: 5000,
                    saved_blocks: 1,
                    uneven_blocks: n as u8,
                },
            })
            .collect();
        let bytes = encode_directory(IDENTITY, 3, 1401, &entries, 9);
        let last = 1401 + (bytes.len() / BLOCK_BYTES) as u32 - 1;
        let block = &bytes[bytes.len() - BLOCK_BYTES..];
        let header = decode_directory_header(block, &position(last)).expect("good header");
        let body = &bytes[..header.body_len as usize];
        assert_eq!(decode_directory(&header, &position(last), body), Some(entries));
        let mut flipped = body.to_vec();
        flipped[5] ^= 1;
        assert_eq!(decode_directory(&header, &position(last), &flipped), None);
    }

    #[test]
    fn a_void_survives_a_round_trip() {
        let block = encode_void(&position(9), 1);
        assert_eq!(decode_void(&block, &position(9)), Some(1));
        assert_eq!(decode_void(&block, &position(8)), None);
        assert_eq!(decode_chunk_header(&block, &position(9)), None);
    }

    #[test]
    fn names() {
        assert_eq!(parse_pack_name(&pack_name(0xab)), Some(0xab));
        for name in [
            "pack-",
            "pack-1",
            "pack-0000000g",
            "pakc-00000000",
            "pack-000000001",
        ] {
            assert_eq!(parse_pack_name(name), None, "{name}");
        }
    }

    proptest! {
        #[test]
        fn garbage_is_never_taken_for_a_header(
            bytes in proptest::collection::vec(any::<u8>(), 0..2 * BLOCK_BYTES),
            block in any::<u32>(),
        ) {
            prop_assert_eq!(decode_pack_header(&bytes), PackHeader::Damaged);
            prop_assert_eq!(decode_chunk_header(&bytes, &position(block)), None);
            prop_assert_eq!(decode_directory_header(&bytes, &position(block)), None);
            prop_assert_eq!(decode_void(&bytes, &position(block)), None);
        }

        #[test]
        fn a_flipped_bit_is_noticed(bit in 0..BLOCK_BYTES * 8, len in 1..5 * BLOCK_BYTES) {
            let body = vec![0xa5; len];
            let id = ChunkId { session: 5, seq: 9 };
            let mut block = encode_chunk_header(&position(1), id, &body, None, 0);
            block[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(decode_chunk_header(&block, &position(1)), None);
        }
    }
}
