//! Volumes as programs see them: quotas, separate filesystems, snapshots.

use std::time::Duration;

use bramble_backend::BackendError;
use raftstore::meta::{
    AttrChange, EXTENT_CHARGE_BYTES, Op, ProjectLimits, RenameMode, Reply, Volume, VolumeChange, VolumeOp,
    VolumeOptions, XattrMode,
};

use super::*;

pub(super) async fn submit(vfs: &Vfs, op: VolumeOp) -> Result<Reply, BackendError> {
    vfs.backend.submit(Op::Volume(op), Bytes::new()).await
}

pub(super) async fn volume(vfs: &Vfs, name: &str, bytes: u64, inodes: u64) -> Volume {
    let op = VolumeOp::Create {
        name: name.into(),
        parent: ROOT_INO,
        entry: Bytes::copy_from_slice(name.as_bytes()),
        options: VolumeOptions {
            limits: ProjectLimits { bytes, inodes },
            ..VolumeOptions::default()
        },
        labels: Default::default(),
        source: None,
    };
    match submit(vfs, op).await {
        Ok(Reply::Volume(volume)) => volume,
        other => panic!("{other:?}"),
    }
}

pub(super) async fn file_in(vfs: &Vfs, parent: Ino, name: &str) -> Ino {
    let new = new(FileKind::Regular, 0o644);
    let made = vfs.make(parent, name.as_bytes(), new).await.unwrap();
    made.ino
}

/// Writes all bytes, in as many calls as necessary.
pub(super) async fn try_write(vfs: &Vfs, ino: Ino, offset: u64, len: usize) -> Result<(), FsError> {
    let mut done = 0;
    while done < len {
        let data = vec![7; len - done];
        done += vfs.write(at(ino, offset + done as u64, &data)).await?.len;
    }
    Ok(())
}

/// Appends to a file until the quota refuses a single byte. Returns the size of the file.
async fn fill(vfs: &Vfs, ino: Ino) -> u64 {
    for len in [256, 1] {
        while try_write(vfs, ino, stat(vfs, ino).await.size, len).await.is_ok() {}
    }
    stat(vfs, ino).await.size
}

fn used_bytes(cluster: &LocalCluster, volume: &Volume) -> u64 {
    cluster
        .reader()
        .project(volume.project)
        .unwrap()
        .unwrap()
        .usage
        .allocated_bytes
}

#[tokio::test]
async fn a_quota_is_kept_whatever_is_not_pushed_yet() {
    let (cluster, one, _) = two_nodes();
    let volume = volume(&one, "v", 10_000, 0).await;
    let file = file_in(&one, volume.root, "file").await;
    try_write(&one, file, 0, 6000).await.unwrap();
    refused(try_write(&one, file, 6000, 5000).await, libc::EDQUOT);
    let size = fill(&one, file).await;
    commit_all(&one).await;
    assert!(used_bytes(&cluster, &volume).abs_diff(10_000) <= EXTENT_CHARGE_BYTES as u64);
    // Overwriting existing bytes and renaming are still possible.
    for _ in 0..3 {
        try_write(&one, file, 100, 7000).await.unwrap();
        commit_all(&one).await;
    }
    one.rename(volume.root, b"file", volume.root, b"file.1", RenameMode::Replace)
        .await
        .unwrap();
    refused(try_write(&one, file, size, 1000).await, libc::EDQUOT);
    fill(&one, file).await;
    // A hole uses no space.
    let grow = AttrChange {
        size: Some(1 << 30),
        ..AttrChange::default()
    };
    one.setattr(file, grow).await.unwrap();
    refused(try_write(&one, file, 1 << 20, 1).await, libc::EDQUOT);
    let cut = AttrChange {
        size: Some(4000),
        ..AttrChange::default()
    };
    one.setattr(file, cut).await.unwrap();
    try_write(&one, file, 4000, 3000).await.unwrap();
    fill(&one, file).await;
    refused(
        one.fallocate(
            file,
            crate::file_ranges::FallocateMode::Allocate,
            20_000,
            100,
            USER,
        )
        .await,
        libc::EDQUOT,
    );
}

/// Rewritten bytes count as new ones until they are committed. A write that might not fit waits for that.
#[tokio::test]
async fn what_is_rewritten_does_not_count_twice() {
    let (_cluster, one, _) = two_nodes();
    let volume = volume(&one, "v", 10_000, 0).await;
    let file = file_in(&one, volume.root, "file").await;
    try_write(&one, file, 0, 6000).await.unwrap();
    commit_all(&one).await;
    try_write(&one, file, 0, 6000).await.unwrap();
    try_write(&one, file, 6000, 1000).await.unwrap();
    try_write(&one, file, 0, 7000).await.unwrap();
    try_write(&one, file, 7000, 500).await.unwrap();
    refused(try_write(&one, file, 7500, 2500).await, libc::EDQUOT);
}

#[tokio::test]
async fn a_quota_counts_what_other_nodes_have_written() {
    let (cluster, one, other) = two_nodes();
    let volume = volume(&one, "v", 10_000, 0).await;
    let mine = file_in(&one, volume.root, "mine").await;
    commit_all(&one).await;
    try_write(&one, mine, 0, 6000).await.unwrap();
    commit_all(&one).await;
    let yours = file_in(&other, volume.root, "yours").await;
    refused(try_write(&other, yours, 0, 5000).await, libc::EDQUOT);
    fill(&other, yours).await;
    commit_all(&other).await;
    refused(try_write(&one, mine, 6000, 1).await, libc::EDQUOT);
    other.unlink(volume.root, b"mine").await.unwrap();
    commit_all(&other).await;
    cluster.system(Op::Reap { inodes: vec![mine] }).unwrap();
    try_write(&one, yours, 4000, 5000).await.unwrap();
    fill(&one, yours).await;
    let change = VolumeChange {
        bytes: Some(20_000),
        ..VolumeChange::default()
    };
    let name = "v".into();
    submit(&other, VolumeOp::Change { name, change }).await.unwrap();
    try_write(&one, yours, 15_000, 1).await.unwrap();
}

#[tokio::test]
async fn files_are_limited_too() {
    let (cluster, one, _) = two_nodes();
    let volume = volume(&one, "v", 0, 4).await;
    for name in ["a", "b", "c"] {
        file_in(&one, volume.root, name).await;
    }
    let one_more = || one.make(volume.root, b"d", new(FileKind::Directory, 0o755));
    refused(one_more().await, libc::EDQUOT);
    let gone = one.lookup(volume.root, b"a").await.unwrap().ino;
    one.unlink(volume.root, b"a").await.unwrap();
    commit_all(&one).await;
    cluster.system(Op::Reap { inodes: vec![gone] }).unwrap();
    one_more().await.unwrap();
    // An existing file can still be opened.
    let opened = one
        .create(volume.root, b"b", new(FileKind::Regular, 0o644), READ_WRITE)
        .await
        .unwrap();
    assert_eq!(opened.inode.kind, FileKind::Regular);
}

#[tokio::test]
async fn a_volume_is_a_filesystem_of_its_own() {
    let (_cluster, one, other) = two_nodes();
    let volume = volume(&one, "v", 1 << 20, 100).await;
    let inside = file_in(&one, volume.root, "inside").await;
    let outside = file(&one, "outside").await;
    let replace = RenameMode::Replace;
    for vfs in [&one, &other] {
        refused(
            vfs.rename(ROOT_INO, b"outside", volume.root, b"x", replace).await,
            libc::EXDEV,
        );
        refused(
            vfs.rename(volume.root, b"inside", ROOT_INO, b"x", replace).await,
            libc::EXDEV,
        );
        refused(vfs.link(inside, ROOT_INO, b"x").await, libc::EXDEV);
        refused(vfs.link(outside, volume.root, b"x").await, libc::EXDEV);
        refused(vfs.rmdir(ROOT_INO, b"v").await, libc::EBUSY);
        refused(
            vfs.rename(ROOT_INO, b"v", ROOT_INO, b"w", replace).await,
            libc::EBUSY,
        );
        commit_all(vfs).await;
    }
    try_write(&one, inside, 0, 300_000).await.unwrap();
    // Changes that are pending on this node count at once.
    for ino in [volume.root, inside] {
        let space = one.statfs(ino).await.unwrap();
        let block = u64::from(space.block_bytes);
        assert_eq!(space.blocks * block, 1 << 20);
        // Each piece of 256 bytes can be an extent.
        let used = (space.blocks - space.blocks_free) * block;
        assert!((300_000..380_000).contains(&used), "{used}");
        assert_eq!((space.inodes, space.inodes_free), (2, 98));
    }
    let whole = one.statfs(ROOT_INO).await.unwrap();
    assert_eq!(whole.blocks * u64::from(whole.block_bytes), CAPACITY_BYTES);
    commit_all(&one).await;
    assert_eq!(
        other.statfs(inside).await.unwrap(),
        one.statfs(volume.root).await.unwrap()
    );
}

#[tokio::test]
async fn a_snapshot_shows_what_was_there_and_cannot_be_changed() {
    let (_cluster, one, other) = two_nodes();
    let volume = volume(&one, "v", 0, 0).await;
    let file = file_in(&one, volume.root, "file").await;
    write(&one, file, 0, b"before").await;
    // The snapshot contains what this node has acknowledged, even if it is not committed yet.
    let (of, name) = ("v".to_owned(), "s".to_owned());
    let taken = submit(&one, VolumeOp::Snapshot { volume: of, name }).await;
    let Ok(Reply::Snapshot(taken)) = taken else {
        panic!("{taken:?}");
    };
    write(&one, file, 0, b"after!").await;
    commit_all(&one).await;
    for vfs in [&one, &other] {
        let top = vfs.lookup(ROOT_INO, b".snapshots").await.unwrap();
        let of_volume = vfs.lookup(top.ino, b"v").await.unwrap();
        assert_eq!(vfs.lookup(of_volume.ino, b"s").await.unwrap().ino, taken.root);
        let copied = vfs.lookup(taken.root, b"file").await.unwrap().ino;
        assert_eq!(read_all(vfs, copied).await, "before");
        assert_eq!(read_all(vfs, file).await, "after!");
        let erofs = libc::EROFS;
        refused(vfs.open(copied, READ_WRITE).await, erofs);
        let reading = OpenFlags {
            read: true,
            ..OpenFlags::default()
        };
        let opened = vfs.open(copied, reading).await.unwrap();
        refused(try_write(vfs, copied, 0, 1).await, erofs);
        refused(
            vfs.make(taken.root, b"x", new(FileKind::Regular, 0o644)).await,
            erofs,
        );
        refused(vfs.unlink(taken.root, b"file").await, erofs);
        refused(vfs.rmdir(of_volume.ino, b"s").await, erofs);
        refused(
            vfs.make(of_volume.ino, b"x", new(FileKind::Directory, 0o755))
                .await,
            erofs,
        );
        refused(vfs.rmdir(ROOT_INO, b".snapshots").await, erofs);
        let mode = AttrChange {
            mode: Some(0),
            ..AttrChange::default()
        };
        refused(vfs.setattr(copied, mode).await, erofs);
        let set = vfs.set_xattr(copied, b"user.a", Bytes::new(), XattrMode::Set, false);
        refused(set.await, erofs);
        vfs.release(copied, opened.handle).await.unwrap();
    }
}

/// Attributes and link targets are metadata, which every node stores. So the quota must limit them, too.
#[tokio::test]
async fn attributes_and_link_targets_are_limited_too() {
    let (cluster, one, _) = two_nodes();
    let volume = volume(&one, "v", 200_000, 0).await;
    let mut files = 0;
    let refusal = loop {
        let file = file_in(&one, volume.root, &format!("file{files}")).await;
        let value = Bytes::from(vec![7; 30_000]);
        match one.set_xattr(file, b"user.a", value, XattrMode::Set, false).await {
            Ok(()) => files += 1,
            refusal => break refusal,
        }
    };
    refused(refusal, libc::EDQUOT);
    assert_eq!(files, 6);
    let mut links = 0;
    let refusal = loop {
        let mut link = new(FileKind::Symlink, 0o777);
        link.target = Bytes::from(vec![b'x'; 4000]);
        match one
            .make(volume.root, format!("link{links}").as_bytes(), link)
            .await
        {
            Ok(_) => links += 1,
            refusal => break refusal,
        }
    };
    refused(refusal, libc::EDQUOT);
    assert_eq!(links, 4);
    commit_all(&one).await;
    let project = cluster.reader().project(volume.project).unwrap().unwrap();
    assert!((190_000..=200_000).contains(&project.usage.allocated_bytes));
}

#[tokio::test]
async fn names_and_extents_are_limited_too() {
    let (cluster, one, _) = two_nodes();
    for (how, limit) in [("links", 10_000), ("bytes", 10_000), ("rewrites", 20_000)] {
        let volume = volume(&one, how, 10_000, 0).await;
        let file = file_in(&one, volume.root, "file").await;
        try_write(&one, file, 0, 2000).await.unwrap();
        commit_all(&one).await;
        let changes = async {
            for n in 0..1000 {
                match how {
                    "links" => drop(one.link(file, volume.root, n.to_string().as_bytes()).await?),
                    "bytes" => try_write(&one, file, 2000 + 2 * n, 1).await?,
                    _ => try_write(&one, file, 2 * n, 1).await?,
                }
            }
            Ok(())
        };
        refused(changes.await, libc::EDQUOT);
        commit_all(&one).await;
        let used = used_bytes(&cluster, &volume);
        assert!(used.abs_diff(limit) < 140, "{how}: {used}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_space_of_a_removed_file_can_be_used_at_once() {
    let cluster = cluster();
    let leader = leases::LocalLeader::new(cluster.store());
    let one = leases::leased_vfs(&cluster, &leader, small_limits());
    let volume = volume(&one, "v", 10_000, 0).await;
    let mut files = Vec::new();
    for name in ["a", "b", "c", "d"] {
        files.push(file_in(&one, volume.root, name).await);
    }
    for (at, name) in [b"a", b"b"].into_iter().enumerate() {
        fill(&one, files[at]).await;
        one.unlink(volume.root, name).await.unwrap();
        let reuse = async {
            match at {
                0 => try_write(&one, files[1], 0, 5000).await,
                _ => {
                    one.fallocate(
                        files[2],
                        crate::file_ranges::FallocateMode::Allocate,
                        0,
                        5000,
                        USER,
                    )
                    .await
                }
            }
        };
        let reap = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster
                .system(Op::Reap {
                    inodes: vec![files[at]],
                })
                .unwrap();
        };
        tokio::join!(reuse, reap).0.unwrap();
    }
    // A removed file that stays open delays only the first refusal.
    one.unlink(volume.root, b"c").await.unwrap();
    let size = fill(&one, files[3]).await;
    let start = tokio::time::Instant::now();
    refused(try_write(&one, files[3], size, 1).await, libc::EDQUOT);
    assert!(start.elapsed() < Duration::from_secs(1));
}

#[tokio::test]
async fn the_names_of_a_copy_out_of_a_snapshot_fit_on_a_full_cluster() {
    let cluster = cluster();
    let clock = raftstore::testing::ManualClock::at_wall(0);
    let vfs = Vfs::new(
        cluster.node().unwrap(),
        clock.clone(),
        small_limits(),
        Arc::default(),
    );
    let root = volume(&vfs, "v", 0, 0).await.root;
    write(&vfs, file_in(&vfs, root, "old").await, 0, b"photo").await;
    let snapshot = VolumeOp::Snapshot {
        volume: "v".into(),
        name: "s".into(),
    };
    let Ok(Reply::Snapshot(snapshot)) = submit(&vfs, snapshot).await else {
        panic!("no snapshot");
    };
    let saved = vfs.lookup(snapshot.root, b"old").await.unwrap().ino;
    let copy = file_in(&vfs, root, "copy").await;

    cluster.set_space(bramble_backend::ClusterSpace {
        takes_overwrites: true,
        ..bramble_backend::ClusterSpace::of_device(CAPACITY_BYTES, 0)
    });
    vfs.statfs(ROOT_INO).await.unwrap();
    let make = async |name| vfs.make(root, name, new(FileKind::Regular, 0o644)).await;
    refused(make(b"early").await, libc::ENOSPC);

    vfs.copy_range((saved, 0), (copy, 0), 5, ROOT).await.unwrap();
    clock.pass(std::time::Duration::from_secs(59));
    make(b"next").await.unwrap();
    clock.pass(std::time::Duration::from_secs(1));
    refused(make(b"late").await, libc::ENOSPC);
}
