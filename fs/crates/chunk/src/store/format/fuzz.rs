//! Fuzzes the decoders of *packs*, the files that hold many chunks.
//!
//! Each chunk in a pack is a *record*: a header block and a body. A compressed body consists of *frames*,
//! which are compressed one by one. A *void* is a header that covers a torn record. The pack's *directory*
//! lists its records.
//!
//! The fuzzer mutates the samples, and passes each result to a closure, which returns whether the decoder has
//! accepted it. A test fails if a decoder panics, overflows the stack, or allocates far too much. Each
//! closure computes the checksums anew. Otherwise nearly every input would fail there, and never reach the
//! checks of the fields.

use raftstore::compression::Encoder;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::frames::compress;
use super::*;

/// The position of all sample records. A header is valid only at the position that it names.
const AT: RecordPosition = RecordPosition {
    identity: StoreIdentity([7; 16]),
    pack: 3,
    block: 1000,
};
const ID: ChunkId = ChunkId { session: 5, seq: 9 };

fn directory_header(body: &[u8]) -> Vec<u8> {
    encode_record(&AT, KIND_DIRECTORY, ID, body.len() as u32, 0, block_crcs(body))
}

/// The header and the body of a chunk with a compressed frame, a raw one, and a short one.
fn compressed_sample() -> (Vec<u8>, Vec<u8>) {
    let mut data = b"row of a table ".repeat(2500);
    StdRng::seed_from_u64(1).fill(&mut data[FRAME_BYTES..2 * FRAME_BYTES]);
    let (body, frames) = compress(&mut Encoder::default(), &data).unwrap();
    (encode_chunk_header(&AT, ID, &body, Some(&frames), 0), body)
}

/// The input begins with 22 bytes of the header: its bytes 40..56, with the lengths, the kind and the codec,
/// and the 6 bytes with the lengths of three frames. The body follows.
#[test]
fn frames() {
    let (header, body) = compressed_sample();
    let sample = [&header[40..56], &header[FRAME_TABLE_AT..][..6], &body].concat();
    bramble_fuzz::run("frames of chunks", &[sample], &|bytes| {
        let Some((fields, body)) = bytes.split_at_checked(22) else {
            return false;
        };
        let mut block = header.clone();
        block[40..56].copy_from_slice(&fields[..16]);
        block[FRAME_TABLE_AT..][..6].copy_from_slice(&fields[16..]);
        let crc = record_crc(&block);
        put_u32(&mut block, RECORD_CRC_AT, crc);
        decode_chunk_header(&block, &AT).is_some_and(|header| {
            // Whatever sizes an accepted header has, one block of data must not count as more than one.
            assert!(header.size().blocks_of_part(1) <= 1);
            header.frames.is_some_and(|frames| {
                let numbers = FrameTable::numbers_of(&(0..frames.len));
                frames
                    .decode(numbers, body, &mut vec![0; frames.len as usize])
                    .is_ok()
            })
        })
    });
}

#[test]
fn headers() {
    let samples = [
        encode_pack_header(&AT.identity, AT.pack),
        encode_chunk_header(&AT, ID, b"data", None, 0),
        compressed_sample().0,
        encode_void(&AT, 2),
        directory_header(&[0; ENTRY_BYTES]),
    ];
    bramble_fuzz::run("headers of packs", &samples, &|bytes| {
        let mut block = [bytes, &[0; BLOCK_BYTES]].concat();
        let block = &mut block[..BLOCK_BYTES];
        // Both kinds of header have their checksum at the same offset, so this spoils no field of a record.
        put_u32(block, PACK_CRC_AT, crc32fast::hash(&block[..PACK_CRC_AT]));
        let is_pack = decode_pack_header(block) != PackHeader::Damaged;
        put_u32(block, RECORD_CRC_AT, record_crc(block));
        is_pack
            || decode_chunk_header(block, &AT).is_some()
            || decode_void(block, &AT).is_some()
            || decode_directory_header(block, &AT).is_some()
    });
}

#[test]
fn directories() {
    // An entry has the chunk's id, then its block (1, in two bytes), its saved blocks (2) and its uneven
    // blocks (1), and then its length (64 KiB).
    let entry = [&[1; 16][..], &[1, 0, 2, 1], &[0, 0, 1, 0]].concat();
    bramble_fuzz::run("directories of packs", &[entry.repeat(3)], &|body| {
        let header = decode_directory_header(&directory_header(body), &AT);
        header.is_some_and(|header| decode_directory(&header, &AT, body).is_some())
    });
}
