//! Which leases and commits the locks need.

use std::time::Duration;

use raftstore::meta::LockKind;

use super::leases::{LocalLeader, leased_vfs};
use super::locks::{flock, posix, request, soon, waiting};
use super::*;
use crate::LockRequest;

/// Two nodes that know the file `db`.
async fn two_nodes() -> (Arc<LocalCluster>, [Arc<Vfs>; 2], Ino) {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let [one, other] = [(), ()].map(|()| leased_vfs(&cluster, &leader, small_limits()));
    let ino = file(&one, "db").await;
    (cluster, [one, other], ino)
}

fn shared(request: LockRequest) -> LockRequest {
    LockRequest {
        exclusive: false,
        ..request
    }
}

#[tokio::test]
async fn readers_of_a_sqlite_file_need_no_log_entry() {
    let (cluster, nodes, ino) = two_nodes().await;
    stat(&nodes[1], ino).await;
    let bytes = |token, start, end| shared(request(ino, token, LockKind::Posix, start, end));
    let first = cluster.store().applied_index();
    for token in 0..20 {
        // The queries overlap, on each node and across the nodes.
        for vfs in &nodes {
            vfs.lock(bytes(token % 3, 0, 0), false).await.unwrap();
            vfs.lock(bytes(token % 3, 2, 511), false).await.unwrap();
            vfs.unlock(&bytes(token % 3, 0, 0)).await.unwrap();
            vfs.unlock(&posix(ino, (token + 2) % 3)).await.unwrap();
        }
    }
    for vfs in &nodes {
        vfs.unlock(&posix(ino, 19 % 3)).await.unwrap();
        commit_all(vfs).await;
    }
    assert_eq!(cluster.store().applied_index(), first);
}

#[tokio::test]
async fn tests_and_writers_see_the_shared_locks_in_the_memory_of_other_nodes() {
    let (_cluster, [one, other], ino) = two_nodes().await;
    for _ in 0..2 {
        one.lock(shared(posix(ino, 1)), false).await.unwrap();
        assert!(other.get_lock(&posix(ino, 2)).await.unwrap().is_some());
        one.unlock(&posix(ino, 1)).await.unwrap();
        stat(&other, ino).await;
        assert_eq!(other.get_lock(&posix(ino, 2)).await.unwrap(), None);
        one.lock(shared(posix(ino, 1)), false).await.unwrap();
        refused(other.lock(posix(ino, 2), false).await, libc::EAGAIN);
        one.unlock(&posix(ino, 1)).await.unwrap();
        other.lock(posix(ino, 2), false).await.unwrap();
        other.unlock(&posix(ino, 2)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn short_readers_hand_over_to_a_writer_without_a_commit() {
    for lock in [posix, flock] {
        let (cluster, [one, other], ino) = two_nodes().await;
        // At each moment, one of the readers has its lock.
        let readers = [0, 1].map(|token| {
            let vfs = one.clone();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(2 * token)).await;
                loop {
                    vfs.lock(shared(lock(ino, token)), true).await.unwrap();
                    tokio::time::sleep(Duration::from_millis(4)).await;
                    vfs.unlock(&lock(ino, token)).await.unwrap();
                }
            })
        });
        let first = cluster.store().applied_index();
        // The writer arrives at each point of the readers' cycle.
        for pause_ms in 1..=24 {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            let granted = tokio::time::timeout(Duration::from_secs(1), other.lock(lock(ino, 9), true));
            granted.await.expect("the writer starves").unwrap();
            other.unlock(&lock(ino, 9)).await.unwrap();
        }
        assert_eq!(cluster.store().applied_index(), first);
        readers.iter().for_each(|reader| reader.abort());
    }
}

#[tokio::test]
async fn the_waiters_of_a_node_share_one_log_entry() {
    let (cluster, [one, other], ino) = two_nodes().await;
    one.lock(posix(ino, 1), false).await.unwrap();
    commit_all(&one).await;
    let first = cluster.store().applied_index();
    let locks = [2, 3, 4].map(|token| waiting(&other, shared(posix(ino, token))));
    let waiters = futures::future::join_all(locks).await;
    assert_eq!(cluster.store().applied_index(), first + 1);
    one.unlock(&posix(ino, 1)).await.unwrap();
    for waiter in waiters {
        soon(waiter).await.unwrap();
    }
}

#[tokio::test]
async fn a_waiter_of_another_node_goes_before_all_waiters_of_the_holders_node() {
    let (_cluster, [one, other], ino) = two_nodes().await;
    one.lock(flock(ino, 1), false).await.unwrap();
    let far = waiting(&other, flock(ino, 2)).await;
    let near = [
        waiting(&one, flock(ino, 3)).await,
        waiting(&one, flock(ino, 4)).await,
    ];
    one.unlock(&flock(ino, 1)).await.unwrap();
    soon(far).await.unwrap();
    assert!(near.iter().all(|waiter| !waiter.is_finished()));
}
