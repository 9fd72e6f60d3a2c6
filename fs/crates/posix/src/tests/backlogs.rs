//! Programs that write much, or to many files.

use std::time::Duration;

use bramble_write_behind::WriteBehindOptions;
use raftstore::meta::{AttrChange, FLUSH_PIECES_MAX, Source, XattrMode};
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
async fn the_third_sync_of_a_series_takes_the_other_synced_files() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let options = WriteBehindOptions {
        age_max: Duration::MAX,
        ..WriteBehindOptions::default()
    };
    let (_, vfs) = leased_node(&cluster, &leader, PosixLimits::for_write_behind(), options);
    let mut files = Vec::new();
    for number in 0..8 {
        files.push(opened(&vfs, &number.to_string()).await.0);
    }
    let tables = &files[..7];
    let never_synced = files[7];
    for table in tables {
        write(&vfs, *table, 0, b"old").await;
        vfs.sync(*table, None).await.unwrap();
    }

    for file in &files {
        write(&vfs, *file, 0, b"new page").await;
    }
    let sync = async |numbers: &[usize]| {
        for number in numbers {
            vfs.sync(tables[*number], None).await.unwrap();
        }
        let sizes = files.iter().map(|file| committed(&cluster, *file).0);
        sizes.collect::<Vec<_>>()
    };
    assert_eq!(sync(&[0, 1]).await, [8, 8, 3, 3, 3, 3, 3, 0]);

    // A write ends the series.
    write(&vfs, never_synced, 0, b"line").await;
    assert_eq!(sync(&[2, 3]).await, [8, 8, 8, 8, 3, 3, 3, 0]);
    assert_eq!(sync(&[4]).await, [8, 8, 8, 8, 8, 8, 8, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_series_of_syncs_takes_only_what_fits_into_the_log_and_waits_for_no_chunk() {
    const INLINE_BYTES: usize = 100_000;
    const PAGE: &[u8] = b"new page";
    // Each written range counts 128 bytes more than its length.
    const FITTING_BYTES: usize = INLINE_BYTES - PAGE.len() - 2 * 128;
    for (bytes, committed_bytes) in [(FITTING_BYTES, FITTING_BYTES), (FITTING_BYTES + 1, 3)] {
        let cluster = cluster();
        let leader = LocalLeader::new(cluster.store());
        let options = WriteBehindOptions {
            age_max: Duration::MAX,
            inline_bytes_max: INLINE_BYTES,
            ..WriteBehindOptions::default()
        };
        let (_, vfs) = leased_node(&cluster, &leader, PosixLimits::for_write_behind(), options);
        let mut tables = Vec::new();
        for number in 0..4 {
            let (table, _) = opened(&vfs, &number.to_string()).await;
            write(&vfs, table, 0, b"old").await;
            vfs.sync(table, None).await.unwrap();
            tables.push(table);
        }

        cluster.set_chunks_flow(false);
        let mut random = vec![0; bytes];
        StdRng::seed_from_u64(1).fill_bytes(&mut random);
        write(&vfs, tables[0], 0, &random).await;
        for table in &tables[1..] {
            write(&vfs, *table, 0, PAGE).await;
        }
        for table in &tables[1..] {
            let synced = tokio::time::timeout(PATIENCE, vfs.sync(*table, None)).await;
            synced.expect("no call waits for a chunk").unwrap();
        }
        assert_eq!(committed(&cluster, tables[0]).0, committed_bytes as u64);
    }
}

/// One log entry replaces a limited number of extents. A repeat of the entry pays again for each piece that is done, so it must have
/// enough left to come further.
#[test]
fn the_most_pieces_of_one_flush_commit_although_the_last_one_needs_a_second_entry() {
    let last_offset = 2 * (FLUSH_PIECES_MAX as u64 - 1);
    let overwrite = async move {
        let cluster = cluster();
        let leader = LocalLeader::new(cluster.store());
        let options = WriteBehindOptions {
            age_max: Duration::MAX,
            ..WriteBehindOptions::default()
        };
        let (_, vfs) = leased_node(&cluster, &leader, PosixLimits::for_write_behind(), options);
        let (ino, _) = opened(&vfs, "fragmented").await;
        // Two commits make two extents, which meet within the last piece.
        for (offset, bytes) in [(0, last_offset as usize + 1), (last_offset + 1, 1)] {
            write(&vfs, ino, offset, &vec![1; bytes]).await;
            vfs.sync(ino, None).await.unwrap();
        }

        for offset in (0..last_offset).step_by(2) {
            write(&vfs, ino, offset, &[2]).await;
        }
        write(&vfs, ino, last_offset, &[3, 3]).await;
        vfs.sync(ino, None).await.unwrap();

        let other = leased_vfs(&cluster, &leader, PosixLimits::for_write_behind());
        read_all(&other, ino).await
    };

    // A flusher that repeats for ever never yields, so only another thread can notice that.
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        sender.send(runtime.unwrap().block_on(overwrite))
    });
    let bytes = receiver.recv_timeout(3 * PATIENCE).expect("the fsync returns");

    let mut expected = [2, 1].repeat(FLUSH_PIECES_MAX - 1);
    expected.extend([3, 3]);
    assert_eq!(bytes, expected);
}

/// The mount log keeps each write until the commit, also a replaced one.
#[tokio::test(start_paused = true)]
async fn replaced_bytes_commit_at_half_of_their_limit_and_then_make_the_writer_wait() {
    static PIECE: [u8; 100_000] = [1; 100_000];
    let cluster = cluster();
    let options = WriteBehindOptions {
        age_max: Duration::MAX,
        logged_bytes_max: 1 << 20,
        ..WriteBehindOptions::default()
    };
    let (_, vfs) = leased_node(
        &cluster,
        &LocalLeader::new(cluster.store()),
        small_limits(),
        options,
    );
    let (ino, _) = opened(&vfs, "overwritten").await;
    commit_all(&vfs).await;
    let overwrite = async |times| {
        for _ in 0..times {
            tokio::time::timeout(PATIENCE, write(&vfs, ino, 0, &PIECE)).await?;
        }
        tokio::time::sleep(PATIENCE).await;
        Ok::<_, tokio::time::error::Elapsed>(committed(&cluster, ino).0)
    };
    assert_eq!(overwrite(5).await, Ok(0));
    assert_eq!(overwrite(1).await, Ok(100_000));
    cluster.set_chunks_flow(false);
    overwrite(10).await.unwrap();
    overwrite(1).await.unwrap_err();
    cluster.set_chunks_flow(true);
    overwrite(100).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn replaced_values_of_an_attribute_count_against_the_memory_of_the_queue() {
    let cluster = cluster();
    let options = WriteBehindOptions {
        age_max: Duration::MAX,
        ..WriteBehindOptions::default()
    };
    let (_, vfs) = leased_node(
        &cluster,
        &LocalLeader::new(cluster.store()),
        small_limits(),
        options,
    );
    let (ino, _) = opened(&vfs, "tagged").await;
    commit_all(&vfs).await;
    let before = cluster.store().applied_index();
    for number in 0..=options.queue_bytes_max / 60_000 {
        let value = Bytes::from(vec![number as u8; 60_000]);
        vfs.set_xattr(ino, b"user.tag", value, XattrMode::Set, false)
            .await
            .unwrap();
    }
    assert!(cluster.store().applied_index() > before);
}

#[tokio::test]
async fn the_log_carries_more_of_synced_bytes_that_shrink() {
    let rides = async |random_kib: usize, zeros_kib: usize| {
        let cluster = cluster();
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
    assert!(rides(0, 500).await);
    assert!(rides(100, 200).await);
    assert!(!rides(120, 200).await);
    assert!(!rides(0, 520).await, "the link carries decoded bytes");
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
