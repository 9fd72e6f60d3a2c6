use std::time::Duration;

use bramble_backend::BackendError;
use raftstore::meta::ChunkId;

use super::support::*;

const DOWN: Fault = Fault {
    down: true,
    slow: Duration::ZERO,
};

#[tokio::test]
async fn a_damaged_copy_is_never_returned_and_is_repaired_from_a_peer() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    let data = bytes(1, 100_000);
    let id = cluster.write(1, ino, 0, &data).await.expect("write");
    eventually("all have it", || cluster.nodes.iter().all(|node| node.has(id))).await;
    let node = cluster.node(1);
    node.damage(&data[8192..9000]);
    assert_eq!(
        node.replicator.read(id, 8000, 1000).await.expect("read"),
        data.slice(8000..9000)
    );
    eventually("the copy is written again", || node.has(id)).await;
    eventually("that is counted", || node.replicator.stats().repaired_chunks == 1).await;
    assert_eq!(node.replicator.store().stats().bad_blocks, 1);
    let gets = cluster.net.count("get");
    assert_eq!(node.replicator.read(id, 0, 0).await.expect("read"), data);
    assert_eq!(cluster.net.count("get"), gets, "from its own device again");
}

#[tokio::test]
async fn readers_of_a_missing_chunk_fetch_it_once() {
    // On a busy machine, a short timeout would make the reader ask a second node.
    let options = crate::ReplicatorOptions {
        read_hedge_after: Duration::from_secs(60),
        ..replicator_options()
    };
    let cluster = ChunkCluster::with_options(3, &options);
    let ino = cluster.create(1, "f");
    cluster.net.set(3, DOWN);
    let data = bytes(1, 1 << 20);
    let id = cluster.write(1, ino, 0, &data).await.expect("write");
    cluster.net.puts_to(3, 1).await;
    cluster.net.set(3, Fault::default());
    let node = cluster.node(3);
    let reads = (0..16).map(|part| node.replicator.read(id, part * 65_536, 65_536));
    for (part, read) in futures::future::join_all(reads).await.into_iter().enumerate() {
        assert_eq!(
            read.expect("read"),
            data.slice(part * 65_536..(part + 1) * 65_536)
        );
    }
    assert_eq!(cluster.net.count("get"), 1);
    eventually("the copy is written", || node.has(id)).await;
}

#[tokio::test]
async fn a_node_outside_the_group_reads_from_it_and_keeps_nothing() {
    let cluster = ChunkCluster::new(4);
    let ino = cluster.create(4, "f");
    let data = bytes(1, 100_000);
    let id = cluster.write(4, ino, 0, &data).await.expect("write");
    assert_eq!(
        cluster
            .node(4)
            .replicator
            .read(id, 5000, 100)
            .await
            .expect("read"),
        data.slice(5000..5100)
    );
    assert!(cluster.node(4).chunks().is_empty());
    assert_eq!(cluster.node(4).replicator.stats().remote_reads, 1);
}

#[tokio::test]
async fn a_bad_slow_or_absent_peer_is_passed_over() {
    let cluster = ChunkCluster::new(4);
    let ino = cluster.create(4, "f");
    let data = bytes(1, 100_000);
    let id = cluster.write(4, ino, 0, &data).await.expect("write");
    eventually("all have it", || (1..=3).all(|node| cluster.node(node).has(id))).await;
    cluster.node(1).damage(&data[..1000]);
    cluster.net.set(
        2,
        Fault {
            down: false,
            slow: Duration::from_secs(3600),
        },
    );
    let read = tokio::time::timeout(Duration::from_secs(20), cluster.node(4).replicator.read(id, 0, 0));
    assert_eq!(read.await.expect("in time").expect("read"), data);
    assert_eq!(
        cluster.node(1).replicator.store().stats().damaged_chunks,
        1,
        "node 1 noticed"
    );
}

#[tokio::test]
async fn what_is_gone_is_told_from_what_is_lost() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    let data = bytes(1, 5000);
    let id = cluster.write(1, ino, 0, &data).await.expect("write");
    eventually("all have it", || cluster.nodes.iter().all(|node| node.has(id))).await;
    for node in &cluster.nodes {
        node.damage(&data[..1000]);
    }
    let lost = cluster.node(1).replicator.read(id, 0, 0).await;
    assert!(
        matches!(lost, Err(BackendError::ChunkLost(which)) if which == id),
        "{lost:?}"
    );
    cluster.unlink(1, "f", ino);
    let gone = cluster.node(1).replicator.read(id, 0, 0).await;
    assert!(
        matches!(gone, Err(BackendError::ChunkGone(which)) if which == id),
        "{gone:?}"
    );
    let never = ChunkId { session: 1, seq: 1 };
    let gone = cluster.node(1).replicator.read(never, 0, 0).await;
    assert!(matches!(gone, Err(BackendError::ChunkGone(_))), "{gone:?}");
}

#[tokio::test]
async fn an_unreachable_node_is_waited_for_a_while() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    cluster.net.set(3, DOWN);
    let data = bytes(1, 5000);
    let id = cluster.write(1, ino, 0, &data).await.expect("write");
    cluster.net.puts_to(3, 1).await;
    cluster.net.set(3, Fault::default());
    cluster.net.set(1, DOWN);
    cluster.net.set(2, DOWN);
    let lost = cluster.node(3).replicator.read(id, 0, 0).await;
    assert!(matches!(lost, Err(BackendError::ChunkLost(_))), "{lost:?}");
    let asked = cluster.net.count("get");
    assert!(asked > 4, "asked {asked} times");
    let read = cluster.node(3).replicator.read(id, 0, 0);
    let back = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        cluster.net.set(2, Fault::default());
    };
    assert_eq!(tokio::join!(read, back).0.expect("once node 2 is back"), data);
}

#[tokio::test]
async fn payloads_come_from_the_journal_then_from_a_copy_then_from_peers() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    let data = bytes(1, 9000);
    let id = cluster.write_inline(1, ino, 0, &data);
    let index = id.payload_index().expect("a payload");
    let node = cluster.node(2);
    assert_eq!(
        node.replicator.read(id, 100, 50).await.expect("read"),
        data.slice(100..150)
    );
    assert_eq!(cluster.net.count("get"), 0);
    node.journal.damaged.lock().insert(index);
    assert_eq!(
        node.replicator.read(id, 100, 50).await.expect("read"),
        data.slice(100..150)
    );
    assert!(cluster.net.count("get") > 0);
    eventually("it was fetched whole, and is kept", || node.has(id)).await;
    let gets = cluster.net.count("get");
    assert_eq!(node.replicator.read(id, 0, 0).await.expect("read"), data);
    assert_eq!(cluster.net.count("get"), gets);
}

#[tokio::test]
async fn a_payload_that_was_not_applied_is_not_served() {
    // A deposed leader's journal may hold another entry at this index than the one that was committed.
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    cluster.hold_back(2);
    cluster.node(2).journal.payloads.lock().insert(11, bytes(9, 9000));
    let data = bytes(1, 9000);
    let id = cluster.write_inline(1, ino, 0, &data);
    assert_eq!(id, ChunkId::payload(11), "the test means this entry");
    assert!(cluster.node(2).replicator.serve_get(id, 0, 0).await.is_err());
    assert_eq!(
        cluster.node(2).replicator.serve_has(vec![id]).await.expect("has"),
        []
    );
    cluster.node(3).journal.payloads.lock().clear();
    assert_eq!(
        cluster.node(3).replicator.read(id, 0, 0).await.expect("read"),
        data
    );
}

/// A cluster whose node 3 lacks a chunk that belongs there.
async fn with_a_missing_copy(cluster: &ChunkCluster, data: &bytes::Bytes) -> ChunkId {
    let ino = cluster.create(1, "f");
    cluster.net.set(3, DOWN);
    let id = cluster.write(1, ino, 0, data).await.expect("write");
    cluster.net.puts_to(3, 1).await;
    cluster.net.set(3, Fault::default());
    id
}

#[test]
fn a_read_of_a_missing_copy_does_not_wait_until_it_is_written() {
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let data = bytes(1, 100_000);
    let (cluster, id) = runtime.block_on(async {
        let cluster = ChunkCluster::new(3);
        let id = with_a_missing_copy(&cluster, &data).await;
        (cluster, id)
    });
    let node = cluster.node(3);
    let held = node.disk.hold_device();
    let reads = async {
        for part in 0..10 {
            let read = node.replicator.read(id, part * 10_000, 10_000);
            let bytes = tokio::time::timeout(Duration::from_secs(20), read).await;
            let bytes = bytes.expect("the read waits for the device").expect("read");
            assert_eq!(
                bytes,
                data.slice(part as usize * 10_000..(part as usize + 1) * 10_000)
            );
        }
    };
    runtime.block_on(reads);
    assert!(!node.has(id));
    assert_eq!(
        cluster.net.count("get"),
        1,
        "fetched once, though it is not written yet"
    );
    drop(held);
    runtime.block_on(eventually("the copy is written", || node.has(id)));
}

#[test]
fn a_read_does_not_wait_for_a_device_that_hangs() {
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let data = bytes(1, 100_000);
    let (cluster, ino, id) = runtime.block_on(async {
        let cluster = ChunkCluster::new(3);
        let ino = cluster.create(1, "f");
        let id = cluster.write(1, ino, 0, &data).await.expect("write");
        eventually("all have it", || cluster.nodes.iter().all(|node| node.has(id))).await;
        (cluster, ino, id)
    });
    let node = cluster.node(3);
    let held = node.disk.hold_reads();
    let reads = async {
        // More than may read the device at a time.
        for _ in 0..40 {
            let read = node.replicator.read(id, 5000, 100);
            let bytes = tokio::time::timeout(node.replicator.options.read_hedge_after, read).await;
            let bytes = bytes.expect("the read waits for the device").expect("read");
            assert_eq!(bytes, data.slice(5000..5100));
        }
        // Nor do the other nodes wait for it.
        tokio::time::sleep(node.replicator.options.read_hedge_after).await;
        assert!(node.replicator.serve_get(id, 0, 0).await.is_err());
    };
    runtime.block_on(reads);
    drop(held);
    let content = runtime.block_on(cluster.read_file(3, ino));
    assert_eq!(content.expect("read"), data);
}
