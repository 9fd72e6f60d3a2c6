//! What statfs shows and what fits, after allocations and removals.

use std::time::Duration;

use bramble_backend::ClusterSpace;
use raftstore::meta::{AttrChange, Fallocate, Op};
use tokio::time::{Instant, sleep};

use super::leases::leased_pair;
use super::*;

const MIB: u64 = 1 << 20;

async fn allocate(vfs: &Vfs, ino: Ino, mib: u64) -> Result<(), FsError> {
    vfs.fallocate(ino, Fallocate::Allocate, 0, mib * MIB, ROOT).await
}

async fn free_mib(vfs: &Vfs) -> u64 {
    let space = vfs.statfs(ROOT_INO).await.unwrap();
    space.blocks_free * u64::from(space.block_bytes) / MIB
}

/// Frees an orphan after a while, as the leader does.
async fn reap(cluster: &LocalCluster, ino: Ino) {
    sleep(Duration::from_millis(500)).await;
    cluster.system(Op::Reap { inodes: vec![ino] }).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_for_reports_before_it_fails() {
    let (cluster, one, _) = two_nodes();
    let ino = file(&one, "f").await;
    let report = async |available_bytes| {
        sleep(Duration::from_secs(3)).await;
        cluster.set_space(ClusterSpace {
            is_estimated: true,
            ..ClusterSpace::of_device(CAPACITY_BYTES, available_bytes)
        });
        // Otherwise the last measurement would admit the next write.
        one.statfs(ROOT_INO).await.unwrap();
    };
    for _ in 0..2 {
        report(0).await;
        tokio::join!(write(&one, ino, 0, b"x"), report(20 * MIB));

        // A cluster that is really full delays only its first refusal.
        report(0).await;
        for time_max in [Duration::from_secs(5), Duration::from_millis(100)] {
            let begun = Instant::now();
            refused(one.write(at(ino, 0, b"x")).await, libc::ENOSPC);
            assert!(begun.elapsed() < time_max);
        }
        report(20 * MIB).await;
        write(&one, ino, 0, b"x").await;
    }
}

#[tokio::test]
async fn allocated_space_is_only_for_its_range() {
    let (cluster, one, other) = two_nodes();
    let (first, second) = (file(&one, "first").await, file(&other, "second").await);
    allocate(&one, first, 600).await.unwrap();
    refused(allocate(&other, second, 600).await, libc::ENOSPC);
    allocate(&one, first, 600).await.unwrap();
    assert_eq!((free_mib(&one).await, free_mib(&other).await), (424, 424));

    allocate(&one, first, 1024).await.unwrap();
    refused(one.write(at(second, 0, b"x")).await, libc::ENOSPC);
    refused(one.write(at(first, 1024 * MIB - 1, b"xy")).await, libc::ENOSPC);
    refused(
        one.copy_range((first, 0), (second, 0), MIB, ROOT).await,
        libc::ENOSPC,
    );
    write(&one, first, 1024 * MIB - 1, b"x").await;

    // Other programs fill the devices.
    cluster.set_space(ClusterSpace::of_device(CAPACITY_BYTES, 0));
    assert_eq!(free_mib(&one).await, 0);
    refused(one.write(at(first, 0, b"x")).await, libc::ENOSPC);
    one.fallocate(first, Fallocate::PunchHole, MIB, 1023 * MIB, ROOT)
        .await
        .unwrap();
    // The rest fits into the space that statfs never shows.
    write(&one, first, 0, b"x").await;
}

#[tokio::test(start_paused = true)]
async fn uncommitted_allocations_and_writes_count_once() {
    let (cluster, _, one, _) = leased_pair();
    let (first, second) = (file(&one, "first").await, file(&one, "second").await);
    cluster.set_quorum(false);
    let meanwhile = async {
        sleep(Duration::from_millis(100)).await;
        assert_eq!(free_mib(&one).await, 424);
        refused(allocate(&one, second, 600).await, libc::ENOSPC);
        cluster.set_quorum(true);
    };
    tokio::join!(allocate(&one, first, 600), meanwhile).0.unwrap();
    write(&one, first, 0, b"x").await;
    assert_eq!(free_mib(&one).await, 424);
}

#[tokio::test(start_paused = true)]
async fn freed_space_shows_and_can_be_used_at_once() {
    let (cluster, _, one, _) = leased_pair();
    let (a, b, c) = (
        file(&one, "a").await,
        file(&one, "b").await,
        file(&one, "c").await,
    );
    allocate(&one, a, 1024).await.unwrap();
    let change = AttrChange {
        size: Some(1000 * MIB),
        ..AttrChange::default()
    };
    one.setattr(a, change).await.unwrap();
    assert_eq!(free_mib(&one).await, 24);
    one.unlink(ROOT_INO, b"a").await.unwrap();
    assert_eq!(tokio::join!(free_mib(&one), reap(&cluster, a)).0, 1024);

    allocate(&one, b, 1024).await.unwrap();
    one.unlink(ROOT_INO, b"b").await.unwrap();
    tokio::join!(write(&one, c, 0, b"x"), reap(&cluster, b));

    allocate(&one, c, 1000).await.unwrap();
    one.open(
        c,
        OpenFlags {
            truncate: true,
            ..READ_WRITE
        },
    )
    .await
    .unwrap();
    assert_eq!(free_mib(&one).await, 1024);
}

#[tokio::test(start_paused = true)]
async fn statfs_waits_once_and_only_for_much_space_that_can_return() {
    let (cluster, _, one, _) = leased_pair();
    let waited_s = async || {
        let start = Instant::now();
        assert_eq!(free_mib(&one).await, 924);
        start.elapsed().as_secs()
    };
    file(&one, "small").await;
    let large = file(&one, "large").await;
    allocate(&one, large, 100).await.unwrap();
    let handle = one.open(large, READ).await.unwrap().handle;
    for name in [b"small", b"large"] {
        one.unlink(ROOT_INO, name).await.unwrap();
    }
    cluster.set_quorum(false);
    assert_eq!(waited_s().await, 0);
    one.release(large, handle).await.unwrap();
    assert_eq!((waited_s().await, waited_s().await), (2, 0));
}
