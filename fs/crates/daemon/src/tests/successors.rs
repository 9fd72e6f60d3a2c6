//! Daemons that end after they have continued the session, and before their own log counts.

use bramble_backend::mount_log::{EarlierLog, LoggedBatch, MountLog, for_batch, for_request};
use bramble_cluster::session::EarlierSession;
use raftstore::meta::MetaError;

use super::*;
use crate::node::environment::EarlierMount;
use crate::node::mount_slots::OpenFilesSlot;

/// Runs a daemon until it has continued the session of `earlier`, and settles the proposals.
async fn continue_and_end(lab: &Lab, earlier: &mut EarlierLog) {
    let session = EarlierSession {
        session: earlier.mount.session.unwrap(),
        runs: earlier.runs,
        undecided: earlier.mount.undecided(),
        leases: Arc::clone(&earlier.leases),
        log: Arc::clone(&earlier.appender),
    };
    let environment = Environment {
        earlier: Some(EarlierMount {
            session: Some(session),
            open_files: Arc::new(OpenFilesSlot::default()),
        }),
        ..environment()
    };
    let store = Store::open(Arc::new(RealDisk), &lab.store(0)).unwrap();
    let listener = store.config.listen.listen().unwrap();
    let node = RunningNode::start(store, listener, environment).await.unwrap();
    node.ready().await.unwrap();
    for (number, outcome) in node.continued().unwrap() {
        assert_ne!(
            *outcome,
            Some(Err(MetaError::Stale)),
            "the outcome of {number} is lost"
        );
        earlier.mount.settle(*number, outcome.clone());
    }
    node.abort().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_third_daemon_learns_the_same_outcomes_as_the_second() {
    let mut lab = Lab::new();
    lab.init();
    let node = lab.start(0).await;
    let (log, file) = MountLog::create().unwrap();
    log.session(node.backend().session());
    // The cluster commits the session's first proposal, and never sees the second one.
    assert!(
        for_request(12, async { log.proposed(1, &create_op("committed")) })
            .await
            .0
    );
    let ino = create(&node, "committed").await;
    let time = raftstore::clock::Timestamp { sec: 1, nsec: 0 };
    log.change(
        1,
        time,
        &[bramble_backend::lease::LeaseKey::of_inode(ROOT_INO)],
        &create_op("acknowledged"),
        &Bytes::new(),
        &Reply::Done,
    );
    log.batch(LoggedBatch {
        items: vec![1],
        upto: 1,
        files: Vec::new(),
    });
    assert!(for_batch(async { log.proposed(2, &Op::Batch { items: Vec::new() }) }).await);
    node.abort().await;
    for _ in 0..2 {
        let mut earlier = EarlierLog::open(file.try_clone().unwrap()).unwrap();
        continue_and_end(&lab, &mut earlier).await;
        assert_eq!(earlier.mount.uncommitted_changes().len(), 1);
        let answers = earlier.mount.take_answers();
        assert!(matches!(&answers[&12][..], [(_, Reply::Inode(inode))] if inode.ino == ino));
    }
}
