//! Snapshots that copy nothing: their cost, their limits, and the step from earlier feature levels.

use super::support::*;
use crate::meta::keys::Table;
use crate::meta::*;

fn remove_snapshot(volume: &str, name: &str) -> VolumeOp {
    let (volume, name) = (volume.into(), name.into());
    VolumeOp::RemoveSnapshot { volume, name }
}

#[test]
fn a_snapshot_has_no_size_limit_and_a_clone_takes_steps() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", ProjectLimits::default());
    let file = bench.mkfile(volume.root, "file");
    bench.scatter(file, TREE_ROWS_MAX as u64);
    let taken = bench.snapshot("v", "s");
    assert_eq!(
        (bench.rows_in(Table::Extent), bench.rows_in(Table::SavedRow)),
        (TREE_ROWS_MAX, 0)
    );
    let shown = bench.extents(bench.lookup(taken.root, "file").unwrap());
    assert!(shown == bench.extents(file));

    let copy = bench.begin_copy(of_snapshot("v", "s")).unwrap();
    let create = || create_volume("clone", VolumeOptions::default(), Some(TreeSource::Copy(copy)));
    assert!(!bench.continue_copy(copy, u32::MAX));
    assert!(matches!(bench.volume(create()), Err(MetaError::Malformed(_))));
    let refused = bench.volume(remove_snapshot("v", "s"));
    assert!(matches!(
        refused,
        Err(MetaError::Volume(VolumeError::BeingCopied { .. }))
    ));
    while !bench.continue_copy(copy, u32::MAX) {}
    let Ok(Reply::Volume(clone)) = bench.volume(create()) else {
        panic!("no clone");
    };
    assert!(shown == bench.extents(bench.lookup(clone.root, "file").unwrap()));
    bench.check();
}

#[test]
fn a_snapshot_shows_the_state_until_the_first_change_also_beside_a_removed_one() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", ProjectLimits::default());
    let file = bench.mkfile(volume.root, "file");
    let first = bench.snapshot("v", "first");
    bench.snapshot("v", "passing");
    bench.mkfile(ROOT_INO, "elsewhere");
    let reader = bench.reader();
    assert!(reader.shows_present_state(&first).unwrap());

    let (changed_at, _) = bench.write(file, WriteAt::Append, b"x");
    bench.volume(remove_snapshot("v", "passing")).unwrap();
    bench.finish_row_scans();
    assert!(!reader.shows_present_state(&first).unwrap());
    let indexes = [first.log_index - 1, first.log_index, changed_at - 1, changed_at];
    let shown = indexes.map(|index| reader.shows_state_at(&first, index).unwrap());
    assert_eq!(shown, [false, true, true, false]);
    bench.check();
}

#[test]
fn a_snapshot_of_an_earlier_level_never_counts_as_unchanged() {
    let bench = Bench::at_level(LEVEL_MIN);
    bench.mkvolume("v", ProjectLimits::default());
    let taken = bench.snapshot("v", "s");
    assert_eq!(bench.rows_in(Table::FirstChange), 0);
    bench.upgrade();
    assert!(!bench.reader().shows_present_state(&taken).unwrap());
}

#[test]
fn bytes_last_only_if_a_lasting_snapshot_shows_them() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", ProjectLimits::default());
    let [kept, replaced] = ["kept", "replaced"].map(|name| bench.mkfile(volume.root, name));
    let overwrite = |file| bench.write(file, WriteAt::Offset(0), &[1; 4096]).1.unwrap();
    overwrite(kept);
    overwrite(replaced);
    bench.snapshot("v", "named");
    overwrite(replaced);
    let [first, last] = ["a", "b"].map(|name| bench.snapshot("v", name));
    overwrite(kept);
    overwrite(replaced);

    let reader = bench.reader();
    let keepers = Keepers::read(&reader, &[first.project, last.project].into()).unwrap();
    let keepers_of = |name| {
        let file = bench.lookup(last.root, name).unwrap();
        let extent = reader.own_extents(file, 0, 1).unwrap()[0];
        [
            keepers.of_file(file).unwrap(),
            keepers.of_extent(file, &extent).unwrap(),
        ]
    };
    let span = SnapshotSpan {
        first: first.project,
        last: last.project,
    };
    assert_eq!(keepers_of("kept"), [Keeper::LastingSnapshot; 2]);
    assert_eq!(
        keepers_of("replaced"),
        [Keeper::LastingSnapshot, Keeper::Expiring(span)]
    );
    assert_eq!(keepers.of_file(kept).unwrap(), Keeper::File);
}

#[test]
fn only_the_first_change_is_saved_and_temporary_files_leave_nothing() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", ProjectLimits::default());
    let file = bench.mkfile(volume.root, "file");
    bench.write(file, WriteAt::Offset(0), &[1; 4096]).1.unwrap();
    let taken = bench.snapshot("v", "s");
    for _ in 0..20 {
        bench.write(file, WriteAt::Offset(0), &[2; 4096]).1.unwrap();
        let journal = bench.mkfile(volume.root, "journal");
        bench.write(journal, WriteAt::Offset(0), b"x").1.unwrap();
        bench.unlink(volume.root, "journal").unwrap();
    }
    bench.prune_all();
    // The file's inode and extent, and the directory's inode.
    assert_eq!(bench.rows_in(Table::SavedRow), 3);
    let saved_bytes = bench.reader().snapshot_saved_bytes(&taken).unwrap().unwrap();
    assert!((4096..4600).contains(&saved_bytes), "{saved_bytes}");
}

#[test]
fn a_snapshot_shows_no_uncommitted_change() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", ProjectLimits::default());
    let file = bench.mkfile(volume.root, "file");
    let taken = bench.snapshot("v", "s");
    let mut overlay = Overlay::new(&bench.reader());
    let changed = Inode {
        size: 7,
        ..bench.inode(file)
    };
    overlay.put_inode(1, &changed);
    let size = |ino| overlay.reader().inode(ino).unwrap().unwrap().size;
    assert_eq!(
        (size(file), size(bench.lookup(taken.root, "file").unwrap())),
        (7, 0)
    );
}

#[test]
fn a_file_of_a_removed_snapshot_is_gone_and_not_empty() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", ProjectLimits::default());
    bench
        .write(bench.mkfile(volume.root, "file"), WriteAt::Offset(0), b"x")
        .1
        .unwrap();
    let file = bench.lookup(bench.snapshot("v", "s").root, "file").unwrap();
    bench.volume(remove_snapshot("v", "s")).unwrap();
    assert_eq!(bench.reader().inode(file).unwrap(), None);
    bench.reader().extents(file, 0, 1, 1).unwrap_err();
}

#[test]
fn snapshots_of_earlier_levels_are_read_restored_and_removed() {
    let bench = Bench::at_level(SAVED_ROWS_LEVEL - 1);
    let volume = bench.mkvolume("v", ProjectLimits::default());
    bench.mkfile(volume.root, "old");
    let old = bench.snapshot("v", "old");
    assert_eq!(bench.reader().snapshot_saved_bytes(&old).unwrap(), None);
    bench.begin_copy(of_snapshot("v", "old")).unwrap_err();
    bench.upgrade();
    bench.finish_row_scans();
    bench.mkfile(volume.root, "new");
    let new = bench.snapshot("v", "new");
    assert_eq!(bench.reader().snapshot_saved_bytes(&new).unwrap(), Some(0));
    let (volume, snapshot, force) = ("v".into(), "old".into(), false);
    let Ok(Reply::Volume(restored)) = bench.volume(VolumeOp::Restore {
        volume,
        snapshot,
        force,
    }) else {
        panic!("not restored");
    };
    assert_eq!(bench.names(old.root), ["old"]);
    bench.volume(remove_snapshot("v", "old")).unwrap();
    bench.prune_all();
    assert_eq!(bench.names(restored.root), ["old"]);
    assert_eq!(bench.names(new.root), ["old", "new"]);
}

/// `apply` saves the rows of such a file only for the snapshots of the project that counts it.
#[test]
fn a_volume_with_a_file_of_another_volume_gets_copies() {
    for level in [SAVED_ROWS_LEVEL - 1, SAVED_ROWS_LEVEL] {
        let bench = Bench::at_level(level);
        let file = bench.mkfile(bench.mkdir(ROOT_INO, "first"), "file");
        bench.link(file, bench.mkdir(ROOT_INO, "second"), "link").unwrap();
        let volumes = ["first", "second"].map(|name| bench.mkvolume(name, ProjectLimits::default()));
        bench.upgrade();
        let is_instant = |volume| bench.reader().has_instant_snapshots(volume).unwrap();
        assert!(!is_instant(&volumes[1]));
        bench.finish_row_scans();
        assert_eq!(volumes.each_ref().map(is_instant), [true, false]);
        let taken = bench.snapshot("second", "s");
        bench.write(file, WriteAt::Offset(0), b"x").1.unwrap();
        assert_eq!(bench.inode(bench.lookup(taken.root, "link").unwrap()).size, 0);
        bench.check();
    }
}

#[test]
fn names_that_only_removed_snapshots_showed_leave_nothing() {
    // The kept snapshot needs one row: the directory's inode.
    for (level, rows) in [(MINIMAL_HISTORY_LEVEL - 1, 21), (MINIMAL_HISTORY_LEVEL, 1)] {
        let bench = Bench::at_level(level);
        let root = bench.mkvolume("v", ProjectLimits::default()).root;
        bench.snapshot("v", "kept");
        for hour in 0..10 {
            let name = hour.to_string();
            bench.mkfile(root, &name);
            bench.snapshot("v", "hourly");
            let mut steps = [
                Op::Unlink {
                    parent: root,
                    name: name.into(),
                },
                Op::Volume(remove_snapshot("v", "hourly")),
            ];
            steps.rotate_left(hour % 2);
            for op in steps {
                bench.submit(op).unwrap();
            }
            bench.prune_all();
        }
        assert_eq!(bench.rows_in(Table::SavedRow), rows);
        bench.upgrade();
        bench.prune_all();
        assert_eq!(bench.rows_in(Table::SavedRow), 1);
    }
}

#[test]
fn only_snapshots_that_show_a_deleted_file_keep_its_bytes() {
    let old = MINIMAL_HISTORY_LEVEL - 1;
    for (level, upgrades, keeps) in [
        (old, false, true),
        (old, true, false),
        (MINIMAL_HISTORY_LEVEL, false, false),
    ] {
        let bench = Bench::at_level(level);
        let root = bench.mkvolume("v", ProjectLimits::default()).root;
        let file = bench.mkfile(root, "log");
        let append = || ChunkId::payload(bench.write(file, WriteAt::Append, b"line").0);
        let is_kept = |chunk| bench.reader().chunk_is_live(chunk).unwrap();
        let (shown, extents) = (append(), bench.extents(file));
        let before = bench.snapshot("v", "before");
        bench.unlink(root, "log").unwrap();
        let never_shown = append();
        bench.snapshot("v", "after");
        append();
        bench.prune_all();
        if upgrades {
            bench.upgrade();
            bench.prune_all();
        }
        assert_eq!(bench.extents(bench.lookup(before.root, "log").unwrap()), extents);
        assert_eq!((is_kept(shown), is_kept(never_shown)), (true, keeps));
        bench.volume(remove_snapshot("v", "before")).unwrap();
        bench.prune_all();
        assert_eq!(is_kept(shown), keeps);
    }
}
