//! Programs replace files without fsync, while other programs fill the devices.

use std::time::Duration;

use bramble_backend::ClusterSpace;
use raftstore::meta::RenameMode;

use super::leases::{leased_pair, opened};
use super::locks::flock;
use super::replaced::{rename, written};
use raftstore::meta::{NewInode, ProjectId};

use super::*;
use crate::LockRequest;
use crate::SpaceReclaimer;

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
    cluster.set_chunks_flow(true);
    rename(&one, "f", "f.old", RenameMode::Replace).await;
    publish(&one).await.unwrap();
    flush_unnoticed(&one).await;
    one.unlink(ROOT_INO, b"f.old").await.unwrap();
    assert!(contents_of_f(&other).await == contents);
    commit_all(&one).await;
}

#[tokio::test]
async fn a_second_version_follows_one_that_found_no_room() {
    let (cluster, one, other) = full_cluster().await;
    cluster.set_space(ClusterSpace {
        takes_small_files: true,
        ..ClusterSpace::of_device(CAPACITY_BYTES, CAPACITY_BYTES)
    });
    for version in [&LARGE[..], b"small"] {
        write(&one, opened(&one, "new").await.0, 0, version).await;
        publish(&one).await.unwrap();
    }
    assert_eq!(contents_of_f(&other).await, "small");
    commit_all(&one).await;
}

#[tokio::test]
async fn the_log_carries_all_accepted_bytes() {
    let (cluster, one, other) = full_cluster().await;
    cluster.set_chunks_flow(false);
    let contents = vec![7; 600_000];
    let mut files = Vec::new();
    for name in ["first", "second", "third"] {
        files.push(written(&one, name, &contents).await);
    }
    cluster.set_chunks_flow(true);
    for ino in files {
        one.sync(ino, None).await.unwrap();
        assert!(other.read(ino, 0, 1 << 20).await.unwrap() == contents);
    }
}

#[tokio::test]
async fn large_writes_fail_from_the_first_refused_chunk_until_the_devices_take_one() {
    let (cluster, one, _) = full_cluster().await;
    let ino = written(&one, "large", &LARGE).await;
    flush_unnoticed(&one).await;
    // The devices still report room.
    refused(one.write(at(ino, 1 << 20, &LARGE)).await, libc::ENOSPC);
    cluster.set_full(false);
    let accepted = async {
        while one.write(at(ino, 1 << 20, &LARGE)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), accepted)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_truncated_file_regains_its_length() {
    let (cluster, _, one, other) = leased_pair();
    let contents = vec![7; 400_000];
    let (saved, untouched) = (
        written(&one, "f", &contents).await,
        written(&one, "g", &contents).await,
    );
    commit_all(&one).await;
    cluster.set_full(true);
    cluster.set_space(ClusterSpace {
        takes_small_files: true,
        ..ClusterSpace::of_device(CAPACITY_BYTES, 0)
    });
    one.statfs(ROOT_INO).await.unwrap();
    refused(one.write(at(untouched, 400_000, b"more")).await, libc::ENOSPC);
    for len in [400_000, 405_000] {
        let emptying = OpenFlags {
            truncate: true,
            ..READ_WRITE
        };
        one.open(saved, emptying).await.unwrap();
        write(&one, saved, 0, &vec![8; len]).await;
        assert!(contents_of_f(&other).await == vec![8; len]);
    }
    refused(one.write(at(saved, 1 << 20, b"more")).await, libc::ENOSPC);
}

#[tokio::test]
async fn the_last_room_of_the_journal_is_for_removals_and_truncations() {
    let (cluster, one, other) = full_cluster().await;
    let ino = written(&one, "cut", &LARGE).await;
    written(&one, "postmaster.pid", b"123").await;
    for takes_locks in [true, false] {
        cluster.set_space(ClusterSpace {
            takes_changes: false,
            takes_locks,
            ..ClusterSpace::of_device(CAPACITY_BYTES, 0)
        });
        one.statfs(ROOT_INO).await.unwrap();
        if takes_locks {
            one.lock(flock(ino, 1), true).await.unwrap();
        }
    }
    one.unlink(ROOT_INO, b"postmaster.pid").await.unwrap();
    let change = |size, mode| raftstore::meta::AttrChange {
        size,
        mode,
        ..Default::default()
    };
    let emptying = OpenFlags {
        truncate: true,
        ..READ_WRITE
    };
    refused(one.setattr(ino, change(None, Some(0o600))).await, libc::ENOSPC);
    refused(one.setattr(ino, change(Some(5000), None)).await, libc::ENOSPC);
    refused(
        one.rename(ROOT_INO, b"f", ROOT_INO, b"g", RenameMode::Replace)
            .await,
        libc::ENOSPC,
    );
    let shared = LockRequest {
        exclusive: false,
        ..flock(ino, 1)
    };
    one.lock(shared, true).await.unwrap();
    refused(one.lock(flock(ino, 1), true).await, libc::ENOLCK);
    one.setattr(ino, change(Some(4999), None)).await.unwrap();
    one.open(ino, emptying).await.unwrap();
    refused(one.open(ino, emptying).await, libc::ENOSPC);
    one.unlink(ROOT_INO, b"f").await.unwrap();
    commit_all(&one).await;
    refused(other.lookup(ROOT_INO, b"f").await, libc::ENOENT);
}

#[tokio::test(start_paused = true)]
async fn overwrites_borrow_at_a_limited_rate_and_holes_count_as_growth() {
    const MIB: u64 = 1 << 20;
    let (cluster, _, one, _) = leased_pair();
    let (ino, piece) = (file(&one, "database").await, vec![7; MIB as usize]);
    for offset in [0, 20 * MIB] {
        write(&one, ino, offset, &piece).await;
    }
    cluster.set_space(ClusterSpace {
        takes_small_files: true,
        takes_overwrites: true,
        ..ClusterSpace::of_device(CAPACITY_BYTES, 0)
    });
    one.statfs(ROOT_INO).await.unwrap();
    let begun = tokio::time::Instant::now();
    for waited_s in [0, 0, 0, 0, 2] {
        write(&one, ino, 0, &piece).await;
        assert_eq!(begun.elapsed().as_secs_f64().round(), f64::from(waited_s));
    }
    refused(one.write(at(ino, 21 * MIB, b"x")).await, libc::ENOSPC);
    for number in 1..=4 {
        write(&one, ino, number * MIB, &piece).await;
    }
    refused(one.write(at(ino, 5 * MIB, b"x")).await, libc::ENOSPC);
    write(&one, ino, 0, b"x").await;
    cluster.set_space(ClusterSpace {
        takes_small_files: true,
        ..ClusterSpace::of_device(CAPACITY_BYTES, 0)
    });
    one.statfs(ROOT_INO).await.unwrap();
    refused(one.write(at(ino, 0, b"x")).await, libc::ENOSPC);
}

#[tokio::test(start_paused = true)]
async fn statfs_waits_once_and_for_two_seconds_for_a_stalled_count() {
    let (cluster, one, _) = two_nodes();
    let ino = written(&one, "f", b"removed").await;
    let emptying = OpenFlags {
        truncate: true,
        ..READ_WRITE
    };
    one.open(ino, emptying).await.unwrap();
    cluster.set_chunks_flow(false);

    for seconds in [2, 0] {
        let begun = tokio::time::Instant::now();
        one.statfs(ROOT_INO).await.unwrap();
        assert_eq!(begun.elapsed().as_secs(), seconds);
    }
}

/// Another node removes the last snapshot while this one searches, so the search finds none.
struct LateSearch(Arc<LocalCluster>);

#[async_trait::async_trait]
impl SpaceReclaimer for LateSearch {
    async fn free_up_space(&self, _lacking_bytes: u64) -> bool {
        self.0
            .set_space(ClusterSpace::of_device(CAPACITY_BYTES, CAPACITY_BYTES));
        false
    }

    async fn keep_snapshot(&self, _snapshot: ProjectId) {}
}

fn full_of_snapshots() -> ClusterSpace {
    ClusterSpace {
        expiring_bytes: CAPACITY_BYTES,
        lasting_expiring_bytes: CAPACITY_BYTES,
        ..ClusterSpace::of_device(CAPACITY_BYTES, 0)
    }
}

#[tokio::test]
async fn a_write_gets_the_room_that_another_node_has_freed_during_its_search() {
    let (cluster, one, _) = two_nodes();
    let ino = written(&one, "f", b"").await;
    let search = Arc::new(LateSearch(cluster.clone()));
    one.set_space_reclaimer(Arc::downgrade(&search) as _);
    cluster.set_space(full_of_snapshots());
    one.statfs(ROOT_INO).await.unwrap();

    one.write(at(ino, 0, &LARGE)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_a_deletion_below_a_snapshot_a_write_waits_for_the_reports_again() {
    let (cluster, one, _) = two_nodes();
    let ino = written(&one, "f", b"").await;
    cluster.set_space(ClusterSpace::of_device(CAPACITY_BYTES, 0));
    one.statfs(ROOT_INO).await.unwrap();
    refused(one.write(at(ino, 0, &LARGE)).await, libc::ENOSPC);
    cluster.set_space(full_of_snapshots());
    one.statfs(ROOT_INO).await.unwrap();

    // Another node has removed the snapshots, and the devices have not reported that room yet.
    cluster.set_space(ClusterSpace {
        is_estimated: true,
        ..ClusterSpace::of_device(CAPACITY_BYTES, 0)
    });
    let report = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.set_space(ClusterSpace::of_device(CAPACITY_BYTES, CAPACITY_BYTES));
    };
    let (outcome, ()) = tokio::join!(one.write(at(ino, 0, &LARGE)), report);
    outcome.unwrap();
}

#[tokio::test]
async fn names_need_no_allowance_while_only_snapshots_fill_the_cluster() {
    // One more than the allowance of a node takes.
    const NAMES: usize = 1025;
    for (space, takes_overwrites, fitting) in [
        (full_of_snapshots(), true, NAMES),
        (full_of_snapshots(), false, NAMES - 1),
        (ClusterSpace::of_device(CAPACITY_BYTES, 0), true, NAMES - 1),
    ] {
        let (cluster, one, _) = two_nodes();
        cluster.set_space(ClusterSpace {
            takes_small_files: true,
            takes_overwrites,
            ..space
        });

        let mut made = 0;
        for number in 0..NAMES {
            let name = number.to_string();
            made += usize::from(
                one.make(ROOT_INO, name.as_bytes(), NewInode::file())
                    .await
                    .is_ok(),
            );
        }
        assert_eq!(made, fitting);
    }
}
