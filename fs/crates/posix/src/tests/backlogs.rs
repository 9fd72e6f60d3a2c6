//! Programs that write much, or to many files.

use std::time::Duration;

use bramble_write_behind::WriteBehindOptions;

use super::leases::{LocalLeader, committed, leased_node, leased_vfs, opened};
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
