//! The directory of an unused project becomes plain again.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::support::*;
use super::volumes_random::Seed;
use crate::meta::*;

fn remove(bench: &Bench, name: &str) {
    let (name, keep, force) = (name.into(), Some(true), false);
    bench.volume(VolumeOp::Remove { name, keep, force }).unwrap();
    bench.recount_all();
}

fn is_gone_after_step(bench: &Bench, project: ProjectId) -> bool {
    bench.volume(VolumeOp::ScanRows { rows_max: 9 }).unwrap();
    bench.volume(VolumeOp::Dissolve { project }).unwrap() == Reply::Done
}

#[test]
fn a_volume_a_quota_and_a_snapshot_each_keep_their_project() {
    let bench = Bench::new();
    let Volume { root, project, .. } = bench.mkvolume("v", ProjectLimits::default());
    let stays = || assert!(bench.volume(VolumeOp::Dissolve { project }).is_err());
    let set_quota = |bytes| {
        let (directory, limits) = (root, ProjectLimits { bytes, inodes: 0 });
        bench.volume(VolumeOp::SetQuota { directory, limits })
    };
    stays();
    let (volume, name) = ("v".to_owned(), "first".to_owned());
    let snapshot = VolumeOp::Snapshot {
        volume: volume.clone(),
        name: name.clone(),
    };
    bench.volume(snapshot).unwrap();
    remove(&bench, "v");
    stays();
    set_quota(1 << 20).unwrap();
    bench.volume(VolumeOp::RemoveSnapshot { volume, name }).unwrap();
    stays();
    set_quota(0).unwrap();
    assert!(!is_gone_after_step(&bench, project));
    assert_eq!(set_quota(1), Err(VolumeError::TooLarge.into()));
    assert_eq!(
        bench.volume(VolumeOp::BeginAdoption { directory: root }),
        refused(Refusal::Busy)
    );
    while !is_gone_after_step(&bench, project) {}
    assert_eq!(bench.inode(root).project, NO_PROJECT);
    bench.check();
}

#[test]
fn programs_cross_the_border_from_the_first_step_on() {
    for seed in 0..40 {
        let (_seed, mut rng, bench) = (Seed(seed), StdRng::seed_from_u64(seed), Bench::new());
        let mut directories = ["v", "w", "plain"]
            .map(|name| bench.mkdir(ROOT_INO, name))
            .to_vec();
        let mut files = vec![bench.mkfile(directories[0], "0")];
        let mut change = |kinds: u32| {
            let [name, other_name] = [(); 2].map(|()| rng.random_range(0..3).to_string());
            let [one, other] = [(); 2].map(|()| *directories.choose(&mut rng).unwrap());
            let file = *files.choose(&mut rng).unwrap();
            let answer = match rng.random_range(0..kinds) {
                0 => bench.try_make(one, &name, FileKind::Directory),
                1 => bench.try_make(one, &name, FileKind::Regular),
                2 => bench.write(file, WriteAt::Offset(rng.random_range(0..9)), b"x").1,
                3 => bench.link(file, one, &name),
                4 => bench.unlink(one, &name).or_else(|_| bench.rmdir(one, &name)),
                _ => bench.rename((one, &name), (other, &other_name), RenameMode::Replace),
            };
            assert_ne!(answer, refused(Refusal::CrossesProjects));
            match answer {
                Ok(Reply::Inode(inode)) if inode.kind == FileKind::Directory => directories.push(inode.ino),
                Ok(Reply::Inode(inode)) => files.push(inode.ino),
                _ => {}
            }
        };
        (0..100).for_each(|_| change(5));
        let projects = ["v", "w"].map(|name| {
            let project = bench.mkvolume(name, ProjectLimits::default()).project;
            remove(&bench, name);
            project
        });
        for project in projects {
            bench.volume(VolumeOp::Dissolve { project }).unwrap();
        }
        for project in projects {
            while !is_gone_after_step(&bench, project) {
                (0..8).for_each(|_| change(8));
                bench.check();
            }
        }
        assert_eq!(bench.reader().projects().unwrap(), []);
        bench.check();
    }
}
