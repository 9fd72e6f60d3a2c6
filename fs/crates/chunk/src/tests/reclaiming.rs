use std::collections::BTreeSet;
use std::time::Duration;

use raftstore::meta::{Op, Reply, SessionId};

use super::support::*;
use crate::view::{Fate, StateView};
use crate::{ChunkMaintenance, MetaView};

#[tokio::test]
async fn deleted_chunks_go_on_every_node() {
    let cluster = ChunkCluster::new(3);
    let maintenance: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| {
            ChunkMaintenance::start(
                node.replicator.clone(),
                node.watcher.clone(),
                maintenance_options(),
            )
        })
        .collect();
    let (kept, doomed) = (cluster.create(1, "kept"), cluster.create(1, "doomed"));
    let mut live = BTreeSet::new();
    for n in 0..10 {
        live.insert(
            cluster
                .write(1, kept, n * 5000, &bytes(n, 5000))
                .await
                .expect("write"),
        );
        cluster
            .write(2, doomed, n * 5000, &bytes(n, 5000))
            .await
            .expect("write");
    }
    // A copy that comes after its chunk was dropped stays until the next walk.
    eventually("all copies are made", || {
        cluster.nodes.iter().all(|node| node.chunks().len() == 20)
    })
    .await;
    cluster.unlink(1, "doomed", doomed);
    // Node 2 has nothing more to propose, so its last chunk is still above its low watermark.
    let merger = cluster.merger(2);
    let are_dropped = eventually("only the live ones are left", || {
        cluster.nodes.iter().all(|node| node.chunks() == live)
    });
    tokio::select! {
        () = merger.run_low_watermark() => unreachable!(),
        () = are_dropped => {}
    }
    drop(maintenance);
}

#[tokio::test(start_paused = true)]
async fn a_start_counts_the_garbage_before_the_first_walk() {
    let cluster = ChunkCluster::new(3);
    let node = cluster.node(1);
    let options = crate::MaintenanceOptions {
        dead_grace: Duration::from_secs(30),
        ..maintenance_options()
    };
    let maintenance = ChunkMaintenance::start(node.replicator.clone(), node.watcher.clone(), options);
    assert!(!maintenance.has_counted_garbage());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(maintenance.has_counted_garbage());
}

#[tokio::test]
async fn an_idle_node_releases_a_chunk_that_no_file_has_used() {
    let cluster = ChunkCluster::new(3);
    let (node, merger) = (cluster.node(1), cluster.merger(1));
    let _maintenance = ChunkMaintenance::start(
        node.replicator.clone(),
        node.watcher.clone(),
        maintenance_options(),
    );
    let written = node.replicator.write(&node.namer, bytes(1, 1000)).await;
    let guard = written.expect("write");
    eventually("the node has it", || node.has(guard.id)).await;
    drop(guard);
    tokio::select! {
        () = merger.run_low_watermark() => unreachable!(),
        () = eventually("the chunk is dropped", || node.chunks().is_empty()) => {}
    }
}

#[tokio::test]
async fn an_idle_node_releases_an_unused_chunk_that_only_others_have() {
    let cluster = ChunkCluster::new(4);
    let (node, merger) = (cluster.node(4), cluster.merger(4));
    let id = node
        .replicator
        .write(&node.namer, bytes(1, 1000))
        .await
        .expect("write")
        .id;
    assert!(!node.has(id));
    assert_eq!(node.replicator.view.fate(id).expect("fate"), Fate::Undecided);
    tokio::time::pause();
    let _ = tokio::time::timeout(Duration::from_secs(200), merger.run_low_watermark()).await;
    assert_eq!(node.replicator.view.fate(id).expect("fate"), Fate::Dead);
}

#[tokio::test]
async fn an_idle_node_releases_an_unused_chunk_of_its_last_daemon() {
    let cluster = ChunkCluster::new(4);
    let node = cluster.node(4);
    let written = node.replicator.write(&node.namer, bytes(1, 1000)).await;
    let id = written.expect("write").id;
    // The next daemon continues the session, and knows nothing of the chunk.
    let is_unwatched = &node.replicator.has_unwatched_chunks;
    assert!(is_unwatched.swap(false, std::sync::atomic::Ordering::Relaxed));
    let merger = cluster.merger_with(4, crate::ChunkNamer::new(node.namer.session(), 2));
    tokio::time::pause();
    let _ = tokio::time::timeout(Duration::from_secs(200), merger.run_low_watermark()).await;
    assert_eq!(node.replicator.view.fate(id).expect("fate"), Fate::Dead);
}

#[tokio::test]
async fn a_chunk_whose_op_is_under_way_is_kept() {
    let cluster = ChunkCluster::new(3);
    let node = cluster.node(1);
    let guard = node
        .replicator
        .write(&node.namer, bytes(1, 1000))
        .await
        .expect("write");
    let given_up = node
        .replicator
        .write(&node.namer, bytes(2, 1000))
        .await
        .expect("write")
        .id;
    eventually("node 3 has both", || {
        cluster.node(3).has(guard.id) && cluster.node(3).has(given_up)
    })
    .await;
    cluster.create(1, "f");
    for node in &cluster.nodes {
        node.reclaim().await;
        assert!(node.has(guard.id));
    }
    assert!(
        cluster.node(3).has(given_up),
        "the guard before it holds the low watermark"
    );
    let id = guard.id;
    drop(guard);
    for node in &cluster.nodes {
        node.reclaim().await;
        assert!(node.has(id), "nothing was proposed since");
    }
    cluster.create(1, "g");
    for node in &cluster.nodes {
        node.reclaim().await;
        assert!(node.chunks().is_empty());
    }
}

#[tokio::test]
async fn a_node_that_lags_does_not_drop_what_it_does_not_know_yet() {
    let cluster = ChunkCluster::new(3);
    cluster.hold_back(3);
    // A session that node 3 does not know yet.
    let (index, opened) = cluster.system(Op::OpenSession { node: 1 });
    assert_eq!(opened, Ok(Reply::Session(SessionId(index))));
    let namer = crate::ChunkNamer::new(SessionId(index), 1);
    let guard = cluster
        .node(1)
        .replicator
        .write(&namer, bytes(1, 1000))
        .await
        .expect("write");
    eventually("node 3 has it", || cluster.node(3).has(guard.id)).await;
    let view = MetaView::new(&cluster.node(3).meta);
    assert_eq!(view.fate(guard.id).expect("fate"), Fate::Undecided);
    cluster.node(3).reclaim().await;
    assert!(cluster.node(3).has(guard.id));
    cluster.catch_up(3, true);
    assert_eq!(view.fate(guard.id).expect("fate"), Fate::Undecided);
    let expired = cluster
        .system(Op::ExpireSession {
            session: SessionId(index),
        })
        .1;
    assert_eq!(expired, Ok(Reply::Done));
    assert_eq!(view.fate(guard.id).expect("fate"), Fate::Dead);
    cluster.node(3).reclaim().await;
    assert!(!cluster.node(3).has(guard.id));
}

#[tokio::test]
async fn copies_of_payloads_go_with_their_last_reference() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    cluster.hold_back(3);
    let id = cluster.write_inline(1, ino, 0, &bytes(1, 1000));
    cluster.catch_up(3, false);
    let node = cluster.node(3);
    node.maintainer.repair_walk().await.expect("walk");
    node.reclaim().await;
    assert!(node.has(id));
    cluster.unlink(1, "f", ino);
    node.reclaim().await;
    assert!(node.chunks().is_empty());
}

#[tokio::test]
async fn the_expiry_of_a_session_frees_what_it_left_behind() {
    let cluster = ChunkCluster::new(3);
    let node = cluster.node(2);
    let guard = node
        .replicator
        .write(&node.namer, bytes(1, 1000))
        .await
        .expect("write");
    eventually("node 3 has it", || cluster.node(3).has(guard.id)).await;
    let maintenance = ChunkMaintenance::start(
        cluster.node(3).replicator.clone(),
        cluster.node(3).watcher.clone(),
        maintenance_options(),
    );
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(cluster.node(3).has(guard.id));
    assert_eq!(
        cluster
            .system(Op::ExpireSession {
                session: node.namer.session()
            })
            .1,
        Ok(Reply::Done)
    );
    eventually("it is gone", || !cluster.node(3).has(guard.id)).await;
    drop(maintenance);
}

#[tokio::test]
async fn two_nodes_that_disagree_on_the_placement_do_not_both_drop_their_copies() {
    let cluster = ChunkCluster::new(2);
    let ino = cluster.create(1, "f");
    let data = bytes(1, 5000);
    let id = cluster.write(1, ino, 0, &data).await.expect("write");
    let place = |node| {
        let (group, nodes) = (id.placement_group(), vec![node]);
        assert!(cluster.system(Op::SetPlacement { group, nodes }).1.is_ok());
    };
    place(1);
    cluster.hold_back(2);
    place(2);
    // Each finds that the chunk belongs on the other, which has it.
    let (one, two) = (cluster.node(1), cluster.node(2));
    let here = one.maintainer.garbage(None).await.expect("garbage").0.surplus;
    let there = two.maintainer.garbage(None).await.expect("garbage").0.surplus;
    assert_eq!((&here, &there), (&vec![id], &vec![id]));
    one.replicator.drop_surplus(id);
    two.replicator.drop_surplus(id);
    assert!(one.has(id) || two.has(id), "the last copy is gone");
    cluster.catch_up(2, true);
    assert_eq!(cluster.read_file(1, ino).await.expect("read"), data);
}

#[tokio::test]
async fn looking_for_garbage_does_not_ask_about_each_chunk() {
    const CHUNKS: u64 = 600;
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    for n in 0..CHUNKS {
        cluster
            .write(1, ino, n * 100, &bytes(n, 100))
            .await
            .expect("write");
    }
    let node = cluster.node(1);
    eventually("node 1 has all", || node.chunks().len() as u64 == CHUNKS).await;
    let asked = || node.questions.load(std::sync::atomic::Ordering::Relaxed);
    let before = asked();
    node.reclaim().await;
    assert_eq!(node.chunks().len() as u64, CHUNKS);
    let questions = asked() - before;
    assert!(
        questions < CHUNKS / 2,
        "{questions} questions for {CHUNKS} chunks"
    );
}
