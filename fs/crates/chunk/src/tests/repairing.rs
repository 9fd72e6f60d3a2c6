use std::time::Duration;

use raftstore::meta::{ChunkId, Op};

use super::support::*;
use crate::ChunkMaintenance;
use crate::maintenance::RepairProgress;

const DOWN: Fault = Fault {
    down: true,
    slow: Duration::ZERO,
};

#[tokio::test]
async fn a_node_that_missed_writes_fetches_them() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    cluster.net.set(3, DOWN);
    cluster.hold_back(3);
    let mut expected = Vec::new();
    for n in 0..40 {
        expected.push(
            cluster
                .write(1, ino, n * 5000, &bytes(n, 5000))
                .await
                .expect("write"),
        );
        expected.push(cluster.write_inline(2, ino, 1_000_000 + n * 100, &bytes(n, 100)));
    }
    cluster.net.puts_to(3, 40).await;
    cluster.net.set(3, Fault::default());
    // By a snapshot: the journal lacks the payloads.
    cluster.catch_up(3, false);
    let node = cluster.node(3);
    assert!(node.chunks().is_empty());
    let progress = node.maintainer.repair_walk().await.expect("walk");
    assert_eq!((progress.missing, progress.fetched, progress.failed), (80, 80, 0));
    assert!(progress.is_clean() && expected.iter().all(|id| node.has(*id)));
    cluster.net.set(1, DOWN);
    cluster.net.set(2, DOWN);
    let content = cluster.read_file(3, ino).await.expect("alone");
    assert_eq!(content.slice(5000..10_000), bytes(1, 5000));
    assert_eq!(content.slice(1_000_100..1_000_200), bytes(1, 100));
    let again = node.maintainer.repair_walk().await.expect("walk");
    assert_eq!((again.missing, again.walks), (0, 2));
}

#[tokio::test]
async fn the_keeper_repairs_by_itself_and_tries_again() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    cluster.net.set(3, DOWN);
    let data = bytes(1, 50_000);
    let node = cluster.node(3);
    let maintenance = ChunkMaintenance::start(
        node.replicator.clone(),
        node.watcher.clone(),
        maintenance_options(),
    );
    eventually("the first walk is done", || maintenance.is_clean()).await;
    let id = cluster.write(1, ino, 0, &data).await.expect("write");
    eventually("it was missed", || maintenance.repair_progress().failed > 0).await;
    assert!(!maintenance.is_clean() && !node.has(id));
    cluster.net.set(3, Fault::default());
    eventually("it was fetched", || node.has(id) && maintenance.is_clean()).await;
    // Another node's request finds a damaged copy.
    node.damage(&data[..1000]);
    assert!(node.replicator.serve_get(id, 0, 0).await.is_err());
    eventually("it was repaired", || node.has(id)).await;
    assert_eq!(node.replicator.store().read(id, 0, 0), Ok(data));
}

#[tokio::test]
async fn scrubbing_finds_and_repairs_damage_in_chunks_and_journal() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    let data: Vec<_> = (0..20).map(|n| bytes(n, 20_000)).collect();
    let mut ids = Vec::new();
    for (n, data) in data.iter().enumerate() {
        ids.push(
            cluster
                .write(1, ino, n as u64 * 20_000, data)
                .await
                .expect("write"),
        );
    }
    let payload = cluster.write_inline(1, ino, 400_000, &bytes(99, 3000));
    eventually("node 2 has all", || ids.iter().all(|id| cluster.node(2).has(*id))).await;
    let node = cluster.node(2);
    for n in [3, 7, 19] {
        node.damage(&data[n][..500]);
    }
    node.journal.damaged.lock().insert(payload.seq);
    let pass = node.maintainer.scrub().await.expect("scrub");
    assert_eq!((pass.read, pass.bad, pass.repaired), (21, 4, 4));
    assert_eq!(node.replicator.stats().repaired_chunks, 4);
    assert_eq!(node.replicator.store().stats().damaged_chunks, 0);
    for (id, data) in ids.iter().zip(&data) {
        assert_eq!(node.replicator.store().read(*id, 0, 0).as_ref(), Ok(data));
    }
    assert_eq!(node.maintainer.scrub().await.expect("scrub").bad, 0);
}

#[tokio::test]
async fn placement_moves_chunks_and_the_old_replica_lets_go_last() {
    let cluster = ChunkCluster::new(4);
    let ino = cluster.create(1, "f");
    let mut ids = Vec::new();
    for n in 0..30 {
        ids.push(
            cluster
                .write(1, ino, n * 3000, &bytes(n, 3000))
                .await
                .expect("write"),
        );
    }
    eventually("node 1 has all", || ids.iter().all(|id| cluster.node(1).has(*id))).await;
    for group in 0..raftstore::meta::PLACEMENT_GROUPS {
        let set = cluster
            .system(Op::SetPlacement {
                group,
                nodes: vec![2, 3, 4],
            })
            .1;
        assert!(set.is_ok(), "{set:?}");
    }
    cluster.node(1).reclaim().await;
    assert_eq!(
        cluster.node(1).chunks().len(),
        30,
        "node 4 does not have them yet"
    );
    for node in 2..=4 {
        let progress: RepairProgress = cluster.node(node).maintainer.repair_walk().await.expect("walk");
        assert_eq!(progress.failed, 0);
    }
    assert!(ids.iter().all(|id: &ChunkId| cluster.node(4).has(*id)));
    cluster.node(1).reclaim().await;
    assert!(cluster.node(1).chunks().is_empty());
    assert_eq!(
        cluster.read_file(1, ino).await.expect("read").slice(3000..6000),
        bytes(1, 3000)
    );
}

#[tokio::test]
async fn repair_keeps_to_its_rate() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    cluster.net.set(3, DOWN);
    for n in 0..10 {
        cluster
            .write(1, ino, n * 100_000, &bytes(n, 100_000))
            .await
            .expect("write");
    }
    cluster.net.puts_to(3, 10).await;
    cluster.net.set(3, Fault::default());
    let node = cluster.node(3);
    let options = crate::MaintenanceOptions {
        repair_bytes_per_s_max: 1 << 20,
        ..maintenance_options()
    };
    let maintainer = std::sync::Arc::new(crate::maintenance::Maintainer::new(
        node.replicator.clone(),
        node.watcher.clone(),
        options,
    ));
    let start = tokio::time::Instant::now();
    let progress = maintainer.repair_walk().await.expect("walk");
    assert_eq!(progress.fetched, 10);
    // A lower bound only: 1 MB at 1 MiB/s, less the burst and what was under way at the end.
    assert!(
        start.elapsed() >= Duration::from_millis(80),
        "{:?}",
        start.elapsed()
    );
}

#[tokio::test]
async fn a_node_is_not_complete_before_the_last_copy_has_come() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    let node = cluster.node(3);
    // It fetches late chunks only after an hour.
    let options = crate::MaintenanceOptions {
        missing_grace: Duration::from_secs(3600),
        ..maintenance_options()
    };
    let maintenance = ChunkMaintenance::start(node.replicator.clone(), node.watcher.clone(), options);
    eventually("the first walk is done", || maintenance.is_clean()).await;
    cluster.net.set(3, DOWN);
    let id = cluster.write(1, ino, 0, &bytes(1, 5000)).await.expect("write");
    cluster.net.puts_to(3, 1).await;
    cluster.net.set(3, Fault::default());
    for _ in 0..1000 {
        if !maintenance.is_clean() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(700)).await;
        tokio::time::resume();
    }
    assert_eq!(maintenance.repair_progress().pending(), 1);
    node.replicator
        .store()
        .put(id, bytes(1, 5000))
        .await
        .expect("put");
    assert!(maintenance.is_clean());
}

#[tokio::test]
async fn what_is_missing_is_counted_before_it_is_fetched() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    cluster.net.set(3, DOWN);
    for n in 0..600 {
        cluster
            .write(1, ino, n * 100, &bytes(n, 100))
            .await
            .expect("write");
    }
    cluster.net.puts_to(3, 600).await;
    // Nothing can be fetched yet: the first request to another node hangs.
    let slow = Fault {
        down: false,
        slow: Duration::from_secs(3600),
    };
    cluster.net.set(1, slow);
    cluster.net.set(2, slow);
    cluster.net.set(3, Fault::default());
    let node = cluster.node(3);
    let maintenance = ChunkMaintenance::start(
        node.replicator.clone(),
        node.watcher.clone(),
        maintenance_options(),
    );
    eventually("all is counted", || {
        maintenance.repair_progress().pending() == 600
    })
    .await;
    assert!(!maintenance.is_clean());
}

#[tokio::test]
async fn a_node_with_a_damaged_copy_is_not_complete() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    let data = bytes(1, 50_000);
    let id = cluster.write(1, ino, 0, &data).await.expect("write");
    eventually("all have it", || cluster.nodes.iter().all(|node| node.has(id))).await;
    let node = cluster.node(3);
    let maintenance = ChunkMaintenance::start(
        node.replicator.clone(),
        node.watcher.clone(),
        maintenance_options(),
    );
    eventually("the first walk is done", || maintenance.is_clean()).await;
    cluster.net.set(3, DOWN);
    node.damage(&data[..1000]);
    assert!(node.replicator.store().read(id, 0, 0).is_err());
    assert!(!maintenance.is_clean());
}

#[tokio::test]
async fn a_full_node_fetches_nothing_again_and_again() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    cluster.net.set(3, DOWN);
    for n in 0..20 {
        cluster
            .write(1, ino, n * 5000, &bytes(n, 5000))
            .await
            .expect("write");
    }
    cluster.net.puts_to(3, 20).await;
    cluster.net.set(3, Fault::default());
    let node = cluster.node(3);
    node.disk.set_capacity_bytes(0);
    for _ in 0..3 {
        let progress = node.maintainer.repair_walk().await.expect("walk");
        assert!(progress.full && !progress.is_clean());
        assert_eq!((progress.missing, progress.fetched), (20, 0));
    }
    assert_eq!(
        cluster.net.count("get"),
        0,
        "what cannot be stored is not fetched"
    );
    // A read takes no more than it needs.
    let read = node.replicator.read(cluster.sources(3, ino)[0], 100, 50).await;
    assert_eq!(read.expect("read"), bytes(0, 5000).slice(100..150));
    assert_eq!(node.replicator.stats().remote_reads, 1);
    node.disk.set_capacity_bytes(1 << 30);
    let progress = node.maintainer.repair_walk().await.expect("walk");
    assert!(progress.is_clean() && progress.fetched == 20, "{progress:?}");
}

#[tokio::test]
async fn a_node_that_starts_again_each_day_is_scrubbed_all_the_same() {
    const CHUNKS: u64 = 40;
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    let data: Vec<_> = (0..CHUNKS).map(|n| bytes(n, 10_000)).collect();
    let mut ids = Vec::new();
    for (n, data) in (0..).zip(&data) {
        ids.push(cluster.write(1, ino, n * 10_000, data).await.expect("write"));
    }
    let node = cluster.node(3);
    eventually("node 3 has all", || ids.iter().all(|id| node.has(*id))).await;
    for n in [0, 39] {
        node.damage(&data[n][..1000]);
    }
    // A pass takes 55 hours.
    let options = crate::MaintenanceOptions {
        scrub_bytes_per_s_max: 2,
        ..maintenance_options()
    };
    let mut last = None;
    tokio::time::pause();
    for _ in 0..7 {
        let maintenance =
            ChunkMaintenance::start(node.replicator.clone(), node.watcher.clone(), options.clone());
        tokio::time::sleep(Duration::from_secs(24 * 3600)).await;
        last = maintenance.scrub_progress().last;
    }
    tokio::time::resume();
    let last = last.expect("a pass was completed");
    assert_eq!((last.bad, last.repaired), (2, 2));
    // After a restart, scrubbing repeats its last hour.
    assert!((CHUNKS..CHUNKS + 6).contains(&last.read), "{last:?}");
    assert!(last.seconds > 40 * 3600, "{last:?}");
    for n in [0, 39] {
        assert_eq!(node.replicator.store().read(ids[n], 0, 0).as_ref(), Ok(&data[n]));
    }
}

#[tokio::test]
async fn scrubbing_begins_when_it_is_asked_for_and_reads_the_device() {
    let cluster = ChunkCluster::new(3);
    let ino = cluster.create(1, "f");
    let id = cluster.write(1, ino, 0, &bytes(1, 5000)).await.expect("write");
    let node = cluster.node(1);
    eventually("node 1 has it", || node.has(id)).await;
    node.replicator.store().note_scrub(b"garbage").expect("note");
    let maintenance = ChunkMaintenance::start(
        node.replicator.clone(),
        node.watcher.clone(),
        maintenance_options(),
    );
    assert_eq!(node.disk.counters().cache_drops, 0);
    assert!(maintenance.scrub_now());
    eventually("a pass is complete", || {
        maintenance.scrub_progress().last.is_some()
    })
    .await;
    assert_eq!(maintenance.scrub_progress().last.map(|pass| pass.read), Some(1));
    assert_eq!(node.disk.counters().cache_drops, 2, "before and after the read");
    eventually("that is noted", || {
        let note = node.replicator.store().scrub_note().expect("a note");
        let noted = serde_json::from_slice::<crate::ScrubProgress>(&note);
        noted.is_ok_and(|noted| noted.last.is_some() && !noted.is_under_way())
    })
    .await;
}

#[tokio::test]
async fn small_chunks_are_fetched_by_the_dozen_and_large_ones_are_not() {
    for (len, chunks, together) in [(100, 80, 64), (1 << 20, 8, 4)] {
        let cluster = ChunkCluster::new(3);
        let ino = cluster.create(1, "f");
        cluster.net.set(3, DOWN);
        for n in 0..chunks {
            cluster
                .write(1, ino, n << 20, &bytes(n, len))
                .await
                .expect("write");
        }
        cluster.net.puts_to(3, chunks as usize).await;
        let slow = Fault {
            down: false,
            slow: Duration::from_secs(3600),
        };
        cluster.net.set(1, slow);
        cluster.net.set(2, slow);
        cluster.net.set(3, Fault::default());
        let maintainer = std::sync::Arc::clone(&cluster.node(3).maintainer);
        let walk = tokio::spawn(async move { maintainer.repair_walk().await });
        let asked = || {
            let calls = cluster.net.calls.lock();
            calls.iter().filter(|call| **call == ("get", 3, 1)).count()
        };
        eventually("chunks are fetched", || asked() >= together).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(asked(), together);
        walk.abort();
    }
}
