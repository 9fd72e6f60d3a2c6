//! A cluster for tests, with short methods for common operations.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use proptest::prelude::ProptestConfig;

use crate::clock::Timestamp;
use crate::kv::prefix_range;
use crate::meta::testing::{LocalMeta, broken_rules};
use crate::meta::*;

/// The answer to a proposal.
pub(super) type Answer = Result<Reply, MetaError>;

pub(super) struct Bench {
    pub(super) local: LocalMeta,
    events: Arc<EventRecorder>,
}

/// Records all events.
#[derive(Default)]
struct EventRecorder(Mutex<Vec<Event>>);

impl Observer for EventRecorder {
    fn applied(&self, _index: u64, events: &[Event]) {
        self.0.lock().extend_from_slice(events);
    }
}

impl Bench {
    pub(super) fn new() -> Self {
        let (local, events) = (LocalMeta::new().unwrap(), Arc::new(EventRecorder::default()));
        local.store().observe(events.clone());
        Self { local, events }
    }

    /// A cluster whose nodes support only this feature level.
    pub(super) fn at_level(level: u32) -> Self {
        let bench = Self::new();
        let key = keys::counter(keys::Counter::FeatureLevel);
        bench
            .local
            .poke([(key, value::encode(&u64::from(level)).unwrap())])
            .unwrap();
        bench
    }

    /// Raises the cluster to the newest feature level.
    pub(super) fn upgrade(&self) {
        let level = FEATURE_LEVEL;
        self.local
            .system(Op::SetFeatureLevel { level })
            .unwrap()
            .1
            .unwrap();
    }

    /// Finishes all recounts, as the leader does.
    pub(super) fn recount_all(&self) {
        while self.reader().has_recounts().unwrap() {
            self.volume(VolumeOp::Recount { rows_max: 7 }).unwrap();
        }
        self.check();
    }

    /// Runs `act`. Returns its result and the events that it causes.
    pub(super) fn listen<T>(&self, act: impl FnOnce() -> T) -> (T, Vec<Event>) {
        self.events.0.lock().clear();
        let done = act();
        (done, std::mem::take(&mut self.events.0.lock()))
    }

    /// Checks that the state is consistent.
    pub(super) fn check(&self) {
        assert_eq!(broken_rules(&self.reader()).unwrap(), Vec::<String>::new());
    }

    /// Removes a name from the root directory in the name of the cluster, not of the session.
    pub(super) fn unlink_as_system(&self, name: &'static str) {
        self.local
            .system(Op::Unlink {
                parent: ROOT_INO,
                name: name.into(),
            })
            .unwrap()
            .1
            .unwrap();
    }

    /// Numbers of the proposals whose answers are stored.
    pub(super) fn kept_answers(&self, session: SessionId) -> Vec<u64> {
        let reader = self.reader();
        let rows = reader.kv().scan(prefix_range(&keys::answers(session)), false);
        rows.map(|pair| keys::u64_at(&pair.unwrap().0, 9).unwrap())
            .collect()
    }

    /// Changes a stored inode directly.
    pub(super) fn poke(&self, ino: Ino, change: impl FnOnce(&mut Inode)) {
        let mut inode = self.inode(ino);
        change(&mut inode);
        self.local
            .poke([(keys::inode(ino), value::encode_inode(&inode).unwrap())])
            .unwrap();
    }

    /// Writes `count` single bytes with holes between them.
    pub(super) fn scatter(&self, ino: Ino, count: u64) {
        let session = self.local.session().0;
        let proposals = (0..count).map(|i| Proposal {
            session: SessionId::SYSTEM,
            seq: 0,
            ack_low_watermark: 0,
            chunk_low_watermark: 0,
            time: Timestamp::default(),
            op: Op::Write {
                ino,
                at: WriteAt::Offset(2 * i),
                data: Data::Chunk {
                    id: ChunkId {
                        session,
                        seq: 1 + i / 1000,
                    },
                    offset: 0,
                    len: 1,
                },
                kill_suid_sgid: false,
            },
            payload: Bytes::new(),
        });
        let answers = self.local.propose_all(proposals).unwrap();
        assert!(answers.iter().all(Result::is_ok));
    }

    pub(super) fn reader(&self) -> Reader {
        self.local.reader()
    }

    pub(super) fn submit(&self, op: Op) -> Answer {
        self.local.submit(op, Bytes::new()).unwrap().1
    }

    /// Submits an operation. A clone or a restore takes the steps that a node takes at this feature level.
    pub(super) fn volume(&self, mut op: VolumeOp) -> Answer {
        let reader = self.reader();
        let source = match &op {
            VolumeOp::Create { source, .. } => source.clone(),
            VolumeOp::Restore { volume, snapshot, .. } => Some(of_snapshot(volume, snapshot)),
            _ => None,
        };
        let has_steps = |source: &TreeSource| match source {
            TreeSource::Volume(name) => {
                let volume = reader.volume(name).unwrap();
                volume.is_some_and(|volume| reader.has_instant_snapshots(&volume).unwrap())
            }
            TreeSource::Snapshot { .. } | TreeSource::Directory { .. } => {
                reader.feature_level().unwrap() >= SAVED_ROWS_LEVEL
            }
            TreeSource::Copy(_) => false,
        };
        let Some(source) = source.filter(has_steps) else {
            return self.submit(Op::Volume(op));
        };
        let copy = self.begin_copy(source)?;
        while !self.continue_copy(copy, 100) {}
        match op {
            VolumeOp::Create { ref mut source, .. } => *source = Some(TreeSource::Copy(copy)),
            VolumeOp::Restore { volume, force, .. } => op = VolumeOp::RestoreCopy { volume, copy, force },
            _ => {}
        }
        let answer = self.submit(Op::Volume(op));
        self.volume(VolumeOp::DropCopy { copy }).unwrap();
        answer
    }

    pub(super) fn begin_copy(&self, source: TreeSource) -> Result<ProjectId, MetaError> {
        match self.volume(VolumeOp::BeginCopy { source })? {
            Reply::Project(project) => Ok(project.id),
            other => panic!("{other:?}"),
        }
    }

    /// Returns whether the copy is complete.
    pub(super) fn continue_copy(&self, copy: ProjectId, rows_max: u32) -> bool {
        self.volume(VolumeOp::ContinueCopy { copy, rows_max }).unwrap() == Reply::Done
    }

    pub(super) fn snapshot(&self, volume: &str, name: &str) -> Snapshot {
        let (volume, name) = (volume.to_owned(), name.to_owned());
        match self.volume(VolumeOp::Snapshot { volume, name }) {
            Ok(Reply::Snapshot(snapshot)) => snapshot,
            other => panic!("{other:?}"),
        }
    }

    /// Finishes all row scans, as the leader does.
    pub(super) fn finish_row_scans(&self) {
        while self.reader().has_row_scans().unwrap() {
            self.volume(VolumeOp::ScanRows { rows_max: 50 }).unwrap();
        }
    }

    /// The number of rows in a table.
    pub(super) fn rows_in(&self, table: keys::Table) -> usize {
        tables::prefixed(self.reader().kv(), &keys::table(table)).count()
    }

    /// Makes a volume in the root directory.
    pub(super) fn mkvolume(&self, name: &str, limits: ProjectLimits) -> Volume {
        let options = VolumeOptions {
            limits,
            ..VolumeOptions::default()
        };
        match self.volume(create_volume(name, options, None)) {
            Ok(Reply::Volume(volume)) => volume,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn project(&self, ino: Ino) -> Project {
        let project = self.inode(ino).project;
        self.reader().project(project).unwrap().unwrap()
    }

    /// Removes everything that is scheduled for removal, as the leader does.
    pub(super) fn prune_all(&self) {
        while self.reader().has_doomed().unwrap() {
            let prune = Op::Volume(VolumeOp::Prune { entries_max: 7 });
            self.local.system(prune).unwrap().1.unwrap();
            self.check();
        }
        let inodes = self.reader().orphans(0, usize::MAX).unwrap();
        self.local.system(Op::Reap { inodes }).unwrap().1.unwrap();
        self.finish_row_scans();
        self.check();
    }

    pub(super) fn at(&self, sec: i64) {
        self.local.set_time(Timestamp { sec, nsec: 0 });
    }

    pub(super) fn inode(&self, ino: Ino) -> Inode {
        self.reader().inode(ino).unwrap().unwrap()
    }

    pub(super) fn lookup(&self, parent: Ino, name: &str) -> Option<Ino> {
        self.reader()
            .lookup(parent, name.as_bytes())
            .unwrap()
            .map(|entry| entry.ino)
    }

    pub(super) fn names(&self, parent: Ino) -> Vec<String> {
        let items = self.reader().list(parent, 0, usize::MAX).unwrap();
        items
            .into_iter()
            .map(|item| String::from_utf8(item.name.to_vec()).unwrap())
            .collect()
    }

    pub(super) fn try_make(&self, parent: Ino, name: &str, kind: FileKind) -> Answer {
        let target = if kind == FileKind::Symlink { "target" } else { "" };
        let mode = if kind == FileKind::Directory { 0o777 } else { 0o666 };
        let new = NewInode {
            kind,
            mode,
            umask: 0o022,
            uid: 1000,
            gid: 1001,
            rdev: 0,
            target: target.into(),
        };
        self.submit(Op::Create {
            parent,
            name: Bytes::copy_from_slice(name.as_bytes()),
            new,
            exclusive: true,
            ino: None,
        })
    }

    pub(super) fn open_or_create(&self, parent: Ino, name: &str) -> Answer {
        let new = owned_by_root(FileKind::Regular, 0o644);
        self.submit(Op::Create {
            parent,
            name: Bytes::copy_from_slice(name.as_bytes()),
            new,
            exclusive: false,
            ino: None,
        })
    }

    pub(super) fn mkdir(&self, parent: Ino, name: &str) -> Ino {
        made(self.try_make(parent, name, FileKind::Directory))
    }

    pub(super) fn mkfile(&self, parent: Ino, name: &str) -> Ino {
        made(self.try_make(parent, name, FileKind::Regular))
    }

    pub(super) fn link(&self, ino: Ino, parent: Ino, name: &str) -> Answer {
        self.submit(Op::Link {
            ino,
            parent,
            name: Bytes::copy_from_slice(name.as_bytes()),
        })
    }

    pub(super) fn unlink(&self, parent: Ino, name: &str) -> Answer {
        self.submit(Op::Unlink {
            parent,
            name: Bytes::copy_from_slice(name.as_bytes()),
        })
    }

    pub(super) fn rmdir(&self, parent: Ino, name: &str) -> Answer {
        self.submit(Op::Rmdir {
            parent,
            name: Bytes::copy_from_slice(name.as_bytes()),
        })
    }

    pub(super) fn rename(&self, from: (Ino, &str), to: (Ino, &str), mode: RenameMode) -> Answer {
        self.submit(Op::Rename {
            parent: from.0,
            name: Bytes::copy_from_slice(from.1.as_bytes()),
            new_parent: to.0,
            new_name: Bytes::copy_from_slice(to.1.as_bytes()),
            mode,
        })
    }

    pub(super) fn set_attr(&self, ino: Ino, change: AttrChange) -> Answer {
        self.submit(Op::SetAttr { ino, change })
    }

    /// Writes inline. Returns the log index, which identifies the payload, and the answer.
    pub(super) fn write(&self, ino: Ino, at: WriteAt, bytes: &[u8]) -> (u64, Answer) {
        let op = Op::Write {
            ino,
            at,
            data: Data::Inline,
            kill_suid_sgid: false,
        };
        self.local.submit(op, Bytes::copy_from_slice(bytes)).unwrap()
    }

    pub(super) fn extents(&self, ino: Ino) -> Vec<Extent> {
        self.reader().extents(ino, 0, u64::MAX, usize::MAX).unwrap()
    }
}

/// Creates a volume whose directory is in the root directory and has the volume's name.
pub(super) fn of_snapshot(volume: &str, name: &str) -> TreeSource {
    let (volume, name) = (volume.to_owned(), name.to_owned());
    TreeSource::Snapshot { volume, name }
}

pub(super) fn create_volume(name: &str, options: VolumeOptions, source: Option<TreeSource>) -> VolumeOp {
    VolumeOp::Create {
        name: name.into(),
        parent: ROOT_INO,
        entry: Bytes::copy_from_slice(name.as_bytes()),
        options,
        labels: Default::default(),
        source,
    }
}

/// The inode in an answer.
pub(super) fn inode_of(answer: Answer) -> Inode {
    match answer {
        Ok(
            Reply::Inode(inode)
            | Reply::Existing(inode)
            | Reply::Written { inode, .. }
            | Reply::Copied { inode, .. },
        ) => inode,
        other => panic!("no inode in {other:?}"),
    }
}

pub(super) fn made(answer: Answer) -> Ino {
    inode_of(answer).ino
}

pub(super) fn refused(refusal: Refusal) -> Answer {
    Err(MetaError::Refused(refusal))
}

pub(super) fn set_xattr(ino: Ino, name: &str, value: &[u8]) -> Op {
    Op::SetXattr {
        ino,
        name: Bytes::copy_from_slice(name.as_bytes()),
        value: Bytes::copy_from_slice(value),
        mode: XattrMode::Set,
        kill_sgid: false,
    }
}

/// For random tests: runs a quarter of the usual number of cases, or of `PROPTEST_CASES`. proptest reduces
/// the input of a failing case and prints it.
pub(super) fn config() -> ProptestConfig {
    let config = ProptestConfig::default();
    ProptestConfig {
        cases: config.cases.div_ceil(4),
        failure_persistence: None,
        ..config
    }
}

pub(super) fn owned_by_root(kind: FileKind, mode: u32) -> NewInode {
    NewInode {
        kind,
        mode,
        ..NewInode::file()
    }
}
