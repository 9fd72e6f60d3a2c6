//! Copying by reference.

use super::*;

#[tokio::test]
async fn a_copy_shares_bytes_and_then_goes_its_own_way() {
    let (cluster, one, other) = two_nodes();
    let (source, target) = (file(&one, "a").await, file(&one, "b").await);
    let data: Vec<u8> = (0..1000_u32).map(|i| (i % 250) as u8).collect();
    write(&one, source, 0, &data).await;
    commit_all(&one).await;
    let stored = cluster.chunk_count();
    let copied = other
        .copy_range((source, 0), (target, 0), 5000, ROOT)
        .await
        .unwrap();
    assert_eq!(copied, 1000);
    assert_eq!(cluster.chunk_count(), stored);
    assert_eq!(read_all(&one, target).await, data);
    write(&one, source, 0, b"changed").await;
    assert_eq!(read_all(&one, target).await, data);
}

#[tokio::test]
async fn ranges_of_one_file_must_not_overlap() {
    let (_cluster, one, _) = two_nodes();
    let ino = file(&one, "a").await;
    write(&one, ino, 0, b"0123456789").await;
    refused(one.copy_range((ino, 0), (ino, 5), 6, ROOT).await, libc::EINVAL);
    assert_eq!(one.copy_range((ino, 0), (ino, 5), 5, ROOT).await.unwrap(), 5);
    assert_eq!(&read_all(&one, ino).await[..], b"0123401234");
    assert_eq!(one.copy_range((ino, 10), (ino, 20), 5, ROOT).await.unwrap(), 0);
    refused(
        one.copy_range((ino, u64::MAX), (ino, 0), 5, ROOT).await,
        libc::EINVAL,
    );
}

#[tokio::test]
async fn a_small_copy_waits_for_no_commit() {
    let (cluster, _, one, _) = super::leases::leased_pair();
    let (source, target) = (file(&one, "a").await, file(&one, "b").await);
    write(&one, source, 2, b"small").await;
    for (offset, expected) in [(0, 7), (7, 0)] {
        let copied = one
            .copy_range((source, offset), (target, offset), 1 << 30, ROOT)
            .await;
        assert_eq!(copied.unwrap(), expected);
    }
    assert_eq!(&read_all(&one, target).await[..], b"\0\0small");
    assert!(
        cluster
            .reader()
            .inode(target)
            .unwrap()
            .is_none_or(|inode| inode.size == 0)
    );
}

#[tokio::test]
async fn a_small_copy_keeps_its_holes() {
    let (cluster, limits) = (cluster(), PosixLimits::default());
    let vfs = cluster.vfs(limits).unwrap();
    let (source, target) = (file(&vfs, "a").await, file(&vfs, "b").await);
    write(&vfs, source, 50_000, b"end").await;
    let copied = vfs.copy_range((source, 0), (target, 0), 1 << 30, ROOT);
    assert_eq!(copied.await.unwrap(), 50_003);
    assert_eq!(stat(&vfs, target).await.allocated_bytes, 3);
}

#[tokio::test]
async fn a_small_copy_keeps_the_holes_beside_an_uncommitted_overwrite() {
    let (_cluster, _, one, _) = super::leases::leased_pair();
    let (source, target) = (file(&one, "a").await, file(&one, "b").await);
    write(&one, source, 5000, &[1; 5000]).await;
    commit_all(&one).await;
    write(&one, source, 5000, &[2; 5000]).await;
    assert_eq!(one.hole_bytes(source, 0, 10_000).await.unwrap(), 5000);
    let copied = one.copy_range((source, 0), (target, 0), 1 << 30, ROOT);
    assert_eq!(copied.await.unwrap(), 10_000);
    commit_all(&one).await;
    assert_eq!(stat(&one, target).await.allocated_bytes, 5000);
}
