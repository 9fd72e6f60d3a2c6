//! Random changes of one directory between snapshots, merges, row scans and copies. Each snapshot and each copy must show
//! the bytes and attributes that the directory had. With some seeds, it changes between a volume and a plain directory.

use std::collections::BTreeMap;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::support::*;
use super::volumes_random::Seed;
use crate::meta::keys::Table;
use crate::meta::*;

/// What a program can see of each path: the inode without its numbers, its attributes, and its bytes.
type Contents = BTreeMap<String, (Inode, Vec<(Bytes, Option<Bytes>)>, Vec<u8>)>;

struct RandomHistory {
    rng: StdRng,
    bench: Bench,
    chunks: BTreeMap<ChunkId, Vec<u8>>,
    /// By the names of the volume and of the snapshot.
    snapshots: BTreeMap<(&'static str, String), Contents>,
    has_plain_times: bool,
    copy: Option<(ProjectId, Contents)>,
    /// Inode numbers that were reserved before most snapshots.
    reserved: std::ops::Range<Ino>,
    /// Merges of saved extents, copies that got a name, and snapshots of the files outside of volumes.
    counts: (u32, u32, u32),
}

impl RandomHistory {
    fn new(seed: u64) -> Self {
        let bench = Bench::at_level(FEATURE_LEVEL - u32::from(seed.is_multiple_of(3)));
        bench.mkvolume("v", ProjectLimits::default());
        let Ok(Reply::Reserved { first }) = bench.submit(Op::ReserveInodes { count: 1000 }) else {
            panic!("no inode numbers");
        };
        Self {
            rng: StdRng::seed_from_u64(seed),
            bench,
            chunks: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            has_plain_times: seed % 2 == 1,
            copy: None,
            reserved: first..first + 1000,
            counts: (0, 0, 0),
        }
    }

    fn root(&self) -> Ino {
        self.bench.lookup(ROOT_INO, "v").unwrap()
    }

    fn is_volume(&self) -> bool {
        self.bench.reader().volume("v").unwrap().is_some()
    }

    /// What a snapshot of the files outside of volumes must show. That includes the hard links to files of the volume.
    fn outside_contents(&self) -> Contents {
        let mut contents = self.contents(ROOT_INO);
        let is_volume = self.is_volume();
        contents.retain(|path, _| !(path.is_empty() || is_volume && path.starts_with("/v")));
        contents
    }

    /// Takes one step on the way to a plain directory, or back. Most attempts are refused.
    fn change_kind(&mut self) {
        let (project, name) = (self.bench.inode(self.root()).project, "v".to_owned());
        let op = match self.rng.random_range(0..8) {
            0 if self.is_volume() => VolumeOp::Remove {
                name,
                keep: Some(true),
                force: false,
            },
            1 if !self.is_volume() => create_volume("v", VolumeOptions::default(), None),
            2 => VolumeOp::BeginAdoption {
                directory: self.root(),
            },
            3 => VolumeOp::ContinueAdoption { project, rows_max: 4 },
            4 => VolumeOp::EndAdoption { project },
            5 => VolumeOp::Recount { rows_max: 100 },
            _ => {
                let mut projects = self.bench.reader().projects().unwrap().into_iter();
                let dissolving = projects.find(|project| project.kind == ProjectKind::Dissolving);
                VolumeOp::Dissolve {
                    project: dissolving.map_or(project, |project| project.id),
                }
            }
        };
        drop(self.bench.volume(op));
    }

    fn bytes_of(&self, extent: &Extent) -> Vec<u8> {
        match extent.source {
            Source::Zero => vec![0; extent.len as usize],
            Source::Chunk { id, offset } => {
                assert!(self.bench.reader().chunk_is_live(id).unwrap());
                self.chunks[&id][offset as usize..][..extent.len as usize].to_vec()
            }
        }
    }

    fn paths(&self, root: Ino) -> Vec<(String, Ino)> {
        let (mut paths, mut next) = (vec![(String::new(), root)], 0);
        while let Some((path, directory)) = paths.get(next).cloned() {
            for item in self.bench.reader().list(directory, 0, usize::MAX).unwrap() {
                if directory == ROOT_INO && item.name == SNAPSHOTS_DIRECTORY {
                    continue;
                }
                assert_eq!(
                    self.bench.reader().lookup(directory, &item.name).unwrap(),
                    Some(item.entry)
                );
                paths.push((format!("{path}/{}", item.name.escape_ascii()), item.entry.ino));
            }
            next += 1;
        }
        paths
    }

    fn contents(&self, root: Ino) -> Contents {
        let reader = self.bench.reader();
        let show = |(path, ino)| {
            let mut inode = self.bench.inode(ino);
            (inode.ino, inode.parent, inode.project) = (0, 0, 0);
            let names = reader.xattr_names(ino).unwrap().into_iter();
            let xattrs = names.map(|name| (name.clone(), reader.xattr(ino, &name).unwrap()));
            let mut bytes = Vec::new();
            for extent in self.bench.extents(ino) {
                assert!(extent.offset >= bytes.len() as u64, "extents of {path} overlap");
                bytes.resize(extent.offset as usize, 0);
                bytes.extend(self.bytes_of(&extent));
            }
            (path, (inode, xattrs.collect(), bytes))
        };
        self.paths(root).into_iter().map(show).collect()
    }

    fn pick(&mut self, kind: FileKind) -> Ino {
        let top = if self.has_plain_times && self.rng.random_ratio(1, 3) {
            ROOT_INO
        } else {
            self.root()
        };
        let inodes = self.paths(top).into_iter().map(|(_, ino)| ino);
        // Programs keep writing to deleted files.
        let inodes = inodes.chain(self.bench.reader().orphans(0, 2).unwrap());
        let fitting: Vec<Ino> = inodes.filter(|ino| self.bench.inode(*ino).kind == kind).collect();
        fitting.into_iter().choose(&mut self.rng).unwrap_or(self.root())
    }

    fn name(&mut self) -> Bytes {
        // One name is a prefix of another, as in the keys of saved rows.
        ["a", "ab", "b", "c"][self.rng.random_range(0..4)].into()
    }

    fn change(&mut self) {
        let (ino, parent, name) = (
            self.pick(FileKind::Regular),
            self.pick(FileKind::Directory),
            self.name(),
        );
        let (offset, len) = (self.rng.random_range(0..12) * 4, self.rng.random_range(1..4) * 4);
        let mut payload = Vec::new();
        let op = match self.rng.random_range(0..28) {
            0..4 => {
                let kind =
                    [FileKind::Regular, FileKind::Regular, FileKind::Directory][self.rng.random_range(0..3)];
                let new = owned_by_root(kind, 0o755);
                let ino = self.reserved.next().filter(|_| self.rng.random());
                Op::Create {
                    parent,
                    name,
                    new,
                    exclusive: true,
                    ino,
                }
            }
            4..15 => {
                payload = (0..len).map(|_| self.rng.random()).collect();
                Op::Write {
                    ino,
                    at: WriteAt::Offset(offset),
                    data: Data::Inline,
                    kill_suid_sgid: false,
                }
            }
            15 => Op::SetAttr {
                ino,
                change: AttrChange {
                    size: Some(offset),
                    ..AttrChange::default()
                },
            },
            16 | 24 => Op::Fallocate {
                ino,
                what: [Fallocate::PunchHole, Fallocate::Allocate, Fallocate::ZeroRange]
                    [self.rng.random_range(0..3)],
                offset,
                len,
            },
            17 => Op::Link { ino, parent, name },
            18 | 25.. => Op::Unlink { parent, name },
            19 => Op::Rmdir { parent, name },
            20 => Op::Rename {
                parent,
                name,
                new_parent: self.pick(FileKind::Directory),
                new_name: self.name(),
                mode: RenameMode::Replace,
            },
            21 => set_xattr(
                ino,
                &format!("user.{}", name.escape_ascii()),
                &[self.rng.random()],
            ),
            22 => Op::RemoveXattr {
                ino,
                name: format!("user.{}", name.escape_ascii()).into(),
            },
            _ => Op::CopyRange {
                source: self.pick(FileKind::Regular),
                source_offset: 0,
                target: ino,
                target_offset: offset,
                len,
            },
        };
        let (index, answer) = self.bench.local.submit(op, payload.clone().into()).unwrap();
        assert!(matches!(answer, Ok(_) | Err(MetaError::Refused(_))), "{answer:?}");
        self.chunks.insert(ChunkId::payload(index), payload);
    }

    /// Moves the payloads of one file into a chunk, as the leader does. Returns whether there was such a file.
    fn merge(&mut self, changes_meanwhile: u32) -> bool {
        let payloads = self.bench.reader().live_payloads(0, usize::MAX).unwrap();
        let Some(LivePayload { ino, .. }) = payloads.into_iter().choose(&mut self.rng) else {
            return false;
        };
        let mut expected = self.bench.reader().own_extents(ino, 0, usize::MAX).unwrap();
        expected.retain(
            |extent| matches!(extent.source, Source::Chunk { id, .. } if id.payload_index().is_some()),
        );
        assert!(!expected.is_empty());
        let chunk = ChunkId {
            session: self.bench.local.session().0,
            seq: self.chunks.len() as u64,
        };
        let bytes = expected.iter().flat_map(|extent| self.bytes_of(extent)).collect();
        self.chunks.insert(chunk, bytes);
        for _ in 0..changes_meanwhile {
            self.change();
        }
        let saved_before = self.bench.rows_in(Table::SavedRow);
        let runs = vec![Merge { expected, chunk }];
        self.bench.submit(Op::Merge { ino, runs }).unwrap();
        assert!(
            self.bench.rows_in(Table::SavedRow) <= saved_before,
            "a merge has saved rows"
        );
        self.counts.0 += u32::from(history::split_ino(ino).is_some());
        true
    }

    fn copy(&mut self) {
        let Some((copy, expected)) = self.copy.take() else {
            let (source, expected) = match self.snapshots.iter().choose(&mut self.rng) {
                Some(((volume, name), contents)) if self.has_plain_times => {
                    let root = self.bench.reader().snapshot(volume, name).unwrap().unwrap().root;
                    let root = if *volume == "v" {
                        Some(root)
                    } else {
                        self.bench.lookup(root, "v")
                    };
                    let Some(root) = root.filter(|_| self.bench.reader().has_outside_snapshots().unwrap())
                    else {
                        return;
                    };
                    let prefix = if *volume == "v" { "" } else { "/v" };
                    let inside = contents.iter().filter_map(|(path, file)| {
                        Some((path.strip_prefix(prefix)?.to_owned(), file.clone()))
                    });
                    (
                        TreeSource::Directory {
                            volume: (*volume).into(),
                            name: name.clone(),
                            root,
                        },
                        inside.collect(),
                    )
                }
                None if self.has_plain_times => return,
                Some(((_, name), contents)) if self.rng.random() => {
                    (of_snapshot("v", name), contents.clone())
                }
                _ => (TreeSource::Volume("v".into()), self.contents(self.root())),
            };
            self.copy = Some((self.bench.begin_copy(source).unwrap(), expected));
            return;
        };
        if self.rng.random_ratio(1, 20) {
            self.bench.volume(VolumeOp::DropCopy { copy }).unwrap();
        } else if self.bench.continue_copy(copy, self.rng.random_range(0..12)) {
            let (parent, is_restore) = (ROOT_INO, self.rng.random_ratio(1, 4));
            let op = match (is_restore, self.is_volume()) {
                (true, true) => VolumeOp::RestoreCopy {
                    volume: "v".into(),
                    copy,
                    force: false,
                },
                (true, false) => VolumeOp::RestoreDirectory {
                    parent,
                    entry: "v".into(),
                    copy,
                },
                (false, _) => create_volume("clone", VolumeOptions::default(), Some(TreeSource::Copy(copy))),
            };
            match self.bench.volume(op) {
                // The directory is no project now.
                Err(MetaError::Refused(Refusal::Busy)) if is_restore => {
                    return self.copy = Some((copy, expected));
                }
                answer => drop(answer.unwrap()),
            }
            let mut found = self.contents(
                self.bench
                    .lookup(ROOT_INO, if is_restore { "v" } else { "clone" })
                    .unwrap(),
            );
            // A copy lacks the hard links outside.
            for (path, (inode, ..)) in found.iter_mut().filter(|_| self.has_plain_times) {
                inode.nlink = expected[path].0.nlink;
            }
            assert_eq!(found, expected);
            if !is_restore {
                self.remove_volume("clone");
            }
            self.counts.1 += 1;
        } else {
            self.copy = Some((copy, expected));
        }
    }

    fn remove_volume(&self, name: &str) {
        let (name, keep, force) = (name.into(), None, false);
        self.bench.volume(VolumeOp::Remove { name, keep, force }).unwrap();
    }

    fn remove_snapshot(&mut self, name: (&'static str, String)) {
        let op = VolumeOp::RemoveSnapshot {
            volume: name.0.into(),
            name: name.1.clone(),
        };
        match self.bench.volume(op) {
            Ok(_) => drop(self.snapshots.remove(&name)),
            Err(MetaError::Volume(VolumeError::BeingCopied { .. })) => assert!(self.copy.is_some()),
            Err(other) => panic!("{other}"),
        }
    }

    fn step(&mut self, number: u32) {
        match self.rng.random_range(0..40) {
            0..3 => {
                let name = format!("s{number}");
                if self.is_volume() && (!self.has_plain_times || self.rng.random_ratio(1, 3)) {
                    self.bench.snapshot("v", &name);
                    let mut contents = self.contents(self.root());
                    // Such a snapshot can be a copy, which lacks the hard links outside.
                    let copy = self.bench.reader().snapshot("v", &name).unwrap().unwrap().root;
                    if history::split_ino(copy).is_none() {
                        contents = self.contents(copy);
                    }
                    self.snapshots.insert(("v", name), contents);
                } else if self.bench.reader().has_outside_snapshots().unwrap() {
                    self.bench.snapshot(OUTSIDE_NAME, &name);
                    self.snapshots
                        .insert((OUTSIDE_NAME, name), self.outside_contents());
                    self.counts.2 += 1;
                }
            }
            18..24 if self.has_plain_times => self.change_kind(),
            3..5 => {
                if let Some(name) = self.snapshots.keys().choose(&mut self.rng).cloned() {
                    self.remove_snapshot(name);
                }
            }
            5..9 => drop(
                self.bench
                    .volume(VolumeOp::ScanRows {
                        rows_max: self.rng.random_range(0..16),
                    })
                    .unwrap(),
            ),
            9..13 => _ = self.merge(number % 2),
            13..17 => self.copy(),
            17 => {
                self.bench.volume(VolumeOp::Prune { entries_max: 5 }).unwrap();
                let inodes = self.bench.reader().orphans(0, 5).unwrap();
                self.bench.local.system(Op::Reap { inodes }).unwrap().1.unwrap();
            }
            _ => self.change(),
        }
    }

    fn check(&self) {
        self.bench.check();
        for ((volume, name), expected) in &self.snapshots {
            let snapshot = self.bench.reader().snapshot(volume, name).unwrap().unwrap();
            let mut found = self.contents(snapshot.root);
            found.retain(|path, _| *volume == "v" || !path.is_empty());
            assert_eq!(found, *expected, "{volume}@{name}");
        }
    }

    /// Removes everything. No row and no chunk may stay.
    fn finish(&mut self) {
        self.bench.finish_row_scans();
        self.check();
        while self.merge(0) {}
        if let Some((copy, _)) = self.copy.take() {
            self.bench.volume(VolumeOp::DropCopy { copy }).unwrap();
        }
        if self.is_volume() && !self.has_plain_times {
            self.remove_volume("v");
        }
        self.bench.prune_all();
        self.check();
        for name in self.snapshots.keys().cloned().collect::<Vec<_>>() {
            self.remove_snapshot(name);
        }
        self.bench.prune_all();
        for project in self.bench.reader().projects().unwrap() {
            if project.kind == ProjectKind::Dissolving {
                self.bench
                    .volume(VolumeOp::Dissolve { project: project.id })
                    .unwrap();
            }
        }
        let of_files = [Table::ChunkRef, Table::Extent, Table::Reservation]
            .into_iter()
            .filter(|_| !self.has_plain_times);
        for table in of_files.chain([
            Table::SavedRow,
            Table::History,
            Table::CopyWork,
            Table::LeftOut,
            Table::RemovedVolume,
            Table::FirstChange,
        ]) {
            assert_eq!(self.bench.rows_in(table), 0, "{table:?}");
        }
    }
}

#[test]
fn snapshots_and_copies_show_what_the_volume_had() {
    let seeds = if std::env::var_os("BRAMBLE_TEST_FULL").is_some_and(|value| value != "0") {
        2000
    } else {
        120
    };
    let (mut merges, mut copies, mut outside) = (0, 0, 0);
    for seed in 0..seeds {
        let _seed = Seed(seed);
        let mut random = RandomHistory::new(seed);
        for number in 0..400 {
            random.step(number);
            if number == 250 {
                random.bench.upgrade();
            }
            if number % 10 == 0 {
                random.check();
            }
        }
        random.finish();
        merges += random.counts.0;
        copies += random.counts.1;
        outside += random.counts.2;
    }
    assert!(
        merges > 100 && copies > 100 && outside > 100,
        "{merges} merges of saved extents, {copies} copies, {outside} snapshots outside"
    );
}
