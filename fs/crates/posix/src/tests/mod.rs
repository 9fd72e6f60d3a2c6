//! The POSIX layer without a kernel: one or more nodes on an in-process cluster.

mod answers;
mod backlogs;
mod copies;
mod directory_moves;
mod extents;
mod files;
mod free_space;
mod full_devices;
mod lagging;
mod leases;
mod load;
mod lock_leases;
mod locks;
mod mapped;
mod model;
mod names;
mod order;
mod orphans;
mod projects;
mod ranges;
mod read_ahead;
mod replaced;
mod sessions;
mod shared_memory;
mod successors;
mod volume_commands;
mod watches;
mod written_attributes;
mod xattrs;

use std::sync::Arc;

use bytes::Bytes;
use raftstore::meta::{FileKind, Ino, Inode, NewInode, ROOT_INO};

use super::testing::LocalCluster;
use super::{Caller, FsError, OpenFlags, PosixLimits, Vfs, WriteRequest, Written};

/// These tests are compiled twice: directly on the node's backend, and under leases.
const LEASED: bool = {
    let path = module_path!().as_bytes();
    path[path.len() - 1] == b'd'
};
/// Room of a test's filesystem, bytes.
const CAPACITY_BYTES: u64 = 1 << 30;
const USER: Caller = Caller { uid: 1000, gid: 1000 };
const ROOT: Caller = Caller { uid: 0, gid: 0 };

/// Small pieces, so that tests cross their borders.
fn small_limits() -> PosixLimits {
    PosixLimits {
        inline_bytes_max: 64,
        piece_bytes_max: 256,
        small_copy_bytes_max: 100,
        extents_max: 4,
        lock_poll_ms: 60_000,
        ..PosixLimits::default()
    }
}

fn cluster() -> Arc<LocalCluster> {
    LocalCluster::new(CAPACITY_BYTES).unwrap()
}

fn two_nodes() -> (Arc<LocalCluster>, Arc<Vfs>, Arc<Vfs>) {
    let cluster = cluster();
    if LEASED {
        let leader = leases::LocalLeader::new(cluster.store());
        let [one, other] = [(), ()].map(|()| leases::leased_vfs(&cluster, &leader, small_limits()));
        return (cluster, one, other);
    }
    let one = cluster.vfs(small_limits()).unwrap();
    let other = cluster.vfs(small_limits()).unwrap();
    (cluster, one, other)
}

fn new(kind: FileKind, mode: u32) -> NewInode {
    NewInode {
        kind,
        mode,
        umask: 0o022,
        ..NewInode::file()
    }
}

/// A new regular file in the root directory.
async fn file(vfs: &Vfs, name: &str) -> Ino {
    let made = vfs
        .make(ROOT_INO, name.as_bytes(), new(FileKind::Regular, 0o644))
        .await;
    commit_all(vfs).await;
    made.unwrap().ino
}

/// Commits all changes of a node. Tests pass inode numbers to other nodes, which would otherwise learn them
/// only from a committed directory.
///
/// On one thread, the yields let the leader learn who holds the leases of new files. A test on several threads must
/// look the name up on the other node, as a kernel does.
async fn commit_all(vfs: &Vfs) {
    vfs.sync(ROOT_INO, None).await.unwrap();
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

async fn directory(vfs: &Vfs, name: &str) -> Ino {
    let made = vfs
        .make(ROOT_INO, name.as_bytes(), new(FileKind::Directory, 0o755))
        .await;
    commit_all(vfs).await;
    made.unwrap().ino
}

fn at(ino: Ino, offset: u64, data: &[u8]) -> WriteRequest {
    WriteRequest {
        ino,
        offset,
        data: Bytes::copy_from_slice(data),
        append: false,
        from_mapping: false,
        kill_suid_sgid: false,
    }
}

async fn write(vfs: &Vfs, ino: Ino, offset: u64, data: &[u8]) -> Written {
    let written = vfs.write(at(ino, offset, data)).await.unwrap();
    assert_eq!(written.len, data.len());
    written
}

async fn read_all(vfs: &Vfs, ino: Ino) -> Bytes {
    vfs.read(ino, 0, 1 << 20).await.unwrap()
}

async fn stat(vfs: &Vfs, ino: Ino) -> Inode {
    vfs.getattr(ino).await.unwrap()
}

const READ_WRITE: OpenFlags = OpenFlags {
    read: true,
    write: true,
    truncate: false,
    exclusive: false,
    is_synchronous: false,
    kill_suid_sgid: false,
    is_mapped_root: false,
};

const READ: OpenFlags = OpenFlags {
    write: false,
    ..READ_WRITE
};

#[track_caller]
fn refused<T: std::fmt::Debug>(outcome: Result<T, FsError>, errno: i32) {
    match outcome {
        Err(error) => assert_eq!(error.errno(), errno, "{error}"),
        Ok(value) => panic!("should have been refused, but: {value:?}"),
    }
}
