//! Volume commands beside uncommitted changes.

use std::time::Duration;

use raftstore::meta::{AttrChange, Op, ProjectLimits, RenameMode, VolumeOp};

use super::leases::leased_pair;
use super::projects::{file_in, submit, try_write, volume};
use super::*;

async fn directory_in(vfs: &Vfs, parent: Ino, name: &str) -> Ino {
    let made = vfs.make(parent, name.as_bytes(), new(FileKind::Directory, 0o755));
    made.await.unwrap().ino
}

/// Creates the volume `v`. Returns a directory in it, whose lease no command needs.
pub(super) async fn volume_with_files(vfs: &Vfs) -> Ino {
    let directory = directory_in(vfs, volume(vfs, "v", 0, 0).await.root, "directory").await;
    file_in(vfs, directory, "old").await;
    commit_all(vfs).await;
    directory
}

/// Makes several kinds of changes that build on each other, and commits none.
pub(super) async fn change_everything(vfs: &Vfs, directory: Ino) {
    let old = vfs.lookup(directory, b"old").await.unwrap().ino;
    let chmod = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    vfs.setattr(old, chmod).await.unwrap();
    vfs.link(old, directory, b"link").await.unwrap();
    vfs.unlink(directory, b"old").await.unwrap();
    let below = directory_in(vfs, directory, "old").await;
    write(vfs, file_in(vfs, below, "new").await, 0, b"bytes").await;
    vfs.rename(below, b"new", directory, b"link", RenameMode::Replace)
        .await
        .unwrap();
    vfs.rmdir(directory, b"old").await.unwrap();
}

pub(super) fn removal() -> VolumeOp {
    let (name, keep, force) = ("v".into(), None, true);
    VolumeOp::Remove { name, keep, force }
}

fn quota(directory: Ino, bytes: u64) -> VolumeOp {
    let limits = ProjectLimits { bytes, inodes: 0 };
    VolumeOp::SetQuota { directory, limits }
}

#[tokio::test]
async fn a_removal_comes_after_all_acknowledged_changes() {
    let (cluster, _, one, other) = leased_pair();
    let database = file(&one, "database").await;
    let directory = volume_with_files(&one).await;
    change_everything(&one, directory).await;
    submit(&other, removal()).await.unwrap();
    one.sync(database, None).await.unwrap();
    assert!(cluster.reader().lookup(directory, b"link").unwrap().is_some());
    refused(one.unlink(directory, b"link").await, libc::EROFS);
}

#[tokio::test]
async fn a_refused_change_of_a_file_that_exists_is_still_a_loss() {
    let (cluster, _, one, _) = leased_pair();
    let top = directory(&one, "top").await;
    one.link(file(&one, "file").await, top, b"link").await.unwrap();
    cluster.system(Op::Volume(quota(top, 0))).unwrap();
    refused(one.sync(top, None).await, libc::EIO);
}

#[tokio::test]
async fn a_new_border_takes_back_no_rename_and_no_link() {
    for is_volume in [false, true] {
        let (_, _, one, other) = leased_pair();
        let (top, outside) = (directory(&one, "top").await, directory(&one, "outside").await);
        let inside = directory_in(&one, top, "inside").await;
        let linked = file_in(&one, outside, "linked").await;
        let moved = file_in(&one, inside, "moved").await;
        commit_all(&one).await;
        one.link(linked, inside, b"linked").await.unwrap();
        one.unlink(outside, b"linked").await.unwrap();
        one.rename(inside, b"moved", outside, b"moved", RenameMode::Replace)
            .await
            .unwrap();
        if is_volume {
            volume(&other, "top", 0, 0).await;
        } else {
            submit(&other, quota(top, 1 << 20)).await.unwrap();
        }
        for (parent, name, ino) in [(inside, "linked", linked), (outside, "moved", moved)] {
            let found = other.lookup(parent, name.as_bytes()).await.unwrap();
            assert_eq!(
                (found.ino, found.project),
                (ino, stat(&other, parent).await.project)
            );
        }
        commit_all(&one).await;
        refused(one.link(moved, inside, b"back").await, libc::EXDEV);
    }
}

#[tokio::test]
async fn a_new_quota_stops_a_program_that_never_pauses() {
    const LIMIT_BYTES: u64 = 5000;
    for is_on_same_node in [true, false] {
        let (_, _, one, other) = leased_pair();
        let logs = directory(&one, "logs").await;
        let log = file_in(&one, logs, "log").await;
        commit_all(&one).await;
        let node = if is_on_same_node { one.clone() } else { other };
        let command = tokio::spawn(async move { submit(&node, quota(logs, LIMIT_BYTES)).await });
        while !command.is_finished() {
            write(&one, log, 0, b"line").await;
            tokio::task::yield_now().await;
        }
        command.await.unwrap().unwrap();
        refused(try_write(&one, log, 0, 10_000).await, libc::EDQUOT);
        assert!(stat(&one, log).await.size <= LIMIT_BYTES);
    }
}

#[tokio::test]
async fn a_command_that_waits_delays_no_other_volume() {
    let (cluster, _, one, other) = leased_pair();
    let database = file_in(&one, volume(&one, "db", 0, 0).await.root, "table").await;
    let large = file_in(&one, volume_with_files(&one).await, "large").await;
    cluster.set_chunks_flow(false);
    write(&one, large, 0, &[7; 5000]).await;
    let command = tokio::spawn(async move { submit(&other, removal()).await });
    tokio::time::sleep(Duration::from_millis(20)).await;
    write(&one, database, 0, b"row").await;
    one.sync(database, None).await.unwrap();
    assert!(!command.is_finished());
    cluster.set_chunks_flow(true);
    command.await.unwrap().unwrap();
}

#[tokio::test]
async fn an_adoption_refuses_no_acknowledged_change() {
    for rows_max in 0..6 {
        let (cluster, _, one, other) = leased_pair();
        let site = directory_in(&one, ROOT_INO, "site").await;
        let directory = directory_in(&one, site, "directory").await;
        file_in(&one, directory, "old").await;
        let table = file_in(&one, directory, "table").await;
        commit_all(&one).await;
        submit(&other, VolumeOp::BeginAdoption { directory: site })
            .await
            .unwrap();
        let project = cluster.reader().adoptions().unwrap()[0];
        let proceed = |rows_max| submit(&other, VolumeOp::ContinueAdoption { project, rows_max });
        proceed(rows_max).await.unwrap();
        change_everything(&one, directory).await;
        write(&one, table, 0, b"row").await;
        one.link(table, ROOT_INO, b"outside").await.unwrap();
        proceed(100).await.unwrap();
        // The overlay can still show these inodes without their project.
        one.rename(directory, b"table", site, b"table", RenameMode::Replace)
            .await
            .unwrap();
        submit(&other, VolumeOp::EndAdoption { project }).await.unwrap();
        submit(&other, quota(site, 4096)).await.unwrap();
        refused(try_write(&one, table, 0, 8192).await, libc::EDQUOT);
        one.sync(table, None).await.unwrap();
        assert_eq!(cluster.reader().inode(table).unwrap().unwrap().nlink, 2);
    }
}
