use bytes::Bytes;

use super::*;
use crate::meta::testing::LocalMeta;
use crate::meta::{AttrChange, MetaError, ROOT_INO, Reply, VolumeOp};

fn batch(ops: impl IntoIterator<Item = Op>) -> Op {
    let time = Default::default();
    let items = ops.into_iter().map(|op| BatchItem { time, op }).collect();
    Op::Batch { items }
}

fn touch() -> Op {
    Op::SetAttr {
        ino: ROOT_INO,
        change: AttrChange::default(),
    }
}

fn together(ops: impl IntoIterator<Item = VolumeOp>) -> VolumeOp {
    VolumeOp::Together(ops.into_iter().collect())
}

fn snapshot() -> VolumeOp {
    VolumeOp::Snapshot {
        volume: "volume".into(),
        name: "snapshot".into(),
    }
}

fn encode(op: &Op) -> Vec<u8> {
    postcard::to_vec(op).unwrap()
}

fn answer(op: Op) -> Result<Reply, MetaError> {
    LocalMeta::new().unwrap().submit(op, Bytes::new()).unwrap().1
}

#[test]
fn batches_of_any_depth_decode() {
    // Each level is a batch of two items: the next level, and another operation.
    let level = encode(&batch([batch([]), touch()]));
    let (before, after) = (&level[..4], &level[6..]);
    for depth in (1..50).chain((50..=5000).step_by(50)).chain([100_000]) {
        let bytes = [before.repeat(depth), encode(&batch([])), after.repeat(depth)].concat();
        let (op, rest) = postcard::take_from_bytes::<Op>(&bytes).unwrap();
        assert!(
            rest.is_empty() && op == batch([batch([]), touch()]),
            "depth {depth}"
        );
        assert!(postcard::from_bytes::<Op>(&bytes[..bytes.len() - 1]).is_err());
    }
}

/// Nodes with an older program decode everything, and must reach the same state.
#[test]
fn skipped_items_do_not_change_the_answer() {
    for op in [
        batch([
            touch(),
            batch([touch(), batch([touch()])]),
            Op::Checkpoint,
            touch(),
        ]),
        batch(vec![touch(); 2 * BATCH_ITEMS_MAX]),
    ] {
        let decoded: Op = postcard::from_bytes(&encode(&op)).unwrap();
        assert!(encode(&decoded).len() < encode(&op).len());
        assert_eq!(answer(decoded), answer(op));
    }
}

#[test]
fn the_largest_valid_batch_is_unchanged() {
    let op = batch(vec![touch(); BATCH_ITEMS_MAX]);
    assert!(postcard::from_bytes::<Op>(&encode(&op)).unwrap() == op);
}

#[test]
fn combined_volume_operations_of_any_depth_decode() {
    // Each level has two operations: the next level, and a snapshot.
    let shallow = Op::Volume(together([together([]), snapshot()]));
    let encoded = encode(&shallow);
    let start = &encoded[..1];
    let before = &encoded[1..3];
    let innermost = &encoded[3..5];
    let after = &encoded[5..];

    for depth in [100_000, 2, 1] {
        let bytes = [
            start.to_vec(),
            before.repeat(depth),
            innermost.to_vec(),
            after.repeat(depth),
        ]
        .concat();

        let (op, rest) = postcard::take_from_bytes::<Op>(&bytes).unwrap();
        assert!(rest.is_empty() && op == shallow, "depth {depth}");
        assert!(postcard::from_bytes::<Op>(&bytes[..bytes.len() - 1]).is_err());
    }
}

#[test]
fn skipped_volume_operations_do_not_change_the_answer() {
    let inner = together([snapshot(), together([snapshot()])]);
    let op = Op::Volume(together([snapshot(), inner]));

    let decoded: Op = postcard::from_bytes(&encode(&op)).unwrap();
    assert_eq!(answer(decoded), answer(op));
}

#[test]
fn combined_volume_operations_without_nesting_are_unchanged() {
    let combined = Op::Volume(together([snapshot(), VolumeOp::DropCopy { copy: 7 }]));
    for op in [combined.clone(), batch([combined, touch()])] {
        assert_eq!(postcard::from_bytes::<Op>(&encode(&op)).unwrap(), op);
    }
}
