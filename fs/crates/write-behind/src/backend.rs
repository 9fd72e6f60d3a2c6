//! [`LeasedBackend`]: answers calls under leases, and gets the leases that are missing.
//!
//! A *lease* is the leader's permission to read an inode (shared) or to change it (exclusive) without asking
//! the cluster. The leader *recalls* it when another node needs it. All leases belong to the node's
//! *session*, its connection to the cluster, and end with it. The *log* is Raft's, and the *mount log* is
//! memory that outlives the daemon, from which the next daemon continues after a crash.
//!
//! The POSIX layer calls this backend for each read and change. `state.rs` decides under one lock whether the
//! node can answer from memory, and otherwise says what is missing: a lease, log entries, inode numbers or a
//! commit. The loop in [`WriteBehindShared::attempt`] waits for that outside of the lock, and then has
//! everything decided again, because anything may have changed meanwhile.
//!
//! A change ends in one of three ways. Most are made in memory and wait in a *queue*, which a task, the
//! *flusher*, commits later. To *flush* is to wait for that commit. A *direct* change is one that only the
//! cluster can decide: the node holds its leases, commits the queue, and proposes it. A change that needs no
//! lease goes straight to the inner backend, as do the calls about chunks. The *inner* backend commits each
//! change through Raft, and answers only after this node has applied it.
//!
//! # Invariants
//! - Granted leases arrive *pinned*: a recall waits until the call has used them. Otherwise two nodes could
//!   take a lease from each other forever.
//! - A call keeps no pins while it waits for other leases, so two nodes never wait for each other.
//! - A call also drops its pins before other waits that can be long: for a flush, for a log that lags far
//!   behind, for the renewal of the session, or for the end of a pause. It then requests the leases again if
//!   it has lost them.
//! - A direct change runs to its end even if its caller goes away, because its leases must stay until the
//!   outcome is known.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bramble_backend::lease::cache::Granted;
use bramble_backend::lease::{Lease, LeaseKey, LeaseMode, REQUEST_LEASES_MAX};
use bramble_backend::mount_log::{EarlierLog, MountLog};
use bramble_backend::{
    Backend, BackendError, CachePermit, CacheStamp, CachedAnswer, ChunkGuard, ClusterSpace, FileClose,
    KernelCache, Losses, Propose, QuorumTimeout, ReadSet, SyncWhat, Unflushed,
};
use bramble_base::task;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use raftstore::blocking;
use raftstore::clock::{Clock, Moment};
use raftstore::meta::{
    ChunkId, Dirent, Event, Ino, MetaError, Observer, Op, ProjectId, Reader, Refusal, Reply, SessionId,
    Usage, VolumeOp,
};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::WriteBehindOptions;
use super::flush_requests::FlushCause;
use super::freed_space::OpenOrphans;
use super::guards::{AwaitedLeases, InodeGate, PinGuard};
use super::pending::Files;
use super::state::{Attempt, RequestedChange, WriteBehindState, stopping};

/// How many flushes a change may wait for in order to learn the exact usage of its quota. After that, it is
/// refused.
const QUOTA_FLUSHES_MAX: u32 = 8;
/// A call keeps its leases from other nodes for this time, while it waits for this node's log.
const PINNED_WAIT: Duration = Duration::from_secs(1);
/// Replaces [`PINNED_WAIT`] once the call has seen that the log lags less than this. It is tolerable, because
/// the other nodes would wait even longer if this node were dead.
const TOLERATED_LAG_MAX: Duration = Duration::from_secs(4);
/// How often a change that a quota refuses waits for the space of removed files, at most.
const QUOTA_WAITS_MAX: u32 = 8;
/// A waiting call tries again after this time, even if no change of the state has woken it.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A swap (see [`is_swap`]) waits at most this long for the kernel to forget the old names. It needs a limit:
/// an application that changes the same directory holds the kernel up, and itself waits for the swap.
const SWAP_FORGET_WAIT_MAX: Duration = Duration::from_secs(1);

/// Whether `op` is a *swap*: the one log entry in which a command, such as a restore, replaces or removes all
/// its volumes or files together. An entry that only takes several snapshots together is no swap, because it
/// replaces nothing.
fn is_swap(op: &Op) -> bool {
    let is_snapshot = |op: &VolumeOp| matches!(op, VolumeOp::Snapshot { .. });
    matches!(op, Op::Volume(VolumeOp::Together(ops)) if !ops.iter().all(is_snapshot))
}

/// The lock of the state is seldom held for longer. After this time, a waiting task lets another thread poll
/// the other tasks.
const LOCK_TIME: Duration = Duration::from_millis(1);

/// Where a change comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChangeSource {
    /// A system call or a command.
    Call,
    /// The kernel writes back the changed pages of a shared mapping.
    MappedPages,
}

/// State that the parts of a [`LeasedBackend`] share.
pub(super) struct WriteBehindShared {
    /// The backend below, which commits each op through Raft.
    pub(super) inner: Arc<dyn Backend>,
    pub(super) clock: Arc<dyn Clock>,
    /// The last log index that this node has applied.
    pub(super) applied: watch::Receiver<u64>,
    pub(super) options: WriteBehindOptions,
    pub(super) log: Arc<MountLog>,
    state: Mutex<WriteBehindState>,
    /// Changes that this node acknowledged and then lost. fsync reports them.
    pub(super) losses: Arc<Losses>,
    /// Notified when the state has changed, so that waiting calls try again.
    pub(super) changed: Notify,
    pub(super) wake_flusher: Notify,
    /// Whether the devices refuse chunks, the pieces in which larger amounts of file data are stored. Raft's
    /// log then carries the bytes that this node has acknowledged already, and the cluster counts as full.
    pub(super) refuses_chunks: watch::Sender<bool>,
    pub(super) open_orphans: OpenOrphans,
    /// Reads the committed state with the pending changes over it.
    reader: Reader,
    /// Lets only one call at a time reserve inode numbers.
    reserving_inodes: tokio::sync::Mutex<()>,
    pub(super) kernel_cache: OnceLock<Weak<dyn KernelCache>>,
}

impl WriteBehindShared {
    pub(super) fn state(&self) -> MutexGuard<'_, WriteBehindState> {
        // `parking_lot` does not poison the lock after a panic. It need not: a panic aborts the daemon, so no
        // call sees a half-changed state.
        //
        // A thread that reads the kernel's requests may wait for the device while it has the lock. One thread
        // polls all tasks, so a task must not simply block here: it would stop the heartbeats, too.
        let lock = self.state.try_lock_for(LOCK_TIME);
        lock.unwrap_or_else(|| blocking::in_place(|| self.state.lock()))
    }

    pub(super) fn now(&self) -> Moment {
        self.clock.monotonic()
    }

    pub(super) fn kernel_cache(&self) -> Option<Arc<dyn KernelCache>> {
        self.kernel_cache.get().and_then(Weak::upgrade)
    }

    /// Handles the end of `session`: drops its leases, its uncommitted changes and the kernel's pages.
    pub(super) fn end_session(&self, session: SessionId) {
        let kernel_cache = self.kernel_cache();
        // The POSIX layer must learn of the end before any call fails, because an application that gets an
        // error may close its files, and open them again.
        if let Some(kernel_cache) = &kernel_cache {
            kernel_cache.session_over(session);
        }
        self.state().end_session(session);
        if let Some(kernel_cache) = &kernel_cache {
            kernel_cache.drop_all_pages();
        }
        self.changed.notify_waiters();
        self.wake_flusher.notify_one();
    }

    fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    pub(super) async fn wait_applied(&self, index: u64) -> Result<(), BackendError> {
        let reached = self
            .applied
            .clone()
            .wait_for(|applied| *applied >= index)
            .await
            .map(drop);
        reached.map_err(|_| BackendError::stopped("the daemon is shutting down"))
    }

    /// Repeats `try_once` until it succeeds or fails. Between two attempts, this gets what is missing
    /// (leases, inode numbers, log entries), or waits for a change of the state.
    ///
    /// `try_once` runs under the lock, and gets the leases that this call has pinned. It returns `Ok(Ok(_))`
    /// when it is done, and `Ok(Err(_))` with what is missing.
    async fn attempt<T>(
        self: &Arc<Self>,
        mut try_once: impl FnMut(&mut WriteBehindState, &[LeaseKey]) -> Result<Result<T, Attempt>, BackendError>,
    ) -> Result<T, BackendError> {
        let mut pins: Option<PinGuard> = None;
        let mut request: Option<AwaitedLeases> = None;
        let mut flushes = 0;
        let mut lag = None;
        let mut may_evict = true;
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Registered before the attempt, so that it misses no change.
            changed.as_mut().enable();

            let outcome = {
                let mut state = self.state();
                // Leases of an earlier session do not count: other nodes may have changed these inodes since.
                let pins = pins.as_ref().filter(|pins| state.leases.are_pinned(&pins.pinned));
                try_once(&mut state, pins.map_or(&[], |pins| &pins.pinned.keys))?
            };

            // A grant pins its leases until the call has received it from `request`. A call that now waits
            // for something else, such as the end of a recall, would not receive it, and so would block that
            // recall. Such a call drops its request.
            if !matches!(outcome, Err(Attempt::Acquire(_))) {
                drop(request.take());
            }

            match outcome {
                Ok(done) => return Ok(done),
                Err(Attempt::Acquire(leases)) => {
                    // The call must not keep leases while it waits for others. Otherwise two nodes could wait
                    // for each other.
                    drop(pins.take());
                    let mut awaited = match request.take() {
                        Some(awaited) if awaited.leases == leases => awaited,
                        // Only a call's first request evicts unused leases. If the node has few unused ones,
                        // a second eviction would release those that this call has just got.
                        _ => self.request(leases, std::mem::take(&mut may_evict)),
                    };

                    // A change of the state also ends the wait, because the write-back of mapped pages may
                    // become possible without the grant: see `WriteBehindState::may_write_back`.
                    tokio::select! {
                        biased;
                        // Without a grant, the session has ended.
                        granted = &mut awaited.answer => if let Ok(Granted { pinned, since }) = granted {
                            let shared = Arc::clone(self);
                            pins = Some(PinGuard { shared, pinned });
                            self.catch_up(since, &mut pins, &mut lag).await?;
                        },
                        () = changed => request = Some(awaited),
                    }
                }
                Err(Attempt::CatchUp(index)) => self.catch_up(index, &mut pins, &mut lag).await?,
                Err(Attempt::Pause(time)) => tokio::time::sleep(time).await,
                Err(Attempt::ReserveInodes) => self.reserve_inodes().await?,
                Err(Attempt::Flush(files)) => {
                    drop(pins.take());
                    flushes += 1;
                    if flushes > QUOTA_FLUSHES_MAX {
                        // Other calls keep writing, so the exact usage stays unknown. The estimate, which
                        // counts the pending changes with their upper bound, is taken as final.
                        return Err(BackendError::Meta(Refusal::QuotaExceeded.into()));
                    }
                    self.flush(&Files::These(files)).await?;
                }
                Err(Attempt::AwaitBytes(files)) => {
                    drop(pins.take());
                    self.flush(&Files::These(files)).await?;
                }
                // `Attempt::Wait`. The callers handle the remaining variants themselves.
                Err(_) => {
                    // The wait can be long while the leases are invalid, or while changes pause for a
                    // snapshot. In both cases the node must be able to give these leases up.
                    drop(pins.take_if(|_| {
                        let now = self.now();
                        let state = self.state();
                        !state.is_valid(now) || state.pauses.is_active(now)
                    }));
                    let _ = tokio::time::timeout(RETRY_INTERVAL, changed).await;
                }
            }
        }
    }

    /// Asks the leader for `leases`. With `may_evict`, also releases unused leases if there are too many.
    fn request(self: &Arc<Self>, leases: Vec<Lease>, may_evict: bool) -> AwaitedLeases {
        let mut state = self.state();
        let (message, answer) = state.leases.request(leases.clone());
        state.send_to_leader(message);
        if may_evict {
            self.evict(&mut state);
        }
        drop(state);
        AwaitedLeases {
            shared: Arc::clone(self),
            leases,
            answer,
        }
    }

    /// Waits until this node has applied `index`. If that takes long, drops `pins`, so that no other node
    /// waits for this node's log. `lag` is the duration of the call's last long wait.
    async fn catch_up(
        &self,
        index: u64,
        pins: &mut Option<PinGuard>,
        lag: &mut Option<Duration>,
    ) -> Result<(), BackendError> {
        let begun = Instant::now();
        // A node that always lags a little must still get a file that other nodes keep changing.
        let patience = match *lag {
            Some(lag) if lag < TOLERATED_LAG_MAX => TOLERATED_LAG_MAX,
            _ => PINNED_WAIT,
        };

        if let Ok(applied) = tokio::time::timeout(patience, self.wait_applied(index)).await {
            return applied;
        }

        drop(pins.take());
        self.wait_applied(index).await?;
        *lag = Some(begun.elapsed());
        Ok(())
    }

    /// Releases unused leases if this node holds too many.
    pub(super) fn evict(&self, state: &mut WriteBehindState) {
        let kernel_cache = self.kernel_cache();
        state.evict(self.now(), |ino| {
            kernel_cache
                .as_ref()
                .is_some_and(|kernel_cache| kernel_cache.may_be_mapped(ino))
        });
    }

    /// Reserves numbers for new inodes, unless another call has just done so.
    async fn reserve_inodes(&self) -> Result<(), BackendError> {
        let _turn = self.reserving_inodes.lock().await;
        if !self.state().needs_reserved_inodes() {
            return Ok(());
        }

        let count = self.options.reserved_inodes;
        let op = Op::ReserveInodes { count };
        match self.inner.submit(op, Bytes::new()).await? {
            Reply::Reserved { first } => {
                self.state().add_reserved_inodes(first, count);
                Ok(())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Waits until the flusher has committed the queue and the bytes of these files.
    ///
    /// # Errors
    /// If the session ended first: then the changes are lost. Losses of single files are only in
    /// [`WriteBehindShared::losses`].
    pub(super) async fn flush(&self, files: &Files) -> Result<(), BackendError> {
        self.begin_flush(FlushCause::Other, files)?.await
    }

    /// Asks the flusher to commit the queue and the bytes of these files, as far as they exist now. The
    /// future waits for that. The flush goes on if the caller drops it.
    fn begin_flush(
        &self,
        cause: FlushCause,
        files: &Files,
    ) -> Result<impl Future<Output = Result<(), BackendError>> + use<>, BackendError> {
        let answer = {
            let mut state = self.state();
            state.failure()?;
            let number = state.pending.number();
            state.flush_requests.add(number, files.clone(), cause)
        };
        self.wake_flusher.notify_one();
        Ok(answer.map(|answer| answer.unwrap_or_else(|_| Err(stopping()))))
    }

    /// Proposes a change that only the cluster can decide, after the queue and the bytes of its files have
    /// committed. `gate` keeps other changes away from its inodes meanwhile. It also keeps their leases
    /// pinned.
    async fn propose_direct(
        self: Arc<Self>,
        gate: InodeGate,
        session: SessionId,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, BackendError> {
        let files = self.state().files_before_direct(&op, &gate.pinned.keys);
        self.flush(&files).await?;
        if is_swap(&op) {
            self.forget_before_swap(&gate.pinned.keys).await;
        }
        self.state().note_renamed(&op, self.now());

        let answer = self.inner.submit_within(Some(session), op.clone(), payload).await;
        if let Err(error) = &answer
            && self.state().is_for_successor(error)
        {
            // This daemon ends. The change may still commit, and the next daemon then reports its success. So
            // the leases must stay: a node that got them meanwhile would answer from the old state.
            gate.keep_closed();
            return answer;
        }

        // The inner backend has answered, so this node's state shows the outcome. Only now may the gate open,
        // or the next change in memory would be decided on a state that lacks this one.
        let changed = gate.pinned.keys.clone();
        let kernel_cached_until = self.state().leases.kernel_cached_until(&changed);
        drop(gate);

        if matches!(op, Op::Volume(_)) {
            // The kernel does not know of this change and may still show the old state.
            for key in changed {
                self.forget_kernel_answers(key, kernel_cached_until).await;
            }
        }
        answer
    }

    /// Makes this node's kernel forget what a swap will replace. Containers restart as soon as the swap is
    /// applied, and a cached name would give them the old directory.
    ///
    /// Other nodes make their kernels forget when they return their leases. The caller's gate keeps this
    /// node's kernel from caching new answers.
    async fn forget_before_swap(self: &Arc<Self>, keys: &[LeaseKey]) {
        let until = self.state().leases.kernel_cached_until(keys);
        let forgetting = keys.iter().map(|&key| {
            let shared = Arc::clone(self);
            // In a task of its own, so that the timeout below does not cancel it: the lease must learn when a
            // notification that has begun has reached the kernel.
            task::spawn(async move { shared.forget_kernel_answers(key, until).await })
        });
        let _ = tokio::time::timeout(SWAP_FORGET_WAIT_MAX, join_all(forgetting)).await;
    }

    /// Makes a change. If a quota refuses it, waits for space that is about to be freed, and tries again.
    async fn submit(
        self: &Arc<Self>,
        required_session: Option<SessionId>,
        op: Op,
        payload: Bytes,
        source: ChangeSource,
    ) -> Result<Reply, BackendError> {
        // The kernel repeats the requests that an earlier daemon has not answered. If that daemon has made
        // the change, it must not happen twice.
        if let Some(reply) = self.log.earlier_answer(&op) {
            return Ok(reply);
        }

        let mut waits_left = QUOTA_WAITS_MAX;
        loop {
            match self.submit_once(required_session, &op, &payload, source).await {
                Err(BackendError::Meta(MetaError::Refused(Refusal::QuotaExceeded))) if waits_left > 0 => {
                    let may_free_more = Box::pin(self.wait_for_freed_space(&op)).await?;
                    waits_left = if may_free_more { waits_left - 1 } else { 0 };
                }
                answer => return answer,
            }
        }
    }

    /// Makes a change in memory, as a direct change, or without a lease, whichever its op needs.
    async fn submit_once(
        self: &Arc<Self>,
        required_session: Option<SessionId>,
        op: &Op,
        payload: &Bytes,
        source: ChangeSource,
    ) -> Result<Reply, BackendError> {
        let from_mapping = source == ChangeSource::MappedPages;
        let mut has_waited_for_bytes = false;
        let done = self.attempt(|state, pinned| {
            let attempt = state.attempt(&RequestedChange {
                required_session,
                op,
                payload,
                from_mapping,
                pinned,
                has_waited_for_bytes,
                time: self.clock.wall(),
                now: self.now(),
                applied: self.applied(),
            })?;

            // A silent node loses its session if another node does more than read a file that it writes. The
            // leader usually sees that from a request for an exclusive lease. But a lock, and the write-back
            // of mapped pages, can happen under a shared lease. So they are recorded here, under the lock of
            // the state, before the lease can be released.
            match (op, &attempt) {
                (Op::Lock { ino, .. }, Attempt::Done(..) | Attempt::Direct(..)) => {
                    self.inner.note_conflicting_use(*ino)
                }
                (Op::Write { ino, .. }, Attempt::Direct(..)) if from_mapping => {
                    self.inner.note_conflicting_use(*ino)
                }
                _ => {}
            }

            has_waited_for_bytes |= matches!(attempt, Attempt::AwaitBytes(_));
            if state.is_writer_waiting {
                self.wake_flusher.notify_one();
            }

            Ok(match attempt {
                Attempt::Acquire(_)
                | Attempt::CatchUp(_)
                | Attempt::ReserveInodes
                | Attempt::Flush(_)
                | Attempt::AwaitBytes(_)
                | Attempt::Pause(_)
                | Attempt::Wait => Err(attempt),
                done => Ok(done),
            })
        });

        match done.await? {
            Attempt::Done(reply, events) => {
                if let Some(kernel_cache) = self.kernel_cache() {
                    kernel_cache.changed_here(&events);
                }
                if self.state().must_wake_flusher() {
                    self.wake_flusher.notify_one();
                }
                Ok(reply)
            }
            Attempt::Refused(error) => Err(BackendError::Meta(error)),
            Attempt::Direct(session, pinned) => {
                let gate = InodeGate {
                    shared: Arc::clone(self),
                    pinned,
                };
                task::outlive_caller(Arc::clone(self).propose_direct(
                    gate,
                    session,
                    op.clone(),
                    payload.clone(),
                ))
                .await
            }
            // `Attempt::Unleased`.
            _ => {
                self.inner
                    .submit_within(required_session, op.clone(), payload.clone())
                    .await
            }
        }
    }

    /// Returns once this node's state is current for `read_set`: it holds the leases, and has applied the
    /// changes of their earlier holders.
    async fn refresh(self: &Arc<Self>, read_set: ReadSet<'_>) -> Result<(), BackendError> {
        if read_set.inodes().count() <= REQUEST_LEASES_MAX {
            return self.refresh_part(read_set).await;
        }

        let whole = read_set.whole.chunks(REQUEST_LEASES_MAX).map(ReadSet::whole);
        let attributes = read_set.attributes.chunks(REQUEST_LEASES_MAX);
        for part in whole.chain(attributes.map(ReadSet::attributes)) {
            self.refresh_part(part).await?;
        }
        Ok(())
    }

    /// Refreshes at most as many inodes as one message can request. The leases need not outlast this call:
    /// the reader is promised only the changes that were acknowledged before it began, and this node's state
    /// keeps those.
    async fn refresh_part(self: &Arc<Self>, read_set: ReadSet<'_>) -> Result<(), BackendError> {
        self.attempt(|state, pinned| {
            state.failure()?;
            let now = self.now();
            let applied = self.applied();
            // `pinned` has the leases that have just been granted to this call, and `attempt` has waited for
            // their log index. They are enough for one read, even if they are already recalled.
            if pinned.is_empty() || !state.is_valid(now) {
                match state.check_read(read_set, now, applied) {
                    Attempt::Done(..) => {}
                    other => return Ok(Err(other)),
                }
            }
            log_read(read_set, now, applied);
            Ok(Ok(()))
        })
        .await
    }

    /// The uncommitted bytes, for the count of free space. Bytes for which their file has reserved space
    /// (`fallocate`) are left out, because the reservation counts already.
    fn unreserved_dirty_bytes(&self) -> Result<u64, BackendError> {
        let mut bytes = self.state().pending.sizes().cost_bytes as u64;
        if self.reader.reserved_bytes()? > 0 {
            let files = self.state().pending.uncommitted_files();
            for ino in files {
                let dirty = self.state().pending.sizes_of(ino).cost_bytes as u64;
                bytes = bytes.saturating_sub(dirty.min(self.reader.reserved_bytes_of(ino)?));
            }
        }
        Ok(bytes)
    }

    /// Serves fsync and syncfs: commits what they cover. A commit is durable on a majority of the devices, so
    /// the inner backend's sync only checks that this node's journal has not failed. Success does not say
    /// that no earlier change was lost: the POSIX layer asks [`WriteBehindShared::losses`] for that.
    async fn sync(&self, what: SyncWhat) -> Result<(), BackendError> {
        let files = match what {
            SyncWhat::Everything => Files::All,
            SyncWhat::Inode(ino) => {
                let needs_flush = {
                    let mut state = self.state();
                    state.leases.note_synced(ino);
                    // Each fsync commits the queue. So while an application syncs written bytes, no batch
                    // should wait until its closed files are stored as a chunk (`closed_files.rs`).
                    if state.pending.sizes_of(ino).written_bytes > 0 {
                        state.pause_bulk(self.now());
                    }

                    let needs_flush = state.pending.needs_flush(ino);
                    if needs_flush {
                        state.note_waiting_sync();
                    }
                    needs_flush
                };
                if !needs_flush {
                    return self.inner.sync(what).await;
                }
                Files::These([ino].into())
            }
        };

        self.begin_flush(FlushCause::Sync, &files)?.await?;
        self.inner.sync(what).await
    }
}

/// Records a read under leases, because the simulation checks each use of a lease.
fn log_read(read_set: ReadSet<'_>, now: Moment, applied: u64) {
    for ino in read_set.inodes() {
        tracing::trace!(
            rule = "read",
            ino,
            now_us = now.since_start().as_micros(),
            applied
        );
    }
}

fn unexpected(reply: &Reply) -> BackendError {
    BackendError::Meta(MetaError::Malformed(format!("unexpected answer: {reply:?}")))
}

/// A backend that reads and changes files under leases, and commits the changes later.
pub struct LeasedBackend {
    shared: Arc<WriteBehindShared>,
    quorum_timeout: QuorumTimeout,
    started_at: Moment,
}

impl LeasedBackend {
    /// Creates a backend on top of `inner`. `applied` is the last log index that the state of `inner`
    /// contains. The caller must connect [`super::holder`] to the leader and run [`LeasedBackend::run`].
    #[must_use]
    pub fn new(
        inner: Arc<dyn Backend>,
        applied: watch::Receiver<u64>,
        clock: Arc<dyn Clock>,
        options: WriteBehindOptions,
        quorum_timeout: QuorumTimeout,
        log: Arc<MountLog>,
    ) -> Arc<Self> {
        let state = WriteBehindState::new(&inner.reader(), options, Arc::clone(&log));
        Arc::new(Self {
            started_at: clock.monotonic(),
            shared: Arc::new(WriteBehindShared {
                reader: state.reader(),
                losses: Arc::clone(&state.losses),
                state: Mutex::new(state),
                inner,
                clock,
                applied,
                options,
                log,
                changed: Notify::new(),
                wake_flusher: Notify::new(),
                refuses_chunks: watch::Sender::new(false),
                open_orphans: OpenOrphans::default(),
                reserving_inodes: tokio::sync::Mutex::default(),
                kernel_cache: OnceLock::new(),
            }),
            quorum_timeout,
        })
    }

    /// Continues what an earlier daemon did under `session`, which is still open. This node must have applied
    /// everything that the session has committed.
    ///
    /// # Errors
    /// If the log or this node's state cannot be read.
    pub fn continue_session(&self, session: SessionId, earlier: &EarlierLog) -> Result<(), BackendError> {
        let applied = self.shared.applied();
        let now = self.shared.now();
        let changes = self
            .shared
            .state()
            .continue_session(session, earlier, applied, now)?;
        tracing::info!(
            changes,
            leases = earlier.mount.leases.len(),
            "continuing what the last daemon did"
        );
        Ok(())
    }

    /// Continues to report what earlier daemons have lost. Must be called before the session is continued.
    pub fn take_over_losses(&self, earlier: &EarlierLog) {
        self.shared.losses.take_over(&earlier.mount.losses);
    }

    /// Sets the kernel cache that must be cleared before leases are released.
    pub fn set_kernel_cache(&self, kernel_cache: Weak<dyn KernelCache>) {
        let _ = self.shared.kernel_cache.set(kernel_cache);
    }

    pub(super) fn shared(&self) -> &Arc<WriteBehindShared> {
        &self.shared
    }

    /// Makes the kernel forget all names and attributes, and cache no new ones. Call this before a stop gives
    /// up all leases, because the kernel also answers from its cache on a mount that has ended.
    pub async fn end_kernel_caching(&self) {
        let shared = &self.shared;
        shared.state().may_kernel_cache = false;
        let cached = shared.state().leases.kernel_cached(shared.now());

        let forget = |key| async move {
            // A recall must not release the lease while the notification is under way.
            let pinned = shared.state().leases.pin(vec![key]);
            let _guard = PinGuard {
                shared: Arc::clone(shared),
                pinned,
            };
            shared.forget_kernel_answers(key, Moment::NEVER).await;
        };
        futures::future::join_all(cached.into_iter().map(forget)).await;
    }

    /// Refuses new changes from now on. The flusher still commits pending ones. For a daemon that stops while
    /// its mount may still be in use.
    pub fn refuse_changes(&self) {
        self.shared.state().is_stopping = true;
        self.shared.changed.notify_waiters();
    }

    /// Refuses all calls from now on, including reads. Must be called before the session ends: then other
    /// nodes can make changes of which this node does not know.
    pub fn close(&self) {
        self.shared.state().fail(stopping());
        self.shared.changed.notify_waiters();
    }
}

#[async_trait]
impl Propose for LeasedBackend {
    async fn submit(&self, op: Op, payload: Bytes) -> Result<Reply, BackendError> {
        self.quorum_timeout
            .wait_for(self.shared.submit(None, op, payload, ChangeSource::Call))
            .await
    }
}

#[async_trait]
impl Backend for LeasedBackend {
    async fn refresh(&self, read_set: ReadSet<'_>) -> Result<(), BackendError> {
        self.quorum_timeout.wait_for(self.shared.refresh(read_set)).await
    }

    async fn refresh_shared_locks(&self, ino: Ino) -> Result<(), BackendError> {
        // Other nodes can have shared locks in memory, under shared leases. The exclusive lease recalls
        // those, and so makes these nodes commit their locks.
        let shared = &self.shared;
        let lease = Lease::of_inode(ino, LeaseMode::Exclusive);
        let held = shared.attempt(|state, pinned| {
            state.failure()?;
            Ok(match state.leases.usable([lease], pinned) {
                _ if !state.is_valid(shared.now()) => Err(Attempt::Wait),
                None => Err(Attempt::Acquire(vec![lease])),
                Some(since) if since > shared.applied() => Err(Attempt::CatchUp(since)),
                Some(_) => Ok(()),
            })
        });
        self.quorum_timeout.wait_for(held).await
    }

    fn is_fresh(&self, read_set: ReadSet<'_>) -> bool {
        let now = self.shared.now();
        let applied = self.shared.applied();
        let mut state = self.shared.state();
        let is_fresh = state.is_fresh(read_set, now, applied);
        if is_fresh {
            log_read(read_set, now, applied);
        }
        is_fresh
    }

    async fn until_leases_lapse(&self, time: Duration) {
        loop {
            // A daemon that continues a mount can get a call before the leader has first renewed its session.
            // The time then counts from the daemon's start.
            let valid_until = self.shared.state().valid_until.max(self.started_at);
            let left = (valid_until + time).since(self.shared.now());
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(RETRY_INTERVAL)).await;
        }
    }

    fn has_exclusive_lease(&self, ino: Ino) -> bool {
        let lease = Lease::of_inode(ino, LeaseMode::Exclusive);
        let applied = self.shared.applied();
        let since = self.shared.state().leases.usable([lease], &[]);
        since.is_some_and(|since| since <= applied)
    }

    fn note_entry(&self, directory: Ino, entry: Dirent) {
        self.shared.state().runs.entries.note(directory, entry);
    }

    fn reader(&self) -> Reader {
        self.shared.reader.clone()
    }

    fn session(&self) -> SessionId {
        self.shared.inner.session()
    }

    async fn submit_within(
        &self,
        session: Option<SessionId>,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, BackendError> {
        self.quorum_timeout
            .wait_for(self.shared.submit(session, op, payload, ChangeSource::Call))
            .await
    }

    async fn write_back(
        &self,
        session: Option<SessionId>,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, BackendError> {
        self.quorum_timeout
            .wait_for(
                self.shared
                    .submit(session, op, payload, ChangeSource::MappedPages),
            )
            .await
    }

    async fn write_chunk(&self, data: Bytes) -> Result<ChunkGuard, BackendError> {
        self.shared.inner.write_chunk(data).await
    }

    async fn read_chunk(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        self.shared.inner.read_chunk(id, offset, len).await
    }

    async fn read_chunk_ahead(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        self.shared.inner.read_chunk_ahead(id, offset, len).await
    }

    fn wants_read_ahead(&self) -> bool {
        self.shared.inner.wants_read_ahead()
    }

    async fn end_if_silent(&self, other: SessionId) -> Result<bool, BackendError> {
        self.shared.inner.end_if_silent(other).await
    }

    async fn allow_for_reaping(&self, time: Duration) {
        self.shared.inner.allow_for_reaping(time).await;
    }

    async fn count_space(&self) {
        self.shared.inner.count_space().await;
    }

    async fn announce_open(&self, ino: Ino, writes: bool) {
        self.shared.inner.announce_open(ino, writes).await;
    }

    async fn limit_write_rate(&self, bytes: u64, overwrites: bool) {
        self.shared.inner.limit_write_rate(bytes, overwrites).await;
    }

    async fn space(&self) -> Result<ClusterSpace, BackendError> {
        let mut space = self.shared.inner.space().await?;
        // While the devices refuse chunks, the log carries all accepted bytes, and has no space for an
        // endless stream. So the cluster counts as full at once, although the devices' reports come later.
        if self.refuses_chunks() {
            space.is_estimated |= space.available_bytes > 0;
            space.available_bytes = 0;
        }
        Ok(ClusterSpace {
            uncommitted_bytes: self.shared.unreserved_dirty_bytes()?,
            ..space
        })
    }

    fn refuses_chunks(&self) -> bool {
        *self.shared.refuses_chunks.borrow()
    }

    async fn sync(&self, what: SyncWhat) -> Result<(), BackendError> {
        self.quorum_timeout.wait_for(self.shared.sync(what)).await
    }

    fn pause_changes(&self, id: u64, time: Duration) {
        let now = self.shared.now();
        self.shared.state().pauses.begin(id, now, time);
    }

    fn resume_changes(&self, id: u64) -> bool {
        let now = self.shared.now();
        let has_lasted = self.shared.state().pauses.end(id, now);
        self.shared.changed.notify_waiters();
        has_lasted
    }

    fn unflushed(&self, ino: Ino, start: u64, end: u64) -> Unflushed {
        self.shared.state().pending.unflushed(ino, start, end)
    }

    fn pending(&self, project: ProjectId) -> Usage {
        self.shared.state().pending.project_usage(project)
    }

    fn uncommitted_inodes(&self) -> BTreeSet<Ino> {
        self.shared.state().pending.uncommitted_inodes()
    }

    fn losses(&self) -> Option<&Losses> {
        Some(&self.shared.losses)
    }

    fn stamp(&self) -> CacheStamp {
        let state = self.shared.state();
        CacheStamp {
            grants: state.leases.grants(),
            number: state.pending.number(),
        }
    }

    fn cache_permit(&self, answer: CachedAnswer, stamp: CacheStamp) -> CachePermit {
        let shared = &self.shared;
        let can_forget = shared
            .kernel_cache()
            .is_some_and(|kernel_cache| kernel_cache.can_forget(answer.kind()));
        let now = shared.now();
        let mut state = shared.state();
        let is_recorded = can_forget && state.leases.can_record_answer(now);
        let permit = state.cache_permit(&answer, is_recorded, stamp, now);
        drop(state);
        let Some((time, leases)) = permit else {
            return CachePermit::none();
        };
        tracing::trace!(rule = "cached", until_us = (now + time).since_start().as_micros());

        let shared = Arc::clone(shared);
        let recorded = is_recorded.then_some(answer);
        let on_drop = move || {
            let now = shared.now();
            if shared.state().leases.note_cached(&leases, recorded, now, time) {
                shared.changed.notify_waiters();
            }
        };
        CachePermit::new(time, Box::new(on_drop))
    }

    fn begin_close(
        &self,
        ino: Ino,
        close: FileClose,
    ) -> Result<Option<BoxFuture<'_, Result<(), BackendError>>>, BackendError> {
        let now = self.shared.now();
        if !self.shared.state().close_file(ino, close, now)? {
            return Ok(None);
        }

        let flush = self
            .shared
            .begin_flush(FlushCause::Other, &Files::These([ino].into()))?;
        Ok(Some(self.quorum_timeout.wait_for(flush).boxed()))
    }

    fn forget_unreadable(&self, ino: Ino, is_open: &dyn Fn() -> bool) {
        let forgotten = self.shared.state().forget_unreadable(ino, is_open);
        match forgotten {
            // A writer may be waiting for this memory.
            Ok(true) => self.shared.changed.notify_waiters(),
            Ok(false) => {}
            // The flusher commits the bytes then, which does no harm.
            Err(error) => tracing::warn!(ino, %error, "cannot check whether a file's data is still needed"),
        }
    }
}

/// Follows the applied log entries for waiting locks, and for data that other nodes have changed.
impl Observer for LeasedBackend {
    fn applied(&self, _index: u64, events: &[Event]) {
        if events.is_empty() {
            return;
        }
        let mut state = self.shared.state();
        for event in events {
            match event {
                Event::LockWanted { ino, by } => {
                    let is_own = state.session == Some(*by);
                    state.lock_waits.note_blocked(*ino, is_own, self.shared.now());
                }
                Event::LockFreed { ino } => state.lock_waits.note_freed(*ino, self.shared.now()),
                // Another node may have had to return its lease before its kernel wrote back mapped pages.
                // Those pages commit without a lease, so no recall has made this node's kernel forget the
                // file's attributes.
                Event::Data { ino, by } if state.session != Some(*by) => {
                    let key = LeaseKey::of_inode(*ino);
                    for lease in [key, key.range()] {
                        let until = state.leases.kernel_cached_until(&[lease]);
                        if until > self.shared.now() {
                            let shared = Arc::clone(&self.shared);
                            task::spawn(async move { shared.forget_kernel_answers(lease, until).await });
                        }
                    }
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use bramble_backend::lease::{LINK_MESSAGES_MAX, LeaseHolder as _, LeaseLink, ToLeader};
    use raftstore::clock::SystemClock;
    use raftstore::meta::ROOT_INO;
    use raftstore::testing::ManualClock;

    use super::*;
    use bramble_posix::testing::LocalCluster;

    /// A grant pins its leases until the call takes it.
    #[tokio::test(start_paused = true)]
    async fn a_call_that_waits_for_something_else_keeps_no_lease_from_other_nodes() {
        let cluster = LocalCluster::new(1 << 30).unwrap();
        let (inner, applied) = (cluster.node().unwrap(), cluster.store().applied());
        let (session, clock) = (inner.session(), Arc::new(ManualClock::default()));
        let (options, timeout) = (WriteBehindOptions::default(), QuorumTimeout::default());
        let backend = LeasedBackend::new(inner, applied, clock.clone(), options, timeout, Arc::default());
        let (holder, (link, mut leader)) = (crate::holder(&backend), LeaseLink::new(LINK_MESSAGES_MAX));
        holder.connected(session, link);
        holder.valid_until(session, clock.monotonic() + Duration::from_secs(1));
        let call = tokio::spawn(async move { backend.refresh(ReadSet::whole(&[ROOT_INO])).await });
        let id = loop {
            if let (ToLeader::Acquire { id, .. }, _) = leader.recv().await.unwrap() {
                break id;
            }
        };
        // The call wakes up, and now waits for valid leases. Only then the grant arrives, and a recall.
        clock.advance(2000);
        holder.recalled(Vec::new());
        tokio::task::yield_now().await;
        holder.granted(id, 0);
        holder.recalled(vec![(LeaseKey::of_inode(ROOT_INO), None)]);
        let released = async { while !matches!(leader.recv().await, Some((ToLeader::Release { .. }, _))) {} };
        let released = tokio::time::timeout(Duration::from_secs(60), released).await;
        released.expect("the recall waits for the call");
        assert!(!call.is_finished());
    }

    /// A thread that reads requests has the lock, and waits for a slow device.
    #[test]
    fn only_tasks_that_need_the_lock_wait_for_it() {
        let cluster = LocalCluster::new(1 << 30).unwrap();
        let (inner, applied) = (cluster.node().unwrap(), cluster.store().applied());
        let options = WriteBehindOptions::default();
        let (timeout, log) = (QuorumTimeout::default(), Arc::default());
        let backend = LeasedBackend::new(inner, applied, Arc::new(SystemClock), options, timeout, log);
        let runtime = bramble_base::task::one_thread("test").unwrap();
        let (lock, is_locked) = mpsc::channel();
        let (go_on, goes_on) = mpsc::channel();
        let reader = {
            let backend = Arc::clone(&backend);
            thread::spawn(move || {
                let _state = backend.shared().state();
                lock.send(()).unwrap();
                goes_on.recv_timeout(Duration::from_secs(20))
            })
        };
        is_locked.recv().unwrap();
        let waiting = runtime.spawn(async move { drop(backend.shared().state()) });
        runtime.spawn(async move { go_on.send(()) });
        runtime.block_on(waiting).unwrap();
        reader.join().unwrap().expect("no other task ran");
    }
}
