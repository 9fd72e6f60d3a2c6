//! Nodes that work under leases, with a leader in the same process.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bramble_backend::lease::table::{LeaseOrder, LeaseTable};
use bramble_backend::lease::{GrantCount, LINK_MESSAGES_MAX, LeaseHolder, LeaseLink, ToLeader};
use bramble_backend::mount_log::MountLog;
use bramble_backend::{
    AnswerKind, Backend, CachedAnswer, KernelEntry, KernelNotifier, Propose, QuorumTimeout, ReadSet,
};
use bramble_write_behind::{self as write_behind, LeasedBackend, WriteBehindOptions};
use futures::FutureExt as _;
use parking_lot::Mutex;
use raftstore::clock::Moment;
use raftstore::clock::{Clock, SystemClock, Timestamp};
use raftstore::invariants::{self, Checked};
use raftstore::meta::{
    AttrChange, Event, LockKind, MetaStore, Observer, Op, RenameMode, SessionId, Source, VolumeOp,
};
use raftstore::testing::ManualClock;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::*;
use crate::{LockRange, LockRequest};

/// A node that holds leases, and the counter of the grants that it has received.
type Linked = (Arc<dyn LeaseHolder>, GrantCount);

/// A leader that can always be reached.
pub(super) struct LocalLeader {
    table: Mutex<Checked<LeaseTable>>,
    holders: Mutex<BTreeMap<SessionId, Linked>>,
    store: Arc<MetaStore>,
    /// Requests that have arrived, for inodes and for ranges.
    pub(super) requests: AtomicUsize,
    valid_until: Mutex<Moment>,
}

impl LocalLeader {
    pub(super) fn new(store: Arc<MetaStore>) -> Arc<Self> {
        // Each test with leases has a leader before it has nodes, so their queues and overlays are checked, too.
        invariants::turn_on(64);
        let leader = Arc::new(Self {
            table: Mutex::new(Checked::new(LeaseTable::begin([]))),
            holders: Mutex::default(),
            store: store.clone(),
            requests: AtomicUsize::new(0),
            valid_until: Mutex::new(Moment::NEVER),
        });
        store.observe(leader.clone());
        leader
    }

    /// Also applies to nodes that connect later. A node ignores an earlier moment than it has.
    pub(super) fn renew_until(&self, until: Moment) {
        *self.valid_until.lock() = until;
        for (session, (holder, _)) in &*self.holders.lock() {
            holder.valid_until(*session, until);
        }
    }

    fn holder(&self, session: SessionId) -> Option<Linked> {
        let holders = self.holders.lock();
        holders.get(&session).cloned()
    }

    /// Changes the table, and sends the resulting messages to the holders.
    fn with(&self, change: impl FnOnce(&mut LeaseTable)) {
        let mut locked = self.table.lock();
        let mut table = locked.change();
        change(&mut table);
        for order in table.take_orders() {
            match order {
                LeaseOrder::Grant { session, id } => {
                    if let Some((holder, grants)) = self.holder(session) {
                        holder.granted(id, self.store.applied_index());
                        grants.taken_in();
                    }
                }
                LeaseOrder::Recall { session, leases } => {
                    if let Some((holder, _)) = self.holder(session) {
                        holder.recalled(leases);
                    }
                }
                LeaseOrder::Refuse { session, keys } => panic!("{session:?} was refused {keys:?}"),
            }
        }
    }

    pub(super) fn connect(self: &Arc<Self>, session: SessionId, holder: Arc<dyn LeaseHolder>) {
        let (link, mut receiver) = LeaseLink::new(LINK_MESSAGES_MAX);
        let held = holder.connected(session, link);
        holder.valid_until(session, *self.valid_until.lock());
        self.holders.lock().insert(session, (holder, receiver.grants()));
        self.with(|table| table.hello(session, held));
        let leader = self.clone();
        tokio::spawn(async move {
            while let Some((message, grants)) = receiver.recv().await {
                if let ToLeader::Acquire { .. } | ToLeader::TryRange { .. } = message {
                    leader.requests.fetch_add(1, Ordering::Relaxed);
                }
                leader.with(|table| match message {
                    ToLeader::Acquire { id, leases } => table.acquire(session, id, &leases).unwrap(),
                    ToLeader::TryRange { id, range } => table.try_range(session, id, range).unwrap(),
                    ToLeader::Release { leases } => table.release(session, &leases, grants),
                    ToLeader::Claim { inodes } => table.claim(session, &inodes),
                });
            }
        });
    }
}

impl Observer for LocalLeader {
    fn applied(&self, _index: u64, events: &[Event]) {
        for event in events {
            if let Event::SessionExpired { session } = event {
                let gone = self.holders.lock().remove(session);
                if let Some((holder, _)) = gone {
                    holder.session_over(*session);
                }
                self.with(|table| table.session_over(*session));
            }
        }
    }
}

/// Follows the timers of a test, also if they are paused. With the machine's clock, a busy processor would age each lock.
pub(super) struct TokioClock(tokio::time::Instant);

impl TokioClock {
    /// A node uses the time zero for "never", so that must be long ago.
    const START: Duration = Duration::from_secs(3600);

    pub(super) fn start() -> Arc<Self> {
        Arc::new(Self(tokio::time::Instant::now()))
    }
}

impl Clock for TokioClock {
    fn wall(&self) -> Timestamp {
        SystemClock.wall()
    }

    fn monotonic(&self) -> Moment {
        Moment::START + Self::START + self.0.elapsed()
    }
}

/// A filesystem under leases on one more node of `cluster`.
pub(super) fn leased_vfs(
    cluster: &Arc<LocalCluster>,
    leader: &Arc<LocalLeader>,
    limits: PosixLimits,
) -> Arc<Vfs> {
    leased_node(cluster, leader, limits, small_batches()).1
}

fn small_batches() -> WriteBehindOptions {
    WriteBehindOptions {
        inline_bytes_max: 256,
        closed_bytes_max: 1024,
        chunk_bytes_max: 4096,
        background_bytes: 16 << 10,
        leases_max: 64,
        file_stores_max: 3,
        ..WriteBehindOptions::default()
    }
}

pub(super) fn leased_node(
    cluster: &Arc<LocalCluster>,
    leader: &Arc<LocalLeader>,
    limits: PosixLimits,
    options: WriteBehindOptions,
) -> (Arc<LeasedBackend>, Arc<Vfs>) {
    let applied = cluster.store().applied();
    node_with(cluster, leader, limits, options, TokioClock::start(), applied)
}

/// `applied` tells the node how much of the log it has.
pub(super) fn node_with(
    cluster: &Arc<LocalCluster>,
    leader: &Arc<LocalLeader>,
    limits: PosixLimits,
    options: WriteBehindOptions,
    clock: Arc<dyn Clock>,
    applied: watch::Receiver<u64>,
) -> (Arc<LeasedBackend>, Arc<Vfs>) {
    let log: Arc<MountLog> = Arc::default();
    let inner = cluster.node().unwrap();
    let session = inner.session();
    let store = cluster.store();
    let backend = LeasedBackend::new(
        inner.clone(),
        applied,
        Arc::clone(&clock),
        options,
        QuorumTimeout::default(),
        Arc::clone(&log),
    );
    let limits = PosixLimits {
        inline_bytes_max: PosixLimits::for_write_behind().inline_bytes_max,
        ..limits
    };
    let vfs = Vfs::new(backend.clone(), clock, limits, log);
    let weak: std::sync::Weak<Vfs> = Arc::downgrade(&vfs);
    backend.set_kernel_cache(weak);
    store.observe(backend.clone());
    store.observe(vfs.clone());
    tokio::spawn(backend.clone().run(|| 0));
    let holder = write_behind::holder(&backend);
    leader.connect(session, holder.clone());
    let (leader, sessions) = (leader.clone(), inner.clone());
    tokio::spawn(async move {
        let (mut last, mut applied) = (session, store.applied());
        while applied.changed().await.is_ok() {
            if store.reader().session(last).unwrap().is_none() {
                // This opens a new session.
                sessions
                    .submit(Op::ReserveInodes { count: 1 }, Bytes::new())
                    .await
                    .unwrap();
            }
            if sessions.session() != last {
                last = sessions.session();
                leader.connect(last, holder.clone());
            }
        }
    });
    (backend, vfs)
}

#[tokio::test]
async fn what_nobody_waits_for_goes_to_chunks_sooner() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let is_payload = |ino| {
        let extents = cluster.reader().extents(ino, 0, u64::MAX, 10).unwrap();
        assert!(!extents.is_empty());
        extents.iter().any(|extent| match extent.source {
            Source::Chunk { id, .. } => id.payload_index().is_some(),
            Source::Zero => false,
        })
    };
    for (len, age_max, rides) in [
        (100 << 10, Duration::MAX, true),
        (100 << 10, Duration::ZERO, false),
        (10 << 10, Duration::ZERO, true),
    ] {
        let options = WriteBehindOptions {
            age_max,
            ..WriteBehindOptions::default()
        };
        let (backend, vfs) = leased_node(&cluster, &leader, small_limits(), options);
        let (ino, _) = opened(&vfs, &format!("{len} {age_max:?}")).await;
        write(&vfs, ino, 0, &vec![7; len]).await;
        if age_max.is_zero() {
            while write_behind::holder(&backend).status().pending_bytes > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        } else {
            vfs.sync(ino, None).await.unwrap();
        }
        assert_eq!(is_payload(ino), rides, "{len} bytes, {age_max:?}");
    }
}

#[tokio::test]
async fn a_lease_that_comes_when_its_caller_has_gone_can_be_given_back() {
    let (_, backend, _, other) = leased_pair();
    let mut asked = Box::pin(backend.refresh(ReadSet::whole(&[ROOT_INO])));
    assert!(asked.as_mut().now_or_never().is_none());
    while write_behind::holder(&backend).status().shared == 0 {
        tokio::task::yield_now().await;
    }
    // As after a signal.
    drop(asked);
    let made = tokio::time::timeout(Duration::from_secs(10), opened(&other, "made"));
    made.await.expect("the lease is given back");
}

#[tokio::test]
async fn a_call_does_not_evict_the_leases_that_it_has_just_got() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    // As if programs used all other leases.
    let options = WriteBehindOptions {
        leases_max: 0,
        ..small_batches()
    };
    let (_, vfs) = leased_node(&cluster, &leader, small_limits(), options);
    let other = leased_vfs(&cluster, &leader, small_limits());
    let (ino, _) = opened(&other, "file").await;
    other.sync(ROOT_INO, None).await.unwrap();
    // This leaves the leases of the directory and of the project, without a change that needs them.
    refused(vfs.unlink(ROOT_INO, b"missing").await, libc::ENOENT);
    let changed = tokio::time::timeout(Duration::from_secs(10), vfs.setattr(ino, AttrChange::default()));
    changed
        .await
        .expect("the call requests two leases in turn")
        .unwrap();
}

/// Size, permission bits and number of extents of a file, without pending changes.
pub(super) fn committed(cluster: &LocalCluster, ino: Ino) -> (u64, u32, usize) {
    let reader = cluster.reader();
    let inode = reader.inode(ino).unwrap().unwrap();
    let extents = reader.extents(ino, 0, u64::MAX, 10).unwrap();
    (inode.size, inode.mode & 0o777, extents.len())
}

#[tokio::test]
async fn who_syncs_a_little_does_not_wait_for_what_others_write() {
    let (cluster, _, one, other) = leased_pair();
    let (log, _) = opened(&one, "log").await;
    let (table, _) = opened(&one, "table").await;
    cluster.set_chunks_flow(false);
    write(&one, table, 0, &[1; 3000]).await;
    let vfs = one.clone();
    let large = tokio::spawn(async move { vfs.sync(table, None).await });
    tokio::time::sleep(Duration::from_millis(20)).await;
    for round in 1..4_u64 {
        write(&one, log, 50 * (round - 1), &[2; 50]).await;
        one.sync(log, None).await.unwrap();
        assert_eq!(committed(&cluster, log).0, 50 * round);
    }
    assert!(!large.is_finished());
    assert_eq!(committed(&cluster, table), (0, 0o644, 0));

    // Other changes of the file can be made meanwhile. Its name and mode are committed first, later bytes are
    // not.
    let mode = AttrChange {
        mode: Some(0o600),
        ..AttrChange::default()
    };
    one.setattr(table, mode).await.unwrap();
    write(&one, table, 3000, &[3; 10]).await;
    write(&one, log, 0, &[4; 10]).await;
    one.sync(log, None).await.unwrap();
    assert_eq!(committed(&cluster, table), (0, 0o600, 0));
    write(&one, table, 0, &[5; 10]).await;
    let vfs = one.clone();
    let small = tokio::spawn(async move { vfs.sync(table, None).await });
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(
        !small.is_finished(),
        "a later write must not come before an earlier one"
    );

    cluster.set_chunks_flow(true);
    large.await.unwrap().unwrap();
    small.await.unwrap().unwrap();
    assert_eq!(committed(&cluster, table).0, 3010);
    assert_eq!(committed(&cluster, table).1, 0o600);
    let found = read_all(&other, table).await;
    assert_eq!(found[..], [vec![5; 10], vec![1; 2990], vec![3; 10]].concat());
}

/// A node on which at most 16 KiB of one file may be pending.
fn little_room_in_a_file(options: WriteBehindOptions) -> (Arc<LocalCluster>, Arc<Vfs>) {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let options = WriteBehindOptions {
        large_bytes_max: 16 << 10,
        ..options
    };
    let (_, vfs) = leased_node(&cluster, &leader, small_limits(), options);
    (cluster, vfs)
}

#[tokio::test]
async fn who_writes_much_to_one_file_waits_for_it_and_others_do_not() {
    let (cluster, vfs) = little_room_in_a_file(small_batches());
    let (large, _) = opened(&vfs, "large").await;
    let (other, _) = opened(&vfs, "other").await;
    cluster.set_chunks_flow(false);
    let part = vec![7; 8 << 10];
    let writer = tokio::spawn({
        let (vfs, part) = (vfs.clone(), part.clone());
        async move {
            for index in 0..8 {
                write(&vfs, large, index * part.len() as u64, &part).await;
            }
        }
    });
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(!writer.is_finished(), "64 KiB wait, of which 16 may");
    tokio::time::timeout(Duration::from_secs(10), write(&vfs, other, 0, &part))
        .await
        .expect("another file has room");
    cluster.set_chunks_flow(true);
    writer.await.unwrap();
    assert_eq!(read_all(&vfs, large).await[..], vec![7; 64 << 10]);
}

#[tokio::test]
async fn who_waits_for_room_has_what_is_there_pushed() {
    let (cluster, vfs) = little_room_in_a_file(WriteBehindOptions {
        // Neither the size nor the age of a batch ever makes it leave.
        background_bytes: usize::MAX,
        age_max: Duration::MAX,
        ..small_batches()
    });
    let (large, _) = opened(&vfs, "large").await;
    let part = vec![7; 6 << 10];
    let writer = async {
        for index in 0..8 {
            write(&vfs, large, index * part.len() as u64, &part).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), writer)
        .await
        .expect("there is room again");
    assert!(committed(&cluster, large).0 > 0);
}

#[tokio::test]
async fn a_file_that_is_synced_has_room_when_others_have_filled_it() {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let options = WriteBehindOptions {
        dirty_bytes_min: 32 << 10,
        dirty_bytes_max: 32 << 10,
        ..small_batches()
    };
    let (_, vfs) = leased_node(&cluster, &leader, small_limits(), options);
    let (log, _) = opened(&vfs, "log").await;
    write(&vfs, log, 0, b"first").await;
    vfs.sync(log, None).await.unwrap();
    cluster.set_chunks_flow(false);
    let writer = tokio::spawn({
        let vfs = vfs.clone();
        async move {
            for index in 0..100 {
                let (ino, _) = opened(&vfs, &format!("small{index}")).await;
                write(&vfs, ino, 0, &[7; 1000]).await;
            }
        }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!writer.is_finished(), "100 KB wait, of which 32 may");
    tokio::time::timeout(Duration::from_secs(10), write(&vfs, log, 5, &[8; 4096]))
        .await
        .expect("the synced file has room");
    cluster.set_chunks_flow(true);
    writer.await.unwrap();
}

#[tokio::test]
async fn a_file_that_goes_while_its_bytes_are_stored_takes_nothing_with_it() {
    let (cluster, _, one, other) = leased_pair();
    let (kept, _) = opened(&one, "kept").await;
    let (gone, handle) = opened(&one, "gone").await;
    cluster.set_chunks_flow(false);
    write(&one, kept, 0, &[1; 300]).await;
    write(&one, gone, 0, &[2; 300]).await;
    let vfs = one.clone();
    let all = tokio::spawn(async move { vfs.sync(ROOT_INO, None).await });
    tokio::time::sleep(Duration::from_millis(20)).await;
    one.unlink(ROOT_INO, b"gone").await.unwrap();
    one.release(gone, handle).await.unwrap();
    cluster.set_chunks_flow(true);
    all.await.unwrap().unwrap();
    assert_eq!(read_all(&other, kept).await[..], [1; 300]);
    assert!(cluster.reader().lookup(ROOT_INO, b"gone").unwrap().is_none());
}

/// Two nodes under leases, the first with its backend.
pub(super) fn leased_pair() -> (Arc<LocalCluster>, Arc<LeasedBackend>, Arc<Vfs>, Arc<Vfs>) {
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let (backend, one) = leased_node(&cluster, &leader, small_limits(), small_batches());
    let other = leased_vfs(&cluster, &leader, small_limits());
    (cluster, backend, one, other)
}

pub(super) async fn opened(vfs: &Vfs, name: &str) -> (Ino, u64) {
    let kind = new(FileKind::Regular, 0o644);
    let made = vfs
        .create(ROOT_INO, name.as_bytes(), kind, READ_WRITE)
        .await
        .unwrap();
    (made.inode.ino, made.handle)
}

#[tokio::test]
async fn bytes_that_nobody_can_read_any_more_are_not_pushed() {
    let (cluster, backend, one, _) = leased_pair();
    let before = cluster.stored_bytes();
    let contents = vec![7; 5000];

    // Closed, then removed; removed, then closed; replaced.
    let (first, handle) = opened(&one, "first").await;
    write(&one, first, 0, &contents).await;
    one.release(first, handle).await.unwrap();
    assert!(write_behind::holder(&backend).status().pending_bytes == contents.len());
    one.unlink(ROOT_INO, b"first").await.unwrap();
    let (second, handle) = opened(&one, "second").await;
    write(&one, second, 0, &contents).await;
    one.unlink(ROOT_INO, b"second").await.unwrap();
    one.release(second, handle).await.unwrap();
    let (third, handle) = opened(&one, "third").await;
    write(&one, third, 0, &contents).await;
    one.release(third, handle).await.unwrap();
    let (fourth, handle) = opened(&one, "fourth").await;
    one.rename(ROOT_INO, b"fourth", ROOT_INO, b"third", RenameMode::Replace)
        .await
        .unwrap();
    one.release(fourth, handle).await.unwrap();
    let status = write_behind::holder(&backend).status();
    assert_eq!((status.pending_bytes, status.pending_changes), (0, 7));
    assert!(status.oldest.is_some() && status.exclusive > 0);

    // The changes of names are committed in order.
    commit_all(&one).await;
    assert_eq!(cluster.stored_bytes(), before);
    let mut orphans = cluster.reader().orphans(0, 10).unwrap();
    orphans.sort_unstable();
    assert_eq!(orphans, [first, second, third]);
    let entry = cluster.reader().lookup(ROOT_INO, b"third").unwrap();
    assert_eq!(entry.unwrap().ino, fourth);
    assert_eq!(write_behind::holder(&backend).status().oldest, None);
}

#[tokio::test]
async fn bytes_of_a_removed_file_stay_readable_where_it_is_open() {
    let (cluster, backend, one, other) = leased_pair();
    let pending = || write_behind::holder(&backend).status().pending_bytes;
    // Through one of two handles, on this node.
    let (ino, first) = opened(&one, "twice").await;
    write(&one, ino, 0, b"still here").await;
    let second = one.open(ino, READ_WRITE).await.unwrap();
    one.unlink(ROOT_INO, b"twice").await.unwrap();
    one.release(ino, first).await.unwrap();
    assert_eq!(pending(), 10);
    assert_eq!(&read_all(&one, ino).await[..], b"still here");
    commit_all(&one).await;
    assert_eq!(&read_all(&one, ino).await[..], b"still here");
    write(&one, ino, 0, b"for a moment").await;
    assert_eq!(pending(), 12);
    let stored = cluster.stored_bytes();
    one.release(ino, second.handle).await.unwrap();
    assert_eq!(pending(), 0);
    commit_all(&one).await;
    assert_eq!(cluster.stored_bytes(), stored);

    // Through another name.
    let (ino, handle) = opened(&one, "name").await;
    write(&one, ino, 0, b"linked").await;
    one.link(ino, ROOT_INO, b"another").await.unwrap();
    one.unlink(ROOT_INO, b"name").await.unwrap();
    one.release(ino, handle).await.unwrap();
    assert_eq!(pending(), 6);

    // On another node, which has no lease any more when the file is written and removed.
    let (ino, handle) = opened(&one, "elsewhere").await;
    commit_all(&one).await;
    let elsewhere = other.open(ino, READ_WRITE).await.unwrap();
    write(&one, ino, 0, b"written here").await;
    one.release(ino, handle).await.unwrap();
    one.unlink(ROOT_INO, b"elsewhere").await.unwrap();
    assert!(pending() >= 12);
    assert_eq!(&read_all(&other, ino).await[..], b"written here");
    other.release(ino, elsewhere.handle).await.unwrap();
}

#[tokio::test]
async fn a_lease_goes_whose_file_lost_its_bytes_before_they_were_pushed() {
    let (_, backend, one, other) = leased_pair();
    let (ino, handle) = opened(&one, "f").await;
    commit_all(&one).await;
    one.unlink(ROOT_INO, b"f").await.unwrap();
    commit_all(&one).await;
    write(&one, ino, 0, b"nobody's").await;
    one.release(ino, handle).await.unwrap();
    assert_eq!(write_behind::holder(&backend).status().pending_bytes, 0);
    let seen = tokio::time::timeout(Duration::from_secs(10), other.getattr(ino)).await;
    assert_eq!(seen.expect("the lease is given back").unwrap().nlink, 0);
}

/// The kernel's TTL begins when the program that asked runs again. In a container with a CPU limit, that can
/// be 100 ms after the reply.
#[tokio::test]
async fn a_change_waits_for_what_the_kernel_may_tell_after_a_pause() {
    const PAUSE: Duration = Duration::from_millis(100);
    let (_, _, one, other) = leased_pair();
    let (ino, handle) = opened(&one, "f").await;
    one.release(ino, handle).await.unwrap();
    let permit = loop {
        let stamp = one.stamp();
        one.getattr(ino).await.unwrap();
        let permit = one.cache_permit(CachedAnswer::attributes(ino), stamp);
        if !permit.time.is_zero() {
            break permit;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let time = permit.time;
    let answered = tokio::time::Instant::now();
    drop(permit);
    other.unlink(ROOT_INO, b"f").await.unwrap();
    assert!(answered.elapsed() >= time + PAUSE);
}

/// Stands for a kernel that forgets an entry only when the test drops the sender that comes with it.
struct SlowKernel(mpsc::Sender<(KernelEntry, oneshot::Sender<()>)>);

impl KernelNotifier for SlowKernel {
    fn can_forget(&self, _: AnswerKind) -> bool {
        true
    }

    fn forget(&self, entry: &KernelEntry) -> bool {
        let (forgetting, forgotten) = oneshot::channel();
        let is_told = self.0.blocking_send((entry.clone(), forgetting)).is_ok();

        // A message that is sent while the test drops its receiver stays in the channel, and its sender with it.
        let test_has_left = std::pin::pin!(self.0.closed());
        futures::executor::block_on(futures::future::select(forgotten, test_has_left));
        is_told
    }
}

#[tokio::test]
async fn the_kernel_forgets_a_name_before_another_node_removes_it() {
    const TTL: Duration = Duration::from_secs(3600);
    let cluster = cluster();
    let (leader, clock) = (LocalLeader::new(cluster.store()), ManualClock::at(0));
    let options = WriteBehindOptions {
        cache_ttl_max: TTL,
        ..small_batches()
    };
    let applied = cluster.store().applied();
    let (_, one) = node_with(&cluster, &leader, small_limits(), options, clock.clone(), applied);
    let other = leased_vfs(&cluster, &leader, small_limits());
    let (kernel, mut notifications) = mpsc::channel(1);
    one.set_notifier(Arc::new(SlowKernel(kernel)));
    let name = Bytes::from_static(b"f");
    let (ino, handle) = opened(&one, "f").await;
    one.release(ino, handle).await.unwrap();
    commit_all(&one).await;
    // Leases that no other node has wanted for a day allow the longest TTL.
    clock.advance(24 * 3_600_000);
    let lookup = one.answer_lookup(1, ROOT_INO, name.clone(), async { false });
    assert_eq!(lookup.await.unwrap().1.time, TTL);
    // The node notifies the kernel only once it has surely stored the answer.
    clock.advance(1000);

    let mut unlink = std::pin::pin!(other.unlink(ROOT_INO, b"f"));
    let mut cached = vec![KernelEntry::Name(ROOT_INO, name), KernelEntry::Attributes(ino)];
    while !cached.is_empty() {
        let forget_slowly = async {
            let (entry, _forgetting) = notifications.recv().await.unwrap();
            // A node that does not wait for the kernel releases its lease during this pause.
            tokio::time::sleep(Duration::from_millis(200)).await;
            entry
        };
        tokio::select! {
            _ = &mut unlink => panic!("the name was removed while the kernel had {cached:?}"),
            entry = tokio::time::timeout(Duration::from_secs(60), forget_slowly) => {
                let entry = entry.expect("the node does not notify the kernel");
                cached.retain(|other| *other != entry);
            }
        }
    }
    unlink.await.unwrap();
}

type Notifications = mpsc::Receiver<(KernelEntry, oneshot::Sender<()>)>;

/// Starts a swap that removes the volume `v`, on a node whose kernel has cached that name. Also returns the volume's root.
async fn begin_swap(cluster: &Arc<LocalCluster>) -> (JoinHandle<()>, Notifications, Ino) {
    let leader = LocalLeader::new(cluster.store());
    let clock = ManualClock::at(0);
    let applied = cluster.store().applied();
    let options = WriteBehindOptions {
        cache_ttl_max: Duration::from_secs(3600),
        ..small_batches()
    };
    let (_, one) = node_with(cluster, &leader, small_limits(), options, clock.clone(), applied);
    let (kernel, notifications) = mpsc::channel(1);
    one.set_notifier(Arc::new(SlowKernel(kernel)));

    projects::volume(&one, "v", 0, 0).await;
    let old = one.lookup(ROOT_INO, b"v").await.unwrap().ino;
    clock.advance(24 * 3_600_000);
    let lookup = one.answer_lookup(1, ROOT_INO, Bytes::from_static(b"v"), async { false });
    assert!(lookup.await.unwrap().1.time > Duration::from_secs(1));
    clock.advance(1000);

    let swap = VolumeOp::Together(vec![volume_commands::removal()]);
    let swap = tokio::spawn(async move {
        projects::submit(&one, swap).await.unwrap();
    });
    (swap, notifications, old)
}

/// Containers restart as soon as the swap of a restore is applied. A cached name would give them the old directory.
#[tokio::test(start_paused = true)]
async fn the_kernel_forgets_a_name_before_its_own_node_swaps_it() {
    let cluster = cluster();
    let (swap, mut notifications, old) = begin_swap(&cluster).await;

    let mut present = None;
    while let Some((entry, _forgetting)) = notifications.recv().await {
        if entry == KernelEntry::Name(ROOT_INO, Bytes::from_static(b"v")) {
            present = cluster.reader().lookup(ROOT_INO, b"v").unwrap();
            break;
        }
    }
    drop(notifications);

    swap.await.unwrap();
    assert_eq!(present.map(|entry| entry.ino), Some(old));
}

#[tokio::test]
async fn a_swap_goes_on_after_a_second_if_the_kernel_does_not_forget() {
    let cluster = cluster();
    let began = tokio::time::Instant::now();
    let (swap, mut notifications, _) = begin_swap(&cluster).await;

    let held_up = notifications.recv().await.unwrap();
    while cluster.reader().lookup(ROOT_INO, b"v").unwrap().is_some() {
        assert!(began.elapsed() < Duration::from_secs(60), "the swap still waits");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(began.elapsed() >= Duration::from_secs(1));

    drop(held_up);
    tokio::spawn(async move { while notifications.recv().await.is_some() {} });
    let ended = tokio::time::timeout(Duration::from_secs(60), swap).await;
    ended.expect("the command does not end").unwrap();
}

#[tokio::test]
async fn locks_that_are_soon_given_back_need_no_log_entry() {
    let (_, backend, one, other) = leased_pair();
    let (ino, handle) = opened(&one, "db").await;
    commit_all(&one).await;
    let pending = || write_behind::holder(&backend).status().pending_changes;
    let lock = |token, start| LockRequest {
        ino,
        handle,
        token,
        kind: LockKind::Posix,
        pid: 1,
        exclusive: true,
        range: LockRange {
            start,
            end: start + 9,
        },
    };
    for _ in 0..3 {
        one.lock(lock(1, 0), false).await.unwrap();
        one.lock(lock(1, 10), false).await.unwrap();
        one.unlock(&lock(1, 10)).await.unwrap();
        one.unlock(&lock(1, 0)).await.unwrap();
        assert_eq!(pending(), 0);
    }
    // A database syncs while it holds its lock.
    one.lock(lock(1, 0), false).await.unwrap();
    commit_all(&one).await;
    one.unlock(&lock(1, 0)).await.unwrap();
    assert_eq!(pending(), 1);
    one.lock(lock(1, 0), false).await.unwrap();
    assert_eq!(pending(), 0);
    assert!(other.get_lock(&lock(2, 5)).await.unwrap().is_some());
    one.unlock(&lock(1, 0)).await.unwrap();
    assert!(other.get_lock(&lock(2, 5)).await.unwrap().is_none());
    // Another lock came in between, so both changes count.
    one.lock(lock(3, 0), false).await.unwrap();
    one.lock(lock(4, 20), false).await.unwrap();
    one.unlock(&lock(3, 0)).await.unwrap();
    assert!(other.get_lock(&lock(2, 5)).await.unwrap().is_none());
    assert!(other.get_lock(&lock(2, 25)).await.unwrap().is_some());
}
