//! The count of the bytes that only expiring snapshots hold.

use raftstore::meta::SnapshotSpan;

use super::super::garbage_note::NOTED_CHANGE_BYTES_MIN;
use super::super::index::SEARCHED_CHUNKS_MAX;
use super::*;

/// A record has one block in addition to its data.
const RECORD_BYTES: u64 = 2 * BLOCK_BYTES as u64;

async fn put_expiring(store: &ChunkStore, seq: u64, snapshot: u32) {
    store.put(id(seq), body(seq, BLOCK_BYTES)).await.unwrap();
    store.set_expiring(id(seq), 0, SnapshotSpan::of_one(snapshot));
}

#[tokio::test]
async fn the_spans_have_the_chunks_of_more_than_one_page() {
    let store = open(&SimDisk::new()).unwrap();
    let page_chunks = SEARCHED_CHUNKS_MAX as u64;
    for seq in 0..page_chunks {
        put_expiring(&store, seq, 1).await;
    }
    put_expiring(&store, page_chunks, 2).await;

    let bytes: Vec<_> = store.expiring_spans().into_values().collect();
    assert_eq!(bytes, [page_chunks * RECORD_BYTES, RECORD_BYTES]);
    assert_eq!(store.expiring_bytes(), (page_chunks + 1) * RECORD_BYTES);
}

#[tokio::test]
async fn the_next_daemon_knows_a_notable_total_unless_its_note_is_damaged() {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    for seq in 0..NOTED_CHANGE_BYTES_MIN / RECORD_BYTES {
        assert!(!store.is_expiring_note_outdated());
        put_expiring(&store, seq, 1).await;
    }
    assert!(store.is_expiring_note_outdated());
    store.save_expiring_note();
    assert!(!store.is_expiring_note_outdated());
    drop(store);

    let store = open(&disk).unwrap();
    assert_eq!(store.expiring_bytes(), NOTED_CHANGE_BYTES_MIN);
    store.deduct_from_inherited(|| store.set_expiring(id(0), 0, SnapshotSpan::of_one(1)));
    assert_eq!(store.expiring_bytes(), NOTED_CHANGE_BYTES_MIN);
    store.drop_inherited_expiring();
    assert_eq!(store.expiring_bytes(), RECORD_BYTES);
    drop(store);

    let path = Path::new(DIR).join("expiring");
    let note = disk.open(&path, raftstore::disk::Open::Any).unwrap();
    note.write_all_at(&[1], 0).unwrap();
    assert_eq!(open(&disk).unwrap().expiring_bytes(), 0);
}
