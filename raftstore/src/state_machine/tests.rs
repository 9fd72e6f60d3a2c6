use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use futures::stream;
use openraft::entry::RaftEntry;
use openraft::storage::RaftLogStorageExt as _;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, RaftLogReader as _, StorageError};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::clock::{SystemClock, Timestamp};
use crate::disk::{Disk, RealDisk, SimDisk};
use crate::journal::{Journal, JournalOptions, LogStore, StoreIdentity};
use crate::kv::{EngineKind, EngineOptions, Read, StoreOptions, test_dir};
use crate::meta::{
    ClusterInfo, Event, NewInode, Observer, Op, OpenedStore, Proposal, ROOT_INO, Reply, SessionId,
};

fn open(kind: EngineKind, root: &Path) -> Arc<MetaStore> {
    // A small write buffer, so that sorted files are written and merged.
    let engine = EngineOptions {
        write_buffer_bytes_max: 32 << 10,
        ..EngineOptions::default()
    };
    let options = StoreOptions {
        kind,
        engine,
        ..StoreOptions::new(root)
    };
    Arc::new(MetaStore::open(Arc::new(RealDisk), options).unwrap())
}

struct Builder(EngineKind);

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = test_dir();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let identity = StoreIdentity {
            cluster_id: "test".into(),
            node_id: 1,
        };
        let options = JournalOptions {
            segment_bytes: 64 << 10,
            cache_bytes_max: 16 << 10,
            ..JournalOptions::default()
        };
        let (journal, _) = Journal::open(
            disk,
            Arc::new(SystemClock),
            dir.path().join("journal"),
            identity,
            options,
        )
        .unwrap();
        let store = open(self.0, &dir.path().join("meta"));
        Ok((dir, LogStore::new(journal), StateMachine::new(store)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite_passes_with_fjall() {
    Suite::test_all(Builder(EngineKind::Fjall)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite_passes_with_sled() {
    Suite::test_all(Builder(EngineKind::Sled)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite_passes_in_memory() {
    Suite::test_all(Builder(EngineKind::Memory)).await.unwrap();
}

/// Entries that make a cluster, a session, and then files.
struct TestLog {
    entries: Vec<Entry>,
    /// A store that has applied all of them.
    store: Arc<MetaStore>,
    session: SessionId,
    seq: u64,
}

impl TestLog {
    fn new() -> Self {
        let store = Arc::new(MetaStore::in_memory().unwrap());
        let mut log = Self {
            entries: Vec::new(),
            store,
            session: SessionId::SYSTEM,
            seq: 0,
        };
        log.push(Op::InitCluster(ClusterInfo {
            cluster_id: "test".into(),
            replicas: 1,
        }));
        let add = Op::AddNode {
            name: "one".into(),
            listen: "127.0.0.1:1".into(),
            token_hash: None,
        };
        let Some(Ok(Reply::Node(node))) = log.push(add) else {
            panic!("no node")
        };
        let Some(Ok(Reply::Session(session))) = log.push(Op::OpenSession { node: node.id }) else {
            panic!("no session")
        };
        log.session = session;
        log
    }

    fn push(&mut self, op: Op) -> crate::raft::Answer {
        self.seq += u64::from(self.session != SessionId::SYSTEM);
        let index = self.entries.len() as u64 + 1;
        let proposal = Proposal {
            session: self.session,
            seq: self.seq,
            ack_low_watermark: self.seq,
            chunk_low_watermark: 0,
            time: Timestamp {
                sec: index.cast_signed(),
                nsec: 0,
            },
            op,
            payload: Bytes::new(),
        };
        let log_id = LogId::new_term_index(1, index);
        self.entries
            .push(Entry::new(log_id, EntryPayload::Normal(proposal)));
        self.store
            .apply(&self.entries[self.entries.len() - 1..])
            .unwrap()
            .remove(0)
    }

    fn create(&mut self, name: &str) -> crate::raft::Answer {
        let new = NewInode::file();
        self.push(Op::Create {
            parent: ROOT_INO,
            name: Bytes::copy_from_slice(name.as_bytes()),
            new,
            exclusive: true,
            ino: None,
        })
    }
}

fn contents(read: &dyn Read) -> BTreeMap<Bytes, Bytes> {
    read.scan((Bound::Included(vec![1]), Bound::Unbounded), false)
        .map(Result::unwrap)
        .collect()
}

/// Records the store's state at each call.
struct Witness {
    store: Arc<MetaStore>,
    seen: Mutex<Vec<(u64, u64, usize)>>,
}

impl Observer for Witness {
    fn applied(&self, index: u64, events: &[Event]) {
        let announced = *self.store.applied().borrow();
        let files = self.store.reader().usage().unwrap().inodes;
        assert!(!events.is_empty());
        self.seen
            .lock()
            .push((index, announced, usize::try_from(files).unwrap()));
    }
}

#[tokio::test]
async fn raft_holds_only_ids_and_the_state_machine_reads_in_pieces() {
    let mut log = TestLog::new();
    for n in 0..100 {
        log.create(&format!("file{n}"));
    }
    for entry in &mut log.entries {
        if let EntryPayload::Normal(proposal) = &mut entry.payload {
            proposal.payload = Bytes::from(vec![7; 32 << 10]);
        }
    }
    let (_dir, mut stored, machine) = Builder(EngineKind::Memory).build().await.unwrap();
    stored.blocking_append(log.entries.clone()).await.unwrap();
    let mut machine = machine.with_log(stored.clone());
    let store = machine.store.clone();
    let witness = Arc::new(Witness {
        store: store.clone(),
        seen: Mutex::default(),
    });
    store.observe(witness.clone());

    let held: Vec<Entry> = stored.entries_stream(1..104).await.try_collect().await.unwrap();
    assert!(
        held.iter()
            .all(|entry| matches!(entry.payload, EntryPayload::Blank))
    );
    machine
        .apply(stream::iter(held.into_iter().map(|entry| Ok((entry, None)))))
        .await
        .unwrap();
    assert_eq!(contents(&*store.read()), contents(&*log.store.read()));
    assert_eq!(witness.seen.lock().len(), 4, "3.2 MiB in pieces of 1 MiB");

    let lost = Entry::new(LogId::new_term_index(1, 104), EntryPayload::Blank);
    machine.apply(stream::iter([Ok((lost, None))])).await.unwrap_err();
}

#[tokio::test]
async fn observers_run_between_visibility_and_announcement() {
    let mut log = TestLog::new();
    for n in 0..600 {
        assert!(matches!(
            log.create(&format!("file{n}")),
            Some(Ok(Reply::Inode(_)))
        ));
    }
    let store = Arc::new(MetaStore::in_memory().unwrap());
    let witness = Arc::new(Witness {
        store: store.clone(),
        seen: Mutex::default(),
    });
    store.observe(witness.clone());
    let mut machine = StateMachine::new(store.clone());
    let entries = stream::iter(log.entries.clone().into_iter().map(|entry| Ok((entry, None))));
    machine.apply(entries).await.unwrap();
    assert_eq!(*store.applied().borrow(), 603);
    assert_eq!(contents(&*store.read()), contents(&*log.store.read()));
    let seen = witness.seen.lock();
    assert!(seen.len() >= 3 && seen.len() < 100, "{} groups", seen.len());
    let mut before = 0;
    for &(index, announced, files) in seen.iter() {
        assert_eq!(announced, before);
        // All files of the group, and the root, are there. The first three entries made none.
        assert_eq!(files as u64, index - 3 + 1);
        before = index;
    }
}

#[tokio::test]
async fn a_snapshot_resets_observers_and_repeats_are_still_known() {
    let mut log = TestLog::new();
    log.create("a");
    let mut sender = StateMachine::new(log.store.clone());
    let snapshot = sender.build_snapshot().await.unwrap();
    log.create("b");
    assert_eq!(snapshot.meta.last_log_id.map(|id| id.index), Some(4));
    let store = Arc::new(MetaStore::in_memory().unwrap());
    struct Resets(Mutex<Vec<u64>>);
    impl Observer for Resets {
        fn applied(&self, index: u64, events: &[Event]) {
            assert_eq!(events, [Event::Reset]);
            self.0.lock().push(index);
        }
    }
    let resets = Arc::new(Resets(Mutex::default()));
    store.observe(resets.clone());
    let reader = store.reader();
    let mut receiver = StateMachine::new(store.clone());
    receiver
        .install_snapshot(&snapshot.meta, snapshot.snapshot)
        .await
        .unwrap();
    assert_eq!(*resets.0.lock(), [4]);
    assert_eq!(
        receiver.applied_state().await.unwrap().0,
        snapshot.meta.last_log_id
    );
    // A reader from before sees the new state.
    assert!(reader.lookup(ROOT_INO, b"a").unwrap().is_some());
    assert!(reader.lookup(ROOT_INO, b"b").unwrap().is_none());
    let current = receiver.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(current.meta, snapshot.meta);
    let wrong = sender.build_snapshot().await.unwrap();
    assert!(
        receiver
            .install_snapshot(&snapshot.meta, wrong.snapshot)
            .await
            .is_err()
    );
    assert!(reader.lookup(ROOT_INO, b"b").unwrap().is_none());
}

/// After a crash, the store contains a prefix of the entries that ends between two batches and includes
/// everything that was flushed. The test copies the files of a running store instead of crashing it. With
/// `in_flush`, the copy also has the remains of an interrupted flush of fjall's tree.
fn a_crash_leaves_a_prefix(kind: EngineKind, in_flush: bool, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let dir = test_dir();
    let (live, copy) = (dir.path().join("live"), dir.path().join("copy"));
    let store = open(kind, &live);
    let mut log = TestLog::new();
    let mut states = vec![BTreeMap::new()];
    let mut flushed = 0;
    let mut applied = 0;
    for round in 0..8 {
        for _ in 0..rng.random_range(1..60) {
            let name = format!(
                "file{}{}",
                rng.random_range(0..400),
                "x".repeat(rng.random_range(0..200))
            );
            log.create(&name);
        }
        while applied < log.entries.len() {
            let batch = rng.random_range(1..20).min(log.entries.len() - applied);
            store.apply(&log.entries[applied..applied + batch]).unwrap();
            applied += batch;
            states.resize(applied, BTreeMap::new());
            states.push(contents(&*store.read()));
        }
        if rng.random_ratio(1, 3) {
            store.flush().unwrap();
            flushed = applied;
        }
        copy_files(&live, &copy);
        if in_flush {
            leave_half_a_flush(&copy, &mut rng);
        }
        let what = format!("{kind}, seed {seed}, round {round}, flushed {flushed} of {applied}");
        let reopened = open(kind, &copy);
        let found = usize::try_from(reopened.applied_state().index()).unwrap();
        assert!(found >= flushed && found <= applied, "{what}: found {found}");
        assert!(
            contents(&*reopened.read()) == states[found],
            "{what}: found {found}"
        );
        // The missing entries are replayed.
        reopened.apply(&log.entries[found..applied]).unwrap();
        assert!(
            contents(&*reopened.read()) == contents(&*log.store.read()),
            "{what}: replayed from {found}"
        );
        drop(reopened);
        std::fs::remove_dir_all(&copy).unwrap();
    }
}

/// Copies a directory as a crash would leave it. Tries again if the engine's threads changed files meanwhile.
fn copy_files(from: &Path, to: &Path) {
    for _ in 0..100 {
        let before = list_files(from);
        let copied = before.iter().all(|(path, _)| {
            let target = to.join(path.strip_prefix(from).unwrap());
            std::fs::create_dir_all(target.parent().unwrap()).unwrap();
            std::fs::copy(path, target).is_ok()
        });
        if copied && list_files(from) == before {
            return;
        }
        std::fs::remove_dir_all(to).unwrap();
    }
    panic!("the engine does not come to rest");
}

/// Files below a directory, and their lengths.
fn list_files(dir: &Path) -> BTreeMap<std::path::PathBuf, u64> {
    let mut files = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => dirs.push(entry.path()),
                Ok(metadata) => drop(files.insert(entry.path(), metadata.len())),
                Err(_) => {}
            }
        }
    }
    files
}

/// Adds what a power cut leaves of an interrupted flush: a table and a list of tables to which nothing
/// refers, truncated anywhere.
fn leave_half_a_flush(root: &Path, rng: &mut StdRng) {
    for name in ["gen-1/tables/999999", "gen-1/v999999"] {
        let mut bytes = vec![0; rng.random_range(0..20_000)];
        rng.fill(&mut bytes[..]);
        #[expect(clippy::disallowed_methods, reason = "the test acts as the engine")]
        std::fs::write(root.join(name), bytes).unwrap();
    }
}

#[test]
fn a_crash_leaves_a_prefix_in_fjall() {
    for seed in 0..2 {
        a_crash_leaves_a_prefix(EngineKind::Fjall, false, seed);
        a_crash_leaves_a_prefix(EngineKind::Fjall, true, seed);
    }
}

#[test]
fn a_crash_leaves_a_prefix_in_the_memory_engine() {
    a_crash_leaves_a_prefix(EngineKind::Memory, false, 1);
}

#[test]
fn a_crash_leaves_a_prefix_in_sled() {
    for seed in 0..2 {
        a_crash_leaves_a_prefix(EngineKind::Sled, false, seed);
    }
}

/// If a read finds damage, the store refuses all further calls. The next start finds the damage again.
#[test]
fn damage_found_by_a_read_is_remembered() {
    let dir = test_dir();
    let mut log = TestLog::new();
    for n in 0..300 {
        log.create(&format!("file{n}"));
    }
    {
        let store = open(EngineKind::Fjall, dir.path());
        store.apply(&log.entries).unwrap();
        store.flush().unwrap();
    }
    let tables = dir.path().join("gen-1/tables");
    for entry in std::fs::read_dir(&tables).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        // The data blocks are at the beginning. Opening reads only the end.
        bytes[64..512].fill(0x5a);
        #[expect(clippy::disallowed_methods, reason = "the test damages the engine's file")]
        std::fs::write(&path, bytes).unwrap();
    }
    let options = || StoreOptions::new(dir.path());
    let why = match MetaStore::open_or_damaged(Arc::new(RealDisk), options()).unwrap() {
        OpenedStore::Damaged(damaged) => damaged.why().to_string(),
        OpenedStore::Ready(store) => {
            let failure = store.failure();
            assert!(failure.borrow().is_none());
            let read = store.read();
            let found = read
                .scan((Bound::Unbounded, Bound::Unbounded), false)
                .find_map(Result::err);
            assert!(matches!(found, Some(KvError::Damaged(_))), "{found:?}");
            assert!(matches!(&*failure.borrow(), Some(KvError::Damaged(_))));
            assert!(store.reader().cluster().is_err());
            found.unwrap().to_string()
        }
    };
    let reopened = MetaStore::open_or_damaged(Arc::new(RealDisk), options()).unwrap();
    let OpenedStore::Damaged(damaged) = reopened else {
        panic!("forgotten: {why}")
    };
    assert!(damaged.why().to_string().contains("damaged"), "{}", damaged.why());
}

fn on_disk(disk: &SimDisk) -> Arc<MetaStore> {
    let options = StoreOptions {
        kind: EngineKind::Memory,
        ..StoreOptions::new("/meta")
    };
    Arc::new(MetaStore::open(Arc::new(disk.clone()), options).unwrap())
}

fn items(
    entries: &[Entry],
) -> impl futures::Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin {
    stream::iter(entries.iter().cloned().map(|entry| Ok((entry, None))))
}

#[tokio::test]
async fn a_full_device_is_waited_for() {
    let disk = SimDisk::new();
    let mut log = TestLog::new();
    (0..50).for_each(|n| drop(log.create(&format!("file{n}"))));
    let store = on_disk(&disk);
    store.apply(&log.entries[..10]).unwrap();
    store.flush().unwrap();
    let mut machine = StateMachine::new(store.clone());
    machine.apply(items(&log.entries[10..])).await.unwrap();

    disk.set_capacity_bytes(1);
    assert!(matches!(store.flush(), Err(KvError::Full(_))));
    assert!(store.lacks_space() && store.failure().borrow().is_none());
    let current = machine.get_current_snapshot().await.unwrap().unwrap();
    let index = |snapshot: &RaftSnapshot| snapshot.meta.last_log_id.map(|id| id.index);
    assert_eq!(index(&current), Some(10), "no more is on the device");
    let mut builder = machine.get_snapshot_builder().await;
    let building = tokio::spawn(async move { builder.build_snapshot().await.unwrap() });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!building.is_finished());
    disk.set_capacity_bytes(1 << 30);
    assert_eq!(index(&building.await.unwrap()), Some(53));
    assert!(!store.lacks_space());
}

#[tokio::test]
async fn a_snapshot_is_installed_once_the_device_has_room() {
    let disk = SimDisk::new();
    let mut log = TestLog::new();
    (0..50).for_each(|n| drop(log.create(&format!("file{n}"))));
    let store = on_disk(&disk);
    let mut machine = StateMachine::new(store.clone());
    let received = machine
        .receive_live(&log.store.live_snapshot().unwrap())
        .await
        .unwrap();
    let meta = received.meta().clone();
    disk.set_capacity_bytes(1);
    let snapshot = SnapshotData::Received(received);
    let installing = tokio::spawn(async move { machine.install_snapshot(&meta, snapshot).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!installing.is_finished() && store.lacks_space());
    assert!(store.failure().borrow().is_none());
    disk.set_capacity_bytes(1 << 30);
    installing.await.unwrap().unwrap();
    assert!(!store.lacks_space());
    assert_eq!(contents(&*store.read()), contents(&*log.store.read()));
    assert_eq!(contents(&*on_disk(&disk).read()), contents(&*log.store.read()));
}

#[tokio::test]
async fn a_snapshot_that_is_only_sent_writes_nothing() {
    let disk = SimDisk::new();
    let mut log = TestLog::new();
    let store = on_disk(&disk);
    store.apply(&log.entries).unwrap();
    let mut machine = StateMachine::new(store);
    machine.set_raft_running();
    let before = disk.counters().syncs;
    for n in 0..10 {
        log.create(&format!("file{n}"));
        let applied = machine.applied_state().await.unwrap().0;
        let from = applied.map_or(0, |id| usize::try_from(id.index).unwrap());
        machine.apply(items(&log.entries[from..])).await.unwrap();
        let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(
            snapshot.meta.last_log_id,
            log.entries.last().map(|entry| entry.log_id)
        );
    }
    assert_eq!(disk.counters().syncs, before);
}

#[tokio::test]
async fn entries_are_applied_without_gaps() {
    let mut log = TestLog::new();
    (0..5).for_each(|n| drop(log.create(&format!("file{n}"))));
    let store = Arc::new(MetaStore::in_memory().unwrap());
    store.apply(&log.entries[..4]).unwrap();
    let mut machine = StateMachine::new(store.clone());
    machine.set_raft_running();
    let gap = [log.entries[4].clone(), log.entries[6].clone()];
    for wrong in [&log.entries[5..], &log.entries[3..], &gap[..]] {
        assert!(machine.apply(items(wrong)).await.is_err());
        assert_eq!(*store.applied().borrow(), 4);
    }
    machine.apply(items(&log.entries[4..])).await.unwrap();
    assert_eq!(contents(&*store.read()), contents(&*log.store.read()));
}

#[tokio::test]
async fn replicas_are_summed_right_after_the_same_entry() {
    let log = |odd: usize| {
        let mut log = TestLog::new();
        (0..700).for_each(|n| drop(log.create(&format!("file{}", if n == odd { 9999 } else { n }))));
        log.push(Op::Checkpoint);
        (0..100).for_each(|n| drop(log.create(&format!("later{n}"))));
        log.entries
    };
    let sum = async |entries: &[Entry], group: usize| {
        let mut machine = StateMachine::new(Arc::new(MetaStore::in_memory().unwrap()));
        let checkpoints = machine.checkpoints().clone();
        let sum = tokio::spawn(async move { checkpoints.next().await.sum(Duration::ZERO).await.unwrap() });
        tokio::task::yield_now().await;
        for entries in entries.chunks(group) {
            machine.apply(items(entries)).await.unwrap();
        }
        sum.await.unwrap()
    };
    let same = log(usize::MAX);
    let first = sum(&same, 1000).await;
    assert_eq!(first.log_index, 704);
    assert_eq!(sum(&same, 37).await, first);
    let odd = sum(&log(350), 1000).await;
    assert!(odd.log_index == first.log_index && odd.sum != first.sum);
}
