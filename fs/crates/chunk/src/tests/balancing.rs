//! The reads of programs, which may go to any copy.

use std::sync::Arc;
use std::time::Duration;

use bramble_backend::BackendError;
use bytes::Bytes;
use futures::FutureExt as _;
use raftstore::disk::RealDisk;
use raftstore::meta::{ChunkId, Ino, NodeId};

use super::support::*;
use crate::balancer::{ReadOutcome, Urgency};
use crate::replicator::MEMORY_READ_BYTES_MAX;
use crate::store::{ChunkStore, StoreIdentity, StoreOptions};
use crate::{ChunkReplicator, ReplicatorParts};

/// Nodes 1 to 3 have the only chunk of the file "f". Then the time is paused.
async fn with_a_chunk() -> (Arc<ChunkCluster>, Ino, ChunkId) {
    let cluster = ChunkCluster::new(4);
    let ino = cluster.create(1, "f");
    let id = cluster.write(1, ino, 0, &bytes(1, 5000)).await.expect("write");
    eventually("all have it", || (1..=3).all(|node| cluster.node(node).has(id))).await;
    tokio::time::pause();
    (cluster, ino, id)
}

async fn make_slow(replicator: &ChunkReplicator) {
    while !replicator.wants_read_ahead() {
        let queued = replicator
            .balancer
            .enqueue(replicator.node, 1 << 20, Urgency::Now);
        tokio::time::sleep(Duration::from_millis(50)).await;
        queued.finish(ReadOutcome::Delivered);
    }
}

async fn read(cluster: &ChunkCluster, node: NodeId, id: ChunkId) -> Result<Bytes, BackendError> {
    let catch_up = async {
        cluster.catch_up(node, true);
        Ok(())
    };
    cluster
        .node(node)
        .replicator
        .read_for_application(id, 0, 5000, catch_up)
        .await
}

#[tokio::test]
async fn only_programs_on_a_slow_device_read_from_other_nodes() {
    let (cluster, _, id) = with_a_chunk().await;
    read(&cluster, 1, id).await.expect("read");
    make_slow(&cluster.node(1).replicator).await;
    cluster.node(1).replicator.read(id, 0, 5000).await.expect("read");
    assert_eq!(cluster.net.count("get"), 0);
    assert_eq!(read(&cluster, 1, id).await.expect("read"), bytes(1, 5000));
    assert_eq!(cluster.node(1).replicator.stats().remote_reads, 1);
}

#[tokio::test]
async fn the_local_copy_answers_if_other_nodes_lack_the_chunk_or_hang() {
    let (cluster, _, id) = with_a_chunk().await;
    make_slow(&cluster.node(1).replicator).await;
    assert!(cluster.node(2).replicator.store().remove(id));
    let slow = Duration::from_secs(3600);
    cluster.net.set(
        3,
        Fault {
            slow,
            ..Fault::default()
        },
    );
    let started = tokio::time::Instant::now();
    for _ in 0..5 {
        assert_eq!(read(&cluster, 1, id).await.expect("read"), bytes(1, 5000));
    }
    assert_eq!(cluster.net.count("get"), 2, "each was asked once");
    assert!(started.elapsed() < Duration::from_millis(400));
}

#[tokio::test]
async fn a_slow_node_restores_its_missing_copy() {
    let (cluster, _, id) = with_a_chunk().await;
    make_slow(&cluster.node(1).replicator).await;
    tokio::time::resume();
    assert!(cluster.node(1).replicator.store().remove(id));
    assert_eq!(read(&cluster, 1, id).await.expect("read"), bytes(1, 5000));
    eventually("the copy is written", || cluster.node(1).has(id)).await;
}

#[tokio::test]
async fn a_chunk_that_nodes_with_a_newer_state_have_dropped_is_gone_and_not_lost() {
    // Node 3 is a replica of the chunk, and node 4 is not.
    for reader in [3, 4] {
        let (cluster, ino, id) = with_a_chunk().await;
        assert!((1..=3).all(|node| cluster.node(node).replicator.store().remove(id)));
        let lost = read(&cluster, reader, id).await;
        assert!(matches!(lost, Err(BackendError::ChunkLost(_))), "{lost:?}");
        cluster.hold_back(reader);
        cluster.unlink(1, "f", ino);
        let stale = cluster.node(reader).replicator.read(id, 0, 5000).await;
        assert!(matches!(stale, Err(BackendError::ChunkLost(_))), "{stale:?}");
        let gone = read(&cluster, reader, id).await;
        assert!(matches!(gone, Err(BackendError::ChunkGone(_))), "{gone:?}");
        tokio::time::resume();
    }
}

/// Node 1 of `cluster` once more, with a real page cache that has the chunk.
async fn with_real_store(cluster: &ChunkCluster, id: ChunkId) -> (Arc<ChunkReplicator>, tempfile::TempDir) {
    // The directory for temporary files may be in memory.
    let application = std::env::current_exe().expect("path");
    let dir = tempfile::tempdir_in(application.parent().expect("parent")).expect("dir");
    let simulated = &cluster.node(1).replicator;
    let store = ChunkStore::open(
        Arc::new(RealDisk),
        dir.path(),
        StoreIdentity([1; 16]),
        StoreOptions::default(),
    );
    let parts = ReplicatorParts {
        node: 1,
        store: Arc::new(store.expect("open")),
        view: Arc::clone(&simulated.view),
        transport: Arc::clone(&simulated.transport),
        payloads: Arc::clone(&simulated.payloads),
    };
    let real = ChunkReplicator::new(parts, replicator_options());
    real.store().put(id, bytes(1, 5000)).await.expect("put");
    (real, dir)
}

#[tokio::test]
async fn a_read_from_memory_needs_no_other_thread() {
    let (cluster, _, id) = with_a_chunk().await;
    let (real, _dir) = with_real_store(&cluster, id).await;
    let read = || real.read_for_application(id, 1000, 4000, async { Ok(()) });
    let expected = bytes(1, 5000).slice(1000..);
    assert_eq!(read().now_or_never().expect("at once").expect("read"), expected);
    assert_eq!(real.local_reads.busy_time(), Duration::ZERO);

    // This leaves nothing in the page cache.
    real.store().read_device(id).expect("read");
    assert_eq!(real.read_memory(id, 1000, 4000), None);
    assert!(real.store().is_good(id), "a miss is no damage");
    assert_eq!(read().await.expect("read"), expected);
}

#[tokio::test]
async fn a_larger_read_from_memory_goes_to_another_thread() {
    let (cluster, _, small) = with_a_chunk().await;
    let (real, _dir) = with_real_store(&cluster, small).await;
    let id = ChunkId {
        seq: small.seq + 1,
        ..small
    };
    let len = MEMORY_READ_BYTES_MAX + 1;
    let data = bytes(2, len as usize);
    real.store().put(id, data.clone()).await.expect("put");

    assert_eq!(real.read_memory(id, 1, len - 1), Some(data.slice(1..)));
    assert_eq!(real.read_memory(id, 0, len), None);
    let read = real.read_for_application(id, 0, len, async { Ok(()) });
    assert_eq!(read.await.expect("read"), data);
}

#[tokio::test]
async fn waits_for_the_processor_do_not_make_a_device_slow() {
    let (cluster, _, _) = with_a_chunk().await;
    let replicator = &cluster.node(1).replicator;
    let is_slow_with = async |device_time| {
        for _ in 0..1000 {
            let queued = replicator.balancer.enqueue(1, 4096, Urgency::Now);
            tokio::time::sleep(Duration::from_millis(1)).await;
            queued.finish_local(ReadOutcome::Delivered, device_time);
        }
        replicator.balancer.is_local_slow()
    };
    assert!(!is_slow_with(Duration::from_micros(100)).await);
    assert!(is_slow_with(Duration::from_micros(900)).await);
}

#[tokio::test]
async fn the_page_cache_of_a_slow_device_wins() {
    let (cluster, _, id) = with_a_chunk().await;
    let (real, _dir) = with_real_store(&cluster, id).await;
    make_slow(&real).await;
    let cached = real.store().read(id, 0, 0).expect("read");
    assert_eq!(real.read_ahead(id, 0, 5000).await.expect("read"), cached);
    assert_eq!(cluster.net.count("get"), 0);
}

#[tokio::test]
async fn read_ahead_does_not_wait_for_ever_behind_reads_that_hang() {
    let (cluster, _, id) = with_a_chunk().await;
    let replicator = &cluster.node(1).replicator;
    let _hanging = [1, 2, 3].map(|node| replicator.balancer.enqueue(node, 1, Urgency::Ahead));
    let read = tokio::time::timeout(Duration::from_secs(2), replicator.read_ahead(id, 0, 5000));
    assert_eq!(read.await.expect("in time").expect("read"), bytes(1, 5000));
}
