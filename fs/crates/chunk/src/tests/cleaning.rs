use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::BackendError;
use bytes::Bytes;
use raftstore::meta::{AttrChange, Data, Ino, Op, ROOT_INO, Reply, VolumeOp, VolumeOptions};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::support::*;
use crate::mover::RelocationError;
use crate::store::Shortage;
use crate::{ChunkMaintenance, CleaningNeed, MaintenanceOptions, ReplicatorOptions};

const RESTING: CleaningNeed = CleaningNeed {
    shortage: Shortage::None,
    is_resting: true,
    urgency: 1.0,
    earlier_cleaners: Vec::new(),
};

#[tokio::test]
async fn sparse_chunks_are_emptied() {
    let cluster = ChunkCluster::new(3);
    let (a, b) = (cluster.create(1, "a"), cluster.create(1, "b"));
    let mut content = Vec::new();
    for n in 0..8 {
        let data = bytes(n, 400_000);
        cluster.write(1, a, n * 400_000, &data).await.expect("write");
        content.extend_from_slice(&data);
    }
    // A clone keeps a little of one chunk.
    let copy = Op::CopyRange {
        source: a,
        source_offset: 1_200_010,
        target: b,
        target_offset: 0,
        len: 1000,
    };
    assert!(cluster.propose(1, copy, Bytes::new()).1.is_ok());
    let of_b = content[1_200_010..1_201_010].to_vec();
    // Of chunks 0 to 5 only the first tenth stays, chunks 6 and 7 stay whole.
    for n in 0..6 {
        let data = bytes(100 + n, 360_000);
        cluster
            .write(1, a, n * 400_000 + 40_000, &data)
            .await
            .expect("write");
        content[n as usize * 400_000 + 40_000..][..360_000].copy_from_slice(&data);
    }
    let guard = cluster
        .node(1)
        .replicator
        .write(&cluster.node(1).namer, bytes(1, 100))
        .await
        .expect("write");
    let on_its_way = cluster
        .write(1, a, 4_000_000, &bytes(7, 200_000))
        .await
        .expect("write");
    let change = AttrChange {
        size: Some(4_001_000),
        ..AttrChange::default()
    };
    assert!(
        cluster
            .propose(1, Op::SetAttr { ino: a, change }, Bytes::new())
            .1
            .is_ok()
    );
    content.resize(4_000_000, 0);
    content.extend_from_slice(&bytes(7, 200_000)[..1000]);
    eventually("node 1 has all", || cluster.node(1).chunks().len() == 16).await;

    assert_eq!(
        cluster.clean(1, EXHAUSTED).await.expect("clean"),
        6 * 40_000,
        "the bytes that the clone shares move once"
    );
    assert!(
        cluster.sources(1, a).contains(&on_its_way),
        "ops that name it may still come"
    );
    for node in 1..=3 {
        assert!(
            cluster.read_file(node, a).await.expect("read") == content,
            "node {node}"
        );
        assert_eq!(cluster.read_file(node, b).await.expect("read"), of_b);
    }
    assert_eq!(cluster.clean(1, EXHAUSTED).await.expect("clean"), 0);
    drop(guard);
    cluster.create(1, "next");
    let moved_bytes = cluster.clean(1, EXHAUSTED).await.expect("again");
    assert_eq!(moved_bytes, 1000, "only what was on its way");
    cluster.create(1, "last");
    cluster.node(1).reclaim().await;
    let live: u64 = cluster
        .node(1)
        .replicator
        .store()
        .chunks(None, 99)
        .iter()
        .map(|(_, len)| u64::from(*len))
        .sum();
    assert!(
        live < content.len() as u64 + 10_000,
        "{live} bytes for {}",
        content.len()
    );
}

#[tokio::test]
async fn emptying_a_chunk_of_many_small_files_takes_no_more_room() {
    const FILES: u64 = 400;
    const FILE_BYTES: u32 = 500;
    let cluster = ChunkCluster::new(3);
    let node = cluster.node(1);
    let content = bytes(1, FILES as usize * FILE_BYTES as usize);
    let guard = node
        .replicator
        .write(&node.namer, content.clone())
        .await
        .expect("write");
    let mut files = Vec::new();
    for n in 0..FILES {
        let (name, offset) = (format!("f{n}"), n as u32 * FILE_BYTES);
        let ino = cluster.create(1, &name);
        let data = Data::Chunk {
            id: guard.id,
            offset,
            len: FILE_BYTES,
        };
        assert!(
            cluster
                .propose(1, ChunkCluster::write_op(ino, 0, data), Bytes::new())
                .1
                .is_ok()
        );
        files.push((name, ino, offset as usize));
    }
    drop(guard);
    let before = node.replicator.store().stats().live_bytes;
    let (deleted, kept) = files.split_at(FILES as usize * 6 / 10);
    for (name, ino, _) in deleted {
        cluster.unlink(1, name, *ino);
    }
    let moved_bytes = cluster.clean(1, EXHAUSTED).await.expect("empty");
    assert_eq!(moved_bytes, kept.len() as u64 * u64::from(FILE_BYTES));
    cluster.create(1, "next");
    node.reclaim().await;
    let after = node.replicator.store().stats().live_bytes;
    assert!(after < before, "{before} bytes before, {after} after");
    for (_, ino, offset) in kept {
        let expected = content.slice(*offset..*offset + FILE_BYTES as usize);
        assert_eq!(cluster.read_file(2, *ino).await.expect("read"), expected);
    }
}

#[tokio::test]
async fn a_node_that_has_a_sparse_chunk_empties_it_if_the_leader_has_not() {
    const LEADER: u64 = 4;
    // The chunks are on the first three.
    let cluster = ChunkCluster::new(4);
    let ino = cluster.create(1, "f");
    let sparse = cluster.write(1, ino, 0, &bytes(1, 400_000)).await.expect("write");
    cluster.write(1, ino, 0, &bytes(2, 360_000)).await.expect("write");
    cluster.create(1, "next");
    assert!(cluster.sources(1, ino).contains(&sparse) && !cluster.node(LEADER).has(sparse));
    for (node, moved_bytes) in [(LEADER, 0), (2, 0), (1, 40_000)] {
        let emptied = cluster
            .clean(
                node,
                CleaningNeed {
                    earlier_cleaners: [LEADER, 1, 2]
                        .into_iter()
                        .take_while(|other| *other != node)
                        .collect(),
                    ..EXHAUSTED
                },
            )
            .await
            .expect("empty");
        assert_eq!(emptied, moved_bytes, "node {node}");
    }
    assert!(!cluster.sources(1, ino).contains(&sparse));
}

const MIB: u64 = 1 << 20;

/// A file of three chunks, of which only the last quarters are still in use. Returns it with its contents.
async fn overwritten_file(cluster: &Arc<ChunkCluster>) -> (Ino, Bytes) {
    let ino = cluster.create(1, "f");
    for len in [MIB, MIB / 4 * 3] {
        for n in 0..3 {
            cluster
                .write(1, ino, n * MIB, &bytes(len + n, len as usize))
                .await
                .expect("write");
            await_copies(cluster).await;
        }
    }
    cluster.create(1, "next");
    (ino, cluster.read_file(1, ino).await.expect("read"))
}

async fn await_copies(cluster: &ChunkCluster) {
    eventually("all copies are made", || {
        cluster
            .nodes
            .iter()
            .all(|node| node.chunks() == cluster.node(1).chunks())
    })
    .await;
}

#[tokio::test]
async fn with_room_the_cleaner_waits_until_programs_rest() {
    // On a busy machine, a short timeout would count a late copy as missing.
    let options = ReplicatorOptions {
        put_hedge_after: Duration::from_secs(60),
        ..ReplicatorOptions::default()
    };
    let cluster = ChunkCluster::with_options(3, &options);
    let (ino, content) = overwritten_file(&cluster).await;
    let busy = CleaningNeed {
        is_resting: false,
        ..RESTING
    };
    assert_eq!(cluster.clean(1, busy).await.expect("clean"), 0);
    // The third chunk shares its pack with a whole one.
    assert_eq!(cluster.clean(1, RESTING).await.expect("clean"), MIB / 2);
    assert_eq!(cluster.clean(1, EXHAUSTED).await.expect("clean"), MIB / 4);
    assert!(cluster.read_file(2, ino).await.expect("read") == content);
}

#[tokio::test]
async fn only_a_shortage_justifies_fewer_copies() {
    let cluster = ChunkCluster::new(3);
    let (ino, content) = overwritten_file(&cluster).await;
    let before = cluster.sources(1, ino);
    cluster.node(3).disk.set_capacity_bytes(MIB);
    assert!(matches!(
        cluster.clean(1, RESTING).await,
        Err(RelocationError::MissingCopy)
    ));
    assert_eq!(cluster.sources(1, ino), before);
    assert_eq!(cluster.clean(1, EXHAUSTED).await.expect("clean"), MIB / 4 * 3);
    assert!(cluster.read_file(3, ino).await.expect("read") == content);
}

#[tokio::test]
async fn bytes_that_many_files_share_count_once_and_move_once() {
    let cluster = ChunkCluster::new(3);
    let (source, content) = overwritten_file(&cluster).await;
    let clones = Vec::from_iter((0..9).map(|n| {
        // Each clone shows another part of the first chunk.
        let (target, source_offset) = (cluster.create(1, &format!("c{n}")), MIB / 4 * 3 + n * 1001);
        let copy = Op::CopyRange {
            source,
            source_offset,
            target,
            target_offset: 0,
            len: 3 * MIB,
        };
        assert!(cluster.propose(1, copy, Bytes::new()).1.is_ok());
        (target, source_offset as usize)
    }));
    assert_eq!(cluster.clean(1, EXHAUSTED).await.expect("clean"), MIB / 4 * 3);
    cluster.node(1).reclaim().await;
    assert!(cluster.node(1).replicator.store().stats().live_bytes < 3 * MIB + 50_000);
    for (ino, from) in clones {
        assert!(cluster.read_file(2, ino).await.expect("read") == content[from..]);
    }
}

#[tokio::test]
async fn a_node_counts_garbage_from_before_its_start_and_from_events() {
    let cluster = ChunkCluster::new(3);
    let (ino, _) = overwritten_file(&cluster).await;
    let (node, store) = (cluster.node(2), cluster.node(2).replicator.store());
    drop((node.watcher.take_uncounted(), store.take_arrivals()));
    let options = MaintenanceOptions {
        dead_grace: Duration::from_secs(600),
        ..maintenance_options()
    };
    let _maintenance = ChunkMaintenance::start(node.replicator.clone(), node.watcher.clone(), options);
    eventually("the old garbage counts", || store.garbage_bytes() == MIB / 4 * 9).await;
    cluster.write_inline(1, ino, 0, &bytes(1, MIB as usize / 4));
    eventually("the overwrite counts", || store.garbage_bytes() == MIB / 4 * 10).await;
    let reported = store.garbage_log_index();
    cluster.unlink(1, "f", ino);
    eventually("the removal counts", || {
        store.garbage_bytes() == store.stats().live_bytes
    })
    .await;
    assert_eq!(
        store.bytes_freed_after(reported),
        store.garbage_bytes() - MIB / 4 * 10
    );
    assert_eq!(store.bytes_freed_after(store.garbage_log_index()), 0);
}

/// The cleaner starts only when the device refuses a chunk, so it depends on room of its own.
#[tokio::test]
async fn a_file_of_half_the_device_can_be_overwritten_for_ever() {
    const PAGE_BYTES: usize = 64 << 10;
    const PAGES: usize = 320;
    let cluster = ChunkCluster::new(1);
    let (node, ino) = (cluster.node(1), cluster.create(1, "f"));
    node.disk.set_capacity_bytes(40 * MIB);
    let (mut rng, mut content, mut refusals) = (StdRng::seed_from_u64(1), vec![0; PAGES * PAGE_BYTES], 0);
    let random = bytes(1, 9 * PAGE_BYTES);
    for first in (0..6 * PAGES).step_by(8) {
        let data = random.slice(first..first + 8 * PAGE_BYTES);
        let guard = loop {
            match node.replicator.write(&node.namer, data.clone()).await {
                Err(BackendError::NoSpace) => refusals += 1,
                written => break written.expect("write"),
            }
            assert!(refusals < 1000, "the cleaner frees nothing");
            // A plan can outgrow the reserve. Its first stages have freed room by then.
            let cleaned = cluster.clean(1, EXHAUSTED).await;
            assert!(matches!(
                cleaned,
                Ok(_) | Err(RelocationError::Backend(BackendError::NoSpace))
            ));
            node.reclaim().await;
            drop(node.maintainer.compact().await);
        };
        for (n, page) in data.chunks(PAGE_BYTES).enumerate() {
            let at = PAGE_BYTES
                * if first < PAGES {
                    first + n
                } else {
                    rng.random_range(0..PAGES)
                };
            content[at..at + PAGE_BYTES].copy_from_slice(page);
            let data = Data::Chunk {
                id: guard.id,
                offset: (n * PAGE_BYTES) as u32,
                len: PAGE_BYTES as u32,
            };
            assert!(
                cluster
                    .propose(1, ChunkCluster::write_op(ino, at as u64, data), Bytes::new())
                    .1
                    .is_ok()
            );
        }
    }
    assert!(refusals > 5 && cluster.read_file(1, ino).await.expect("read") == content);
}

/// Overwrites runs of pages for ten days under the schedule `hourly:24,daily:7`, and cleans once a day. Returns the bytes
/// in chunks, as a multiple of the different pages that the file and its snapshots show.
async fn space_under_snapshots() -> f64 {
    const PAGE_BYTES: usize = 4096;
    const PAGES: usize = 256;
    let cluster = ChunkCluster::new(1);
    let (node, mut rng) = (cluster.node(1), StdRng::seed_from_u64(1));
    let run = |op| cluster.system(Op::Volume(op)).1.expect("volume");
    let Reply::Volume(volume) = run(VolumeOp::Create {
        name: "v".into(),
        parent: ROOT_INO,
        entry: "v".into(),
        options: VolumeOptions::default(),
        labels: BTreeMap::new(),
        source: None,
    }) else {
        panic!("no volume")
    };
    let ino = cluster.create_in(1, volume.root, "f");
    let (mut content, mut snapshots) = (vec![0; PAGES * PAGE_BYTES], BTreeMap::new());
    for hour in 0..240 {
        let pages = if hour == 0 { PAGES } else { rng.random_range(1..16) };
        let (at, data) = (
            rng.random_range(0..=PAGES - pages) * PAGE_BYTES,
            bytes(hour, pages * PAGE_BYTES),
        );
        content[at..at + data.len()].copy_from_slice(&data);
        cluster.write(1, ino, at as u64, &data).await.expect("write");
        let Reply::Snapshot(snapshot) = run(VolumeOp::Snapshot {
            volume: "v".into(),
            name: format!("s{hour}"),
        }) else {
            panic!("no snapshot")
        };
        snapshots.insert(hour, (snapshot.root, content.clone()));
        snapshots.retain(|taken, _| {
            let stays = hour - taken < if taken % 24 == 0 { 7 * 24 } else { 24 };
            if !stays {
                run(VolumeOp::RemoveSnapshot {
                    volume: "v".into(),
                    name: format!("s{taken}"),
                });
            }
            stays
        });
        while node.meta.reader().has_row_scans().expect("row scans") {
            run(VolumeOp::ScanRows { rows_max: 4096 });
        }
        if hour % 24 == 23 {
            cluster.clean(1, EXHAUSTED).await.expect("clean");
            node.reclaim().await;
        }
    }
    for (root, content) in snapshots.values() {
        let entry = node
            .meta
            .reader()
            .lookup(*root, b"f")
            .expect("lookup")
            .expect("file");
        assert!(cluster.read_file(1, entry.ino).await.expect("read") == *content);
    }
    let pages: BTreeSet<_> = snapshots
        .values()
        .flat_map(|(_, content)| content.chunks(PAGE_BYTES))
        .collect();
    let stored: u32 = node
        .replicator
        .store()
        .chunks(None, usize::MAX)
        .iter()
        .map(|(_, len)| len)
        .sum();
    f64::from(stored) / (pages.len() * PAGE_BYTES) as f64
}

#[tokio::test]
async fn snapshots_hide_no_garbage() {
    let space = space_under_snapshots().await;
    assert!(space < 1.02, "{space}");
}
