//! Files of more extents than one log entry changes.

use raftstore::meta::{AttrChange, Fallocate, Op};

use super::leases::{LocalLeader, leased_vfs};
use super::*;

const EXTENTS: u64 = 20_000;

/// Gives a file this many extents of one byte, without using a node.
fn scatter(cluster: &LocalCluster, ino: Ino) {
    for n in 0..EXTENTS {
        let (what, offset, len) = (Fallocate::Allocate, 2 * n, 1);
        let op = Op::Fallocate {
            ino,
            what,
            offset,
            len,
        };
        cluster.system(op).unwrap();
    }
}

fn extents(cluster: &LocalCluster, ino: Ino) -> usize {
    let found = cluster.reader().extents(ino, 0, u64::MAX, usize::MAX);
    found.unwrap().len()
}

#[tokio::test]
async fn they_are_truncated_and_punched_in_steps() {
    let (cluster, one, other) = two_nodes();
    let ino = file(&one, "f").await;
    scatter(&cluster, ino);
    let cut = AttrChange {
        size: Some(5),
        ..AttrChange::default()
    };
    assert_eq!(one.setattr(ino, cut).await.unwrap().size, 5);
    commit_all(&one).await;
    assert_eq!((stat(&other, ino).await.size, extents(&cluster, ino)), (5, 3));
    scatter(&cluster, ino);
    let whole = 2 * EXTENTS;
    one.fallocate(ino, Fallocate::PunchHole, 0, whole, ROOT)
        .await
        .unwrap();
    assert_eq!(extents(&cluster, ino), 0);
}

/// Such a flush needs several log entries. Later changes wait for the last one.
#[tokio::test]
async fn what_is_written_over_them_arrives_whole() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let one = leased_vfs(&cluster, &leader, PosixLimits::for_write_behind());
    let ino = file(&one, "f").await;
    scatter(&cluster, ino);
    let bytes = vec![7; 39_999];
    write(&one, ino, 0, &bytes).await;
    file(&one, "next").await;
    assert!(extents(&cluster, ino) < 1000);
    assert_eq!(read_all(&one, ino).await, bytes);
    assert!(cluster.reader().lookup(ROOT_INO, b"next").unwrap().is_some());
}

#[tokio::test]
async fn pieces_of_one_chunk_are_read_together() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let one = leased_vfs(&cluster, &leader, PosixLimits::for_write_behind());
    let ino = file(&one, "f").await;
    let bytes: Vec<u8> = (0..=255).collect();
    // The file's bytes come from two payloads in turn.
    for first in 0..2 {
        for offset in (first..bytes.len()).step_by(2) {
            write(&one, ino, offset as u64, &bytes[offset..=offset]).await;
        }
        one.sync(ino, None).await.unwrap();
    }
    assert_eq!(extents(&cluster, ino), bytes.len());
    let before = cluster.chunk_reads();
    assert_eq!(read_all(&one, ino).await, bytes);
    assert_eq!(cluster.chunk_reads() - before, 2);
}
