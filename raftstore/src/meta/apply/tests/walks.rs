//! How many rows the steps of a copy, of a removal and of a recount pass.

use std::collections::BTreeSet;
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::support::*;
use crate::clock::Timestamp;
use crate::kv::{KeyRange, KvError, Read, Scan};
use crate::meta::*;

const LEVELS: [(u32, bool); 2] = [(BOUNDED_WALKS_LEVEL - 1, false), (BOUNDED_WALKS_LEVEL, true)];

/// Counts the rows that scans pass. As in an engine on a device, these include the deleted rows before the first result.
struct ScanCounter<'a> {
    kv: &'a dyn Read,
    deleted: &'a BTreeSet<Vec<u8>>,
    rows: AtomicUsize,
}

impl Read for ScanCounter<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.kv.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let first = self
            .kv
            .scan(range.clone(), false)
            .next()
            .map(|pair| pair.unwrap().0);
        let is_passed =
            |key: &&Vec<u8>| range.contains(*key) && first.as_ref().is_none_or(|first| first > *key);
        self.rows
            .fetch_add(self.deleted.iter().filter(is_passed).count(), Ordering::Relaxed);
        Box::new(
            self.kv
                .scan(range, reverse)
                .inspect(|_| _ = self.rows.fetch_add(1, Ordering::Relaxed)),
        )
    }
}

/// Repeats `op` while `has_more`. Returns the rows that each step has passed.
fn passed_rows(bench: &Bench, op: &VolumeOp, has_more: impl Fn(Reply) -> bool) -> Vec<usize> {
    let (mut passed, mut deleted, reader) = (Vec::new(), BTreeSet::new(), bench.reader());
    let proposal = Proposal {
        session: SessionId::SYSTEM,
        seq: 0,
        ack_low_watermark: 0,
        chunk_low_watermark: 0,
        time: Timestamp::default(),
        op: Op::Volume(op.clone()),
        payload: Bytes::new(),
    };
    loop {
        let counter = ScanCounter {
            kv: reader.kv(),
            deleted: &deleted,
            rows: AtomicUsize::new(0),
        };
        let mut trial = Txn::new(&counter);
        apply::apply(&mut trial, 0, &proposal, &mut Vec::new())
            .unwrap()
            .unwrap();
        let changes = trial.into_batch().changes.into_iter();
        passed.push(counter.rows.into_inner());
        deleted.extend(
            changes
                .filter(|(_, value)| value.is_none())
                .map(|(key, _)| key.to_vec()),
        );
        if !has_more(bench.volume(op.clone()).unwrap()) {
            bench.check();
            return passed;
        }
    }
}

#[test]
fn a_copy_skips_the_rows_of_other_times_in_steps() {
    for (level, is_bounded) in LEVELS {
        for flood in ["older names", "newer names", "newer extents"] {
            let bench = Bench::at_level(level);
            let root = bench.mkvolume("v", ProjectLimits::default()).root;
            let names = |of| {
                (0..500)
                    .filter(move |_| flood == of)
                    .map(|number| number.to_string())
            };
            names("older names").for_each(|name| _ = bench.mkfile(root, &name));
            bench.snapshot("v", "older");
            names("older names").for_each(|name| _ = bench.unlink(root, &name).unwrap());
            let file = bench.mkfile(root, "file");
            bench.write(file, WriteAt::Append, &[1; 2000]).1.unwrap();
            let extents = bench.extents(file);
            bench.snapshot("v", "s");
            names("newer names").for_each(|name| _ = bench.mkfile(root, &name));
            bench.scatter(file, names("newer extents").count() as u64);

            let copy = bench.begin_copy(of_snapshot("v", "s")).unwrap();
            let op = VolumeOp::ContinueCopy { copy, rows_max: 10 };
            let passed = passed_rows(&bench, &op, |reply| reply != Reply::Done);
            // No level reads newer names, because that changes no result.
            let is_bounded = is_bounded || flood == "newer names";
            assert_eq!(
                passed.iter().all(|rows| *rows < 250),
                is_bounded,
                "{flood}: {passed:?}"
            );
            let source = Some(TreeSource::Copy(copy));
            bench
                .volume(create_volume("clone", VolumeOptions::default(), source))
                .unwrap();
            let clone = bench.lookup(ROOT_INO, "clone").unwrap();
            assert_eq!(bench.names(clone), ["file"]);
            assert_eq!(bench.extents(bench.lookup(clone, "file").unwrap()), extents);
        }
    }
}

#[test]
fn a_removal_does_not_pass_its_deleted_rows_again() {
    for (level, is_bounded) in LEVELS {
        for kind in [FileKind::Regular, FileKind::Directory] {
            let bench = Bench::at_level(level);
            let root = bench.mkvolume("v", ProjectLimits::default()).root;
            for number in 0..200 {
                bench.try_make(root, &number.to_string(), kind).unwrap();
            }
            let (name, keep, force) = ("v".into(), None, false);
            bench.volume(VolumeOp::Remove { name, keep, force }).unwrap();
            let op = VolumeOp::Prune { entries_max: 10 };
            let passed = passed_rows(&bench, &op, |_| bench.reader().has_doomed().unwrap());
            assert_eq!(passed.iter().all(|rows| *rows < 50), is_bounded, "{passed:?}");
        }
    }
}

#[test]
fn a_new_project_reads_only_its_own_rows() {
    for (level, is_bounded) in LEVELS {
        let bench = Bench::at_level(level);
        for number in 0..100 {
            bench.scatter(bench.mkfile(ROOT_INO, &number.to_string()), 3);
        }
        let root = bench.mkdir(ROOT_INO, "v");
        let file = bench.mkfile(root, "f");
        bench.scatter(file, 20);
        bench.mkvolume("v", ProjectLimits::default());
        let passed = passed_rows(&bench, &VolumeOp::Recount { rows_max: 7 }, |_| {
            // One extent is behind the recount, and one is ahead of it.
            for offset in [1, 37] {
                bench.write(file, WriteAt::Offset(offset), b"x").1.unwrap();
            }
            bench.reader().has_recounts().unwrap()
        });
        assert_eq!(passed.iter().sum::<usize>() < 50, is_bounded, "{passed:?}");
        assert_eq!(bench.project(root).usage.allocated_bytes, 130 + 22 * 65);
    }
}
