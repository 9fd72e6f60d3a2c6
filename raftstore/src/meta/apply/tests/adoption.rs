//! A directory becomes a project in steps.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::support::*;
use super::volumes_random::Seed;
use crate::meta::*;

fn begin(bench: &Bench, directory: Ino) -> ProjectId {
    bench.volume(VolumeOp::BeginAdoption { directory }).unwrap();
    bench.inode(directory).project
}

fn is_complete_after(bench: &Bench, project: ProjectId, rows_max: u32) -> bool {
    bench
        .volume(VolumeOp::ContinueAdoption { project, rows_max })
        .unwrap()
        == Reply::Done
}

fn is_bad_location(answer: Answer) -> bool {
    matches!(answer, Err(MetaError::Volume(VolumeError::BadLocation(_))))
}

#[test]
fn a_large_directory_becomes_a_volume_after_its_last_step() {
    let bench = Bench::new();
    let root = bench.mkdir(ROOT_INO, "v");
    for name in 0..ADOPTION_ROWS_MAX + 1 {
        bench.mkfile(root, &name.to_string());
    }
    let create = || bench.volume(create_volume("v", VolumeOptions::default(), None));
    assert_eq!(create(), Err(VolumeError::TooLarge.into()));
    let project = begin(&bench, root);
    assert!(!is_complete_after(&bench, project, u32::MAX));
    assert_eq!(begin(&bench, root), project, "a repeated command continues");
    assert_eq!(
        bench.volume(VolumeOp::EndAdoption { project }),
        refused(Refusal::Busy)
    );
    assert!(is_complete_after(&bench, project, u32::MAX));
    assert_eq!(create(), Err(VolumeError::TooLarge.into()));
    bench.volume(VolumeOp::EndAdoption { project }).unwrap();
    assert!(bench.mkvolume("v", ProjectLimits::default()).options.keep);
    assert_eq!(bench.project(root).usage.inodes, ADOPTION_ROWS_MAX as u64 + 2);
    bench.recount_all();
}

#[test]
fn the_border_stands_before_the_first_step() {
    let bench = Bench::new();
    let above = bench.mkdir(ROOT_INO, "above");
    let root = bench.mkdir(above, "v");
    let below = bench.mkdir(bench.mkdir(root, "a"), "b");
    bench.mkdir(below, "inside");
    bench.mkfile(above, "outside");
    begin(&bench, root);
    for (from, to) in [
        ((below, "inside"), (above, "x")),
        ((above, "outside"), (below, "x")),
    ] {
        assert_eq!(
            bench.rename(from, to, RenameMode::Replace),
            refused(Refusal::CrossesProjects)
        );
    }
    for directory in [above, below] {
        let limits = ProjectLimits::default();
        assert!(is_bad_location(
            bench.volume(VolumeOp::SetQuota { directory, limits })
        ));
        assert!(is_bad_location(
            bench.volume(VolumeOp::BeginAdoption { directory })
        ));
    }
}

#[test]
fn programs_change_the_directory_between_the_steps() {
    for seed in 0..40 {
        let (_seed, mut rng, bench) = (Seed(seed), StdRng::seed_from_u64(seed), Bench::new());
        let root = bench.mkdir(ROOT_INO, "v");
        let (mut directories, mut files) = (vec![root], vec![bench.mkfile(root, "0")]);
        let mut change = |kinds: u32| {
            let [name, other_name] = [(); 2].map(|()| rng.random_range(0..3).to_string());
            let [one, other] = [(); 2].map(|()| *directories.choose(&mut rng).unwrap());
            let file = *files.choose(&mut rng).unwrap();
            let answer = match rng.random_range(0..kinds) {
                0 => bench.try_make(one, &name, FileKind::Directory),
                1 => bench.try_make(one, &name, FileKind::Regular),
                2 => bench.write(file, WriteAt::Offset(rng.random_range(0..9)), b"x").1,
                3 => bench.link(file, one, &name),
                4 => bench.submit(set_xattr(file, "user.a", b"value")),
                5 => bench.unlink(one, &name).or_else(|_| bench.rmdir(one, &name)),
                6..9 => bench.rename((one, &name), (other, &other_name), RenameMode::Replace),
                _ => bench.rename((one, &name), (other, &other_name), RenameMode::Exchange),
            };
            assert_ne!(answer, refused(Refusal::CrossesProjects));
            match answer {
                Ok(Reply::Inode(inode)) if inode.kind == FileKind::Directory => directories.push(inode.ino),
                Ok(Reply::Inode(inode)) => files.push(inode.ino),
                _ => {}
            }
        };
        (0..10).for_each(|_| change(1));
        (0..100).for_each(|_| change(5));
        let project = begin(&bench, root);
        while !is_complete_after(&bench, project, 3) {
            (0..8).for_each(|_| change(12));
            bench.check();
        }
        bench.volume(VolumeOp::EndAdoption { project }).unwrap();
        bench.recount_all();
        let volume = bench.mkvolume("v", ProjectLimits::default());
        assert!(
            bench.reader().has_instant_snapshots(&volume).unwrap(),
            "a file was left out"
        );
    }
}
