//! The leases and pending changes of one node, and the decision whether a call may use them now.
//!
//! A node may answer a call from memory only while no other node can change what the answer rests on. A
//! *lease*, the leader's permission to use an inode, guarantees that. Changes under it are *pending*: they
//! wait in memory until a task, the *flusher*, commits them. But at any moment the leader can *recall* a
//! lease, a commit can end, or the node can lose its *session*, to which all its leases belong. So one lock
//! protects the whole [`WriteBehindState`], and each function here checks and acts in one step, without
//! waiting for the cluster. If a call cannot go on, the function returns an [`Attempt`] that says what is
//! missing. `backend.rs` gets that outside of the lock, and tries again.
//!
//! [`WriteBehindState::attempt`] decides a change, and [`WriteBehindState::check_read`] a read. The other
//! functions follow the session, tell how long the kernel may cache an answer, and apply the limits of
//! memory.
//!
//! # Invariants
//! - A call uses a lease only before `valid_until`, and only after this node has applied Raft's log up to the
//!   index of the grant. So it sees all changes of earlier holders. Each confirmed keep-alive moves
//!   `valid_until`, and the leader waits beyond it before it grants a lease of this node without a recall.
//!   The kernel's write-back of mapped pages may also come after `valid_until`. That is safe, because the
//!   cluster takes no commit of a session whose leases it has given away.
//! - Each lease knows the number of the last change under it, and is not released before that has committed.
//! - While a *direct* change, which the cluster decides, is under way, its inodes are *gated*: this node
//!   makes no other change to them.
//! - If the session ends, all leases and pending changes end with it. Unless these were only locks, the loss
//!   is recorded for fsync, and the mount is *fenced*: it refuses all further calls.
//!
//! A *pinned* lease is one that a call is using, so that a recall must wait. The *mount log* is memory that
//! outlives the daemon, from which the next daemon repeats the uncommitted changes. A *project* is a volume
//! or a directory tree with a quota, and has a lease of its own (`required_leases.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::lease::cache::{LeaseCache, Pinned};
use bramble_backend::lease::{
    CACHE_DELAY_MAX, HolderStatus, Lease, LeaseKey, LeaseLink, LeaseMode, ToLeader,
};
use bramble_backend::mount_log::{EarlierLog, FenceCause, MountLog};
use bramble_backend::{AnswerKind, BackendError, CacheStamp, CachedAnswer, Losses, ReadSet};
use bytes::Bytes;
use raftstore::clock::{Moment, Timestamp};
use raftstore::invariants::Checked;
use raftstore::kv::KvError;
use raftstore::meta::{Event, Ino, MetaError, Op, Proposal, Reader, Refusal, RenameMode, Reply, SessionId};

use super::WriteBehindOptions;
use super::closed_files::EarlyCommits;
use super::file_runs::RecentRuns;
use super::flush_requests::FlushRequests;
use super::lock_waits::LockWaits;
use super::memory_budget::MemoryBudget;
use super::pauses::ChangePauses;
use super::pending::{Files, Pending};
use super::preallocation;
use super::queue_limit::QueueLimit;
use super::refusals;
use super::required_leases::{self, Route};
use super::sync_series::SyncSeries;

/// If this node holds too many leases, it releases this share of them (one in 32) at once.
const EVICTED_SHARE: usize = 32;
/// After a search for unused leases that has left too many, the next search waits for this time.
const EVICTION_PAUSE: Duration = Duration::from_millis(50);
/// A search through at most this many leases is so cheap that it needs no pause.
const EVICTION_PAUSE_LEASES_MIN: usize = 1024;

/// The outcome of an attempt to answer a call.
#[derive(Debug)]
pub(super) enum Attempt {
    /// This node has applied the change and commits it later. The reply and the events are those that the
    /// cluster will produce. For a read: its leases are held.
    Done(Reply, Vec<Event>),
    /// The state machine refuses the change.
    Refused(MetaError),
    /// This node needs these leases first.
    Acquire(Vec<Lease>),
    /// Something else must happen first, such as a renewal of the session, or a commit that frees memory. The
    /// caller tries again after the next change of the state.
    Wait,
    /// The caller tries again after this time.
    Pause(Duration),
    /// This node must apply the log up to this index first.
    CatchUp(u64),
    /// This node must reserve numbers for new inodes first.
    ReserveInodes,
    /// Only the cluster can decide this change. The caller must propose it under this session. Until it has
    /// the answer, the inodes are gated (no other change may touch them) and their leases are pinned.
    Direct(SessionId, Pinned),
    /// The change needs no lease. The caller must propose it.
    Unleased,
    /// The change may exceed a quota. The queue and these files must commit first, so that this node knows
    /// the exact usage.
    Flush(BTreeSet<Ino>),
    /// A rename or link must wait for the commit of these files, or their new name could commit before their
    /// bytes.
    AwaitBytes(BTreeSet<Ino>),
}

/// A requested change, and the circumstances in which it is to be made.
pub(super) struct RequestedChange<'a> {
    /// The only session under which the change may be made. `None` allows any.
    pub(super) required_session: Option<SessionId>,
    pub(super) op: &'a Op,
    pub(super) payload: &'a Bytes,
    /// The kernel writes back pages of a shared mapping. A recall may be waiting for this change, so it must
    /// not wait for the lease.
    pub(super) from_mapping: bool,
    /// The leases that the caller has pinned.
    pub(super) pinned: &'a [LeaseKey],
    /// The call has already waited once after an [`Attempt::AwaitBytes`].
    pub(super) has_waited_for_bytes: bool,
    /// Wall clock, for timestamps.
    pub(super) time: Timestamp,
    pub(super) now: Moment,
    /// Last log index that this node has applied.
    pub(super) applied: u64,
}

/// Everything that the node's one lock protects.
pub(super) struct WriteBehindState {
    log: Arc<MountLog>,
    pub(super) options: WriteBehindOptions,
    pub(super) budget: MemoryBudget,
    pub(super) queue_limit: QueueLimit,
    /// The applications that go through files one after the other, for which leases are requested ahead.
    pub(super) runs: RecentRuns,
    /// When this node last searched for unused leases, and how many leases were left.
    last_eviction: (Moment, usize),
    pub(super) session: Option<SessionId>,
    /// The connection to the leader, for messages about leases.
    link: Option<LeaseLink>,
    /// Leases may be used until this moment.
    pub(super) valid_until: Moment,
    pub(super) leases: LeaseCache,
    pub(super) pending: Checked<Pending>,
    /// Reads the committed state with the pending changes over it.
    reader: Reader,
    /// Reads the committed state alone.
    base: Reader,
    /// The leases of the direct changes that are under way, each with the time at which its change began. No
    /// other change may use them.
    gated: BTreeMap<LeaseKey, Moment>,
    /// Reserved numbers for new inodes.
    reserved_inodes: Range<Ino>,
    pub(super) lock_waits: LockWaits,
    pub(super) pauses: ChangePauses,
    pub(super) early: EarlyCommits,
    /// Until this moment, the bytes of closed files travel in the log, and not as a chunk. See
    /// [`WriteBehindState::allows_bulk`].
    pub(super) bulk_paused_until: Moment,
    /// The unanswered recalls, by the time of their arrival.
    pub(super) recalls: BTreeSet<(Moment, LeaseKey)>,
    /// The mean duration of the last batches.
    pub(super) commit_time: Duration,
    /// Changes that this node acknowledged and then lost.
    pub(super) losses: Arc<Losses>,
    /// The daemon is stopping: it refuses new changes, and the flusher still commits pending ones.
    pub(super) is_stopping: bool,
    /// False once a stopping daemon is about to give up all leases.
    pub(super) may_kernel_cache: bool,
    /// If set, all calls fail with this error.
    failed: Option<BackendError>,
    pub(super) flush_requests: FlushRequests,
    pub(super) sync_series: SyncSeries,
    /// Files that the flusher must commit although nobody waits for them, because they are old or much is
    /// pending.
    pub(super) due: BTreeSet<Ino>,
    /// The same for the queue of changes of names, attributes and locks: it must commit up to this number.
    pub(super) queue_due: u64,
    /// A writer waits for memory. Only a flush frees it, even if there is less than a full batch.
    pub(super) is_writer_waiting: bool,
}

impl WriteBehindState {
    pub(super) fn new(base: &Reader, options: WriteBehindOptions, log: Arc<MountLog>) -> Self {
        let pending = Checked::new(Pending::new(base, Arc::clone(&log)));
        Self {
            budget: MemoryBudget::minimum(&options),
            queue_limit: QueueLimit::new(options.queued_max),
            runs: RecentRuns::default(),
            last_eviction: (Moment::START, 0),
            options,
            session: None,
            link: None,
            valid_until: Moment::START,
            leases: LeaseCache::new(Arc::clone(&log)),
            losses: Arc::new(Losses::new(Arc::clone(&log))),
            log,
            reader: pending.reader(),
            base: base.clone(),
            pending,
            gated: BTreeMap::new(),
            reserved_inodes: 0..0,
            lock_waits: LockWaits::default(),
            pauses: ChangePauses::default(),
            early: EarlyCommits::default(),
            bulk_paused_until: Moment::START,
            recalls: BTreeSet::new(),
            commit_time: Duration::ZERO,
            is_stopping: false,
            may_kernel_cache: true,
            failed: None,
            flush_requests: FlushRequests::default(),
            sync_series: SyncSeries::default(),
            due: BTreeSet::new(),
            queue_due: 0,
            is_writer_waiting: false,
        }
    }

    /// Reads the committed state with the pending changes over it.
    pub(super) fn reader(&self) -> Reader {
        self.reader.clone()
    }

    pub(super) fn reader_ref(&self) -> &Reader {
        &self.reader
    }

    /// Whether this node may use its leases. Only its own monotonic clock decides.
    pub(super) fn is_valid(&self, now: Moment) -> bool {
        self.session.is_some() && now < self.valid_until
    }

    /// The leader has confirmed a keep-alive, so the leases of `session` are valid up to `until`.
    pub(super) fn renew(&mut self, session: SessionId, until: Moment) {
        if self.session == Some(session) {
            self.valid_until = self.valid_until.max(until);
            self.log.leases_valid_until(self.valid_until);
        }
    }

    /// A link to a leader is up for `session`. Returns the leases that this node holds.
    pub(super) fn connected(&mut self, session: SessionId, link: LeaseLink) -> Vec<Lease> {
        if self.session != Some(session) {
            self.session_over();
            self.session = Some(session);
            self.log.session(session);
        }

        let (held, requests) = self.leases.reconnected();
        for request in requests {
            link.send(request);
        }
        self.link = Some(link);
        held
    }

    /// Releases unused leases if there are more than `leases_max`. It releases many at once, so that not
    /// every new lease costs a message about an old one.
    ///
    /// Leases of files for which `is_mapped` is true stay. Without a lease, mapped pages would show the
    /// writes of other nodes late.
    pub(super) fn evict(&mut self, now: Moment, is_mapped: impl Fn(Ino) -> bool) {
        let leases_max = self.options.leases_max;
        let (searched_at, left) = self.last_eviction;
        // If many leases were in use a moment ago, another search through all of them would find few.
        let is_futile =
            left > leases_max.max(EVICTION_PAUSE_LEASES_MIN) && now < searched_at + EVICTION_PAUSE;
        if self.leases.count() <= leases_max || is_futile {
            return;
        }

        let pending = &self.pending;
        let keep = leases_max - leases_max / EVICTED_SHARE;
        let is_needed = |key: LeaseKey, last_change| {
            pending.has_uncommitted(key, last_change)
                || key.ino().is_some_and(&is_mapped)
                || self.runs.expects(key)
        };

        if let Some(release) = self.leases.evict(keep, now, is_needed) {
            self.send_to_leader(release);
        }
        self.last_eviction = (now, self.leases.count());
    }

    /// How long the kernel may cache `answer`, and the leases on which this relies. They are pinned until
    /// [`LeaseCache::note_cached`]. `None` if the kernel may cache nothing.
    ///
    /// `is_recorded` says whether the node records the answer, so that it can make the kernel forget it.
    /// `stamp` is from before the answer was read: a later grant or change may have made the answer stale.
    pub(super) fn cache_permit(
        &mut self,
        answer: &CachedAnswer,
        is_recorded: bool,
        stamp: CacheStamp,
        now: Moment,
    ) -> Option<(Duration, Pinned)> {
        if self.session.is_none() || self.failed.is_some() || !self.may_kernel_cache {
            return None;
        }
        // Nothing of a gated inode may be cached. If the caller of the direct change is killed, the kernel
        // does not learn when the change takes effect, and would keep the old answer.
        if answer
            .read_set()
            .inodes()
            .any(|ino| self.gated.contains_key(&LeaseKey::of_inode(ino)))
        {
            return None;
        }

        let longest = if is_recorded {
            self.options.cache_ttl_max
        } else {
            self.options.unrecorded_ttl_max
        };
        let longest = longest.min(self.valid_until.since(now));
        let leases: Vec<LeaseKey> = self.leases.covering(answer.read_set()).collect();
        let stamp = (stamp.grants, stamp.number);
        let permit = self.leases.cache_ttl(leases, stamp, now, longest)?;

        // A rename moves a cached name. So the directory's lease notes how long its names may stay cached.
        let (ttl, pinned) = &permit;
        if is_recorded
            && matches!(answer.kind(), AnswerKind::Name)
            && let Some(directory) = pinned.keys.first()
            && let Some(directory) = directory.ino()
        {
            self.leases.note_name(directory, now, *ttl);
        }
        Some(permit)
    }

    /// After a rename, the kernel uses what it has cached of the old name for the new one. So a recall must
    /// make it forget the new name, too. The caller must have pinned the leases of both directories, or hold
    /// the lock of the state since the change.
    pub(super) fn note_renamed(&mut self, op: &Op, now: Moment) {
        if let Op::Rename {
            parent,
            name,
            new_parent,
            new_name,
            mode,
        } = op
        {
            self.leases.note_renamed(*parent, *new_parent, new_name, now);
            if *mode == RenameMode::Exchange {
                self.leases.note_renamed(*new_parent, *parent, name, now);
            }
        }
    }

    /// Sends a message to the leader. Without a link the message is dropped: the next link starts with a list
    /// of all leases that this node holds.
    pub(super) fn send_to_leader(&self, message: ToLeader) {
        if let Some(link) = &self.link {
            link.send(message);
        }
    }

    /// The session has ended, and with it all leases and uncommitted changes.
    fn session_over(&mut self) {
        let gone = self.session.unwrap_or_default();
        self.lose_session(&BackendError::Meta(MetaError::SessionExpired(gone)));
    }

    /// Drops all uncommitted changes. Flushes that wait for them fail, and later fsyncs report the loss.
    fn lose_session(&mut self, cause: &BackendError) {
        let gone = self.session.take();
        self.link = None;
        self.valid_until = Moment::START;
        self.leases.clear();

        // A flush whose changes have committed already still succeeds.
        self.flush_requests.complete(&self.pending);

        let queued = self.pending.queued();
        let has_names = self.pending.has_names();
        let lost = self.pending.change().clear();
        if let Some(&ino) = lost.first() {
            tracing::error!(
                changes = queued,
                files = lost.len(),
                "the session of this node has ended: changes that were not fsynced are lost"
            );
            self.losses.add(lost, has_names, cause.clone());
            // Fence the mount, so that no application builds on the lost changes. With any other cause than
            // an expired session, this daemon is ending anyway.
            if matches!(cause, BackendError::Meta(MetaError::SessionExpired(_))) {
                self.log.fence(FenceCause::LostChange, ino);
            }
        }

        // This record makes the mount log forget the changes, so it must follow the fence. Otherwise a crash
        // in between would let the next daemon continue the mount as if nothing were lost.
        if let Some(gone) = gone {
            self.log.session_over(gone);
        }
        self.flush_requests.fail(cause);
    }

    /// Ends `session`, unless a newer one has replaced it already.
    pub(super) fn end_session(&mut self, session: SessionId) {
        if self.session == Some(session) {
            self.session_over();
        }
    }

    /// Completes the flushes whose changes are committed. Returns their number.
    pub(super) fn complete_flushes(&mut self) -> usize {
        if self.flush_requests.iter().next().is_some() {
            self.pending.change().drop_committed_rows();
        }
        self.flush_requests.complete(&self.pending)
    }

    /// Whether this daemon ends because of `error`, and the next one commits what this one could not.
    pub(super) fn is_for_successor(&self, error: &BackendError) -> bool {
        self.log.is_enabled() && error.is_end_of_daemon()
    }

    /// The flusher has ended with `error`, and all later calls fail with it.
    pub(super) fn flusher_failed(&mut self, error: BackendError) {
        if !self.is_for_successor(&error) {
            return self.fail(error);
        }
        // Until the next daemon has committed the changes, no other node may have the leases. Without the
        // link, no release reaches the leader.
        self.link = None;
        self.flush_requests.fail(&error);
        self.failed.get_or_insert(error);
    }

    /// Makes all later calls fail with `error`. Drops all leases and pending changes, but keeps the link, so
    /// that this node can still answer recalls.
    pub(super) fn fail(&mut self, error: BackendError) {
        let link = self.link.take();
        self.lose_session(&error);
        self.link = link;
        self.failed.get_or_insert(error);
    }

    /// The error with which all calls fail by now, if there is one.
    pub(super) fn failure(&self) -> Result<(), BackendError> {
        if self.log.is_fenced() {
            return Err(BackendError::Fenced);
        }
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Takes `count` inode numbers that the cluster has reserved, beginning with `first`. With them, this
    /// node creates files without a commit. Numbers that it leaves unused are never used.
    pub(super) fn add_reserved_inodes(&mut self, first: Ino, count: u32) {
        self.reserved_inodes = first..first.saturating_add(u64::from(count));
    }

    pub(super) fn needs_reserved_inodes(&self) -> bool {
        self.reserved_inodes.is_empty()
    }

    /// Whether calls still succeed, and [`WriteBehindState::check_read`] would allow the read. Requests
    /// nothing.
    pub(super) fn is_fresh(&mut self, read_set: ReadSet<'_>, now: Moment, applied: u64) -> bool {
        let is_fresh = self.failure().is_ok()
            && self.is_valid(now)
            && self
                .leases
                .usable(shared(self.leases.covering(read_set)), &[])
                .is_some_and(|since| since <= applied);
        if is_fresh {
            shared(read_set.inodes().map(LeaseKey::of_inode)).for_each(|lease| self.runs.note_use(lease));
        }
        is_fresh
    }

    /// Whether this node may answer a read of the `read_set` now. If a lease is missing, this also requests
    /// leases that the next reads will probably need.
    pub(super) fn check_read(&mut self, read_set: ReadSet<'_>, now: Moment, applied: u64) -> Attempt {
        if !self.is_valid(now) {
            return Attempt::Wait;
        }

        shared(read_set.inodes().map(LeaseKey::of_inode)).for_each(|lease| self.runs.note_use(lease));
        match self.leases.usable(shared(self.leases.covering(read_set)), &[]) {
            None => {
                self.request_ahead(shared(self.leases.covering(read_set)).last());
                // After many misses among neighbouring inodes, one lease can cover all their attributes.
                if let Some(range) = self.leases.note_misses(read_set.attributes) {
                    self.send_to_leader(range);
                }
                Attempt::Acquire(shared(read_set.inodes().map(LeaseKey::of_inode)).collect())
            }
            Some(since) if since > applied => Attempt::CatchUp(since),
            Some(_) => Attempt::Done(Reply::Done, Vec::new()),
        }
    }

    /// Makes a requested change in memory, if leases, memory and quota allow it. Otherwise returns what must
    /// happen first.
    pub(super) fn attempt(&mut self, requested: &RequestedChange<'_>) -> Result<Attempt, BackendError> {
        self.failure()?;
        if self.is_stopping {
            return Err(stopping());
        }

        // Session numbers only grow. So a required session that is older than this node's has ended, and a
        // newer one will be connected soon.
        let session = match (self.session, requested.required_session) {
            (Some(session), Some(gone)) if gone < session => {
                return Ok(Attempt::Refused(MetaError::SessionExpired(gone)));
            }
            (Some(session), required) if required.is_none_or(|required| required == session) => session,
            _ => return Ok(Attempt::Wait),
        };
        // No signal ends the write-back of mapped pages, and a killed application cannot exit before it. So
        // the node takes such pages also without a majority. They commit or are lost with the session.
        if !self.is_valid(requested.now) && !requested.from_mapping {
            return Ok(Attempt::Wait);
        }

        // A small `fallocate` becomes a write of zeros, which needs no commit.
        if let Some((op, payload)) = &preallocation::as_write(requested.op, &self.reader)? {
            let write = RequestedChange {
                op,
                payload,
                ..*requested
            };
            return Ok(match self.attempt(&write)? {
                Attempt::Done(Reply::Written { inode, .. }, events) => {
                    Attempt::Done(Reply::Inode(inode), events)
                }
                other => other,
            });
        }

        if let Some(delay) = self.delay_new_lock_owner(requested)? {
            return Ok(delay);
        }
        let is_urgent = self.is_urgent_lock_change(requested.op, requested.now)?;
        let required = required_leases::of(requested.op, &self.reader, is_urgent)?;
        if required.route == Route::Unleased {
            return Ok(Attempt::Unleased);
        }
        if self.pauses.delays(requested) {
            return Ok(Attempt::Wait);
        }

        // The node must hold all leases, and must have applied the changes of their earlier holders.
        let all = required.leases.iter().copied().chain(required.project);
        let mut keys: Vec<LeaseKey> = required.leases.iter().map(|lease| lease.key).collect();
        // `visited` are the leases from which the node guesses the application's next files, to request their
        // leases ahead (`file_runs.rs`). Locks and writes do not count: nodes that share files take turns
        // with these ops, and a guess would take leases that the others need.
        let visited = match requested.op {
            Op::Lock { .. } | Op::Unlock { .. } | Op::Write { .. } => &[],
            _ => &required.leases[..],
        };
        for lease in visited {
            self.runs.note_use(*lease);
        }
        match self.leases.usable(all, requested.pinned) {
            None if requested.from_mapping && self.may_write_back(&required.leases, requested.applied) => {
                return Ok(self.gate(session, keys, requested.now));
            }
            None => {
                self.request_ahead(visited.iter().copied());
                // The project's lease is requested only if it is missing itself. A repeated grant brings a
                // new log index, and all changes in the project would wait until this node has applied that.
                let groups = [&required.leases[..], required.project.as_slice()].into_iter();
                let missing = groups.filter(|group| self.leases.usable(group.iter().copied(), &[]).is_none());
                return Ok(Attempt::Acquire(missing.flatten().copied().collect()));
            }
            Some(since) if since > requested.applied => return Ok(Attempt::CatchUp(since)),
            Some(_) => {}
        }

        // A direct change under one of these leases must end first.
        keys.extend(required.project.map(|lease| lease.key));
        if keys.iter().any(|key| self.gated.contains_key(key)) {
            return Ok(Attempt::Wait);
        }

        // The simulation checks each use of a lease.
        for Lease { key, mode } in &required.leases {
            let is_exclusive = *mode == LeaseMode::Exclusive;
            let applied = requested.applied;
            tracing::trace!(
                rule = "used",
                ino = key.number(),
                is_exclusive,
                now_us = requested.now.since_start().as_micros(),
                applied
            );
        }

        if required.route == Route::Direct {
            return Ok(self.gate(session, keys, requested.now));
        }

        if !self.has_capacity(requested) {
            self.is_writer_waiting = true;
            return Ok(Attempt::Wait);
        }
        if let Some(attempt) = self.check_quota(requested)? {
            return Ok(attempt);
        }
        Ok(self.change(session, requested, &keys)?)
    }

    /// A call needs these leases. Requests those that the next calls will probably need. No call waits for
    /// them.
    fn request_ahead(&mut self, needed: impl IntoIterator<Item = Lease>) {
        for lease in needed {
            if self.leases.usable([lease], &[]).is_some() {
                continue;
            }

            let entries_max = self.options.leases_max / 4;
            let requests = self
                .runs
                .requests_ahead(lease, &self.reader, &self.leases, entries_max);
            // An error is ignored: it concerns a directory that the call itself does not need.
            for leases in requests.unwrap_or_default() {
                // Without a receiver, the granted leases are held, but not pinned.
                let (message, _) = self.leases.request(leases);
                self.send_to_leader(message);
            }
        }
    }

    /// Whether another node must learn at once of this lock or unlock. That holds in two cases:
    /// - A lock of another node blocks the request, and that node does not know yet that somebody waits.
    /// - Another node waits for a lock of the file, and `op` changes a committed lock.
    fn is_urgent_lock_change(&self, op: &Op, now: Moment) -> Result<bool, KvError> {
        let Some((ino, owner, start, end)) = op.lock_change() else {
            return Ok(false);
        };

        if let Op::Lock { lock, .. } = op
            && let Some(blocker) = self.reader.file_locks(ino)?.blocker(lock)
            && blocker.owner.session != owner.session
            && !self.lock_waits.is_announced(ino, now)
        {
            return Ok(true);
        }

        // Other nodes can wait only for committed locks.
        Ok(self.lock_waits.is_wanted_elsewhere(ino)
            && self
                .base
                .file_locks(ino)?
                .of_owner(owner, start, end)
                .next()
                .is_some())
    }

    /// Delays the first lock of a lock owner on a file while it is the turn of another node: just after a
    /// release for which that node has waited, or while the file's lease is about to go there.
    ///
    /// A lock owner that has a lock on the file already is never delayed, because the other node may be
    /// waiting for that very lock. Neither is a call to which the lease has just been granted.
    fn delay_new_lock_owner(&self, requested: &RequestedChange<'_>) -> Result<Option<Attempt>, KvError> {
        let Op::Lock { ino, lock } = requested.op else {
            return Ok(None);
        };
        let key = LeaseKey::of_inode(*ino);
        let delay = match self.lock_waits.handoff_left(*ino, requested.now) {
            _ if requested.pinned.contains(&key) => return Ok(None),
            Some(time) => Attempt::Pause(time),
            None if self.leases.is_draining(key) => Attempt::Wait,
            None => return Ok(None),
        };
        Ok((!self.reader.file_locks(*ino)?.has_owner(lock.owner)).then_some(delay))
    }

    /// Whether the kernel may write back pages of a mapping without the exclusive lease. It may while this
    /// node holds a recalled shared lease: that recall waits for the write-back, so a wait for the exclusive
    /// lease could deadlock.
    ///
    /// This is safe: no other node can get the exclusive lease before this node releases its own, and this
    /// node releases it only after the kernel has written the pages back. So the change is proposed at once.
    fn may_write_back(&self, leases: &[Lease], applied: u64) -> bool {
        let keys = || leases.iter().map(|lease| lease.key);
        let is_held = self.leases.usable(shared(keys()), &[]);
        is_held.is_some_and(|since| since <= applied)
            && keys().all(|key| self.leases.is_recalled(key) && !self.gated.contains_key(&key))
    }

    /// Begins a direct change: keeps other changes away from these leases, and keeps the leases on this node.
    fn gate(&mut self, session: SessionId, keys: Vec<LeaseKey>, now: Moment) -> Attempt {
        self.gated.extend(keys.iter().map(|key| (*key, now)));
        Attempt::Direct(session, self.leases.pin(keys))
    }

    /// Ends what [`Attempt::Direct`] began.
    pub(super) fn ungate(&mut self, keys: &[LeaseKey]) {
        for key in keys {
            self.gated.remove(key);
        }
    }

    /// The files whose bytes must be committed before a direct change under these leases: its own files, and
    /// for most ops also the small open files, so that the change does not commit ahead of their earlier
    /// writes.
    pub(super) fn files_before_direct(&self, op: &Op, keys: &[LeaseKey]) -> Files {
        let mut files: BTreeSet<Ino> = keys.iter().filter_map(|key| key.ino()).collect();
        match op {
            // A snapshot must contain everything that was written on this node before.
            Op::Volume(_) => return Files::All,
            Op::Lock { .. } | Op::Unlock { .. } | Op::Write { .. } => {}
            _ => files.extend(self.small_files()),
        }
        Files::These(files)
    }

    /// Whether the memory limits allow the change. A write of any size fits if nothing else is pending,
    /// because no commit could make room for it.
    fn has_capacity(&self, requested: &RequestedChange<'_>) -> bool {
        let fits = |waiting, bytes_max| waiting == 0 || waiting + requested.payload.len() <= bytes_max;
        let sizes = self.pending.sizes();
        let options = &self.options;

        // A file that an application syncs has an allowance of its own, so that a database does not wait for
        // memory that other applications have filled.
        if let Op::Write { ino, .. } = requested.op
            && self.leases.is_synced(*ino)
            && fits(self.pending.active_bytes_of(*ino), options.synced_bytes_max)
            // This uses the largest budget. The present one can shrink below the bytes that other
            // applications have written already.
            && fits(sizes.cost_bytes, options.dirty_bytes_max + options.synced_bytes_max)
            && fits(sizes.logged_bytes, options.logged_bytes_max + options.synced_bytes_max)
        {
            // This write adds nothing to the queue, so the queue may be full.
            return true;
        }

        // A store operation, which writes bytes as chunks, takes all waiting bytes of a file at once. So one
        // file may not gather more than such an operation may take.
        let file_fits = match requested.op {
            Op::Write { ino, .. } => fits(
                self.pending.active_bytes_of(*ino),
                self.budget.large_bytes(options),
            ),
            _ => true,
        };
        file_fits
            && fits(sizes.cost_bytes, self.budget.dirty_bytes)
            && fits(sizes.logged_bytes, options.logged_bytes_max)
            && sizes.active_files < 3 * options.background_files
            && self.pending.queued() < self.queue_limit.changes()
            && self.pending.queue_bytes() < self.budget.queue_bytes
    }

    /// Adapts the memory limits to the size of the process.
    pub(super) fn update_budget(&mut self, resident_bytes: u64) {
        let pending_bytes = self.pending.sizes().cost_bytes + self.pending.queue_bytes();
        self.budget = MemoryBudget::for_process(&self.options, resident_bytes, pending_bytes);
    }

    /// Applies the change in memory, under the leases `keys`, and notes it for those leases.
    fn change(
        &mut self,
        session: SessionId,
        requested: &RequestedChange<'_>,
        keys: &[LeaseKey],
    ) -> Result<Attempt, KvError> {
        // A file's bytes must commit before its new name. Few bytes enter the queue here, ahead of the
        // change.
        let named = self.named_inodes(requested.op)?;
        let large = self.close_named(&named)?;
        // For more bytes the call waits, but only once. All bytes that are uncommitted after that are newer
        // than the call, and a busy log file would otherwise never get its new name.
        if !large.is_empty() && !requested.has_waited_for_bytes {
            return Ok(Attempt::AwaitBytes(large));
        }

        let mut op = requested.op.clone();
        if let Op::Create { ino, .. } = &mut op {
            if self.reserved_inodes.is_empty() {
                return Ok(Attempt::ReserveInodes);
            }
            *ino = Some(self.reserved_inodes.start);
        }
        // Only the overlay sees this proposal, so it needs no number and no watermarks.
        let proposal = Proposal {
            session,
            seq: 0,
            ack_low_watermark: 0,
            chunk_low_watermark: 0,
            time: requested.time,
            op,
            payload: requested.payload.clone(),
        };

        self.sync_series.end();
        let answer = self.pending.change().apply(&proposal, keys, requested.now)?;
        let (reply, events) = match answer {
            Ok(done) => done,
            Err(error) => return Ok(Attempt::Refused(error)),
        };

        self.note_renamed(&proposal.op, requested.now);
        for inode in &named {
            self.early.note_name(self.pending.number(), inode);
        }

        // An overwrite inside of a file that its application syncs marks the file as a database. A write that
        // reaches the end does not: it may be the next line of a log, which is synced only now and then.
        if let (Op::Write { ino, .. }, Reply::Written { offset, inode }) = (&proposal.op, &reply)
            && offset + (proposal.payload.len() as u64) < inode.size
            && self.leases.is_synced(*ino)
        {
            self.pending.change().note_pages(*ino);
        }

        // A new inode begins with an exclusive lease, because no other node can know it yet: its number is
        // reserved for this node, and its name is in a directory whose exclusive lease this node holds.
        if let (Op::Create { .. }, Reply::Inode(inode)) = (&proposal.op, &reply) {
            self.reserved_inodes.start += 1;
            self.leases.add_created(inode.ino, requested.now);
            self.leases.note_change(
                std::iter::once(LeaseKey::of_inode(inode.ino)),
                self.pending.number(),
                requested.now,
            );
        }
        self.leases
            .note_change(keys.iter().copied(), self.pending.number(), requested.now);
        Ok(Attempt::Done(reply, events))
    }

    /// Continues the session of an earlier daemon: takes its leases over, and makes its uncommitted changes
    /// again. This node must have applied everything that the session has committed, up to the log index
    /// `applied`. Returns the number of the changes in the mount log that were uncommitted.
    ///
    /// The mount log has what each change has done, such as the offset that an append has got. So a write
    /// whose bytes have committed in part can be made again.
    pub(super) fn continue_session(
        &mut self,
        session: SessionId,
        earlier: &EarlierLog,
        applied: u64,
        now: Moment,
    ) -> Result<usize, BackendError> {
        self.session = Some(session);
        self.log.session(session);

        let leases = earlier.leases.take();
        let leases = leases.iter().map(Lease::logged);
        // The kernel may still use answers of the earlier daemon, but none beyond the validity of that
        // daemon's leases. Recalls must wait until then.
        let cached_until = earlier.leases.valid_until(now + self.options.cache_ttl_max) + CACHE_DELAY_MAX;
        self.leases.take_over(leases, applied, now, cached_until);

        let changes = earlier.mount.uncommitted_changes();
        for change in &changes {
            let payload = earlier.payload(change);
            let proposal = Proposal {
                session,
                seq: 0,
                ack_low_watermark: 0,
                chunk_low_watermark: 0,
                time: change.time,
                op: change.op.clone(),
                payload: payload.map_err(BackendError::stopped)?,
            };
            let refusal = match self.pending.change().apply(&proposal, &change.leases, now)? {
                Ok((Reply::Blocked(_), _)) => Some(Refusal::Busy.into()),
                answer => answer.err(),
            };
            if let Some(error) = refusal {
                // A repeated change can be refused if the leader has suspended the session while no daemon
                // answered, and another node has got the lease. Without the change, that lease would look
                // unused, and the session could resume. So the mount must end.
                if let Some((inodes, _)) = refusals::loss_of(&self.reader, &change.op, &error)
                    && let Some(ino) = inodes.first()
                    && (self.reader.suspension(session)?.is_some() || self.reader.session(session)?.is_none())
                {
                    self.log.fence(FenceCause::LostChange, *ino);
                    break;
                }
                refusals::note(&self.losses, &self.reader, &change.op, error);
            }
            self.leases
                .note_change(change.leases.iter().copied(), self.pending.number(), now);

            // The mount log does not say which files were closed. So all bytes count as closed, and enter the
            // queue at their position in the order of changes.
            if let Op::Write { ino, .. } | Op::SetAttr { ino, .. } = change.op
                && self.pending.is_active(ino)
            {
                self.pending.change().queue_closed(ino)?;
                self.queue_due = self.pending.number();
            }
        }
        Ok(changes.len())
    }

    /// Drops the uncommitted bytes of a file that nobody can read any more: it has no name, it is not open on
    /// this node, and no other node has ever been able to open it. Returns whether it had such bytes.
    pub(super) fn forget_unreadable(
        &mut self,
        ino: Ino,
        is_open: impl FnOnce() -> bool,
    ) -> Result<bool, KvError> {
        if !self.pending.is_dirty(ino) || !self.leases.is_created_here(ino) {
            return Ok(false);
        }

        // `is_open` must come second. A call that opens the file by name registers its open before it reads
        // the name. So either it finds no name, or `is_open` sees it.
        let unnamed = self.reader.inode(ino)?.is_none_or(|inode| inode.nlink == 0);
        let unreadable = unnamed && !is_open();
        if unreadable {
            self.pending.change().forget_bytes(ino);
        }
        Ok(unreadable)
    }

    /// Whether the flusher must commit pending changes although nobody waits for them.
    pub(super) fn is_due(&self, now: Moment) -> bool {
        let is_old = |since| now.since(since) >= self.options.age_max;
        self.is_filling_up() || self.pending.waiting_since().is_some_and(is_old)
    }

    /// Whether so much is pending that a commit must begin, before writers have to wait or because one does.
    fn is_filling_up(&self) -> bool {
        let sizes = self.pending.sizes();
        self.is_writer_waiting
            || sizes.waiting_bytes >= self.options.background_bytes
            || sizes.waiting_logged_bytes >= self.options.logged_bytes_max / 2
            || sizes.active_files >= self.options.background_files
            || self.pending.unbatched() >= self.queue_limit.changes() / 2
            || self.pending.queue_bytes() >= self.budget.queue_bytes / 2
    }

    /// Whether the caller, which has just made a change, must wake the flusher.
    pub(super) fn must_wake_flusher(&self) -> bool {
        // Each time the flusher plans its next step, it visits all files with uncommitted bytes, so a
        // needless wake-up is costly. A busy flusher plans again anyway when its running task ends.
        let is_working_on_it = !self.due.is_empty() || self.pending.has_queued(self.queue_due);
        self.is_filling_up() && !is_working_on_it
    }

    /// What `bramble status` shows of leases and pending changes.
    pub(super) fn status(&self, now: Moment) -> HolderStatus {
        let (shared, exclusive) = self.leases.counts();
        let oldest = self.gated.values().copied().chain(self.pending.oldest()).min();
        HolderStatus {
            shared,
            exclusive,
            requests: self.leases.request_count(),
            pending_bytes: self.pending.sizes().written_bytes,
            pending_changes: self.pending.queued(),
            oldest: oldest.map(|at| now.since(at)),
            oldest_recall: self.recalls.first().map(|(at, _)| now.since(*at)),
            batch_bytes: self.options.background_bytes,
            inline_bytes_max: self.options.inline_bytes_max,
        }
    }
}

/// The error of calls that arrive while the daemon stops.
pub(super) fn stopping() -> BackendError {
    BackendError::stopped("the daemon is shutting down")
}

/// The shared leases with these keys.
fn shared(keys: impl Iterator<Item = LeaseKey>) -> impl Iterator<Item = Lease> {
    let mode = LeaseMode::Shared;
    keys.map(move |key| Lease { key, mode })
}
