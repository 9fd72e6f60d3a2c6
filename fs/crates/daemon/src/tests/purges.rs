//! The log stays short while programs write.

use raftstore::meta::{Data, WriteAt};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::*;

/// Overwrites a file with `payload` until the node purges its log.
async fn write_until_purged(journal_entries_max: u64, housekeeping_interval: Duration, payload: Bytes) {
    let mut lab = Lab::new();
    lab.init();
    let mut store = Store::open(Arc::new(RealDisk), &lab.store(0)).unwrap();
    store.config.limits.journal_entries_max = journal_entries_max;
    let listener = store.config.listen.listen().unwrap();
    let environment = Environment {
        housekeeping_interval,
        ..environment()
    };
    let node = RunningNode::start(store, listener, environment).await.unwrap();
    node.ready().await.unwrap();
    let write = Op::Write {
        ino: create(&node, "file").await,
        at: WriteAt::Offset(0),
        data: Data::Inline,
        kill_suid_sgid: false,
    };
    until("a purge", async || {
        for _ in 0..10 {
            node.backend()
                .submit(write.clone(), payload.clone())
                .await
                .unwrap();
        }
        node.inspector().status().await.raft.first_index > 1
    })
    .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_is_purged_although_it_outgrows_each_flush() {
    write_until_purged(10, housekeeping::INTERVAL, "row".into()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_growing_journal_does_not_wait_for_the_next_check() {
    let mut photo = vec![0; 64 << 10];
    StdRng::seed_from_u64(1).fill_bytes(&mut photo);
    write_until_purged(200_000, Duration::from_secs(86_400), photo.into()).await;
}
