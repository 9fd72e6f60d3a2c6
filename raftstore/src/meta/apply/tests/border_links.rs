//! Hard links across the border of a volume. They date from before the directory became one.

use super::support::*;
use crate::meta::*;

#[test]
fn a_file_that_outlives_its_volume_can_be_changed() {
    for (level, has_name_inside) in [(6, true), (FEATURE_LEVEL, true), (FEATURE_LEVEL, false)] {
        let bench = Bench::at_level(level);
        let file = bench.mkfile(bench.mkdir(ROOT_INO, "v"), "inside");
        bench.link(file, ROOT_INO, "outside").unwrap();
        let volume = bench.mkvolume(
            "v",
            ProjectLimits {
                bytes: 1000,
                inodes: 0,
            },
        );
        let taken = bench.snapshot("v", "s");
        if !has_name_inside {
            bench.unlink(volume.root, "inside").unwrap();
        }
        let (name, keep, force) = ("v".into(), Some(false), false);
        bench.volume(VolumeOp::Remove { name, keep, force }).unwrap();
        // More than the volume's limit.
        let append = || bench.write(file, WriteAt::Append, &[1; 5000]).1;
        if level < SURVIVING_FILES_LEVEL {
            bench.prune_all();
            assert_eq!(append(), refused(Refusal::ReadOnly));
            bench.upgrade();
        }
        append().unwrap();
        bench.prune_all();
        append().unwrap();
        assert_eq!(bench.inode(bench.lookup(taken.root, "inside").unwrap()).size, 0);
        bench.check();
    }
}

#[test]
fn a_file_that_outlives_a_restored_directory_can_get_more_links() {
    for level in [SURVIVOR_LINKS_LEVEL - 1, FEATURE_LEVEL] {
        let bench = Bench::at_level(level);
        let [media, downloads] = ["media", "downloads"].map(|name| bench.mkdir(ROOT_INO, name));
        let file = bench.mkfile(media, "film");
        bench.link(file, downloads, "film").unwrap();
        let volume = bench.mkvolume("v", ProjectLimits::default());
        let copy = bench.begin_copy(TreeSource::Volume("v".into())).unwrap();
        while !bench.continue_copy(copy, 100) {}
        let quota = VolumeOp::SetQuota {
            directory: media,
            limits: ProjectLimits::default(),
        };
        bench.volume(quota).unwrap();
        let restore = VolumeOp::RestoreDirectory {
            parent: ROOT_INO,
            entry: "media".into(),
            copy,
        };
        bench.volume(restore).unwrap();

        if level < SURVIVOR_LINKS_LEVEL {
            assert!(bench.link(file, downloads, "early").is_err());
            bench.upgrade();
        }
        bench.link(file, downloads, "early").unwrap();
        bench.prune_all();
        let taken = bench.snapshot(OUTSIDE_NAME, "s");
        bench.link(file, ROOT_INO, "late").unwrap();
        assert!(bench.link(file, volume.root, "film").is_err());

        bench.write(file, WriteAt::Append, &[1; 5000]).1.unwrap();
        let saved = bench.lookup(taken.root, "downloads").unwrap();
        assert_eq!(bench.inode(bench.lookup(saved, "early").unwrap()).size, 0);
        assert_eq!(bench.inode(file).nlink, 3);
        bench.check();
    }
}

#[test]
fn snapshots_copy_nothing_once_the_last_cross_project_name_is_gone() {
    for level in [5, 6, FEATURE_LEVEL] {
        let bench = Bench::at_level(level);
        let file = bench.mkfile(bench.mkdir(ROOT_INO, "first"), "file");
        let top = bench.mkdir(ROOT_INO, "second");
        for name in ["x", "y"] {
            bench.link(file, top, name).unwrap();
        }
        bench.mkfile(top, "own");
        let [first, second] = ["first", "second"].map(|name| bench.mkvolume(name, ProjectLimits::default()));
        let is_instant = |volume| bench.reader().has_instant_snapshots(volume).unwrap();
        bench.upgrade();
        assert_eq!(is_instant(&first), level >= SAVED_ROWS_LEVEL);

        // The search stops in this directory, and a name moves to a place that it has passed.
        bench.volume(VolumeOp::ScanRows { rows_max: 4 }).unwrap();
        bench.rename((top, "x"), (top, "a"), RenameMode::Replace).unwrap();
        bench.finish_row_scans();
        bench.unlink(top, "y").unwrap();
        bench
            .rename((top, "a"), (top, "own"), RenameMode::Exchange)
            .unwrap();
        assert!(!is_instant(&second));
        bench
            .rename((top, "a"), (top, "own"), RenameMode::Replace)
            .unwrap();
        assert!(is_instant(&second));
        bench.check();
    }
}

#[test]
fn an_upgrade_removes_the_mark_of_a_link_that_is_gone() {
    let bench = Bench::at_level(CROSS_PROJECT_NAMES_LEVEL - 1);
    let file = bench.mkfile(bench.mkdir(ROOT_INO, "first"), "file");
    bench.link(file, bench.mkdir(ROOT_INO, "second"), "link").unwrap();
    let [_, second] = ["first", "second"].map(|name| bench.mkvolume(name, ProjectLimits::default()));
    bench.unlink(second.root, "link").unwrap();
    assert!(!bench.reader().has_instant_snapshots(&second).unwrap());
    bench.upgrade();
    bench.finish_row_scans();
    assert!(bench.reader().has_instant_snapshots(&second).unwrap());
}
