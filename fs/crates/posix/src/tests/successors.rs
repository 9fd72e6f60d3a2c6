//! A node whose daemon ends at any moment, and a second one that never ends. Both must show the same.

use std::os::fd::OwnedFd;
use std::time::Duration;

use bramble_backend::mount_log::{EarlierLog, MountLog, for_request};
use bramble_backend::{Backend, BackendError, Propose as _, QuorumTimeout};
use bramble_write_behind::{self as write_behind, LeasedBackend, WriteBehindOptions};
use raftstore::clock::{Clock as _, SystemClock};
use raftstore::kv::KvError;
use raftstore::meta::{AttrChange, Fallocate, LockKind, Observer, Op, RenameMode, Suspension, XattrMode};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::runtime::Runtime;

use super::leases::{LocalLeader, leased_vfs};
use super::locks::{flock, request};
use super::*;
use crate::LockRequest;
use crate::testing::LocalBackend;

/// One daemon. Its tasks end with it.
struct Daemon {
    tasks: Runtime,
    backend: Arc<LeasedBackend>,
    vfs: Arc<Vfs>,
}

/// A node that continues its mount when its daemon ends.
struct Node {
    cluster: Arc<LocalCluster>,
    leader: Arc<LocalLeader>,
    inner: Arc<LocalBackend>,
    log: OwnedFd,
    daemon: Option<Daemon>,
}

impl Node {
    fn new(cluster: &Arc<LocalCluster>, leader: &Arc<LocalLeader>) -> Self {
        let (log, file) = MountLog::create().unwrap();
        let mut node = Self {
            cluster: cluster.clone(),
            leader: leader.clone(),
            inner: cluster.node().unwrap(),
            log: file,
            daemon: None,
        };
        node.start(log, None);
        node.connect();
        node
    }

    fn start(&mut self, log: Arc<MountLog>, earlier: Option<EarlierLog>) {
        let tasks = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let _context = tasks.enter();
        let options = WriteBehindOptions {
            inline_bytes_max: 256,
            closed_bytes_max: 1024,
            chunk_bytes_max: 4096,
            background_bytes: 8 << 10,
            age_max: Duration::from_millis(2),
            ..WriteBehindOptions::default()
        };
        let (store, clock) = (self.cluster.store(), Arc::new(SystemClock));
        let backend = LeasedBackend::new(
            self.inner.clone(),
            store.applied(),
            clock.clone(),
            options,
            QuorumTimeout::default(),
            log.clone(),
        );
        let vfs = Vfs::new(
            backend.clone(),
            clock,
            PosixLimits::for_write_behind(),
            log.clone(),
        );
        if let Some(earlier) = earlier {
            backend.take_over_losses(&earlier);
            backend.continue_session(self.inner.session(), &earlier).unwrap();
            vfs.take_over(&earlier.mount);
            log.replace_earlier();
        }
        store.observe(vfs.clone() as Arc<dyn Observer>);
        tokio::spawn(backend.clone().run(|| 0));
        self.daemon = Some(Daemon { tasks, backend, vfs });
    }

    fn connect(&self) {
        let daemon = self.daemon.as_ref().unwrap();
        let _context = daemon.tasks.enter();
        self.leader
            .connect(self.inner.session(), write_behind::holder(&daemon.backend));
    }

    /// The daemon ends as after `kill -9`, and another one continues its mount.
    fn crash(&mut self) {
        let earlier = self.kill();
        self.start(MountLog::after(&earlier).unwrap(), Some(earlier));
        self.connect();
    }

    fn kill(&mut self) -> EarlierLog {
        let daemon = self.daemon.take().unwrap();
        daemon.tasks.shutdown_background();
        EarlierLog::open(self.log.try_clone().unwrap()).unwrap()
    }

    /// As `crash`, but the session expires after the next daemon has continued it, and before that daemon observes the
    /// metadata. The daemon then opens a new session.
    fn crash_and_expire_during_start(&mut self) {
        let earlier = self.kill();
        let session = self.inner.session();
        self.cluster.system(Op::ExpireSession { session }).unwrap();
        self.start(MountLog::after(&earlier).unwrap(), Some(earlier));
        let harmless = Op::ReserveInodes { count: 1 };
        self.run(async |_| self.inner.submit(harmless, Bytes::new()).await.unwrap());
        assert!(self.inner.session() > session);
        self.connect();
    }

    fn run<T>(&self, work: impl AsyncFnOnce(&Vfs) -> T) -> T {
        let daemon = self.daemon.as_ref().unwrap();
        daemon.tasks.block_on(work(&daemon.vfs))
    }
}

/// Everything that a program can see: kind, mode, links, size, mtime if a program has set it, and contents, by path.
type Tree = Vec<(String, String)>;

async fn tree(vfs: &Vfs) -> Tree {
    let mut found = Vec::new();
    let mut directories = vec![(String::new(), ROOT_INO)];
    while let Some((path, directory)) = directories.pop() {
        for entry in vfs.read_dir(directory, 0, 0, 10_000).await.unwrap() {
            let inode = stat(vfs, entry.ino).await;
            let name = String::from_utf8(entry.name.to_vec()).unwrap();
            if name == "." || name == ".." {
                continue;
            }
            let path = format!("{path}/{name}");
            let mut shown = format!("{:?} {:o} {} {}", inode.kind, inode.mode, inode.nlink, inode.size);
            if inode.kind == FileKind::Directory {
                directories.push((path.clone(), inode.ino));
            } else {
                shown += &format!(" {:?}", read_all(vfs, inode.ino).await);
            }
            if inode.mtime.sec < 1000 {
                shown += &format!(" {:?}", inode.mtime);
            }
            found.push((path, shown));
        }
    }
    found.sort();
    found
}

/// A random step of a program. The same generator makes the same step on every node.
async fn step(vfs: &Vfs, rng: &mut StdRng, number: u64) -> String {
    let names = ["a", "b", "c", "d", "e"];
    let [one, two] = [names[rng.random_range(0..5)], names[rng.random_range(0..5)]].map(str::as_bytes);
    let kind = rng.random_range(0..14);
    let (offset, len) = (rng.random_range(0..5000_u64), rng.random_range(1..6000_usize));
    let directories = [b"x".as_slice(), b"y"];
    let directory = directories[rng.random_range(0..2)];
    let Ok(parent) = vfs.lookup(ROOT_INO, directory).await else {
        let made = vfs
            .make(ROOT_INO, directory, new(FileKind::Directory, 0o755))
            .await;
        return format!("mkdir {:?}", made.map(|_| ()));
    };
    let parent = parent.ino;
    let outcome = match (kind, vfs.lookup(parent, one).await) {
        (0..3, _) => vfs
            .make(parent, one, new(FileKind::Regular, 0o644))
            .await
            .map(drop),
        (3, _) => vfs.unlink(parent, one).await,
        (4..6, _) => vfs.rename(parent, one, parent, two, RenameMode::Replace).await,
        (_, Err(error)) => Err(error),
        (6, Ok(file)) => vfs.link(file.ino, parent, two).await.map(drop),
        (7, Ok(file)) => {
            let change = AttrChange {
                size: Some(offset),
                mode: (len % 2 == 0).then_some(0o600),
                ..AttrChange::default()
            };
            vfs.setattr(file.ino, change).await.map(drop)
        }
        (8, Ok(file)) => {
            let time = raftstore::clock::Timestamp {
                sec: i64::try_from(number % 900).unwrap(),
                nsec: 0,
            };
            let change = AttrChange {
                mtime: Some(raftstore::meta::SetTime::At(time)),
                mode: Some(if len % 2 == 0 { 0o640 } else { 0o644 }),
                ..AttrChange::default()
            };
            vfs.setattr(file.ino, change).await.map(drop)
        }
        (9, Ok(file)) => vfs.sync(file.ino, None).await,
        (_, Ok(file)) => {
            let data = vec![u8::try_from(number % 251).unwrap(); len];
            let request = WriteRequest {
                append: kind == 10,
                ..at(file.ino, offset, &data)
            };
            vfs.write(request).await.map(drop)
        }
    };
    format!("{kind} {:?}", outcome.map_err(|error| error.errno()))
}

#[test]
fn nobody_notices_that_daemons_end() {
    let given = std::env::var("BRAMBLE_TEST_SEED").ok();
    let seed = given.map_or_else(
        || u64::from(SystemClock.wall().nsec),
        |seed| seed.parse().unwrap(),
    );
    eprintln!("BRAMBLE_TEST_SEED={seed}");
    let (lucky, unlucky) = (cluster(), cluster());
    let [mut one, mut other] = [&lucky, &unlucky].map(|cluster| {
        let leader = LocalLeader::new(cluster.store());
        (Node::new(cluster, &leader), StdRng::seed_from_u64(seed))
    });
    let mut rng = StdRng::seed_from_u64(seed + 1);
    let mut crashes = 0;
    for number in 0..1500 {
        let did = one.0.run(async |vfs| step(vfs, &mut one.1, number).await);
        let same = other.0.run(async |vfs| step(vfs, &mut other.1, number).await);
        assert_eq!(did, same, "step {number}");
        if rng.random_bool(0.05) {
            // The flusher commits a part of the changes.
            let pause = Duration::from_micros(rng.random_range(0..5000));
            other.0.run(async |_| tokio::time::sleep(pause).await);
        }
        if rng.random_bool(0.03) {
            other.0.crash();
            crashes += 1;
            let [expected, found] = [&one.0, &other.0].map(|node| node.run(async |vfs| tree(vfs).await));
            assert_eq!(expected, found, "step {number}");
        }
    }
    assert!(crashes > 10);
    other.0.run(async |vfs| vfs.sync(ROOT_INO, None).await.unwrap());
    let committed = unlucky.vfs(PosixLimits::default()).unwrap();
    let found = other.0.run(async |_| tree(&committed).await);
    assert_eq!(one.0.run(async |vfs| tree(vfs).await), found);
}

#[test]
fn open_files_and_locks_outlive_daemons() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    let other = cluster.vfs(small_limits()).unwrap();
    let (file, lock) = node.run(async |vfs| {
        let made = vfs
            .create(ROOT_INO, b"held", new(FileKind::Regular, 0o644), READ_WRITE)
            .await;
        let file = made.unwrap();
        let lock = LockRequest {
            handle: file.handle,
            ..flock(file.inode.ino, 5)
        };
        vfs.lock(lock, false).await.unwrap();
        write(vfs, file.inode.ino, 0, b"bytes").await;
        vfs.unlink(ROOT_INO, b"held").await.unwrap();
        (file, lock)
    });
    let ino = file.inode.ino;
    for _ in 0..3 {
        node.crash();
        node.run(async |vfs| {
            assert_eq!(read_all(vfs, ino).await[..], *b"bytes");
            assert_eq!(vfs.open_inodes().open_among(&[ino]), [ino]);
            commit_all(vfs).await;
            let elsewhere = LockRequest { token: 6, ..lock };
            refused(other.lock(elsewhere, false).await, libc::EAGAIN);
        });
    }
    node.run(async |vfs| {
        vfs.release(ino, file.handle).await.unwrap();
        // The kernel repeats a request that was not answered.
        vfs.release(ino, file.handle).await.unwrap();
        assert!(vfs.open_inodes().open_among(&[ino]).is_empty());
        let elsewhere = LockRequest { token: 6, ..lock };
        while other.lock(elsewhere, false).await.is_err() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
}

#[test]
fn a_request_that_gave_up_gets_no_lock_from_the_next_daemon() {
    let cluster = cluster();
    let mut node = Node::new(&cluster, &LocalLeader::new(cluster.store()));
    let ino = node.run(async |vfs| {
        let ino = file(vfs, "file").await;
        vfs.lock(flock(ino, 1), false).await.unwrap();
        refused(vfs.lock_until(flock(ino, 2), async {}).await, libc::EINTR);
        vfs.unlock(&flock(ino, 1)).await.unwrap();
        vfs.lock(flock(ino, 1), false).await.unwrap();
        let byte = |token| request(ino, token, LockKind::Posix, 0, 0);
        vfs.lock(byte(1), false).await.unwrap();
        refused(vfs.lock_until(byte(2), async {}).await, libc::EINTR);
        vfs.unlock(&byte(1)).await.unwrap();
        ino
    });
    for _ in 0..2 {
        node.crash();
        let held = node.run(async |vfs| vfs.backend.reader().locks(ino).unwrap());
        assert_eq!(held, [flock(ino, 1).lock(node.inner.session())]);
    }
}

#[test]
fn the_next_daemon_repeats_no_unlock_that_needed_no_commit() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    let (ino, other) = node.run(async |vfs| {
        (
            file(vfs, "file").await,
            leased_vfs(&cluster, &leader, small_limits()),
        )
    });
    let byte = |token, at| request(ino, token, LockKind::Posix, at, at);
    node.run(async |vfs| {
        cluster.set_quorum(false);
        vfs.make(ROOT_INO, b"new", new(FileKind::Regular, 0o644))
            .await
            .unwrap();
        let commit = tokio::time::timeout(Duration::from_millis(50), vfs.sync(ROOT_INO, None));
        assert!(commit.await.is_err(), "the commit must stay in flight");
        vfs.lock(byte(1, 0), false).await.unwrap();
        vfs.unlock(&byte(1, 0)).await.unwrap();
        cluster.set_quorum(true);
        other.lock(byte(2, 100), false).await.unwrap();
        vfs.lock(byte(1, 0), false).await.unwrap();
    });
    node.crash();
    let held = node.run(async |vfs| vfs.backend.reader().locks(ino).unwrap());
    assert!(held.contains(&byte(1, 0).lock(node.inner.session())), "{held:?}");
}

#[test]
fn a_repeated_write_undoes_no_later_change_of_the_mode() {
    /// The owner may read and write, and the group may read.
    const ACL: &[u8] =
        b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x04\0\x04\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";
    let cluster = cluster();
    let mut node = Node::new(&cluster, &LocalLeader::new(cluster.store()));
    let ino = node.run(async |vfs| {
        let (ino, synced) = (file(vfs, "file").await, file(vfs, "synced").await);
        cluster.set_chunks_flow(false);
        let by_user = WriteRequest {
            kill_suid_sgid: true,
            ..at(ino, 0, &[7; 5000])
        };
        vfs.write(by_user).await.unwrap();
        let chmod = AttrChange {
            mode: Some(0o4777),
            ..AttrChange::default()
        };
        vfs.setattr(ino, chmod).await.unwrap();
        let set_acl = vfs.set_xattr(ino, b"system.posix_acl_access", ACL.into(), XattrMode::Set, false);
        set_acl.await.unwrap();
        vfs.sync(synced, None).await.unwrap();
        assert_eq!(stat(vfs, ino).await.mode, 0o4640);
        ino
    });
    for _ in 0..2 {
        node.crash();
        assert_eq!(node.run(async |vfs| stat(vfs, ino).await.mode), 0o4640);
    }
}

#[test]
fn the_mount_is_fenced_if_its_session_ends_while_a_daemon_starts() {
    for flags in [READ, READ_WRITE] {
        let cluster = cluster();
        let mut node = Node::new(&cluster, &LocalLeader::new(cluster.store()));
        let ino = node.run(async |vfs| {
            let ino = file(vfs, "file").await;
            let handle = vfs.open(ino, flags).await.unwrap().handle;
            if !flags.write {
                vfs.lock(
                    LockRequest {
                        handle,
                        ..flock(ino, 5)
                    },
                    false,
                )
                .await
                .unwrap();
            }
            commit_all(vfs).await;
            ino
        });
        node.crash_and_expire_during_start();
        node.run(async |vfs| refused(vfs.open(ino, READ_WRITE).await, libc::EIO));
        assert!(EarlierLog::open(node.log.try_clone().unwrap()).is_err());
    }
}

#[test]
fn the_mount_is_fenced_if_another_node_takes_a_name_while_a_daemon_starts() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    node.run(async |vfs| {
        directory(vfs, "committed").await;
        cluster.set_quorum(false);
        vfs.make(ROOT_INO, b"contested", new(FileKind::Directory, 0o755))
            .await
            .unwrap();
    });
    let earlier = node.kill();
    cluster.set_quorum(true);
    let (session, suspension) = (node.inner.session(), Some(Suspension::LeasesBypassed));
    cluster.system(Op::SetSuspension { session, suspension }).unwrap();
    Runtime::new()
        .unwrap()
        .block_on(async { directory(&cluster.vfs(small_limits()).unwrap(), "contested").await });
    let log = MountLog::after(&earlier).unwrap();
    node.start(log.clone(), Some(earlier));
    assert!(log.is_fenced());
}

#[test]
fn a_writer_that_an_older_daemon_has_refused_fences_the_mount() {
    let cluster = cluster();
    let mut node = Node::new(&cluster, &LocalLeader::new(cluster.store()));
    node.crash_and_expire_during_start();
    let ino = node.run(async |vfs| file(vfs, "file").await);
    let old = bramble_backend::mount_log::KeptHandle {
        writes: true,
        opened_after: Default::default(),
    };
    node.run(async |vfs| vfs.locks.log.opened(ino, 1, old));
    node.crash();
    node.run(async |vfs| refused(vfs.write(at(ino, 0, b"late")).await, libc::EIO));
}

#[test]
fn a_small_copy_commits_with_o_sync_also_under_the_next_daemon() {
    let cluster = cluster();
    let mut node = Node::new(&cluster, &LocalLeader::new(cluster.store()));
    let (source, target) = node.run(async |vfs| {
        let (source, target) = (file(vfs, "a").await, file(vfs, "b").await);
        write(vfs, source, 0, b"small").await;
        let flags = OpenFlags {
            is_synchronous: true,
            ..READ_WRITE
        };
        vfs.open(target, flags).await.unwrap();
        (source, target)
    });
    for offset in [0, 5] {
        node.run(async |vfs| {
            let copied = vfs.copy_range((source, 0), (target, offset), 5, ROOT);
            assert_eq!(copied.await.unwrap(), 5);
            let committed = cluster.reader().inode(target).unwrap();
            assert_eq!(committed.map(|inode| inode.size), Some(offset + 5));
        });
        node.crash();
    }
}

#[test]
fn files_of_the_next_session_outlive_daemons() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    node.crash_and_expire_during_start();
    let ino = node.run(async |vfs| {
        let ino = file(vfs, "file").await;
        vfs.open(ino, READ_WRITE).await.unwrap().inode.ino
    });
    node.crash();
    node.run(async |vfs| write(vfs, ino, 0, b"bytes").await);
}

/// Changes stay in memory until the device has failed, then a program syncs them. The next daemon must commit them.
fn outlive_failure(len: usize, failure: BackendError) {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    let data = vec![7; len];
    let ino = node.run(async |vfs| {
        let made = vfs.make(ROOT_INO, b"file", new(FileKind::Regular, 0o644)).await;
        let ino = made.unwrap().ino;
        write(vfs, ino, 0, b"old").await;
        vfs.sync(ino, None).await.unwrap();
        node.inner.set_failure(Some(failure.clone()));
        write(vfs, ino, 0, &data).await;
        let synced = vfs.sync(ino, None).await.unwrap_err();
        assert!(synced.is_end_of_daemon(), "{synced:?}");
        ino
    });
    node.inner.set_failure(None);
    node.crash();
    node.run(async |vfs| {
        assert!(
            read_all(vfs, ino).await == data,
            "{len} bytes are lost after: {failure}"
        );
        vfs.sync(ino, None).await.unwrap();
    });
}

#[test]
fn changes_outlive_a_daemon_that_can_no_longer_commit_them() {
    outlive_failure(3, BackendError::stopped("the device has failed"));
}

#[test]
fn bytes_outlive_a_daemon_that_can_no_longer_store_them() {
    outlive_failure(20_000, BackendError::stopped("the chunk store has failed"));
}

#[test]
fn changes_outlive_a_daemon_whose_metadata_cannot_be_read() {
    outlive_failure(3, KvError::Io("EIO".into()).into());
}

/// The cluster may still commit a direct change after the daemon has failed, and the next daemon then reports its success.
#[test]
fn no_other_node_reads_a_file_while_its_change_is_undecided() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    let read_elsewhere = async |ino, patience| {
        let other = leased_vfs(&cluster, &leader, PosixLimits::default());
        tokio::time::timeout(patience, stat(&other, ino)).await
    };
    let ino = node.run(async |vfs| {
        let ino = file(vfs, "file").await;
        write(vfs, ino, 0, b"bytes").await;
        commit_all(vfs).await;
        let failure = BackendError::stopped("the journal has failed");
        node.inner.set_failure(Some(failure));
        let punched = vfs.fallocate(ino, Fallocate::PunchHole, 0, 5, ROOT).await;
        assert!(punched.unwrap_err().is_end_of_daemon());
        let read = read_elsewhere(ino, Duration::from_millis(300)).await;
        assert!(read.is_err(), "the failed daemon has released the lease");
        ino
    });
    node.inner.set_failure(None);
    node.crash();
    node.run(async |_| read_elsewhere(ino, Duration::from_secs(20)).await.unwrap());
}

#[test]
fn each_open_file_reports_a_loss_once_whichever_daemon_has_lost_it() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    let (ino, early, late) = node.run(async |vfs| {
        let ino = file(vfs, "file").await;
        commit_all(vfs).await;
        let early = vfs.open(ino, READ).await.unwrap().handle;
        let late = vfs.open(ino, READ).await.unwrap().handle;
        vfs.backend
            .losses()
            .unwrap()
            .add([ino], false, BackendError::NoSpace);
        refused(vfs.sync(ino, Some(early)).await, libc::ENOSPC);
        (ino, early, late)
    });
    let afterwards = node.run(async |vfs| vfs.open(ino, READ).await.unwrap().handle);
    node.crash();
    node.crash();
    node.run(async |vfs| refused(vfs.sync(ino, Some(late)).await, libc::ENOSPC));
    node.crash();
    for handle in [early, late, afterwards] {
        node.run(async |vfs| vfs.sync(ino, Some(handle)).await.unwrap());
    }
}

#[test]
fn bytes_of_a_freed_file_are_no_loss_for_the_next_daemon() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    let (database, removed) = node.run(async |vfs| (file(vfs, "db").await, file(vfs, "removed").await));
    // A daemon drops the bytes at once only if it has created the file.
    node.crash();
    cluster.set_chunks_flow(false);
    node.run(async |vfs| {
        write(vfs, removed, 0, &[7; 5000]).await;
        vfs.unlink(ROOT_INO, b"removed").await.unwrap();
        vfs.sync(database, None).await.unwrap();
    });
    cluster
        .system(Op::Reap {
            inodes: vec![removed],
        })
        .unwrap();
    assert_eq!(cluster.reader().inode(removed).unwrap(), None);
    node.crash();
    for ino in [database, ROOT_INO] {
        node.run(async |vfs| vfs.sync(ino, None).await.unwrap());
    }
}

#[test]
fn changes_in_a_removed_volume_are_no_loss_for_the_next_daemon() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    let directory = node.run(async |vfs| volume_commands::volume_with_files(vfs).await);
    cluster.set_quorum(false);
    node.run(async |vfs| volume_commands::change_everything(vfs, directory).await);
    cluster.system(Op::Volume(volume_commands::removal())).unwrap();
    cluster.set_quorum(true);
    node.crash();
    node.run(async |vfs| vfs.sync(ROOT_INO, None).await.unwrap());
}

/// On older kernels, no daemon can continue the mount. Then the failed one must still commit what it can.
#[test]
fn an_open_that_the_kernel_repeats_leaves_no_second_handle() {
    const REPEATED: u64 = 1 << 63;
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let mut node = Node::new(&cluster, &leader);
    let ino = node.run(async |vfs| file(vfs, "f").await);
    node.run(async |vfs| for_request(8, vfs.open(ino, READ)).await.0.unwrap());
    node.crash();
    node.run(async |vfs| {
        let opened = for_request(8 | REPEATED, vfs.open(ino, READ)).await.0.unwrap();
        assert_eq!(vfs.open_inodes().list(), [ino]);
        vfs.release(ino, opened.handle).await.unwrap();
        assert_eq!(vfs.open_inodes().count(), 0);
    });
}
