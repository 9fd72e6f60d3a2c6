//! Power cuts in the whole life of a node: `init`, founding, work and restarts. The node is a single-node
//! cluster with its real code. Only the device is simulated: it drops, tears and reorders what was not
//! synced. The test runs with two key-value engines. The one in memory saves itself on that device. The default
//! engine does its own I/O: a cut takes what it has not written yet, but leaves its files whole.
//!
//! One life is recorded: for each sync, the device just before and just after it. The test crashes each of
//! these devices and starts a node on it. It records the syncs of that start, too, and crashes some of them
//! in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::{Backend, BackendError, Propose, ReadSet};
use bramble_data_dir::config::{Config, OnQuorumLoss, ResourceLimits};
use bramble_data_dir::layout::{Store, StoreError};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use raftstore::disk::{Disk, Open, SimDisk};
use raftstore::kv::EngineKind;
use raftstore::meta::{Data, Ino, Op, ROOT_INO, RenameMode, Reply, Source, WriteAt};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt, SeedableRng};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::recording_disk::{Cut, META_DIR, Phase, Recording, RecordingDisk, WorkloadProgress};
use super::{Lab, PATIENCE, create_op, environment, until};
use crate::node::RunningNode;
use crate::node::environment::Environment;
use crate::offline::create;
use crate::upkeep::housekeeping;

/// Recoveries that run at a time. Each mostly waits for its threads.
const AT_A_TIME: usize = 4;
/// By default, the test tries one in this many cuts while the node works. It always tries all others.
const SAMPLE: usize = 12;
/// The long version tries this many cuts during the start that follows a cut, and the default is one. (A
/// start has some forty, which differ little.)
const SECOND_FULL: usize = 4;
/// The log is purged when it has more entries.
const JOURNAL_ENTRIES_MAX: u64 = 120;

type Tree = BTreeMap<String, Bytes>;

#[derive(Debug, Clone)]
enum TreeChange {
    Create(String),
    /// From offset 0, as payload of the log entry.
    Write(String, Bytes),
    /// From offset 0, as chunk.
    WriteChunk(String, Bytes),
    Append(String, Bytes),
    Rename(String, String),
    Remove(String),
}

impl TreeChange {
    fn apply(&self, tree: &mut Tree) {
        match self {
            Self::Create(name) => drop(tree.insert(name.clone(), Bytes::new())),
            Self::Write(name, data) | Self::WriteChunk(name, data) => {
                let old = tree.get(name).unwrap();
                let rest = old.get(data.len()..).unwrap_or_default();
                let new = [&data[..], rest].concat();
                tree.insert(name.clone(), new.into());
            }
            Self::Append(name, data) => {
                let new = [&tree.get(name).unwrap()[..], data].concat();
                tree.insert(name.clone(), new.into());
            }
            Self::Rename(from, to) => {
                let moved = tree.remove(from).unwrap();
                tree.insert(to.clone(), moved);
            }
            Self::Remove(name) => drop(tree.remove(name).unwrap()),
        }
    }
}

/// The changes, in the order of the log.
#[derive(Default)]
struct History {
    changes: Vec<TreeChange>,
    steps: Vec<ConcurrentStep>,
}

/// Changes that were under way at the same time.
struct ConcurrentStep {
    first: usize,
    /// The position of each in the log's order.
    positions: Vec<usize>,
}

impl History {
    fn push(&mut self, changes: &[TreeChange], positions: Vec<usize>) {
        let first = self.changes.len();
        let mut ordered: Vec<_> = positions.iter().zip(changes).collect();
        ordered.sort_by_key(|(position, _)| **position);
        self.changes
            .extend(ordered.into_iter().map(|(_, change)| change.clone()));
        self.steps.push(ConcurrentStep { first, positions });
    }

    fn start(&self, step: usize) -> usize {
        self.steps.get(step).map_or(self.changes.len(), |step| step.first)
    }

    /// The trees that are correct after a cut: they contain all acknowledged changes, and any number of the
    /// following ones in their order.
    fn allowed(&self, progress: &WorkloadProgress) -> Vec<Tree> {
        let acked = progress
            .acked
            .iter()
            .map(|change| self.steps[progress.done].positions[*change] + 1);
        let least = self.start(progress.done) + acked.max().unwrap_or(0);
        let most = self.start(progress.begun);
        let mut tree = Tree::new();
        let mut allowed = Vec::new();
        for count in 0..=most {
            if count >= least {
                allowed.push(tree.clone());
            }
            if let Some(change) = self.changes[..most].get(count) {
                change.apply(&mut tree);
            }
        }
        allowed
    }
}

/// What the nodes of this test have in common.
struct TestSetup {
    listener: TcpListener,
    /// Reserves the configured addresses. They differ from the shared listener's, so that no node reaches another one.
    lab: Lab,
    seed: u64,
    engine: EngineKind,
}

impl TestSetup {
    fn config(&self) -> Config {
        Config {
            name: "alone".into(),
            // `init` listens on its address for a moment, and several run at a time.
            listen: self.lab.reserve_address().into(),
            mount: "/mnt".into(),
            engine: EngineKind::default(),
            on_quorum_loss: OnQuorumLoss::Wait,
            mount_options: Vec::new(),
            compression: None,
            limits: ResourceLimits {
                journal_segment_bytes: 4 << 20,
                // Spare segments are created when time allows, so not at the same sync each time.
                journal_ready_bytes: 0,
                journal_bytes_max: 16 << 20,
                journal_entries_max: JOURNAL_ENTRIES_MAX,
                ..ResourceLimits::default()
            },
        }
    }

    fn init(&self, disk: &Arc<RecordingDisk>, store: &Path) {
        disk.hook.update(|progress| progress.phase = Phase::Making);
        let valid = Duration::from_secs(3600);
        let token = create::init(Arc::clone(disk) as Arc<dyn Disk>, store, &self.config(), valid).unwrap();
        disk.hook.update(|progress| progress.token = Some(token.hash()));
    }

    /// Starts the node, and waits until it serves.
    async fn start(&self, disk: &Arc<RecordingDisk>, store: &Path, interval: Duration) -> RunningNode {
        disk.hook.update(|progress| progress.phase = Phase::Starting);
        let mut store = Store::open(Arc::clone(disk) as Arc<dyn Disk>, store).unwrap();
        store.config.engine = self.engine;
        let environment = Environment {
            housekeeping_interval: interval,
            ..environment()
        };
        let listener = self.listener.try_clone().unwrap();
        let node = RunningNode::start(store, listener, environment).await.unwrap();
        tokio::time::timeout(PATIENCE, node.ready())
            .await
            .expect("no session in time")
            .unwrap();
        disk.hook.update(|progress| progress.phase = Phase::Working);
        node
    }
}

fn ino_of(node: &RunningNode, name: &str) -> Ino {
    let entry = node.backend().reader().lookup(ROOT_INO, name.as_bytes()).unwrap();
    entry.unwrap().ino
}

/// Makes a change. Returns the number that orders it among others of its kind.
async fn make(node: &RunningNode, change: &TreeChange) -> u64 {
    let inline = |ino, at| Op::Write {
        ino,
        at,
        data: Data::Inline,
        kill_suid_sgid: false,
    };
    let (op, payload, _guard) = match change {
        TreeChange::Create(name) => (create_op(name), Bytes::new(), None),
        TreeChange::Write(name, data) => {
            let op = inline(ino_of(node, name), WriteAt::Offset(0));
            (op, data.clone(), None)
        }
        TreeChange::Append(name, data) => (inline(ino_of(node, name), WriteAt::Append), data.clone(), None),
        TreeChange::WriteChunk(name, data) => {
            let guard = node.backend().write_chunk(data.clone()).await.unwrap();
            let op = Op::Write {
                ino: ino_of(node, name),
                at: WriteAt::Offset(0),
                data: Data::Chunk {
                    id: guard.id,
                    offset: 0,
                    len: data.len() as u32,
                },
                kill_suid_sgid: false,
            };
            (op, Bytes::new(), Some(guard))
        }
        TreeChange::Rename(from, to) => {
            let op = Op::Rename {
                parent: ROOT_INO,
                name: from.clone().into(),
                new_parent: ROOT_INO,
                new_name: to.clone().into(),
                mode: RenameMode::Replace,
            };
            (op, Bytes::new(), None)
        }
        TreeChange::Remove(name) => {
            let op = Op::Unlink {
                parent: ROOT_INO,
                name: name.clone().into(),
            };
            (op, Bytes::new(), None)
        }
    };
    match node.backend().submit(op, payload).await.unwrap() {
        Reply::Inode(inode) => inode.ino,
        Reply::Written { offset, .. } => offset,
        _ => 0,
    }
}

/// The whole tree with its bytes, read back through their checksums.
async fn tree_of(node: &RunningNode) -> Tree {
    let reader = node.backend().reader();
    let mut tree = Tree::new();
    for item in reader.list(ROOT_INO, 0, 1000).unwrap() {
        let bytes = loop {
            // The merger may have moved the data, so it is looked up again.
            match contents(node, item.entry.ino).await {
                Err(BackendError::ChunkGone(_)) => {}
                bytes => break bytes.unwrap(),
            }
        };
        tree.insert(String::from_utf8(item.name.to_vec()).unwrap(), bytes);
    }
    tree
}

async fn contents(node: &RunningNode, ino: Ino) -> Result<Bytes, BackendError> {
    let reader = node.backend().reader();
    let len = reader.inode(ino).unwrap().unwrap().size as usize;
    let mut bytes = vec![0; len];
    for extent in reader.extents(ino, 0, u64::MAX, 10_000).unwrap() {
        if let Source::Chunk { id, offset } = extent.source {
            let piece = node.backend().read_chunk(id, offset, extent.len as u32).await?;
            bytes[extent.offset as usize..][..piece.len()].copy_from_slice(&piece);
        }
    }
    Ok(bytes.into())
}

/// Names, lengths and checksums, for a short error message.
fn outline(tree: &Tree) -> Vec<(&str, usize, u32)> {
    let line = |(name, bytes): (&'_ String, &Bytes)| (name.len(), bytes.len(), crc32fast::hash(bytes));
    tree.iter()
        .map(|item| (item.0.as_str(), line(item).1, line(item).2))
        .collect()
}

/// Runs a workload and records when each change was acknowledged.
struct Worker {
    rng: StdRng,
    disk: Arc<RecordingDisk>,
    history: History,
    names: BTreeSet<String>,
    next: u32,
}

impl Worker {
    fn data(&mut self, len: std::ops::Range<usize>) -> Bytes {
        let mut bytes = vec![0; self.rng.random_range(len)];
        self.rng.fill_bytes(&mut bytes);
        bytes.into()
    }

    fn new_name(&mut self) -> String {
        self.next += 1;
        format!("file{}", self.next)
    }

    fn some_name(&mut self) -> String {
        let at = self.rng.random_range(0..self.names.len());
        self.names.iter().nth(at).unwrap().clone()
    }

    /// Makes changes, all at the same time.
    async fn step(&mut self, node: &RunningNode, changes: Vec<TreeChange>) {
        self.disk.hook.update(|progress| progress.begun += 1);
        let calls = changes.iter().enumerate().map(async |(number, change)| {
            let order = make(node, change).await;
            self.disk.hook.update(|progress| progress.acked.insert(number));
            order
        });
        let orders = join_all(calls).await;
        let position = |order: &u64| orders.iter().filter(|other| *other < order).count();
        self.history.push(&changes, orders.iter().map(position).collect());
        self.disk.hook.update(|progress| {
            progress.done += 1;
            progress.acked.clear();
        });
    }

    /// Creates a few files, and changes files in all ways.
    async fn work(&mut self, node: &RunningNode, acts: usize) {
        let made: Vec<String> = (0..4).map(|_| self.new_name()).collect();
        self.step(node, made.iter().cloned().map(TreeChange::Create).collect())
            .await;
        self.names.extend(made);
        for _ in 0..acts {
            let name = self.some_name();
            let changes = match self.rng.random_range(0..10) {
                0..4 => vec![TreeChange::Write(name, self.data(1..60_000))],
                4..6 => vec![TreeChange::WriteChunk(name, self.data(1..150_000))],
                6..8 => {
                    let count = self.rng.random_range(2..6);
                    let append = |_| TreeChange::Append(name.clone(), self.data(1..5000));
                    (0..count).map(append).collect()
                }
                8 => {
                    let new = self.new_name();
                    self.names.remove(&name);
                    self.names.insert(new.clone());
                    vec![TreeChange::Rename(name, new)]
                }
                _ if self.names.len() > 3 => {
                    self.names.remove(&name);
                    vec![TreeChange::Remove(name)]
                }
                _ => vec![TreeChange::Write(name, self.data(1..100))],
            };
            self.step(node, changes).await;
        }
    }
}

/// Records the life of a node that is created, founded, killed, stopped, and restarted each time.
async fn record(setup: &TestSetup) -> (Vec<Cut>, History) {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    std::fs::create_dir(&store).unwrap();
    let sim = SimDisk::new();
    sim.create_dir_all(dir.path()).unwrap();
    let progress = WorkloadProgress {
        phase: Phase::Making,
        token: None,
        done: 0,
        begun: 0,
        acked: BTreeSet::new(),
    };
    let disk = Recording::start(sim, dir.path(), progress);
    setup.init(&disk, &store);
    let mut worker = Worker {
        rng: StdRng::seed_from_u64(setup.seed),
        disk: Arc::clone(&disk),
        history: History::default(),
        names: BTreeSet::new(),
        next: 0,
    };
    let (mut begins, mut journal_bytes) = (0, 0);
    for life in 0..4 {
        let node = setup.start(&disk, &store, Duration::from_millis(50)).await;
        worker.work(&node, 12).await;
        if life % 2 == 0 {
            // Payload moves into chunks, the engine is flushed, the log is purged, and segments are reused.
            while node.inspector().status().await.raft.last_index < begins + JOURNAL_ENTRIES_MAX + 10 {
                worker.work(&node, 4).await;
            }
            let before = begins;
            until("the log is cut", async || {
                node.inspector().status().await.raft.first_index > before + 60
            })
            .await;
            begins = node.inspector().status().await.raft.first_index;
            worker.work(&node, 6).await;
        }
        journal_bytes += node.inspector().status().await.journal.written_bytes;
        if life < 2 {
            node.abort().await;
        } else {
            node.stop().await;
        }
    }
    let files = disk.list(&store.join("journal")).unwrap().len() as u64;
    assert!(journal_bytes > files << 20, "segments are used again");
    (disk.hook.take(), worker.history)
}

/// Counts the power cuts and their effects.
#[derive(Debug, Default)]
struct Tally {
    cuts: usize,
    /// Cuts that lost bytes.
    lost_bytes: usize,
    /// Cuts that lost names.
    lost_names: usize,
    /// Cuts after which the node has opened files of the default engine.
    with_engine_files: usize,
    during_init: usize,
    during_start: usize,
    /// Cuts during the start after another cut.
    second: usize,
}

/// Crashes the device of `cut` and starts a node on it. Returns the cuts of that start.
async fn survive(
    setup: &TestSetup,
    history: &History,
    cut: &Cut,
    tally: &Mutex<Tally>,
    what: &str,
) -> Vec<Cut> {
    let mut rng = StdRng::seed_from_u64(setup.seed ^ ((cut.sync as u64) << 8) ^ cut.mode as u64);
    let sim = cut.disk.crash(rng.random());
    let lost = sim.counters();
    {
        let mut tally = tally.lock();
        tally.cuts += 1;
        tally.lost_bytes += usize::from(lost.lost_bytes > 0);
        tally.lost_names += usize::from(lost.lost_names > 0);
        tally.during_init += usize::from(cut.progress.phase == Phase::Making);
        tally.during_start += usize::from(cut.progress.phase == Phase::Starting);
    }
    // The node needs a real directory of its own for its lock and socket.
    let dir = tempfile::tempdir().unwrap();
    let (root, store) = (dir.path(), dir.path().join("store"));
    std::fs::create_dir(&store).unwrap();
    sim.rename(&cut.root, root).unwrap();
    sim.sync_dir(root.parent().unwrap()).unwrap();
    // The node removes a generation that has not become the current one, but only from the simulated disk.
    if sim.open(&root.join(META_DIR).join("CURRENT"), Open::Read).is_ok() {
        cut.engine.restore(&root.join(META_DIR));
        tally.lock().with_engine_files += usize::from(!cut.engine.is_empty());
    }
    let disk = Recording::start(sim, root, cut.progress.clone());
    match Store::open(Arc::clone(&disk) as Arc<dyn Disk>, &store) {
        Ok(_) => {}
        Err(StoreError::Missing(_)) if cut.progress.token.is_none() => setup.init(&disk, &store),
        Err(error) => panic!("{what}: {error}"),
    }
    let node = setup.start(&disk, &store, housekeeping::INTERVAL).await;
    let cuts = disk.hook.take();
    node.backend().refresh(ReadSet::whole(&[ROOT_INO])).await.unwrap();
    check(&node, history, &cut.progress, what).await;
    assert!(
        disk.hook.update(|progress| progress.token).is_none_or(|token| {
            let tokens = node.backend().reader().tokens().unwrap();
            tokens.iter().any(|(hash, _)| *hash == token)
        }),
        "{what}: the token that init printed is good"
    );
    // The node has a quorum and accepts changes.
    let mut fresh = Tree::new();
    for (name, len) in [("fresh-payload", 3000), ("fresh-chunk", 70_000)] {
        let data = Bytes::from(vec![7; len]);
        let write = if len < 65_536 {
            TreeChange::Write
        } else {
            TreeChange::WriteChunk
        };
        for change in [TreeChange::Create(name.into()), write(name.into(), data)] {
            change.apply(&mut fresh);
            make(&node, &change).await;
        }
    }
    let tree = tree_of(&node).await;
    assert!(
        fresh.iter().all(|(name, bytes)| tree.get(name) == Some(bytes)),
        "{what}"
    );
    assert_eq!(node.inspector().status().await.journal.poisoned, None, "{what}");
    node.abort().await;
    cuts
}

async fn check(node: &RunningNode, history: &History, progress: &WorkloadProgress, what: &str) {
    let reader = node.backend().reader();
    assert!(
        reader.cluster().unwrap().is_some(),
        "{what}: the cluster is founded"
    );
    assert_eq!(reader.nodes().unwrap().len(), 1, "{what}");
    let found = tree_of(node).await;
    let allowed = history.allowed(progress);
    assert!(
        allowed.contains(&found),
        "{what}: {progress:?}\nfound {:?}\nexpected one of {:?}",
        outline(&found),
        allowed.iter().map(outline).collect::<Vec<_>>()
    );
    // One status gives up on the quorum too soon for a busy machine.
    let quorum = async {
        while !node.inspector().status().await.cluster.quorum {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let has_quorum = tokio::time::timeout(PATIENCE, quorum).await.is_ok();
    assert!(has_quorum, "{what}: the status shows no quorum");
    let status = node.inspector().status().await;
    assert_eq!(status.raft.voters, 1, "{what}");
    assert_eq!(
        (status.warnings, status.chunks.bad),
        (vec![], 0),
        "{what}: nothing was damaged"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_at_any_sync_of_a_nodes_life_loses_nothing_acknowledged() {
    cut_power_at_syncs(EngineKind::Memory).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_loses_nothing_acknowledged_with_the_default_engine() {
    cut_power_at_syncs(EngineKind::default()).await;
}

async fn cut_power_at_syncs(engine: EngineKind) {
    let full = std::env::var_os("BRAMBLE_TEST_FULL").is_some_and(|value| value != "0");
    let given = std::env::var("BRAMBLE_TEST_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok());
    let seed = given.unwrap_or(1);
    println!("BRAMBLE_TEST_SEED={seed}");
    let setup = Arc::new(TestSetup {
        listener: TcpListener::bind("127.0.0.1:0").unwrap(),
        lab: Lab::new(),
        seed,
        engine,
    });
    let (cuts, history) = record(&setup).await;
    let (recorded, history) = (cuts.len(), Arc::new(history));
    let mut rng = StdRng::seed_from_u64(seed);
    let tally = Arc::new(Mutex::new(Tally::default()));
    let turns = Arc::new(Semaphore::new(AT_A_TIME));
    let mut trials = JoinSet::new();
    for cut in cuts {
        let tried = full || cut.progress.phase != Phase::Working || rng.random_range(0..SAMPLE) == 0;
        if !tried {
            continue;
        }
        let (setup, history, tally) = (Arc::clone(&setup), Arc::clone(&history), Arc::clone(&tally));
        let (turns, mut rng) = (Arc::clone(&turns), StdRng::seed_from_u64(rng.random()));
        trials.spawn(async move {
            let _turn = turns.acquire_owned().await.unwrap();
            let what = format!(
                "seed {seed}, {:?} sync {} ({:?})",
                cut.mode, cut.sync, cut.progress.phase
            );
            let mut again = survive(&setup, &history, &cut, &tally, &what).await;
            again.shuffle(&mut rng);
            again.truncate(if full { SECOND_FULL } else { 1 });
            for cut in again {
                let what = format!("{what}, then {:?} sync {} of the next start", cut.mode, cut.sync);
                survive(&setup, &history, &cut, &tally, &what).await;
                tally.lock().second += 1;
            }
        });
    }
    while let Some(trial) = trials.join_next().await {
        trial.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    let tally = tally.lock();
    println!("seed {seed}: {recorded} cuts recorded, {tally:?}");
    assert!(
        tally.during_init > 20 && tally.during_start > 60 && tally.second > 60,
        "{tally:?}"
    );
    assert_eq!(
        tally.with_engine_files > 60,
        engine != EngineKind::Memory,
        "{tally:?}"
    );
    assert!(
        tally.lost_bytes > 20 && tally.lost_names > 5,
        "the cuts took something: {tally:?}"
    );
}
