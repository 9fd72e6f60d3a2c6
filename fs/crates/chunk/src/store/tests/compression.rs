//! Chunks that shrink, wholly or in part.

use proptest::prelude::*;
use raftstore::compression::{DecodedSize, Encoder, StoredSize};

use super::super::format::{
    RecordPosition, body_blocks, decode_chunk_header, encode_chunk_header, pack_name,
};
use super::super::frames::{FRAME_BYTES, compress};
use super::*;

const CHUNK_BYTES: usize = CHUNK_BYTES_MAX as usize;

/// One piece for each letter: `r` is random, `t` shrinks to about a quarter, and `z` is zeros.
fn pieces(kinds: &str, piece_bytes: usize) -> Bytes {
    let piece = |(number, kind): (usize, char)| match kind {
        'r' => body(number as u64, piece_bytes),
        't' => mixed_body(2 * number as u64 + 1, piece_bytes),
        _ => vec![0; piece_bytes].into(),
    };
    kinds.chars().enumerate().flat_map(piece).collect()
}

fn size_of_record(data: &[u8]) -> RecordSize {
    match compress(&mut Encoder::default(), data) {
        Some((body, frames)) => RecordSize::of_body(body.len() as u32, Some(&frames)),
        None => RecordSize::of_body(data.len() as u32, None),
    }
}

#[tokio::test]
async fn each_part_of_a_chunk_comes_back_in_each_way_of_reading() {
    let (disk, data) = (SimDisk::new(), pieces("trzrrtzzt", 10_001));
    let store = open(&disk).unwrap();
    for seq in 0..3 {
        store.put(id(seq), data.clone()).await.unwrap();
    }
    let stats = store.stats();
    assert!(stats.live_bytes < 3 * 50_000 && stats.packs > 1, "{stats:?}");
    assert_eq!(stats.live_bytes + stats.saved_bytes, 3 * 23 * 4096);
    drop(store);
    let store = open(&disk.crash(0)).unwrap();
    assert_eq!(
        (store.stats().live_bytes, store.stats().saved_bytes),
        (stats.live_bytes, stats.saved_bytes)
    );
    let borders = [0, 1, 16_383, 16_384, 16_385, 50_000, 81_920, 90_009];
    for (start, end) in borders.iter().flat_map(|start| borders.map(|end| (*start, end))) {
        if start < end {
            let (chunk, expected) = (id(u64::from(end) % 3), data.slice(start as usize..end as usize));
            assert_eq!(store.read(chunk, start, end - start).as_ref(), Ok(&expected));
            assert_eq!(
                store.read_exactly(chunk, start, end - start).as_ref(),
                Ok(&expected)
            );
            assert!(
                store
                    .read_cached(chunk, start, end - start)
                    .is_none_or(|bytes| bytes == expected)
            );
        }
    }
    assert_eq!(store.read(id(0), 90_009, 0), Ok(Bytes::new()));
}

#[test]
fn a_chunk_that_hardly_shrinks_stays_raw() {
    let saved_blocks = |kinds: &str| size_of_record(&pieces(kinds, FRAME_BYTES)).saved_blocks;
    assert_eq!(saved_blocks(&"r".repeat(64)), 0);
    assert_eq!(saved_blocks(&("r".repeat(62) + "zz")), 0);
    assert_eq!(saved_blocks(&("r".repeat(56) + "zzzzzzzz")), 31);
    assert_eq!(saved_blocks(&"z".repeat(64)), 255);
}

#[tokio::test]
async fn a_damaged_frame_is_never_returned_and_spares_the_others() {
    let data = pieces("ttrt", FRAME_BYTES);
    for has_valid_checksums in [false, true] {
        let disk = SimDisk::new();
        let store = open(&disk).unwrap();
        store.put(id(1), data.clone()).await.unwrap();
        let path = Path::new(DIR).join(pack_name(1));
        let position = RecordPosition {
            identity: IDENTITY,
            pack: 1,
            block: 1,
        };
        let pack = disk.contents(&path).unwrap();
        let header = decode_chunk_header(&pack[BLOCK_BYTES..2 * BLOCK_BYTES], &position).unwrap();
        let mut body = pack[2 * BLOCK_BYTES..][..header.body_len as usize].to_vec();
        body[0] ^= 1;
        disk.corrupt(&path, at_block(2), &body).unwrap();
        if has_valid_checksums {
            let header = encode_chunk_header(&position, id(1), &body, header.frames.as_ref(), 0);
            disk.corrupt(&path, at_block(1), &header).unwrap();
        }
        assert_eq!(store.read(id(1), 32_768, 0), Ok(data.slice(32_768..)));
        assert_eq!(store.read(id(1), 10_000, 1), Err(ReadError::Bad(id(1))));
        assert_eq!(store.damaged(9), [id(1)]);
        store.put_repaired(id(1), data.clone()).await.unwrap();
        assert_eq!(store.read(id(1), 0, 0), Ok(data.clone()));
    }
}

#[tokio::test]
async fn a_move_shrinks_old_chunks_and_never_expands_any() {
    let (disk, data) = (SimDisk::new(), pieces("t", 28_000));
    let reopen =
        || Arc::new(ChunkStore::open(Arc::new(disk.clone()), Path::new(DIR), IDENTITY, options()).unwrap());
    let move_first = async |store: &Arc<ChunkStore>| {
        let from = store.shared.index().get(id(0)).unwrap();
        store
            .write(
                id(0),
                data.clone(),
                Purpose::Move(from),
                ChunkCaching::WithinBudget,
            )
            .await
            .unwrap();
        assert_eq!(store.read(id(0), 0, 0), Ok(data.clone()));
    };
    let blocks = |store: &ChunkStore, seq| store.shared.index().get(id(seq)).unwrap().size().blocks();
    let store = reopen();
    store.put(id(0), data.clone()).await.unwrap();
    move_first(&store).await;
    assert_eq!(blocks(&store, 0), 8, "compression has not begun");
    store.start_compression();
    move_first(&store).await;
    assert_eq!(blocks(&store, 0), 3);
    drop(store);

    // The administrator has switched compression off.
    let store = reopen();
    store.put(id(1), data.clone()).await.unwrap();
    store
        .put_from(
            ChunkOrigin::Cleaner,
            ChunkCaching::WithinBudget,
            id(2),
            data.clone(),
        )
        .await
        .unwrap();
    store.put_repaired(id(3), data.clone()).await.unwrap();
    move_first(&store).await;
    assert_eq!([0, 1, 2, 3].map(|seq| blocks(&store, seq)), [3, 8, 3, 3]);
}

#[tokio::test]
async fn only_room_that_the_cleaner_can_free_counts_as_garbage() {
    let garbage_kib = async |kinds: &str, piece_bytes: usize, used_bytes| {
        let store = open(&SimDisk::new()).unwrap();
        let data = pieces(
            &kinds.repeat(CHUNK_BYTES / piece_bytes / kinds.len()),
            piece_bytes,
        );
        store.put(id(1), data).await.unwrap();
        store.set_used_bytes(id(1), used_bytes);
        let (garbage_bytes, live_bytes) = (store.garbage_bytes(), store.stats().live_bytes);
        store.remove(id(1));
        assert_eq!(store.stats().saved_bytes, 0);
        (garbage_bytes >> 10, live_bytes >> 10)
    };
    assert_eq!(garbage_kib("r", FRAME_BYTES, 1 << 19).await, (512, 1028));
    let (garbage, live) = garbage_kib("t", FRAME_BYTES, 1 << 19).await;
    assert!(
        (live / 2 - 8..=live / 2).contains(&garbage),
        "{garbage} of {live}"
    );
    assert_eq!(garbage_kib("t", FRAME_BYTES, 0).await, (live, live));
    for piece_bytes in [BLOCK_BYTES, FRAME_BYTES, 1 << 19] {
        assert_eq!(
            garbage_kib("rz", piece_bytes, 1 << 19).await.0,
            0,
            "the zeros may be the dead half"
        );
    }
}

#[tokio::test]
async fn a_measurement_finds_the_room_that_a_move_would_free() {
    for (kinds, piece_bytes) in [
        ("tttr", 21_000),
        ("rrrz", 21_000),
        ("zzzr", 1 << 18),
        ("zzzt", 50_000),
    ] {
        let (store, group_bytes) = (open(&SimDisk::new()).unwrap(), 4 * piece_bytes);
        let data = pieces(&kinds.repeat(CHUNK_BYTES / group_bytes), piece_bytes);
        let kept = Vec::from_iter(data.chunks(group_bytes).map(|group| &group[..3 * piece_bytes])).concat();
        store.put(id(1), data.clone()).await.unwrap();
        store.set_used_bytes(id(1), kept.len() as u64);
        let mut chunk = store.unmeasured_chunks(None, 9).pop().expect(kinds);
        for offset in (0..data.len()).step_by(group_bytes) {
            chunk.add_use(offset as u32, 3 * piece_bytes as u64);
        }
        store.measure(&chunk, &mut Encoder::default());
        let freed = u64::from(
            size_of_record(&data)
                .blocks()
                .saturating_sub(size_of_record(&kept).blocks()),
        );
        let found = store.garbage_bytes() / BLOCK_BYTES as u64;
        assert!(
            found <= freed + 1 && found + 1 >= freed * 9 / 10,
            "{kinds}: {found} of {freed} blocks"
        );
        assert_eq!(store.unmeasured_bytes(), 0);
    }
}

#[tokio::test]
async fn rates_count_the_room_that_text_takes() {
    let (store, len) = (open(&SimDisk::new()).unwrap(), DecodedSize(CHUNK_BYTES as u64));
    assert_eq!(store.expected_to_fill(len.if_raw()), len);
    store.put(id(1), pieces("t", CHUNK_BYTES)).await.unwrap();
    assert!(store.weighted_size(id(1), len) < StoredSize(len.0 / 2));
    assert!(store.expected_to_fill(len.if_raw()) > DecodedSize(2 * len.0));
}

#[tokio::test]
async fn the_next_daemon_knows_the_garbage_before_it_has_counted() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    store.put(id(1), pieces("r", CHUNK_BYTES)).await.unwrap();
    let garbage_bytes = store.set_used_bytes(id(1), 0);
    assert!(store.is_garbage_note_outdated());
    store.save_garbage_note();
    assert!(!store.is_garbage_note_outdated());
    drop(store);

    let store = open(&disk).unwrap();
    assert_eq!(store.garbage_bytes(), garbage_bytes);
    store.drop_inherited_garbage();
    assert_eq!(store.garbage_bytes(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn surviving_frames_take_no_more_than_the_count_says(frames in prop::collection::vec(("[rtz]", any::<bool>()), 1..=64)) {
        let data = pieces(&String::from_iter(frames.iter().map(|(kind, _)| kind.as_str())), FRAME_BYTES);
        let survivors = data.chunks(FRAME_BYTES).zip(&frames).filter(|(_, (_, survives))| *survives);
        let survivors = Vec::from_iter(survivors.flat_map(|(frame, _)| frame).copied());
        prop_assume!(!survivors.is_empty());
        let used_blocks = body_blocks(survivors.len() as u32);
        let counted = size_of_record(&data).blocks_of_part(used_blocks);
        let needed = size_of_record(&survivors).blocks() - 1;
        // Survivors that hardly shrink stay raw.
        prop_assert!(needed <= counted + 1 + used_blocks / 16, "{needed} blocks, not {counted}");
    }
}
