//! The short ways of an overwrite have the same effect as the general one, which older nodes always use.

use proptest::prelude::*;

use super::super::step::{Context, Step};
use super::support::{Bench, config};
use crate::meta::*;

proptest! {
    #![proptest_config(config())]

    #[test]
    fn rows_budget_and_cost_are_the_same(
        // An operation has a few writes, and can share its log entry with the operation before it.
        operations in prop::collection::vec(
            (
                any::<bool>(),
                prop::collection::vec((prop_oneof![1 => Just(0), 3 => 0..24_u64], 0..7_u64, 0..4_u8, 0..8_usize), 1..4),
            ),
            1..40,
        ),
    ) {
        let bench = Bench::new();
        let (ino, reader) = (bench.mkfile(ROOT_INO, "file"), bench.reader());
        let run = |is_general| {
            let (mut txn, mut outcomes) = (Txn::new(reader.kv()), Vec::new());
            let mut log_index = 100;
            for (begins_entry, writes) in &operations {
                log_index += u64::from(*begins_entry);
                let context = Context {
                    log_index,
                    session: SessionId::SYSTEM,
                    time: Default::default(),
                    payload_len: 32,
                    speculative: false,
                    enforces_limits: false,
                    level: FEATURE_LEVEL,
                };
                let (mut step, mut progress) = (Step::new(&mut txn, context).unwrap(), Vec::new());
                for &(offset, len, kind, budget) in writes {
                    let source = match kind {
                        0 => Source::Zero,
                        1 => Source::Chunk { id: ChunkId { session: 1, seq: 1 }, offset: offset as u32 },
                        2 => Source::Chunk { id: ChunkId::payload(log_index), offset: offset as u32 },
                        _ => Source::Chunk { id: ChunkId::payload(log_index), offset: 0 },
                    };
                    step.budget = budget;
                    let overwrite = if is_general { Step::overwrite_in_pages } else { Step::overwrite };
                    progress.push((overwrite(&mut step, ino, Extent { offset, len, source }).unwrap(), step.budget));
                    // Older nodes always scan.
                    for (start, end) in [0, 2, 4].into_iter().flat_map(|start| [1, 2, u64::MAX - start].map(|len| (start, start + len))) {
                        let scanned = tables::extents(step.txn, ino, start, end, budget).unwrap();
                        assert_eq!(step.extents(ino, (start, end), budget).unwrap(), scanned);
                        let scanned = tables::last_extents(step.txn, ino, (start, end), budget).unwrap();
                        assert_eq!(step.last_extents(ino, (start, end), budget).unwrap(), scanned);
                    }
                }
                outcomes.push((progress, step.finish().unwrap(), txn.cost()));
            }
            (outcomes, txn.into_batch().changes)
        };
        prop_assert_eq!(run(false), run(true));
    }
}
