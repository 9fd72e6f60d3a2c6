use bytes::Bytes;

use super::*;
use crate::meta::testing::LocalMeta;
use crate::meta::{AttrChange, MetaError, ROOT_INO, Reply};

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
