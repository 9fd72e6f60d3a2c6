//! Fuzzes the decoders of packs. The checksums are made right, so that the decoders read the fields behind them.

use super::*;

const AT: RecordPosition = RecordPosition {
    identity: StoreIdentity([7; 16]),
    pack: 3,
    block: 1000,
};
const ID: ChunkId = ChunkId { session: 5, seq: 9 };

fn directory_header(body: &[u8]) -> Vec<u8> {
    encode_record(&AT, KIND_DIRECTORY, ID, body.len() as u32, 0, block_crcs(body))
}

#[test]
fn headers() {
    let samples = [
        encode_pack_header(&AT.identity, AT.pack),
        encode_chunk_header(&AT, ID, b"data", 0),
        encode_void(&AT, 2),
        directory_header(&[0; ENTRY_BYTES]),
    ];
    bramble_fuzz::run("headers of packs", &samples, &|bytes| {
        let mut block = [bytes, &[0; BLOCK_BYTES]].concat();
        let block = &mut block[..BLOCK_BYTES];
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
    let entry = [1, 0, 0, 0].repeat(ENTRY_BYTES / 4);
    bramble_fuzz::run("directories of packs", &[entry.repeat(3)], &|body| {
        let header = decode_directory_header(&directory_header(body), &AT);
        header.is_some_and(|header| decode_directory(&header, &AT, body).is_some())
    });
}
