//! Tests volumes on an in-process cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use raftstore::clock::SystemClock;
use raftstore::meta::{Ino, NewInode, NodeId, Op, ROOT_INO, TreeSource, VolumeChange, VolumeOp};

mod node_commits;
mod room;
mod schedules;
mod undo;

use super::*;
use bramble_backend::{Backend, QuorumTimeout};
use bramble_posix::testing::LocalCluster;
use bramble_posix::{PosixLimits, Vfs, WriteRequest};

const CAPACITY_BYTES: u64 = 1 << 30;

/// Simulated answers of the other nodes.
#[derive(Default)]
struct FakeNodes {
    problems: Mutex<Vec<String>>,
    open: Mutex<Vec<Ino>>,
    containers: Mutex<BTreeMap<NodeId, VolumeContainers>>,
    /// The nodes that were asked to commit, once for each request.
    asked: Mutex<Vec<NodeId>>,
    fails_pauses: Mutex<Vec<NodeId>>,
    /// `None` never answers. A node without an entry commits.
    commit_answers: Mutex<BTreeMap<NodeId, Option<CommitAnswer>>>,
}

#[async_trait]
impl Nodes for FakeNodes {
    async fn containers(
        &self,
        node: NodeId,
        _volume: &str,
        _directory: Option<&str>,
    ) -> Option<VolumeContainers> {
        self.containers.lock().get(&node).cloned()
    }

    async fn commit(&self, node: NodeId, request: CommitRequest) -> CommitAnswer {
        match request {
            CommitRequest::Commit => self.asked.lock().push(node),
            _ if self.fails_pauses.lock().contains(&node) => return CommitAnswer::Failed,
            _ => {}
        }
        let answer = self.commit_answers.lock().get(&node).copied();
        match answer.unwrap_or(Some(CommitAnswer::Done)) {
            Some(answer) => answer,
            None => std::future::pending().await,
        }
    }

    fn without_data(&self) -> Vec<NodeId> {
        Vec::new()
    }

    fn problems(&self) -> Vec<String> {
        self.problems.lock().clone()
    }
}

#[async_trait]
impl OpenFileSearch for FakeNodes {
    async fn open_on(&self, inodes: &[Ino]) -> Option<NodeId> {
        let open = self.open.lock();
        inodes.iter().any(|ino| open.contains(ino)).then_some(2)
    }
}

struct Bench {
    cluster: Arc<LocalCluster>,
    vfs: Arc<Vfs>,
    nodes: Arc<FakeNodes>,
    device: Arc<room::FakeDevice>,
    volumes: Volumes,
}

impl Bench {
    fn new() -> Self {
        Self::on(LocalCluster::new(CAPACITY_BYTES).unwrap())
    }

    fn on(cluster: Arc<LocalCluster>) -> Self {
        let backend: Arc<dyn Backend> = cluster.node().unwrap();
        let vfs = Vfs::new(
            backend.clone(),
            Arc::new(SystemClock),
            PosixLimits::default(),
            Arc::default(),
        );
        let nodes = Arc::new(FakeNodes::default());
        let device = Arc::new(room::FakeDevice::default());
        let volumes = Volumes::new(VolumesParts {
            node: 2,
            cluster: backend.clone(),
            patience: QuorumTimeout::default(),
            mounted: backend,
            vfs: vfs.clone(),
            mount: "/mnt/cluster".into(),
            clock: Arc::new(SystemClock),
            nodes: nodes.clone(),
            open: nodes.clone(),
            device: device.clone(),
            report: Box::new(|_| ()),
        });
        Self {
            cluster,
            vfs,
            nodes,
            device,
            volumes,
        }
    }

    /// Gives the cluster the settings of a new one.
    fn found(&self) {
        for (name, value) in initial_records() {
            let record = raftstore::meta::SharedRecord::default().successor(value);
            self.cluster.system(record.into_op(name)).unwrap();
        }
    }

    async fn create(&self, name: &str, options: &[(&str, &str)]) -> Result<VolumeStatus, VolumesError> {
        let options = options.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
        let options = NewVolume::parse(&options).unwrap();
        self.volumes.create(name, options, BTreeMap::new()).await
    }

    async fn ino(&self, path: &str) -> Option<Ino> {
        let mut at = ROOT_INO;
        for name in path.split('/') {
            at = self.vfs.lookup(at, name.as_bytes()).await.ok()?.ino;
        }
        Some(at)
    }

    /// A part with a slash in front is a plain directory. Returns the snapshot that undoes the restore.
    async fn restore(&self, names: &[&str], snapshot: &str) -> Result<Option<String>, VolumesError> {
        let part = |name: &&str| {
            let (target, path) = match name.strip_prefix('/') {
                Some(path) => (RestoreTarget::Plain(path.into()), path.into()),
                None => (RestoreTarget::Volume((*name).into()), String::new()),
            };
            let (volume, snapshot) = (target.volume().into(), snapshot.into());
            RestorePart::Tree(
                target,
                RestoreSource {
                    volume,
                    snapshot,
                    path,
                },
            )
        };
        Ok(self
            .volumes
            .restore(&Vec::from_iter(names.iter().map(part)))
            .await?
            .undo_snapshot)
    }

    /// Creates a file of `len` bytes.
    async fn write(&self, directory: &str, name: &str, len: usize) -> Ino {
        let new = NewInode::file();
        let directory = self.ino(directory).await.unwrap();
        let ino = self.vfs.make(directory, name.as_bytes(), new).await.unwrap().ino;
        write_bytes(&self.vfs, ino, len).await;
        ino
    }
}

async fn write_bytes(vfs: &Arc<Vfs>, ino: Ino, len: usize) {
    let request = WriteRequest {
        ino,
        offset: 0,
        data: vec![1; len].into(),
        append: false,
        from_mapping: false,
        kill_suid_sgid: false,
    };
    vfs.write(request).await.unwrap();
}

#[tokio::test]
async fn volumes_are_made_where_they_belong_and_listed() {
    let bench = Bench::new();
    let options = [("size", "10M"), ("uid", "33"), ("mode", "0700")];
    let made = bench.create("web", &options).await.unwrap();
    assert_eq!(made.path.as_deref(), Some("volumes/web"));
    assert_eq!(
        (made.size_bytes, made.used_bytes, made.inodes),
        (Some(10 << 20), 0, 1)
    );
    assert_eq!((made.health.as_str(), made.replicas), ("ok", 1));
    let root = bench
        .vfs
        .getattr(bench.ino("volumes/web").await.unwrap())
        .await
        .unwrap();
    assert_eq!((root.uid, root.mode), (33, 0o700));
    assert_eq!(bench.create("web", &options).await.unwrap(), made);
    let differs = bench.create("web", &[("size", "11M")]).await.unwrap_err();
    assert!(differs.to_string().contains("another size"), "{differs}");
    let placed = bench.create("db", &[("path", "data/mysql/db")]).await.unwrap();
    assert_eq!(placed.path.as_deref(), Some("data/mysql/db"));
    let large = bench.create("large", &[("size", "2G")]).await.unwrap_err();
    assert!(
        large.to_string().contains("more than the cluster holds"),
        "{large}"
    );
    let bad = bench.create("../x", &[]).await.unwrap_err();
    assert!(bad.to_string().contains("cannot be the name"), "{bad}");
    bench.write("volumes/web", "file", 5000).await;
    let change = VolumeChange {
        bytes: Some(20 << 20),
        ..VolumeChange::default()
    };
    bench.volumes.set("web", change).await.unwrap();
    bench.nodes.problems.lock().push("node3 is down".into());
    let list = bench.volumes.list().await.unwrap();
    let text = list.to_text();
    let line = text.lines().find(|line| line.starts_with("web")).unwrap();
    for part in ["5.1 KiB", "20 MiB", "node3 is down", "volumes/web"] {
        assert!(line.contains(part), "{text}");
    }
    assert_eq!(list.volumes.len(), 2);
    let unknown = bench.volumes.get("other").await.unwrap_err();
    assert!(unknown.is_unknown(), "{unknown}");
}

#[tokio::test]
async fn snapshots_clones_and_restores_follow_each_other() {
    let bench = Bench::new();
    bench.create("v", &[]).await.unwrap();
    bench.write("volumes/v", "first", 1000).await;
    let taken = bench
        .volumes
        .snapshot(&["v".into()], "s1", false)
        .await
        .unwrap()
        .taken
        .remove(0);
    assert_eq!(
        (taken.path.as_str(), taken.bytes, taken.inodes),
        (".snapshots/v/s1", 1202, 2)
    );
    bench.write("volumes/v", "second", 10).await;
    let source = TreeSource::Snapshot {
        volume: "v".into(),
        name: "s1".into(),
    };
    let clone = bench
        .volumes
        .clone_of(source, "c", NewVolume::default(), BTreeMap::new())
        .await
        .unwrap();
    assert_eq!((clone.used_bytes, clone.inodes), (1202, 2));
    bench.write("volumes/c", "third", 10).await;
    let undo = bench.restore(&["v"], "s1").await.unwrap().unwrap();
    assert!(bench.ino(&format!(".snapshots/v/{undo}/second")).await.is_some());
    bench.volumes.remove_snapshot("v", &undo).await.unwrap();
    assert!(bench.ino("volumes/v/first").await.is_some());
    assert!(bench.ino("volumes/v/second").await.is_none());
    bench
        .volumes
        .remove(
            "v",
            Removal {
                is_final: true,
                ..Removal::default()
            },
        )
        .await
        .unwrap();
    let list = bench.volumes.list().await.unwrap();
    assert_eq!((list.volumes.len(), list.left_over.len()), (1, 1));
    assert!(list.to_text().contains("v@s1"));
    bench.volumes.remove_snapshot("v", "s1").await.unwrap();
    let prune = Op::Volume(VolumeOp::Prune { entries_max: 1000 });
    while bench.cluster.reader().has_doomed().unwrap() {
        bench.cluster.system(prune.clone()).unwrap();
    }
    let inodes = bench.cluster.reader().orphans(0, 1000).unwrap();
    bench.cluster.system(Op::Reap { inodes }).unwrap();
    // The root, volumes, .snapshots, the clone and its two files.
    assert_eq!(bench.cluster.reader().usage().unwrap().inodes, 6);
}

#[tokio::test]
async fn what_is_in_use_stays() {
    let bench = Bench::new();
    bench.create("v", &[]).await.unwrap();
    let file = bench.write("volumes/v", "file", 10).await;
    bench.volumes.snapshot(&["v".into()], "s", false).await.unwrap();
    bench.nodes.open.lock().push(file);
    let refusal = bench.volumes.remove("v", Removal::default()).await.unwrap_err();
    assert!(refusal.to_string().contains("are open on node"));
    bench.nodes.open.lock().clear();
    let held = bench.volumes.hold("v", "container").await.unwrap();
    assert_eq!(held.users[0].id, "container");
    bench.volumes.hold("v", "container").await.unwrap();
    bench.volumes.release("v", "container").await.unwrap();
    let in_use = bench.volumes.remove("v", Removal::default()).await.unwrap_err();
    assert!(in_use.to_string().contains("in use on node"), "{in_use}");
    bench.volumes.release("v", "container").await.unwrap();
    bench.volumes.remove("v", Removal::default()).await.unwrap();
}

#[tokio::test]
async fn volumes_can_keep_their_directories() {
    let bench = Bench::new();
    bench.create("v", &[("keep", "true")]).await.unwrap();
    bench.write("volumes/v", "file", 10).await;
    bench.volumes.remove("v", Removal::default()).await.unwrap();
    assert!(bench.ino("volumes/v/file").await.is_some());
    let again = bench.create("v", &[]).await.unwrap();
    assert_eq!((again.used_bytes, again.inodes), (210, 2));
    bench
        .volumes
        .remove(
            "v",
            Removal {
                keep: Some(true),
                ..Removal::default()
            },
        )
        .await
        .unwrap();
    assert!(bench.ino("volumes/v/file").await.is_some());
    let limits = raftstore::meta::ProjectLimits {
        bytes: 100,
        inodes: 0,
    };
    bench.volumes.set_quota("/volumes/v", limits).await.unwrap();
    bench.create("v", &[]).await.unwrap();
    bench.volumes.remove("v", Removal::default()).await.unwrap();
    assert!(bench.ino("volumes/v/file").await.is_some());
    for _ in 0..2 {
        assert!(!bench.create("v", &[("keep", "false")]).await.unwrap().keep);
    }
    bench.volumes.remove("v", Removal::default()).await.unwrap();
    assert!(bench.ino("volumes/v").await.is_none());
}

#[tokio::test]
async fn containers_count_as_far_as_their_nodes_answer() {
    let bench = Bench::new();
    bench.create("v", &[]).await.unwrap();
    bench.volumes.snapshot(&["v".into()], "s", false).await.unwrap();
    let stopped = VolumeContainers {
        stopped: vec!["web".into()],
        ..VolumeContainers::default()
    };
    bench.nodes.containers.lock().insert(1, stopped);
    let remove = async || {
        bench
            .volumes
            .remove("v", Removal::default())
            .await
            .map_err(|error| error.to_string())
    };
    let why = remove().await.unwrap_err();
    assert!(why.contains("on node local by web (stopped)"), "{why}");
    bench.nodes.containers.lock().clear();
    for _ in 0..2 {
        bench.volumes.hold("v", "a@boot").await.unwrap();
    }
    let why = remove().await.unwrap_err();
    assert!(why.contains("cannot be asked"), "{why}");
    bench
        .nodes
        .containers
        .lock()
        .insert(2, VolumeContainers::default());
    remove().await.unwrap();
}

#[tokio::test]
async fn a_path_below_the_mount_point_means_that_directory() {
    let bench = Bench::new();
    for (name, given, meant) in [
        ("a", "/mnt/cluster/data/photos/", "data/photos"),
        ("a", "data/photos", "data/photos"),
        ("b", "/mnt/cluster2/x", "mnt/cluster2/x"),
        // An earlier version has made this volume from the absolute path.
        ("c", "mnt/cluster/old", "mnt/cluster/old"),
        ("c", "/mnt/cluster/old", "mnt/cluster/old"),
    ] {
        let made = bench.create(name, &[("path", given)]).await.unwrap();
        assert_eq!(made.path.as_deref(), Some(meant));
    }
    for bad in ["/mnt/cluster", "/mnt/cluster/.snapshots/x"] {
        bench.create("bad", &[("path", bad)]).await.unwrap_err();
    }
    bench
        .volumes
        .remove(
            "a",
            Removal {
                keep: Some(true),
                ..Removal::default()
            },
        )
        .await
        .unwrap();
    let project = bench
        .volumes
        .set_quota("/mnt/cluster/data/photos", Default::default())
        .await
        .unwrap();
    assert_eq!(Some(project.root), bench.ino("data/photos").await);
}

#[tokio::test(start_paused = true)]
async fn a_close_that_the_kernel_reports_late_does_not_keep_a_volume() {
    let bench = Bench::new();
    bench.create("v", &[]).await.unwrap();
    let file = bench.write("volumes/v", "file", 10).await;
    bench.nodes.open.lock().push(file);
    let close = async {
        tokio::time::sleep(std::time::Duration::from_millis(120)).await;
        bench.nodes.open.lock().clear();
    };
    tokio::join!(bench.volumes.remove("v", Removal::default()), close)
        .0
        .unwrap();
}

#[tokio::test]
async fn the_list_shows_the_bytes_of_a_running_copy() {
    let bench = Bench::new();
    bench.create("web", &[]).await.unwrap();
    bench.write("volumes/web", "old", 5000).await;
    bench
        .volumes
        .snapshot(&["web".into()], "first", false)
        .await
        .unwrap();
    bench.write("volumes/web", "new", 2000).await;
    let (volume, name) = ("web".into(), "first".into());
    for (source, bytes) in [
        (TreeSource::Snapshot { volume, name }, 5000),
        (TreeSource::Volume("web".into()), 7000),
    ] {
        let _copy = bench
            .volumes
            .prepare_copy(&bench.cluster.reader(), source, None)
            .await
            .unwrap();
        let [copy] = bench
            .volumes
            .list()
            .await
            .unwrap()
            .running_copies
            .try_into()
            .unwrap();
        assert_eq!((&*copy.volume, copy.done_bytes), ("web", copy.total_bytes));
        // The metadata counts too.
        assert!((bytes..bytes + 1000).contains(&copy.total_bytes), "{copy:?}");
    }
}
