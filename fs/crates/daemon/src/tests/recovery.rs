//! Stores that are older than their cluster, and clusters that have only one store left.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::mount_log::{EarlierLog, MountLog, for_request};
use bramble_backend::{Backend, BackendError, Propose};
use bramble_base::human::progress::ProgressMeter;
use bramble_data_dir::layout::Store;
use bytes::Bytes;
use raftstore::disk::{Disk, Open, RealDisk, SimDisk};
use raftstore::meta::{Data, Op, WriteAt};

use super::{Lab, PATIENCE, create, create_op, environment, launch, sees, show_log, until};
use crate::node::RunningNode;
use crate::node::environment::Environment;
use crate::node::failure::DaemonFailure;
use crate::offline::recovery::{self, ClosedStore};
use crate::upkeep::failed_writes;

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            copy_dir(&entry.path(), &to.join(entry.file_name()));
        } else if kind.is_file() {
            std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

/// Puts `copy` in the place of `store`.
fn put_back(copy: &Path, store: &Path) {
    std::fs::remove_dir_all(store).unwrap();
    copy_dir(copy, store);
}

async fn failure(node: &RunningNode) -> DaemonFailure {
    let mut failure = node.failure();
    let what = tokio::time::timeout(PATIENCE, failure.wait_for(Option::is_some));
    what.await.expect("no failure in time").unwrap().clone().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_of_a_store_comes_back_under_a_new_id() {
    show_log();
    let mut lab = Lab::new();
    let [first, second, third] = lab.start_three().await;
    let id = third.id();
    third.stop().await;
    let (store, copy) = (lab.store(2), lab.dir.path().join("copy"));
    copy_dir(&store, &copy);
    // The node continues, and acknowledges what the copy does not have.
    let third = lab.start(2).await;
    create(&third, "later").await;
    third.stop().await;

    put_back(&copy, &store);
    let third = launch(&store).await;
    assert!(matches!(failure(&third).await, DaemonFailure::JournalOutdated(_)));
    third.abort().await;
    let third = lab.start(2).await;
    assert_ne!(third.id(), id);
    assert!(sees(&third, "later").await);

    // All nodes start at once, and one has an older store.
    let (new_id, copy) = (third.id(), lab.dir.path().join("copy2"));
    third.stop().await;
    copy_dir(&store, &copy);
    let third = lab.start(2).await;
    create(&third, "last").await;
    for node in [first, second, third] {
        node.stop().await;
    }
    put_back(&copy, &store);
    let (first, second, third) = tokio::join!(launch(lab.store(0)), launch(lab.store(1)), launch(&store));
    assert!(matches!(failure(&third).await, DaemonFailure::JournalOutdated(_)));
    third.abort().await;
    first.ready().await.unwrap();
    second.ready().await.unwrap();
    let third = lab.start(2).await;
    assert_ne!(third.id(), new_id);
    assert!(sees(&third, "last").await);
    for node in [first, second, third] {
        assert_eq!(*node.failure().borrow(), None);
        node.stop().await;
    }
}

fn assert_lacks_root(path: &Path, what: &str) {
    assert!(lacks_root(what), "{}: {what}", path.display());
}

/// Whether an export has only failed to give a copy to its owner, because this test does not run as root.
fn lacks_root(problem: &str) -> bool {
    !rustix::process::geteuid().is_root()
        && problem.starts_with("not all attributes were copied: Operation not permitted")
}

async fn write(node: &RunningNode, name: &str, data: Bytes) {
    let ino = create(node, name).await;
    let guard = node.backend().write_chunk(data.clone()).await.unwrap();
    let op = Op::Write {
        ino,
        at: WriteAt::Offset(3),
        data: Data::Chunk {
            id: guard.id,
            offset: 0,
            len: data.len() as u32,
        },
        kill_suid_sgid: false,
    };
    node.backend().submit(op, Bytes::new()).await.unwrap();
    let op = Op::Write {
        ino,
        at: WriteAt::Offset(0),
        data: Data::Inline,
        kill_suid_sgid: false,
    };
    node.backend()
        .submit(op, Bytes::from_static(b"abc"))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_goes_on_from_its_last_store() {
    show_log();
    let mut lab = Lab::new();
    let nodes = lab.start_three().await;
    let data: Bytes = (0..100_000_u32).flat_map(u32::to_be_bytes).collect();
    write(&nodes[0], "file", data.clone()).await;
    until("the chunk on the third node", async || {
        nodes[2].inspector().status().await.chunks.count > 0
    })
    .await;
    assert!(sees(&nodes[2], "file").await);
    for node in nodes {
        node.abort().await;
    }

    // The files can be copied out, and the store stays as it is.
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let (store, target) = (lab.store(2), lab.dir.path().join("files"));
    std::fs::create_dir(&target).unwrap();
    let closed = Store::open_read_only(Arc::clone(&disk), &store).unwrap();
    let closed = ClosedStore::open_read_only(closed, &lab.dir.path().join("scratch"))
        .await
        .unwrap();
    let survey = closed.survey().await.unwrap();
    assert_eq!((survey.missing_chunks, survey.usage.inodes), (0, 2));
    assert!(survey.last_time.is_some() && survey.last_index >= survey.applied_index);
    let report = recovery::export(&closed, &target, false, meter(), &mut assert_lacks_root);
    assert_eq!(report.unwrap().names, 1);
    drop(closed);
    let expected = [b"abc", &data[..]].concat();
    assert!(std::fs::read(target.join("file")).unwrap() == expected);

    let closed = ClosedStore::open(Store::open(disk, &store).unwrap())
        .await
        .unwrap();
    assert_eq!(closed.survey().await.unwrap().missing_files, 0);
    drop(closed);
    damaged_log_is_salvaged(&lab, &store, &expected).await;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let closed = ClosedStore::open(Store::open(disk, &store).unwrap())
        .await
        .unwrap();
    recovery::take_over(closed).unwrap();
    let last = lab.start(2).await;
    assert!(sees(&last, "file").await);
    create(&last, "alone").await;
    until("the others to be gone", async || {
        let status = last.inspector().status().await;
        (status.raft.voters, status.cluster.nodes.len()) == (1, 1)
    })
    .await;

    // The other two nodes do not form a majority of their own.
    let (first, second) = tokio::join!(launch(lab.store(0)), launch(lab.store(1)));
    for old in [first, second] {
        let why = failure(&old).await;
        assert!(matches!(why, DaemonFailure::Removed), "{why:?}");
        assert!(!old.leads());
        old.abort().await;
    }
    // A new one joins as usual, also after a restart of the last one.
    last.stop().await;
    let last = lab.start(2).await;
    let index = lab.configs.len();
    lab.join_at(&last, 2).await;
    let new = lab.start(index).await;
    assert!(sees(&new, "alone").await);
    new.stop().await;
    last.stop().await;
}

/// All files can be copied although the journal's first frame is damaged. That frame holds no entry.
async fn damaged_log_is_salvaged(lab: &Lab, store: &Path, expected: &[u8]) {
    let (copy, target) = (lab.dir.path().join("damaged"), lab.dir.path().join("salvaged"));
    copy_dir(store, &copy);
    std::fs::create_dir(&target).unwrap();
    let segment = copy.join("journal/segment-00000000");
    let segment = RealDisk.open(&segment, Open::Existing).unwrap();
    segment.write_all_at(b"garbage", 4100).unwrap();
    let closed = Store::open_read_only(Arc::new(RealDisk), &copy).unwrap();
    let scratch = lab.dir.path().join("scratch2");
    let closed = ClosedStore::open_read_only(closed, &scratch).await.unwrap();
    assert_eq!(closed.warnings().len(), 1);
    let report = recovery::export(&closed, &target, false, meter(), &mut assert_lacks_root);
    assert_eq!(report.unwrap().names, 1);
    assert!(std::fs::read(target.join("file")).unwrap() == expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_missing_is_named() {
    let mut lab = Lab::new();
    lab.init();
    let node = lab.start(0).await;
    write(&node, "broken", Bytes::from(vec![7; 9000])).await;
    node.stop().await;
    std::fs::remove_dir_all(lab.store(0).join("chunks")).unwrap();
    let store = Store::open_read_only(Arc::new(RealDisk), &lab.store(0)).unwrap();
    let closed = ClosedStore::open_read_only(store, &lab.dir.path().join("scratch"))
        .await
        .unwrap();
    let survey = closed.survey().await.unwrap();
    assert_eq!((survey.missing_chunks, survey.missing_files), (1, 1));
    assert_eq!(survey.missing[0].path.as_deref(), Some(Path::new("broken")));
    assert_eq!(survey.missing[0].bytes, 9000);
    let target = lab.dir.path().join("files");
    std::fs::create_dir(&target).unwrap();
    let mut told = Vec::new();
    let report = recovery::export(&closed, &target, false, meter(), &mut |path, what| {
        if !lacks_root(what) {
            told.push(path.to_owned());
        }
    });
    assert_eq!(report.unwrap().incomplete, 1);
    assert_eq!(told, [target.join("broken")]);
    // The existing bytes are copied.
    let bytes = std::fs::read(target.join("broken")).unwrap();
    assert!(bytes.len() == 9003 && &bytes[..5] == b"abc\0\0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_journal_that_cannot_be_written_is_replaced() {
    let mut lab = Lab::new();
    let [first, second, third] = lab.start_three().await;
    create(&third, "before").await;
    let (id, layout) = (third.id(), third.store().layout.clone());
    third.stop().await;
    failed_writes::note_journal(&layout, "write segment-00000000");
    let third = lab.start(2).await;
    assert_eq!(third.id(), id, "once may have been chance");
    third.stop().await;
    failed_writes::note_journal(&layout, "write segment-00000000");
    let third = lab.start(2).await;
    assert_ne!(third.id(), id);
    assert!(sees(&third, "before").await);
    for node in [third, second, first] {
        node.stop().await;
    }
}

/// The device fails while the node commits a program's change. Other nodes may have the change in their journals.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_daemon_learns_of_a_change_with_unknown_outcome() {
    let (lab, disk) = (Lab::new(), Arc::new(SimDisk::new()));
    let config = lab.config("alone");
    let store = lab.store(0);
    disk.create_dir_all(lab.dir.path()).unwrap();
    create::init(disk.clone(), &store, &config, Duration::from_secs(600)).unwrap();
    // The lock of a store is a real file.
    std::fs::create_dir(&store).unwrap();
    let (mount_log, file) = MountLog::create().unwrap();
    let environment = Environment {
        mount_log,
        ..environment()
    };
    let store = crate::embedded::open_in_memory(disk.clone(), &store).unwrap();
    let listener = config.listen.listen().unwrap();
    let node = RunningNode::start(store, listener, environment).await.unwrap();
    node.ready().await.unwrap();
    disk.power_off();
    let change = for_request(12, node.backend().submit(create_op("file"), Bytes::new()));
    let (outcome, _) = tokio::time::timeout(PATIENCE, change).await.unwrap();
    assert!(matches!(outcome, Err(BackendError::Stopped(_))), "{outcome:?}");
    let earlier = EarlierLog::open(file).unwrap();
    assert_eq!(earlier.mount.undecided().len(), 1);
    node.abort().await;
}

fn meter() -> ProgressMeter {
    ProgressMeter::new(Arc::new(raftstore::clock::SystemClock), "export")
}
