//! Five voters. Nodes 1 to 3 are the replicas of all chunks.

use std::sync::Arc;
use std::time::Duration;

use bramble_backend::BackendError;
use raftstore::meta::{NodeId, Op};

use super::support::*;
use crate::store::ChunkOrigin;
use crate::{ChunkMaintenance, ReplicatorOptions};

const DOWN: Fault = Fault {
    down: true,
    slow: Duration::ZERO,
};
const HOUR: Duration = Duration::from_secs(3600);

/// A write gets no second attempt in time.
fn five_with(handoff_after: Duration) -> Arc<ChunkCluster> {
    let options = ReplicatorOptions {
        handoff_after,
        put_hedge_after: HOUR,
        put_timeout: HOUR,
        ..replicator_options()
    };
    let cluster = ChunkCluster::with_options(5, &options);
    cluster.set_voters(5);
    cluster
}

/// Returns the nodes that have the chunk when the write returns.
async fn write_on(cluster: &ChunkCluster, writer: NodeId) -> Result<Vec<NodeId>, BackendError> {
    let node = cluster.node(writer);
    let write = node.replicator.write(&node.namer, bytes(1, 1000));
    let guard = tokio::time::timeout(Duration::from_secs(20), write)
        .await
        .expect("in time")?;
    Ok((1..=5).filter(|node| cluster.node(*node).has(guard.id)).collect())
}

#[tokio::test]
async fn healthy_replicas_need_no_handoff_node() {
    let cluster = five_with(HOUR);
    assert_eq!(write_on(&cluster, 5).await.unwrap(), [1, 2, 3]);
    assert_eq!(cluster.net.count("put"), 3);
}

#[tokio::test]
async fn any_three_nodes_with_room_are_enough_and_two_are_not() {
    for full in 0..32_u32 {
        let cluster = five_with(HOUR);
        for node in cluster
            .nodes
            .iter()
            .filter(|node| full & (1 << (node.id - 1)) != 0)
        {
            node.disk.set_capacity_bytes(0);
        }
        for writer in [1, 4] {
            match (write_on(&cluster, writer).await, full.count_ones()) {
                (Ok(holders), 0..=2) => assert_eq!(holders.len(), 3, "{full:05b}"),
                (Err(BackendError::NoSpace), 3..) => {}
                (other, _) => panic!("{full:05b}, written on {writer}: {other:?}"),
            }
        }
    }
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "the device hangs during the write")]
async fn another_node_takes_the_copy_of_a_late_device() {
    for (writer, late) in [1, 4]
        .into_iter()
        .flat_map(|writer| (1..=3).map(move |late| (writer, late)))
    {
        let cluster = five_with(Duration::from_millis(20));
        let _hanging = cluster.node(late).disk.hold_device();
        let holders = write_on(&cluster, writer).await.unwrap();
        assert!(
            holders.len() >= 3 && !holders.contains(&late),
            "{writer}, {late}: {holders:?}"
        );
    }
}

#[tokio::test]
async fn temporary_and_leaving_nodes_take_no_handoff_copies() {
    let cluster = five_with(HOUR);
    let mut records = cluster.node(1).meta.reader().nodes().unwrap();
    records[3].leaving = true;
    records[4].name = records[2].temporary_name();
    for record in records.drain(3..) {
        cluster.system(Op::UpdateNode(record)).1.unwrap();
    }
    cluster.node(3).disk.set_capacity_bytes(0);
    for id in [4, 5] {
        assert!(matches!(write_on(&cluster, id).await, Err(BackendError::NoSpace)));
        let node = cluster.node(id);
        let put = node.replicator.serve_put(
            node.namer.name().id,
            bytes(1, 10),
            Vec::new(),
            1,
            ChunkOrigin::Application,
        );
        assert!(put.await.is_err() && node.chunks().is_empty());
    }
}

#[tokio::test]
async fn a_handoff_node_keeps_its_copy_until_all_replicas_have_the_chunk() {
    let cluster = five_with(HOUR);
    let (node, ino) = (cluster.node(4), cluster.create(1, "f"));
    let maintenance = ChunkMaintenance::start(
        node.replicator.clone(),
        node.watcher.clone(),
        maintenance_options(),
    );
    cluster.net.set(2, DOWN);
    cluster.net.set(3, DOWN);
    let id = cluster.write(1, ino, 0, &bytes(1, 1000)).await.unwrap();
    for replica in [2, 3] {
        cluster.net.set(replica, Fault::default());
        let asked = cluster.net.count("has");
        eventually("it asks the replicas again", || {
            cluster.net.count("has") > asked + 6
        })
        .await;
        assert!(node.has(id) && maintenance.handoff_copies() == 1);
        cluster.node(replica).maintainer.repair_walk().await.unwrap();
    }
    eventually("it drops its copy", || {
        !node.has(id) && maintenance.handoff_copies() == 0
    })
    .await;
}

#[tokio::test]
async fn a_replica_reports_a_missing_copy_at_once_and_a_missing_source_after_its_search() {
    let cluster = five_with(HOUR);
    let (node, ino) = (cluster.node(3), cluster.create(1, "f"));
    let maintenance = ChunkMaintenance::start(
        node.replicator.clone(),
        node.watcher.clone(),
        maintenance_options(),
    );
    let report = || maintenance.copies_report();
    let is_complete = || !(report().awaits_chunks || report().lacks_chunks || report().lacks_source);
    eventually("the first walk is done", is_complete).await;
    cluster.net.set(3, DOWN);
    cluster.write(1, ino, 0, &bytes(1, 1000)).await.unwrap();
    assert!(report().awaits_chunks);
    eventually("it finds no copy", || report().lacks_source).await;
    cluster.net.set(3, Fault::default());
    eventually("it has fetched the chunk", is_complete).await;
}
