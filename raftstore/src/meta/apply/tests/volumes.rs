//! Projects, volumes and snapshots.

use bytes::Bytes;

use super::support::*;
use crate::meta::*;

fn bytes(limit: u64) -> ProjectLimits {
    ProjectLimits {
        bytes: limit,
        inodes: 0,
    }
}

/// Inodes and bytes of a project, without the charges for names and extents.
fn used(bench: &Bench, root: Ino) -> (u64, u64) {
    let Project { id, usage, .. } = bench.project(root);
    let tally = crate::meta::accounts::SpaceTally::read(bench.reader().kv()).unwrap();
    (usage.inodes, usage.allocated_bytes - tally.row_bytes_of(id))
}

fn write(bench: &Bench, ino: Ino, offset: u64, len: usize) -> Answer {
    bench.write(ino, WriteAt::Offset(offset), &vec![7; len]).1
}

fn error(answer: Answer) -> VolumeError {
    match answer {
        Err(MetaError::Volume(error)) => error,
        other => panic!("{other:?}"),
    }
}

fn remove(name: &str) -> VolumeOp {
    VolumeOp::Remove {
        name: name.into(),
        keep: None,
        force: false,
    }
}

#[test]
fn what_is_in_a_volume_is_counted_and_limited() {
    let bench = Bench::new();
    let rows = name_charge_bytes(b"dir") + name_charge_bytes(b"file") + EXTENT_CHARGE_BYTES;
    let volume = bench.mkvolume("v", bytes(1000 + rows as u64));
    assert_eq!(used(&bench, volume.root), (1, 0));
    let dir = bench.mkdir(volume.root, "dir");
    let file = bench.mkfile(dir, "file");
    write(&bench, file, 0, 600).unwrap();
    assert_eq!(used(&bench, volume.root), (3, 600));
    assert_eq!(write(&bench, file, 600, 401), refused(Refusal::QuotaExceeded));
    write(&bench, file, 0, 1000).unwrap();
    write(&bench, file, 10, 500).unwrap();
    let grow = AttrChange {
        size: Some(1 << 40),
        ..AttrChange::default()
    };
    bench.set_attr(file, grow).unwrap();
    let allocate = |len| Op::Fallocate {
        ino: file,
        what: Fallocate::Allocate,
        offset: 1000,
        len,
    };
    assert_eq!(bench.submit(allocate(1)), refused(Refusal::QuotaExceeded));
    let outside = bench.mkfile(ROOT_INO, "outside");
    write(&bench, outside, 0, 100).unwrap();
    let copy = Op::CopyRange {
        source: outside,
        source_offset: 0,
        target: file,
        target_offset: 5000,
        len: 100,
    };
    assert_eq!(bench.submit(copy.clone()), refused(Refusal::QuotaExceeded));
    bench.check();
    let cut = AttrChange {
        size: Some(100),
        ..AttrChange::default()
    };
    bench.set_attr(file, cut).unwrap();
    bench.submit(copy).unwrap();
    assert_eq!(used(&bench, volume.root), (3, 200));
    // Changes that a node has acknowledged are accepted, even above the limit.
    let state = FileState::from(&Inode {
        size: 5000,
        ..bench.inode(file)
    });
    let flush = Op::Flush {
        ino: file,
        cut: None,
        pieces: vec![Piece {
            offset: 0,
            len: 5000,
            data: PieceData::Inline { offset: 0 },
        }],
        state,
    };
    let time = crate::clock::Timestamp::default();
    let batch = Op::Batch {
        items: vec![BatchItem { time, op: flush }],
    };
    let answer = bench.local.submit(batch, Bytes::from(vec![1; 5000])).unwrap().1;
    assert_eq!(answer, Ok(Reply::Batch { refused: vec![] }));
    assert_eq!(used(&bench, volume.root), (3, 5000));
    bench.unlink(dir, "file").unwrap();
    bench.prune_all();
    assert_eq!(used(&bench, volume.root), (2, 0));
}

#[test]
fn inodes_are_limited_too() {
    let bench = Bench::new();
    let limits = ProjectLimits { bytes: 0, inodes: 3 };
    let volume = bench.mkvolume("v", limits);
    bench.mkfile(volume.root, "a");
    bench.mkdir(volume.root, "b");
    assert_eq!(
        bench.try_make(volume.root, "c", FileKind::Symlink),
        refused(Refusal::QuotaExceeded)
    );
    bench.unlink(volume.root, "a").unwrap();
    bench.prune_all();
    bench.mkfile(volume.root, "c");
    bench.check();
}

#[test]
fn names_do_not_move_between_projects() {
    let bench = Bench::new();
    let (v, w) = (bench.mkvolume("v", bytes(0)), bench.mkvolume("w", bytes(0)));
    let file = bench.mkfile(v.root, "file");
    bench.mkfile(w.root, "other");
    bench.mkdir(v.root, "dir");
    bench.mkfile(ROOT_INO, "outside");
    let crosses = refused(Refusal::CrossesProjects);
    for to in [w.root, ROOT_INO] {
        assert_eq!(bench.link(file, to, "x"), crosses);
        for name in ["file", "dir"] {
            let rename = bench.rename((v.root, name), (to, "x"), RenameMode::Replace);
            assert_eq!(rename, crosses);
        }
    }
    let exchange = bench.rename((v.root, "file"), (w.root, "other"), RenameMode::Exchange);
    assert_eq!(exchange, crosses);
    let into = bench.rename((ROOT_INO, "outside"), (v.root, "x"), RenameMode::Replace);
    assert_eq!(into, crosses);
    bench
        .rename((v.root, "file"), (v.root, "dir2"), RenameMode::Replace)
        .unwrap();
    let busy = refused(Refusal::Busy);
    assert_eq!(
        bench.rename((ROOT_INO, "v"), (ROOT_INO, "x"), RenameMode::Replace),
        busy
    );
    assert_eq!(bench.rmdir(ROOT_INO, "w"), busy);
    bench.mkdir(ROOT_INO, "empty");
    assert_eq!(
        bench.rename((ROOT_INO, "empty"), (ROOT_INO, "w"), RenameMode::Replace),
        busy
    );
    bench.check();
}

#[test]
fn creating_again_is_the_same_volume_or_an_error() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", bytes(10));
    assert_eq!(bench.mkvolume("v", bytes(10)), volume);
    let other = VolumeOptions {
        mode: Some(0o700),
        ..volume.options.clone()
    };
    let differs = error(bench.volume(create_volume("v", other, None)));
    assert!(differs.to_string().contains("another mode"), "{differs}");
    for name in ["", "-a", ".a", "a/b", "a b", "\u{e4}", "a\0", &"x".repeat(129)] {
        let bad = error(bench.volume(create_volume(name, VolumeOptions::default(), None)));
        assert!(matches!(bad, VolumeError::BadName(_)), "{name}: {bad}");
    }
    let replicas = VolumeOptions {
        replicas: Some(7),
        ..VolumeOptions::default()
    };
    assert!(matches!(
        error(bench.volume(create_volume("x", replicas, None))),
        VolumeError::BadOption(_)
    ));
    let nested = VolumeOp::Create {
        name: "x".into(),
        parent: volume.root,
        entry: "x".into(),
        options: VolumeOptions::default(),
        labels: Default::default(),
        source: None,
    };
    assert!(matches!(error(bench.volume(nested)), VolumeError::BadLocation(_)));
    bench.mkfile(ROOT_INO, "file");
    let file = create_volume("file", VolumeOptions::default(), None);
    assert!(matches!(error(bench.volume(file)), VolumeError::BadLocation(_)));
    let change = VolumeChange {
        bytes: Some(99),
        keep: Some(true),
        ..VolumeChange::default()
    };
    let name = "v".to_owned();
    let Ok(Reply::Volume(changed)) = bench.volume(VolumeOp::Change { name, change }) else {
        panic!("not changed");
    };
    assert_eq!((changed.options.limits, changed.options.keep), (bytes(99), true));
    assert_eq!(bench.project(volume.root).limits, bytes(99));
    bench.check();
}

/// An existing directory becomes a volume with its contents. It stays if the volume was to be kept.
#[test]
fn a_directory_becomes_a_volume_and_remains() {
    let bench = Bench::new();
    let dir = bench.mkdir(ROOT_INO, "v");
    let file = bench.mkfile(bench.mkdir(dir, "sub"), "file");
    write(&bench, file, 0, 500).unwrap();
    // The directory already exceeds the limit, so nothing can be added.
    let volume = bench.mkvolume("v", bytes(100));
    assert_eq!(volume.root, dir);
    assert_eq!(used(&bench, dir), (3, 500));
    assert_eq!(write(&bench, file, 500, 1), refused(Refusal::QuotaExceeded));
    let keep = VolumeOp::Remove {
        name: "v".into(),
        keep: Some(true),
        force: false,
    };
    bench.volume(keep).unwrap();
    assert_eq!(bench.lookup(ROOT_INO, "v"), Some(dir));
    assert_eq!(bench.reader().volume("v").unwrap(), None);
    bench.check();
    assert_eq!(bench.mkvolume("v", bytes(0)).root, dir);
    write(&bench, file, 500, 1000).unwrap();
    let purge = VolumeOp::Remove {
        name: "v".into(),
        keep: Some(false),
        force: false,
    };
    bench.volume(purge).unwrap();
    assert_eq!(bench.lookup(ROOT_INO, "v"), None);
    bench.prune_all();
    assert_eq!(bench.reader().usage().unwrap().inodes, 1);
    assert_eq!(bench.reader().projects().unwrap(), vec![]);
}

#[test]
fn directories_can_have_quotas() {
    let bench = Bench::new();
    let dir = bench.mkdir(ROOT_INO, "dir");
    let quota = |directory, limit| {
        bench.volume(VolumeOp::SetQuota {
            directory,
            limits: bytes(limit),
        })
    };
    quota(dir, 300).unwrap();
    let file = bench.mkfile(dir, "file");
    assert_eq!(write(&bench, file, 0, 101), refused(Refusal::QuotaExceeded));
    quota(dir, 0).unwrap();
    write(&bench, file, 0, 101).unwrap();
    let sub = bench.mkdir(dir, "sub");
    assert!(matches!(error(quota(sub, 1)), VolumeError::BadLocation(_)));
    assert!(matches!(error(quota(ROOT_INO, 1)), VolumeError::BadLocation(_)));
    assert_eq!(quota(file, 1), refused(Refusal::NotDirectory));
    let volume = bench.mkvolume("v", bytes(0));
    assert!(matches!(
        error(quota(volume.root, 1)),
        VolumeError::BadLocation(_)
    ));
    // The project is removed with its directory and the last open files in it.
    let orphan = bench.mkfile(dir, "orphan");
    write(&bench, orphan, 0, 10).unwrap();
    for name in ["file", "orphan"] {
        bench.unlink(dir, name).unwrap();
    }
    bench.rmdir(dir, "sub").unwrap();
    bench.rmdir(ROOT_INO, "dir").unwrap();
    bench.check();
    bench.prune_all();
    assert_eq!(bench.reader().projects().unwrap().len(), 1);
}

#[test]
fn a_snapshot_shares_all_and_changes_no_more() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", bytes(0));
    let dir = bench.mkdir(volume.root, "dir");
    let file = bench.mkfile(dir, "file");
    let (index, _) = bench.write(file, WriteAt::Offset(0), b"some bytes");
    bench.link(file, volume.root, "second").unwrap();
    bench.submit(set_xattr(file, "user.a", b"1")).unwrap();
    bench.try_make(volume.root, "link", FileKind::Symlink).unwrap();
    let (taken, events) = bench.listen(|| bench.snapshot("v", "s1"));
    assert!(events.len() < 12, "{events:?}");
    let usage = bench.project(volume.root).usage;
    bench.check();
    write(&bench, file, 0, 3).unwrap();
    bench.unlink(volume.root, "link").unwrap();
    bench.mkfile(dir, "later");

    let top = bench.lookup(ROOT_INO, ".snapshots").unwrap();
    let of_volume = bench.lookup(top, "v").unwrap();
    assert_eq!(bench.lookup(of_volume, "s1"), Some(taken.root));
    assert_eq!(bench.names(taken.root), ["dir", "second", "link"]);
    let copied = bench.lookup(taken.root, "second").unwrap();
    let copied_dir = bench.lookup(taken.root, "dir").unwrap();
    assert_eq!(bench.names(copied_dir), ["file"]);
    assert_eq!(bench.lookup(copied_dir, "file"), Some(copied));
    let source = Source::Chunk {
        id: ChunkId::payload(index),
        offset: 0,
    };
    let whole = Extent {
        offset: 0,
        len: 10,
        source,
    };
    assert_eq!(bench.extents(copied), [whole]);
    assert_eq!(bench.reader().xattr(copied, b"user.a").unwrap(), Some("1".into()));
    assert_eq!(
        (bench.inode(copied).nlink, bench.inode(copied_dir).parent),
        (2, taken.root)
    );
    assert_eq!(bench.project(taken.root).usage, usage);

    let read_only = refused(Refusal::ReadOnly);
    assert_eq!(write(&bench, copied, 0, 1), read_only);
    assert_eq!(bench.try_make(copied_dir, "x", FileKind::Regular), read_only);
    assert_eq!(bench.unlink(copied_dir, "file"), read_only);
    assert_eq!(bench.rmdir(of_volume, "s1"), read_only);
    assert_eq!(bench.rmdir(ROOT_INO, ".snapshots"), read_only);
    let rename = bench.rename((ROOT_INO, ".snapshots"), (ROOT_INO, "x"), RenameMode::Replace);
    assert_eq!(rename, read_only);
    let rename = bench.rename((of_volume, "s1"), (of_volume, "x"), RenameMode::Replace);
    assert_eq!(rename, read_only);
    assert_eq!(bench.submit(set_xattr(copied, "user.a", b"2")), read_only);
    let mode = AttrChange {
        mode: Some(0),
        ..AttrChange::default()
    };
    assert_eq!(bench.set_attr(copied, mode), read_only);
    assert_eq!(bench.set_attr(taken.root, mode), read_only);
    assert_eq!(bench.link(copied, copied_dir, "x"), read_only);
    bench.check();

    let again = VolumeOp::Snapshot {
        volume: "v".into(),
        name: "s1".into(),
    };
    assert!(matches!(error(bench.volume(again)), VolumeError::Exists(_)));
    // The snapshot stays when its volume is removed. Its parent directories are removed with the last
    // snapshot.
    bench.volume(remove("v")).unwrap();
    bench.prune_all();
    assert_eq!(bench.extents(copied), [whole]);
    let gone = VolumeOp::RemoveSnapshot {
        volume: "v".into(),
        name: "s1".into(),
    };
    bench.volume(gone.clone()).unwrap();
    bench.prune_all();
    assert!(matches!(
        error(bench.volume(gone)),
        VolumeError::UnknownSnapshot { .. }
    ));
    assert_eq!(bench.names(top), Vec::<String>::new());
    assert_eq!(bench.reader().usage().unwrap().allocated_bytes, 0);
}

#[test]
fn clones_are_volumes_of_their_own() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", bytes(0));
    let file = bench.mkfile(volume.root, "file");
    write(&bench, file, 0, 100).unwrap();
    bench.snapshot("v", "s");
    write(&bench, file, 100, 100).unwrap();
    let of_snapshot = Some(TreeSource::Snapshot {
        volume: "v".into(),
        name: "s".into(),
    });
    let of_volume = Some(TreeSource::Volume("v".into()));
    for (name, source, len) in [("a", of_snapshot, 100), ("b", of_volume.clone(), 200)] {
        let options = VolumeOptions {
            uid: Some(33),
            ..VolumeOptions::default()
        };
        let Ok(Reply::Volume(clone)) = bench.volume(create_volume(name, options, source)) else {
            panic!("no clone");
        };
        let copied = bench.lookup(clone.root, "file").unwrap();
        assert_eq!(bench.inode(copied).size, len);
        assert_eq!(bench.inode(clone.root).uid, 33);
        write(&bench, copied, 0, 300).unwrap();
        assert_eq!(used(&bench, clone.root), (2, 300));
        bench.check();
    }
    assert_eq!(bench.inode(file).size, 200);
    let small = VolumeOptions {
        limits: bytes(150),
        ..VolumeOptions::default()
    };
    let answer = bench.volume(create_volume("c", small, of_volume.clone()));
    assert_eq!(answer, refused(Refusal::QuotaExceeded));
    let again = bench.volume(create_volume("a", VolumeOptions::default(), of_volume.clone()));
    assert!(matches!(error(again), VolumeError::Exists(_)));
    bench.mkdir(ROOT_INO, "taken");
    let taken = bench.volume(create_volume("taken", VolumeOptions::default(), of_volume));
    assert!(matches!(error(taken), VolumeError::Exists(_)));
    bench.check();
}

#[test]
fn a_snapshot_takes_the_place_of_the_volume() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", bytes(1200));
    let file = bench.mkfile(volume.root, "file");
    write(&bench, file, 0, 600).unwrap();
    let taken = bench.snapshot("v", "s");
    let dir = bench.mkdir(volume.root, "later");
    bench.mkdir(dir, "deep");
    let restore = |force| VolumeOp::Restore {
        volume: "v".into(),
        snapshot: "s".into(),
        force,
    };
    let node = bench.reader().nodes().unwrap()[0].id;
    let hold = VolumeOp::Hold {
        volume: "v".into(),
        node,
        id: "c1".into(),
    };
    bench.volume(hold).unwrap();
    assert!(matches!(
        error(bench.volume(restore(false))),
        VolumeError::InUse { .. }
    ));
    let Ok(Reply::Volume(restored)) = bench.volume(restore(true)) else {
        panic!("not restored");
    };
    bench.check();
    assert_eq!(bench.lookup(ROOT_INO, "v"), Some(restored.root));
    assert_eq!(bench.names(restored.root), ["file"]);
    // The old contents no longer count. Programs with an open directory can still read them, but not change
    // them.
    assert_eq!(used(&bench, restored.root), (2, 600));
    let deep = bench.rename((dir, "deep"), (volume.root, "x"), RenameMode::Replace);
    assert_eq!(deep, refused(Refusal::ReadOnly));
    // Only the removal of the names shows that the file has none outside.
    while bench.inode(file).nlink > 0 {
        bench.volume(VolumeOp::Prune { entries_max: 1 }).unwrap();
    }
    assert_eq!(write(&bench, file, 0, 1), refused(Refusal::ReadOnly));
    bench.prune_all();
    assert_eq!(bench.reader().inode(file).unwrap(), None);
    assert_eq!(
        bench.project(taken.root).usage,
        bench.project(restored.root).usage
    );
}

#[test]
fn holds_are_counted_by_node_and_id() {
    let bench = Bench::new();
    bench.mkvolume("v", bytes(0));
    let node = bench.reader().nodes().unwrap()[0].id;
    let hold = |id: &str| {
        bench.volume(VolumeOp::Hold {
            volume: "v".into(),
            node,
            id: id.into(),
        })
    };
    let release = |id: &str, all| {
        let id = id.into();
        let volume = "v".into();
        bench
            .volume(VolumeOp::Release {
                volume,
                node,
                id,
                all,
            })
            .unwrap()
    };
    let held = || {
        let holds = bench.reader().holds("v").unwrap();
        let held: Vec<_> = holds.into_iter().map(|hold| (hold.id, hold.count)).collect();
        held
    };
    hold("a").unwrap();
    hold("a").unwrap();
    hold("b").unwrap();
    assert_eq!(held(), [("a".to_owned(), 2), ("b".to_owned(), 1)]);
    assert!(matches!(
        error(bench.volume(remove("v"))),
        VolumeError::InUse { .. }
    ));
    release("a", false);
    release("b", false);
    release("b", false);
    release("c", false);
    assert_eq!(held(), [("a".to_owned(), 1)]);
    hold("a").unwrap();
    release("a", true);
    assert_eq!(held(), []);
    hold("a").unwrap();
    bench.check();
    // A removed node has no holds.
    bench.local.system(Op::RemoveNode { node }).unwrap().1.unwrap();
    assert_eq!(held(), []);
}

/// Programs may still work in a removed directory tree. This fails safely and does not prevent its removal.
#[test]
fn a_removed_tree_can_be_stood_in() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", bytes(0));
    let (a, b) = (bench.mkdir(volume.root, "a"), bench.mkdir(volume.root, "b"));
    bench.mkdir(a, "c");
    let file = bench.mkfile(b, "file");
    bench.volume(remove("v")).unwrap();
    bench.check();
    assert_eq!(
        bench.try_make(a, "x", FileKind::Regular),
        refused(Refusal::ReadOnly)
    );
    // The node had these changes in a batch when the directory was removed.
    let flush = Op::Flush {
        ino: file,
        cut: None,
        pieces: vec![],
        state: FileState::from(&bench.inode(file)),
    };
    bench.submit(flush).unwrap();
    bench.prune_all();
    assert_eq!(bench.reader().usage().unwrap().inodes, 1);
}

#[test]
fn trees_that_are_too_large_are_refused_whole() {
    let bench = Bench::at_level(SAVED_ROWS_LEVEL - 1);
    let volume = bench.mkvolume("v", bytes(0));
    let file = bench.mkfile(volume.root, "file");
    bench.scatter(file, TREE_ROWS_MAX as u64);
    let snapshot = VolumeOp::Snapshot {
        volume: "v".into(),
        name: "s".into(),
    };
    let usage = bench.reader().usage().unwrap();
    assert_eq!(error(bench.volume(snapshot)), VolumeError::TooLarge);
    assert_eq!(bench.reader().usage().unwrap(), usage);
    assert_eq!(bench.lookup(ROOT_INO, ".snapshots"), None);
}

/// In earlier versions, inodes had no project.
#[test]
fn inodes_of_the_first_version_are_read() {
    let bench = Bench::new();
    let file = bench.mkfile(ROOT_INO, "file");
    let inode = bench.inode(file);
    let mut old = value::encode_inode(&inode).unwrap().to_vec();
    assert_eq!(old.pop(), Some(0));
    old[0] = 1;
    bench.local.poke([(keys::inode(file), old.into())]).unwrap();
    assert_eq!(bench.inode(file), inode);
    write(&bench, file, 0, 5).unwrap();
    bench.check();
}

#[test]
fn attributes_and_link_targets_count_until_they_are_gone() {
    let bench = Bench::new();
    let volume = bench.mkvolume("v", bytes(100_000));
    let file = bench.mkfile(volume.root, "file");
    let used_bytes = || used(&bench, volume.root).1;
    let set = |value: usize| bench.submit(set_xattr(file, "user.a", &vec![7; value]));
    set(60_000).unwrap();
    assert!((60_000..60_020).contains(&used_bytes()), "{}", used_bytes());
    let link = |name: &str, bytes: usize| {
        bench.submit(Op::Create {
            parent: volume.root,
            name: Bytes::copy_from_slice(name.as_bytes()),
            new: NewInode {
                kind: FileKind::Symlink,
                mode: 0o777,
                target: vec![b'x'; bytes].into(),
                ..NewInode::file()
            },
            exclusive: true,
            ino: None,
        })
    };
    let mut links = 0;
    while link(&format!("{links}"), 4000).is_ok() {
        links += 1;
    }
    assert_eq!(links, 9);
    assert_eq!(link("one more", 4000), refused(Refusal::QuotaExceeded));
    let other = bench.mkfile(volume.root, "other");
    assert_eq!(
        bench.submit(set_xattr(other, "user.a", &[7; 5000])),
        refused(Refusal::QuotaExceeded)
    );
    bench.check();
    // Copied attributes count for the copy's project.
    let source = Some(TreeSource::Volume("v".into()));
    let Ok(Reply::Volume(copy)) = bench.volume(create_volume("copy", VolumeOptions::default(), source))
    else {
        panic!("no clone");
    };
    assert_eq!(used(&bench, copy.root).1, used_bytes());
    bench.check();
    set(10).unwrap();
    assert!(used_bytes() < 36_100);
    for name in (0..links).map(|n| format!("{n}")).chain(["file".to_owned()]) {
        bench.unlink(volume.root, &name).unwrap();
    }
    let inodes = bench.reader().orphans(0, usize::MAX).unwrap();
    bench.local.system(Op::Reap { inodes }).unwrap().1.unwrap();
    assert_eq!(used_bytes(), 0);
    bench.check();
}

#[test]
fn a_directory_that_gets_a_quota_is_charged_for_the_attributes_in_it() {
    let bench = Bench::new();
    let dir = bench.mkdir(ROOT_INO, "dir");
    let file = bench.mkfile(dir, "file");
    for ino in [dir, file] {
        bench.submit(set_xattr(ino, "user.a", &[7; 1000])).unwrap();
    }
    let (directory, limits) = (dir, bytes(10_000));
    bench.volume(VolumeOp::SetQuota { directory, limits }).unwrap();
    assert!((2000..2040).contains(&used(&bench, dir).1));
    bench.check();
}

/// Files from before the limit on attributes may have hundreds of megabytes of them.
#[test]
fn a_snapshot_of_too_many_bytes_of_attributes_is_refused() {
    let bench = Bench::at_level(SAVED_ROWS_LEVEL - 1);
    let volume = bench.mkvolume("v", bytes(0));
    let file = bench.mkfile(volume.root, "file");
    bench.submit(set_xattr(file, "user.first", b"")).unwrap();
    let value = value::encode(&Bytes::from(vec![7; 60_000])).unwrap();
    let rows = (0..200).map(|n| (keys::xattr(file, format!("user.{n}").as_bytes()), value.clone()));
    bench.local.poke(rows).unwrap();
    let (volume, name) = ("v".to_owned(), "s".to_owned());
    assert_eq!(
        error(bench.volume(VolumeOp::Snapshot { volume, name })),
        VolumeError::TooLarge
    );
}

#[test]
fn only_root_may_enter_the_directories_of_volumes_and_snapshots() {
    let bench = Bench::at_level(1);
    let top = |name: &str| bench.lookup(ROOT_INO, name).unwrap();
    bench.mkvolume("v", ProjectLimits::default());
    let taken = bench.volume(VolumeOp::Snapshot {
        volume: "v".into(),
        name: "s".into(),
    });
    assert!(taken.is_ok());
    assert_eq!(bench.inode(top(".snapshots")).mode, HIDDEN_MODE);

    // Earlier versions left both directories open to all users. The new feature level changes this.
    bench.mkdir(ROOT_INO, VOLUMES_DIRECTORY);
    for name in [".snapshots", VOLUMES_DIRECTORY] {
        bench.poke(top(name), |inode| (inode.uid, inode.mode) = (0, 0o755));
    }
    let level = keys::counter(keys::Counter::FeatureLevel);
    bench
        .local
        .poke([(level, value::encode(&0_u64).unwrap())])
        .unwrap();
    let raised = bench.local.system(Op::SetFeatureLevel { level: 1 });
    assert_eq!(raised.unwrap().1, Ok(Reply::Done));
    for name in [".snapshots", VOLUMES_DIRECTORY] {
        assert_eq!(bench.inode(top(name)).mode, HIDDEN_MODE);
    }
    bench.check();
}
