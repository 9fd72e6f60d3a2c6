//! Names and extents count for the size of their project.

use super::support::*;
use crate::meta::*;

const LIMITS: ProjectLimits = ProjectLimits {
    bytes: 10_000,
    inodes: 0,
};

/// A volume with one empty file, whose name is charged with 130 bytes.
fn volume_with_file(bench: &Bench) -> (Ino, Ino) {
    let root = bench.mkvolume("v", LIMITS).root;
    (root, bench.mkfile(root, "f"))
}

/// How many of 500 changes succeed before the quota refuses one.
fn accepted(change: impl Fn(u64) -> Answer) -> usize {
    let answers = (0..500).map(change);
    answers
        .take_while(|answer| *answer != refused(Refusal::QuotaExceeded))
        .inspect(|answer| assert!(answer.is_ok()))
        .count()
}

#[test]
fn single_bytes_and_hard_links_fill_a_volume() {
    for (level, writes, links) in [
        (CHARGED_ROWS_LEVEL - 1, 500, 500),
        (CHARGED_ROWS_LEVEL, 9870 / 65, 9870 / 134),
    ] {
        let bench = Bench::at_level(level);
        let (_, file) = volume_with_file(&bench);
        assert_eq!(
            accepted(|n| bench.write(file, WriteAt::Offset(2 * n), b"x").1),
            writes
        );
        bench.check();
        let bench = Bench::at_level(level);
        let (root, file) = volume_with_file(&bench);
        assert_eq!(accepted(|n| bench.link(file, root, &format!("{n:03}"))), links);
        bench.check();
    }
}

#[test]
fn holes_split_extents_up_to_twice_the_limit() {
    let bench = Bench::new();
    let (root, ino) = volume_with_file(&bench);
    bench
        .write(ino, WriteAt::Append, &[7; 10_000 - 130 - 64])
        .1
        .unwrap();
    bench
        .rename((root, "f"), (root, "f.1"), RenameMode::Replace)
        .unwrap();
    let what = Fallocate::PunchHole;
    let punch = |offset, len| {
        bench.submit(Op::Fallocate {
            ino,
            what,
            offset,
            len,
        })
    };
    assert_eq!(accepted(|n| punch(2 * n + 1, 1)), 9996 / 63);
    punch(5000, 64).unwrap();
    bench.check();
}

#[test]
fn an_old_volume_is_recounted_and_can_shrink() {
    let bench = Bench::at_level(CHARGED_ROWS_LEVEL - 1);
    let (root, file) = volume_with_file(&bench);
    bench.scatter(file, 500);
    let (volume, name) = ("v".to_owned(), "s".to_owned());
    bench.volume(VolumeOp::Snapshot { volume, name }).unwrap();
    let used = || bench.project(root).usage.allocated_bytes;
    assert_eq!(used(), 500);
    bench.upgrade();
    bench.recount_all();
    assert_eq!(used(), 130 + 500 * 65);
    assert_eq!(bench.link(file, root, "g"), refused(Refusal::QuotaExceeded));
    bench.unlink(root, "f").unwrap();
    bench.prune_all();
    assert_eq!(used(), 0);
    let (volume, snapshot, force) = ("v".to_owned(), "s".to_owned(), false);
    bench
        .volume(VolumeOp::Restore {
            volume,
            snapshot,
            force,
        })
        .unwrap();
    bench.check();
}

#[test]
fn a_directory_that_becomes_a_volume_is_recounted() {
    let bench = Bench::new();
    let root = bench.mkdir(ROOT_INO, "v");
    bench.scatter(bench.mkfile(root, "f"), 20);
    bench.mkvolume("v", LIMITS);
    bench.recount_all();
    assert_eq!(bench.project(root).usage.allocated_bytes, 130 + 20 * 65);
}
