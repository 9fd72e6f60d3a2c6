//! Programs replace files without fsync, while other programs fill the devices.

use raftstore::meta::{AttrChange, RenameMode};

use super::leases::{leased_pair, opened};
use super::replaced::{rename, written};
use super::*;

/// More than a batch carries in these tests.
const LARGE: [u8; 5000] = [7; 5000];

/// Two nodes with full devices, and a file `f`.
async fn full_cluster() -> (Arc<LocalCluster>, Arc<Vfs>, Arc<Vfs>) {
    let (cluster, _, one, other) = leased_pair();
    written(&one, "f", b"old").await;
    commit_all(&one).await;
    cluster.set_full(true);
    (cluster, one, other)
}

async fn contents_of_f(vfs: &Vfs) -> Bytes {
    let ino = vfs.lookup(ROOT_INO, b"f").await.unwrap().ino;
    vfs.read(ino, 0, 4 << 20).await.unwrap()
}

async fn publish(vfs: &Vfs) -> Result<(), FsError> {
    vfs.rename(ROOT_INO, b"new", ROOT_INO, b"f", RenameMode::Replace)
        .await
}

/// Lets the flusher work, as it does after some seconds. No program learns the outcome.
async fn flush_unnoticed(vfs: &Vfs) {
    vfs.backend
        .sync(bramble_backend::SyncWhat::Everything)
        .await
        .unwrap();
}

#[tokio::test]
async fn an_acknowledged_rename_commits_with_its_bytes() {
    let (cluster, one, other) = full_cluster().await;
    cluster.set_chunks_flow(false);
    // Several log entries.
    let contents: Vec<u8> = (0..=250).cycle().take(2_600_000).collect();
    let (ino, _) = opened(&one, "new").await;
    for (index, piece) in (0..).zip(contents.chunks(1 << 19)) {
        write(&one, ino, index << 19, piece).await;
    }
    rename(&one, "f", "f.old", RenameMode::Replace).await;
    publish(&one).await.unwrap();
    cluster.set_chunks_flow(true);
    flush_unnoticed(&one).await;
    one.unlink(ROOT_INO, b"f.old").await.unwrap();
    assert!(contents_of_f(&other).await == contents);
    commit_all(&one).await;
}

#[tokio::test]
async fn a_second_version_follows_one_that_found_no_room() {
    let (cluster, one, other) = full_cluster().await;
    cluster.set_chunks_flow(false);
    for version in [&LARGE[..], b"small"] {
        write(&one, opened(&one, "new").await.0, 0, version).await;
        publish(&one).await.unwrap();
    }
    cluster.set_chunks_flow(true);
    assert_eq!(contents_of_f(&other).await, "small");
    commit_all(&one).await;
}

#[tokio::test]
async fn a_file_with_a_gap_replaces_no_other() {
    let (cluster, one, other) = full_cluster().await;
    let ino = written(&one, "new", &LARGE).await;
    flush_unnoticed(&one).await;
    cluster.set_full(false);
    write(&one, ino, LARGE.len() as u64, b"the rest").await;
    for _ in 0..2 {
        refused(publish(&one).await, libc::EIO);
    }
    let exchange = one.rename(ROOT_INO, b"f", ROOT_INO, b"new", RenameMode::Exchange);
    refused(exchange.await, libc::EIO);
    assert_eq!(contents_of_f(&other).await, "old");
    refused(one.sync(ino, None).await, libc::ENOSPC);
}

#[tokio::test]
async fn the_first_rename_after_a_loss_fails_even_if_the_name_is_free() {
    let (_, one, _) = full_cluster().await;
    written(&one, "new", &LARGE).await;
    flush_unnoticed(&one).await;
    rename(&one, "f", "f.old", RenameMode::Replace).await;
    // The program would remove `f.old` next.
    refused(publish(&one).await, libc::EIO);
    // A log that lost bytes must not grow without end.
    rename(&one, "new", "rotated", RenameMode::Replace).await;
}

#[tokio::test]
async fn a_file_that_is_written_from_the_start_is_whole_again() {
    let (_, one, other) = full_cluster().await;
    let ino = written(&one, "new", &LARGE).await;
    flush_unnoticed(&one).await;
    let empty = AttrChange {
        size: Some(0),
        ..AttrChange::default()
    };
    one.setattr(ino, empty).await.unwrap();
    write(&one, ino, 0, b"small").await;
    publish(&one).await.unwrap();
    assert_eq!(contents_of_f(&other).await, "small");
}

#[tokio::test]
async fn renames_do_not_fill_the_journal_while_the_devices_stay_full() {
    let (cluster, one, other) = full_cluster().await;
    written(&one, "first", &LARGE).await;
    flush_unnoticed(&one).await;
    written(&one, "new", &LARGE).await;
    refused(publish(&one).await, libc::EIO);
    assert_eq!(contents_of_f(&other).await, "old");
    cluster.set_full(false);
    written(&one, "new", &LARGE).await;
    publish(&one).await.unwrap();
    assert!(contents_of_f(&other).await[..] == LARGE);
}

#[tokio::test]
async fn a_small_write_survives_beside_a_large_one() {
    let (_, one, other) = full_cluster().await;
    let large = written(&one, "large", &LARGE).await;
    let small = written(&one, "f", b"row").await;
    flush_unnoticed(&one).await;
    refused(one.sync(large, None).await, libc::ENOSPC);
    one.sync(small, None).await.unwrap();
    assert_eq!(contents_of_f(&other).await, "row");
}
