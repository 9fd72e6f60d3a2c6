use raftstore::meta::SnapshotSpan;

use super::*;
use crate::store::format::RecordSize;

fn id(seq: u64) -> ChunkId {
    ChunkId { session: 1, seq }
}

/// A record of eleven blocks.
fn record(pack: u32, block: u32) -> Location {
    Location::new(pack, block, RecordSize::of_body(40_000, None))
}

/// Pack 1 has a partly used chunk with a shadow, a damaged chunk, and one dead record. Pack 2 is empty.
fn broken_by(damage: impl FnOnce(&mut Index)) -> &'static str {
    let mut index = Index::default();
    index.pack_mut(1).record_blocks = 33;
    index.pack_mut(2).blocks = 1;
    index.insert(id(1), record(1, 1));
    index.set_unused_blocks(id(1), 2);
    index.set_shadow(id(1), 5, SnapshotSpan { first: 1, last: 1 });
    index.insert(id(2), record(1, 12));
    index.mark_damaged(id(2), record(1, 12));
    index.check().unwrap();

    damage(&mut index);
    index.check().unwrap_err().rule
}

#[test]
fn a_misplaced_record_is_found() {
    assert_eq!(broken_by(|index| index.insert(id(3), record(1, 22))), RECORDS);
    assert_eq!(broken_by(|index| index.insert(id(3), record(1, 24))), RECORDS);
    assert_eq!(broken_by(|index| _ = index.packs.remove(&1)), RECORDS);
}

#[test]
fn a_wrong_count_is_found() {
    assert_eq!(broken_by(|index| index.pack_mut(1).live_chunks += 1), PACKS);
    assert_eq!(broken_by(|index| index.pack_mut(1).live_blocks += 1), PACKS);
    assert_eq!(
        broken_by(|index| index.pack_mut(1).inner_garbage_blocks = 0),
        PACKS
    );
    assert_eq!(broken_by(|index| index.shadows.clear()), PACKS);
    assert_eq!(broken_by(|index| index.saved_blocks += 1), TOTALS);
    assert_eq!(broken_by(|index| index.unmeasured_blocks += 1), TOTALS);
    assert_eq!(broken_by(|index| index.expiring_blocks = 0), TOTALS);
    assert_eq!(broken_by(|index| index.unmeasured_shadow_blocks += 1), TOTALS);
}

#[test]
fn a_wrong_list_is_found() {
    assert_eq!(broken_by(|index| _ = index.chunks.remove(&id(1))), SHADOWS);
    assert_eq!(broken_by(|index| index.damaged.clear()), DAMAGED);
    assert_eq!(broken_by(|index| index.empty.clear()), EMPTY);
}
