//! Programs that write much, or to many files.

use std::time::Duration;

use bramble_write_behind::WriteBehindOptions;
use raftstore::meta::{AttrChange, COMPRESSION_LEVEL, Source};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::leases::{LocalLeader, committed, leased_node, leased_vfs, opened};
use super::replaced::written;
use super::*;

const PATIENCE: Duration = Duration::from_secs(20);

#[tokio::test]
async fn parts_of_a_file_are_stored_together_and_committed_in_order() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let options = WriteBehindOptions {
        inline_bytes_max: 256,
        background_bytes: 2000,
        large_bytes_max: 4000,
        file_stores_max: 3,
        ..WriteBehindOptions::default()
    };
    let (_, one) = leased_node(&cluster, &leader, small_limits(), options);
    let (ino, _) = opened(&one, "file").await;
    cluster.set_chunks_flow(false);
    for part in 0..4 {
        // The file has room for this write only once a store operation has taken the last one.
        let written = tokio::time::timeout(PATIENCE, write(&one, ino, u64::from(part), &[part; 3000])).await;
        written.expect("the stores overlap");
    }
    cluster.set_chunks_flow(true);
    let other = leased_vfs(&cluster, &leader, small_limits());
    assert_eq!(other.read(ino, 0, 5).await.unwrap()[..], [0, 1, 2, 3, 3]);
    assert_eq!(committed(&cluster, ino).0, 3003);
}

#[tokio::test]
async fn many_tiny_files_are_committed_although_they_take_little_memory() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let options = WriteBehindOptions {
        age_max: Duration::MAX,
        ..WriteBehindOptions::default()
    };
    let (_, vfs) = leased_node(&cluster, &leader, small_limits(), options);
    let mut files = Vec::new();
    for number in 0..1100 {
        files.push(opened(&vfs, &number.to_string()).await.0);
    }
    vfs.sync(ROOT_INO, None).await.unwrap();
    for ino in &files {
        write(&vfs, *ino, 0, b"x").await;
    }
    let flushed = async {
        while committed(&cluster, files[0]).0 == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, flushed).await.unwrap();
}

#[tokio::test]
async fn closed_files_commit_with_the_next_sync_of_any_file() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let options = WriteBehindOptions {
        age_max: Duration::MAX,
        inline_bytes_max: 64 << 10,
        ..WriteBehindOptions::default()
    };
    let (_, vfs) = leased_node(&cluster, &leader, small_limits(), options);
    let (rows, _) = opened(&vfs, "rows").await;
    let (unclosed, _) = opened(&vfs, "unclosed").await;
    write(&vfs, unclosed, 0, b"begun").await;
    let upload = async |name: &str, pages: u64| {
        let (ino, handle) = opened(&vfs, name).await;
        for page in 0..pages {
            write(&vfs, ino, page << 12, &[1; 4096]).await;
        }
        vfs.close_descriptor(ino, handle, 1).await.unwrap();
        ino
    };
    let sync_row = async || {
        write(&vfs, rows, 0, b"row").await;
        let synced = tokio::time::timeout(PATIENCE, vfs.sync(rows, None)).await;
        synced
            .expect("no sync waits for the chunks of other files")
            .unwrap();
    };
    let size = |ino| committed(&cluster, ino).0;

    cluster.set_chunks_flow(false);
    let (small, large) = (upload("small", 64).await, upload("large", 100).await);
    sync_row().await;
    assert_eq!([small, large].map(size), [256 << 10, 0]);
    let (first, second) = (upload("first", 50).await, upload("second", 50).await);
    sync_row().await;
    assert_eq!([first, second].map(size), [0, 0], "together they are too large");

    cluster.set_chunks_flow(true);
    let stored = async {
        while [large, first, second].map(size) != [400 << 10, 200 << 10, 200 << 10] {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, stored).await.unwrap();
    assert_eq!(
        size(unclosed),
        5,
        "a small open file travels with the closed ones"
    );
}

#[tokio::test]
async fn the_log_carries_more_of_synced_bytes_that_shrink() {
    let rides = async |level, random_kib: usize, zeros_kib: usize| {
        let cluster = LocalCluster::at_level(CAPACITY_BYTES, level).unwrap();
        let options = WriteBehindOptions {
            age_max: Duration::MAX,
            inline_bytes_max: 160 << 10,
            ..WriteBehindOptions::default()
        };
        let (_, vfs) = leased_node(
            &cluster,
            &LocalLeader::new(cluster.store()),
            small_limits(),
            options,
        );
        let (ino, _) = opened(&vfs, "table").await;
        let mut bytes = vec![0; (random_kib + zeros_kib) << 10];
        StdRng::seed_from_u64(1).fill_bytes(&mut bytes[..random_kib << 10]);
        write(&vfs, ino, 0, &bytes).await;
        vfs.sync(ino, None).await.unwrap();
        let extents = cluster.reader().extents(ino, 0, u64::MAX, 1).unwrap();
        matches!(extents[0].source, Source::Chunk { id, .. } if id.payload_index().is_some())
    };
    assert!(rides(COMPRESSION_LEVEL, 0, 500).await);
    assert!(rides(COMPRESSION_LEVEL, 100, 200).await);
    assert!(!rides(COMPRESSION_LEVEL, 120, 200).await);
    assert!(
        !rides(COMPRESSION_LEVEL, 0, 520).await,
        "the link carries decoded bytes"
    );
    assert!(!rides(COMPRESSION_LEVEL - 1, 0, 200).await);
}

/// As `truncate -s 0 site/* && rm site.tar; sync`, with more files than one log entry has operations.
#[tokio::test(start_paused = true)]
async fn a_removal_after_many_truncations_commits() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let (_, vfs) = leased_node(&cluster, &leader, small_limits(), WriteBehindOptions::default());
    let mut files = Vec::new();
    for number in 0..900 {
        files.push(written(&vfs, &number.to_string(), b"page").await);
    }
    for round in 0..5 {
        written(&vfs, &format!("archive {round}"), b"pages").await;
    }
    commit_all(&vfs).await;
    for round in 0..5 {
        for ino in &files {
            let change = AttrChange {
                size: Some(4 - round),
                ..AttrChange::default()
            };
            vfs.setattr(*ino, change).await.unwrap();
        }
        let archive = format!("archive {round}");
        vfs.unlink(ROOT_INO, archive.as_bytes()).await.unwrap();
    }
    let synced = tokio::time::timeout(PATIENCE, vfs.sync(ROOT_INO, None)).await;
    synced.expect("the node commits nothing more").unwrap();
    assert!(files.iter().all(|ino| committed(&cluster, *ino).0 == 0));
}
