//! The count of bytes that are allocated and not written.

use super::support::*;
use crate::meta::*;

fn allocate(bench: &Bench, ino: Ino, offset: u64, len: u64) {
    let what = Fallocate::Allocate;
    bench
        .submit(Op::Fallocate {
            ino,
            what,
            offset,
            len,
        })
        .unwrap();
}

fn reserved(bench: &Bench) -> u64 {
    bench.check();
    bench.reader().reserved_bytes().unwrap()
}

#[test]
fn each_unwritten_byte_counts_once_and_not_in_snapshots() {
    for takes_copies in [false, true] {
        let bench = Bench::new();
        let root = bench.mkdir(ROOT_INO, "v");
        if takes_copies {
            let of_other_project = bench.mkfile(bench.mkdir(ROOT_INO, "other"), "f");
            bench.link(of_other_project, root, "link").unwrap();
            bench.mkvolume("other", ProjectLimits::default());
        }
        let volume = bench.mkvolume("v", ProjectLimits::default());
        assert_ne!(
            bench.reader().has_instant_snapshots(&volume).unwrap(),
            takes_copies
        );
        let file = bench.mkfile(root, "f");
        allocate(&bench, file, 0, 1000);
        bench.snapshot("v", "s");
        bench.write(file, WriteAt::Offset(100), &[1; 50]).1.unwrap();
        allocate(&bench, file, 0, 2000);
        assert_eq!(reserved(&bench), 1950);
        let source = Some(TreeSource::Volume("v".into()));
        bench
            .volume(create_volume("clone", VolumeOptions::default(), source))
            .unwrap();
        assert_eq!(reserved(&bench), 2 * 1950);
        bench.unlink(root, "f").unwrap();
        let (volume, name) = ("v".into(), "s".into());
        bench.volume(VolumeOp::RemoveSnapshot { volume, name }).unwrap();
        bench.prune_all();
        assert_eq!(reserved(&bench), 1950);
    }
}

#[test]
fn an_upgrade_counts_old_ranges_while_programs_write_to_them() {
    let bench = Bench::at_level(3);
    let file = bench.mkfile(bench.mkvolume("v", ProjectLimits::default()).root, "f");
    for range in 0..10 {
        allocate(&bench, file, 200 * range, 100);
    }
    bench.snapshot("v", "s");
    bench.upgrade();
    for range in (0..10).rev() {
        bench
            .write(file, WriteAt::Offset(200 * range + 5), b"x")
            .1
            .unwrap();
        bench.volume(VolumeOp::ScanRows { rows_max: 2 }).unwrap();
        assert!(reserved(&bench) < 1000);
    }
    bench.finish_row_scans();
    assert_eq!(reserved(&bench), 990);
}
