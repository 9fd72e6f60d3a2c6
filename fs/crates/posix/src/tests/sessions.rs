//! What programs learn when their node loses its session.

use bramble_backend::{Backend as _, SyncWhat};
use raftstore::meta::{AttrChange, Op, RenameMode};

use super::leases::{committed, leased_pair, opened};
use super::locks::{settle, soon};
use super::*;

/// Ends this node's session.
fn expire(cluster: &LocalCluster, vfs: &Vfs) {
    let session = vfs.backend.session();
    cluster.system(Op::ExpireSession { session }).unwrap();
}

#[tokio::test]
async fn files_that_were_open_for_writing_when_the_session_ended_take_no_changes() {
    let (cluster, one, other) = two_nodes();
    let (ino, dir) = (file(&one, "f").await, directory(&one, "d").await);
    let writer = one.open(ino, READ_WRITE).await.unwrap().handle;
    let reader = one.open(ino, READ).await.unwrap().handle;
    let through = |handle| WriteRequest {
        handle,
        ..at(ino, 0, b"old")
    };
    one.write(through(writer)).await.unwrap();
    commit_all(&one).await;
    // Under leases, these changes make the first node wait for the other one.
    write(&other, ino, 0, b"new").await;
    let kind = new(FileKind::Regular, 0o644);
    other.make(dir, b"made", kind.clone()).await.unwrap();
    cluster.set_quorum(false);
    let late_write = tokio::spawn({
        let (vfs, request) = (one.clone(), through(writer));
        async move { vfs.write(request).await }
    });
    let late_name = tokio::spawn({
        let (vfs, kind) = (one.clone(), kind.clone());
        async move { vfs.make(dir, b"late", kind).await }
    });
    settle().await;
    assert!(!late_write.is_finished() && !late_name.is_finished());
    expire(&cluster, &one);
    cluster.set_quorum(true);
    refused(soon(late_write).await, libc::EIO);
    refused(soon(late_name).await, libc::EIO);

    refused(one.write(through(writer)).await, libc::EIO);
    let size = AttrChange {
        size: Some(0),
        ..AttrChange::default()
    };
    refused(one.setattr_through(ino, Some(writer), size).await, libc::EIO);
    // A program that repeats fsync must not take the second result for success.
    refused(one.sync(ino, Some(writer)).await, libc::EIO);
    refused(one.sync(ino, Some(writer)).await, libc::EIO);
    one.sync(ino, Some(reader)).await.unwrap();
    assert_eq!(read_all(&one, ino).await[..], *b"new");

    let fresh = one.open(ino, READ_WRITE).await.unwrap().handle;
    let mapped = WriteRequest {
        from_mapping: true,
        ..through(fresh)
    };
    refused(one.write(mapped.clone()).await, libc::EIO);
    assert_eq!(read_all(&other, ino).await[..], *b"new");
    one.write(through(fresh)).await.unwrap();
    one.sync(ino, Some(fresh)).await.unwrap();
    one.release(ino, writer).await.unwrap();
    one.write(mapped).await.unwrap();
    one.make(dir, b"late", kind).await.unwrap();
}

#[tokio::test]
async fn each_open_file_reports_what_was_lost_with_the_session() {
    let (cluster, _, one, _) = leased_pair();
    let (lost, _) = opened(&one, "lost").await;
    let (renamed, _) = opened(&one, "renamed").await;
    commit_all(&one).await;
    let mut handles = Vec::new();
    for ino in [lost, lost, renamed] {
        handles.push((ino, one.open(ino, READ).await.unwrap().handle));
    }
    handles.push((ROOT_INO, one.open_dir(ROOT_INO).await.unwrap().handle));
    let waits = one.open(lost, READ).await.unwrap().handle;
    write(&one, lost, 0, b"unsynced").await;
    one.rename(ROOT_INO, b"renamed", ROOT_INO, b"another", RenameMode::Replace)
        .await
        .unwrap();
    cluster.set_quorum(false);
    let waiting = tokio::spawn({
        let vfs = one.clone();
        async move { vfs.sync(lost, Some(waits)).await }
    });
    settle().await;
    assert!(!waiting.is_finished());
    expire(&cluster, &one);
    cluster.set_quorum(true);
    refused(soon(waiting).await, libc::EIO);
    // Several processes may have inherited the descriptor.
    for _ in 0..2 {
        refused(one.check_written(lost, Some(handles[0].1)), libc::EIO);
    }
    for (ino, handle) in handles {
        refused(one.sync(ino, Some(handle)).await, libc::EIO);
        one.sync(ino, Some(handle)).await.unwrap();
    }
    let later = one.open(lost, READ_WRITE).await.unwrap().handle;
    one.sync(lost, Some(later)).await.unwrap();
}

#[tokio::test]
async fn a_later_open_reports_a_loss_at_its_first_fsync_and_not_at_close() {
    let (cluster, _, one, _) = leased_pair();
    let (log, _) = opened(&one, "log").await;
    commit_all(&one).await;
    write(&one, log, 0, b"unsynced").await;
    expire(&cluster, &one);
    settle().await;
    let later = Some(one.open(log, READ_WRITE).await.unwrap().handle);
    one.check_written(log, later).unwrap();
    refused(one.sync(log, later).await, libc::EIO);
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

async fn replace(vfs: &Vfs, from: &[u8], to: &[u8]) -> Result<(), FsError> {
    vfs.rename(ROOT_INO, from, ROOT_INO, to, RenameMode::Replace)
        .await
}

/// A node that has lost its session and the bytes of the new file `made`, whose name is committed. `conf` is an
/// older file. Returns the inodes of `conf` and `made`.
async fn node_that_lost_bytes() -> (Arc<LocalCluster>, Arc<Vfs>, Ino, Ino) {
    let (cluster, _, one, _) = leased_pair();
    let (old, _) = opened(&one, "conf").await;
    write(&one, old, 0, b"old").await;
    let (made, handle) = opened(&one, "made").await;
    commit_all(&one).await;
    write(&one, made, 0, b"new").await;
    one.release(made, handle).await.unwrap();
    expire(&cluster, &one);
    (cluster, one, old, made)
}

#[tokio::test]
async fn a_file_that_lost_bytes_does_not_replace_another() {
    let (_cluster, one, old, made) = node_that_lost_bytes().await;
    refused(replace(&one, b"made", b"conf").await, libc::EIO);
    refused(one.link(made, ROOT_INO, b"link").await, libc::EIO);
    assert_eq!(one.lookup(ROOT_INO, b"conf").await.unwrap().ino, old);
    // Logs are rotated like this.
    replace(&one, b"made", b"moved").await.unwrap();
    refused(replace(&one, b"moved", b"conf").await, libc::EIO);
    write(&one, made, 0, b"new").await;
    replace(&one, b"moved", b"conf").await.unwrap();
    assert_eq!(one.lookup(ROOT_INO, b"conf").await.unwrap().ino, made);
    assert_eq!(read_all(&one, made).await[..], *b"new");
}

#[tokio::test]
async fn a_file_that_was_committed_empty_as_the_session_ended_does_not_replace_another() {
    let (cluster, _, one, _) = leased_pair();
    let (old, _) = opened(&one, "conf").await;
    write(&one, old, 0, b"old").await;
    commit_all(&one).await;
    let (made, handle) = opened(&one, "made").await;
    write(&one, made, 0, b"new").await;
    one.release(made, handle).await.unwrap();
    expire(&cluster, &one);
    refused(one.sync(ROOT_INO, None).await, libc::EIO);
    // The node had proposed the new name, and learns only now that it is committed.
    let name = Op::Create {
        parent: ROOT_INO,
        name: Bytes::from_static(b"made"),
        new: new(FileKind::Regular, 0o644),
        exclusive: true,
        ino: Some(made),
    };
    cluster.system(name).unwrap();
    refused(replace(&one, b"made", b"conf").await, libc::EIO);
    assert_eq!(one.lookup(ROOT_INO, b"conf").await.unwrap().ino, old);
}

#[tokio::test]
async fn a_file_of_which_a_part_was_committed_as_the_session_ended_does_not_replace_another() {
    let (cluster, one, old, made) = node_that_lost_bytes().await;
    // The node had proposed a part of the file, and learns only now that it is committed.
    let change = AttrChange {
        size: Some(1),
        ..AttrChange::default()
    };
    cluster.system(Op::SetAttr { ino: made, change }).unwrap();
    refused(replace(&one, b"made", b"conf").await, libc::EIO);
    assert_eq!(one.lookup(ROOT_INO, b"conf").await.unwrap().ino, old);
}
