//! What programs learn when their node loses its session.

use std::time::Duration;

use bramble_backend::mount_log::FenceCause;
use bramble_backend::{Backend as _, BackendError, SyncWhat};
use bramble_base::timing::{ELECTION_GRACE, LEASE_VALIDITY};
use futures::FutureExt as _;
use raftstore::clock::Moment;
use raftstore::meta::{AttrChange, LockKind, Op};
use tokio::time::{Instant, timeout};

use super::super::{LockRequest, ProcessFate};
use super::leases::{LocalLeader, committed, leased_pair, leased_vfs, opened};
use super::locks::{flock, settle, soon};
use super::*;

/// Ends this node's session.
fn expire(cluster: &LocalCluster, vfs: &Vfs) {
    let session = vfs.backend.session();
    cluster.system(Op::ExpireSession { session }).unwrap();
}

#[tokio::test]
async fn a_writer_a_lock_or_a_lost_change_fences_the_whole_mount() {
    for cause in [FenceCause::Writer, FenceCause::Lock, FenceCause::LostChange] {
        let (cluster, _, one, other) = leased_pair();
        let (ino, bystander) = (file(&one, "f").await, file(&one, "g").await);
        match cause {
            FenceCause::Writer => drop(one.open(ino, READ_WRITE).await.unwrap()),
            FenceCause::Lock => one.lock(flock(ino, 1), false).await.unwrap(),
            FenceCause::LostChange => drop(write(&one, ino, 0, b"unsynced").await),
        }
        expire(&cluster, &one);
        assert_eq!(one.locks.log.fenced().now_or_never(), Some((cause, ino)));
        // The node opens its next session meanwhile.
        tokio::time::sleep(Duration::from_millis(20)).await;
        for ino in [ino, bystander] {
            refused(one.open(ino, READ_WRITE).await, libc::EIO);
            refused(one.write(at(ino, 0, b"late")).await, libc::EIO);
            refused(one.lock(flock(ino, 1), true).await, libc::EIO);
            refused(one.sync(ino, None).await, libc::EIO);
            let closed = one.close_descriptor(ino, 0, 1, || ProcessFate::Runs);
            refused(closed.await, libc::EIO);
            assert_eq!(read_all(&other, ino).await, "");
        }
        refused(one.unlink(ROOT_INO, b"g").await, libc::EIO);
    }
}

#[tokio::test]
async fn a_node_of_readers_keeps_its_mount_and_fails_only_waiting_changes() {
    let (cluster, one, other) = two_nodes();
    let (ino, dir) = (file(&one, "f").await, directory(&one, "d").await);
    let reader = one.open(ino, READ).await.unwrap().handle;
    // Under leases, these changes make the first node wait for the other one.
    write(&other, ino, 0, b"new").await;
    let kind = new(FileKind::Regular, 0o644);
    other.make(dir, b"made", kind.clone()).await.unwrap();
    cluster.set_quorum(false);
    let late_name = tokio::spawn({
        let (vfs, kind) = (one.clone(), kind.clone());
        async move { vfs.make(dir, b"late", kind).await }
    });
    settle().await;
    assert!(!late_name.is_finished());
    expire(&cluster, &one);
    cluster.set_quorum(true);
    refused(soon(late_name).await, libc::EIO);
    one.sync(ino, Some(reader)).await.unwrap();
    assert_eq!(read_all(&one, ino).await, "new");
    one.make(dir, b"late", kind).await.unwrap();
    assert!(!one.locks.log.is_fenced());
}

#[tokio::test]
async fn a_later_open_reports_a_loss_at_its_first_fsync_and_not_at_close() {
    let (_cluster, backend, one, _) = leased_pair();
    let (log, bystander) = (file(&one, "log").await, file(&one, "bystander").await);
    backend.losses().unwrap().add([log], true, BackendError::NoSpace);
    let unconcerned = one.open(bystander, READ_WRITE).await.unwrap().handle;
    one.sync(bystander, Some(unconcerned)).await.unwrap();
    let later = Some(one.open(log, READ_WRITE).await.unwrap().handle);
    one.check_written(log, later).unwrap();
    refused(one.sync(log, later).await, libc::ENOSPC);
    one.sync(log, later).await.unwrap();
}

#[tokio::test]
async fn a_name_that_the_cluster_refuses_counts_as_lost() {
    let (cluster, _, one, _) = leased_pair();
    let (ino, handle) = opened(&one, "f").await;
    commit_all(&one).await;
    let kind = new(FileKind::Regular, 0o644);
    one.make(ROOT_INO, b"taken", kind.clone()).await.unwrap();
    // Leases normally prevent this.
    let taken = Op::Create {
        parent: ROOT_INO,
        name: Bytes::from_static(b"taken"),
        new: kind,
        exclusive: true,
        ino: None,
    };
    cluster.system(taken).unwrap();
    refused(one.sync(ino, Some(handle)).await, libc::EIO);
    one.sync(ino, Some(handle)).await.unwrap();
}

#[tokio::test]
async fn changes_of_a_file_that_another_node_has_removed_are_no_loss() {
    let (cluster, _, one, _) = leased_pair();
    let (other, handle) = opened(&one, "other").await;
    let removed = file(&one, "removed").await;
    let mode = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    one.setattr(removed, mode).await.unwrap();
    // Volumes are changed like this, without a lease of the file.
    let name = Bytes::from_static(b"removed");
    let parent = ROOT_INO;
    cluster.system(Op::Unlink { parent, name }).unwrap();
    cluster
        .system(Op::Reap {
            inodes: vec![removed],
        })
        .unwrap();
    one.sync(other, Some(handle)).await.unwrap();
}

#[tokio::test]
async fn a_node_that_stops_pushes_what_it_has_and_takes_no_more() {
    let (cluster, backend, one, _) = leased_pair();
    let (ino, _) = opened(&one, "f").await;
    write(&one, ino, 0, b"before").await;
    backend.refuse_changes();
    refused(one.write(at(ino, 6, b"after")).await, libc::EIO);
    backend.sync(SyncWhat::Everything).await.unwrap();
    assert_eq!(committed(&cluster, ino).0, 6);
    backend.close();
    refused(one.getattr(ino).await, libc::EIO);
}

#[tokio::test(start_paused = true)]
async fn syncfs_commits_all_files_and_fails_without_a_majority() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    leader.renew_until(Moment::START);
    let one = leased_vfs(&cluster, &leader, small_limits());
    let renew = || leader.renew_until(one.clock.monotonic() + LEASE_VALIDITY);
    renew();
    let files = [file(&one, "f").await, file(&one, "g").await];
    let is_committed = || one.backend.uncommitted_inodes().is_empty();
    for ino in files {
        write(&one, ino, 0, b"first").await;
    }
    assert!(!is_committed());
    one.sync_filesystem().await.unwrap();
    assert!(is_committed());

    write(&one, files[0], 0, b"later").await;
    cluster.set_quorum(false);
    assert!(one.sync_filesystem().await.is_err());
    assert!(!is_committed());
    cluster.set_quorum(true);
    renew();
    one.sync_filesystem().await.unwrap();
    assert!(is_committed());
}

#[tokio::test(start_paused = true)]
async fn a_process_that_ends_waits_for_its_closes_only_beside_a_majority() {
    const LONG: Duration = Duration::from_secs(100);
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    leader.renew_until(Moment::START);
    let one = leased_vfs(&cluster, &leader, small_limits());
    let renew = |time| leader.renew_until(one.clock.monotonic() + time);
    let close = async |(ino, handle), fate| one.close_descriptor(ino, handle, 1, || fate).await;
    renew(LONG);
    let mut files = Vec::new();
    for number in 0..6 {
        let file = opened(&one, &format!("log{number}")).await;
        let lock = LockRequest {
            kind: LockKind::Posix,
            ..flock(file.0, 1)
        };
        one.lock(lock, false).await.unwrap();
        files.push(file);
    }
    commit_all(&one).await;
    cluster.set_quorum(false);
    for (ino, _) in &files {
        write(&one, *ino, 0, &[1; 2000]).await;
    }

    // While the leases are valid, the commit is only slow.
    let begun = Instant::now();
    refused(close(files[0], ProcessFate::Killed).await, libc::EINTR);
    assert_eq!(begun.elapsed(), Duration::ZERO);
    refused(close(files[1], ProcessFate::Exits).await, libc::EINTR);
    assert_eq!(begun.elapsed().as_secs(), (LONG + ELECTION_GRACE).as_secs());

    // These closes wait for their unlocks.
    let begun = Instant::now();
    refused(close(files[2], ProcessFate::Exits).await, libc::EINTR);
    refused(close(files[3], ProcessFate::Killed).await, libc::EINTR);
    assert_eq!(begun.elapsed(), Duration::ZERO);
    assert!(timeout(LONG, close(files[4], ProcessFate::Runs)).await.is_err());

    // An election takes a little longer than the leases last.
    renew(LEASE_VALIDITY);
    let mut closing = std::pin::pin!(close(files[5], ProcessFate::Exits));
    let election = LEASE_VALIDITY + ELECTION_GRACE / 2;
    assert!(timeout(election, &mut closing).await.is_err());
    cluster.set_quorum(true);
    renew(LONG);
    closing.await.unwrap();
    assert_eq!(committed(&cluster, files[5].0).0, 2000);

    tokio::time::sleep(LONG / 2).await;
    for (ino, _) in files {
        assert_eq!(committed(&cluster, ino).0, 2000);
        assert_eq!(cluster.reader().file_locks(ino).unwrap().iter().count(), 0);
    }
}
