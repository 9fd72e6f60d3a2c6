//! The holder's side of leases: those that this node holds, those that the leader has recalled, and the
//! requests that wait for an answer.
//!
//! A lease lets this node read or change an inode without asking the cluster. So the node may return it only
//! when nothing relies on it any more: no running call, no uncommitted change, and no answer in the kernel's
//! cache. [`LeaseCache`] keeps track of all three. It does no I/O and never waits. `write-behind` calls it
//! under the lock of its state, and sends the messages that the methods return.
//!
//! # The life of a lease
//!
//! 1. It arrives with a grant ([`LeaseCache::granted`]), or with an inode that this node creates. It is
//!    [usable](LeaseCache::usable) once the node has applied the log up to the grant's index.
//! 2. A call that must keep it across a wait *pins* it. Each change notes its number in the lease.
//! 3. The leader [recalls](LeaseCache::recalled) it, because another node needs it. The kernel gets no more
//!    answers to cache under it, and [`LeaseCache::forget_step`] leads the caller through invalidating the
//!    earlier ones.
//! 4. The caller [closes](LeaseCache::close) it to new calls, waits for the pins to end, commits the changes,
//!    and [releases](LeaseCache::release) it.
//!
//! Without a recall, [`LeaseCache::evict`] returns old, unused leases when there are too many. And all leases
//! end at once with the node's *session*, its connection to the cluster.
//!
//! This file does not know for how long the leases are valid. The caller uses them only while the leader's
//! last confirmation of the session lasts, and passes no longer TTL than that to [`LeaseCache::cache_ttl`].
//!
//! Most leases are those of inodes. A *range* is one shared lease for the attributes of 4,096 neighbouring
//! inodes. `key.rs` has the other kinds, which this file treats like inodes.
//!
//! # The kernel's cache
//!
//! The kernel repeats a cached name or attributes until the answer's TTL ends. A *recorded* answer is listed
//! in `KernelAnswers`, so that the node can tell the kernel to forget it earlier. For an *unrecorded* answer,
//! a recall can only wait. [`LeaseCache::cache_ttl`] chooses the TTL: the longer no other node has wanted a
//! lease, the longer its answers may be cached.
//!
//! # Invariants
//!
//! - No lease is released or evicted while a call pins it. A pin does not protect against the end of the
//!   session, or against the leader's word that this node does not hold the lease.
//! - A lease is released or evicted only after the kernel has forgotten the answers that rely on it. A lease
//!   that only becomes shared keeps them, because no other node can change the inode then.
//! - The mount log, from which the next daemon takes the leases over, has a lease before its first use. It
//!   learns of a release before the leader does.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftstore::clock::Moment;
use raftstore::meta::Ino;
use tokio::sync::oneshot;

use super::contended::ContendedLeases;
use super::kernel_answers::KernelAnswers;
use super::range_requests::RangeRequests;
use super::{Lease, LeaseKey, LeaseMode, ToLeader};
use crate::mount_log::MountLog;
use crate::{CachedAnswer, KernelEntry, ReadSet};

/// How many entries of ended leases may stay in `order` before they are removed.
const ORDER_SLACK: usize = 1024;
/// The kernel may cache an entry for one eighth of the time since another node last wanted its lease. So a
/// conflicting change waits once, for at most an eighth of the quiet time before it.
const CACHE_SHARE: u32 = 8;
/// An answer whose TTL would be shorter is not cached at all.
const CACHE_TTL_MIN: Duration = Duration::from_millis(5);
/// The TTL under a lease that is too young to have earned this much, unless this node has lost a lease
/// lately. Without it, each stat of a first walk through a tree would ask again for its directory.
const FIRST_TTL: Duration = Duration::from_millis(250);
/// The period of a container's CPU quota.
const CPU_QUOTA_PERIOD: Duration = Duration::from_millis(100);
/// How late the kernel may store an answer. It does so when the calling thread continues. This thread may first
/// wait for the next period of its container's CPU quota, and then for a core.
const ANSWER_DELAY_MAX: Duration = CPU_QUOTA_PERIOD.saturating_add(Duration::from_millis(20));
/// How often a caller checks whether another caller's notifications have reached the kernel. A notification
/// takes microseconds, unless an application has locked the directory.
const TELLING_INTERVAL: Duration = Duration::from_millis(5);
/// Leases that one search for unused ones checks at most.
const EVICTION_CHECKS_MAX: usize = 8_192;

#[derive(Debug)]
struct HeldLease {
    mode: LeaseMode,
    /// The lease can be used once this node has applied the log up to this index.
    since: u64,
    /// Number of calls that use the lease now.
    pins: u32,
    /// Number of this node's last change of the inode, or 0. For a range, of the last change to any of its
    /// inodes.
    last_change: u64,
    /// When that change was made.
    changed_at: Moment,
    /// Set while the leader wants the lease back.
    recall: Option<Recall>,
    /// Value of [`LeaseCache::grants`] when the lease arrived.
    grant: u64,
    /// No other node has wanted the lease since then.
    uncontended_since: Moment,
    kernel: KernelUse,
    /// This node has created the inode.
    is_created_here: bool,
    /// An application has synced the file under this lease. `write-behind` treats further writes of such a
    /// file differently.
    is_synced: bool,
}

/// Until when the kernel uses answers that rely on a lease. The *end* of an answer is the moment at which its
/// TTL runs out.
#[derive(Debug, Clone, Copy, Default)]
struct KernelUse {
    /// The end of the last recorded answer.
    recorded_until: Moment,
    /// The end of the last answer that the kernel is just being told to forget.
    telling_until: Moment,
    /// The end of the last unrecorded answer. The kernel cannot be made to forget these.
    unrecorded_until: Moment,
    /// By this time, the kernel has stored all answers that it has got. Only then can it forget them.
    stored_at: Moment,
    /// For a directory: the end of the last recorded answer that found a name in it. A rename passes this on
    /// to the new name.
    names_until: Moment,
}

impl KernelUse {
    /// From this time on, no answer in the kernel relies on the lease.
    fn until(&self) -> Moment {
        self.recorded_until
            .max(self.telling_until)
            .max(self.unrecorded_until)
    }
}

/// What must happen before the kernel has forgotten all answers that rely on a lease.
#[derive(Debug, PartialEq, Eq)]
pub enum ForgetStep {
    /// Nothing: it has.
    Done,
    /// This time must pass.
    Wait(Duration),
    /// The caller must tell the kernel to forget these entries, and then call [`LeaseCache::note_told`]. If
    /// that fails, it must wait for this time, after which the entries have expired.
    Tell(Vec<KernelEntry>, Duration),
}

impl HeldLease {
    /// Whether new calls must not use the lease.
    fn is_closing(&self) -> bool {
        self.recall.is_some_and(|recall| recall.closing)
    }
}

/// A lease that the leader wants back.
#[derive(Debug, Clone, Copy)]
struct Recall {
    /// The mode that this node keeps, if any. It is below the mode of the lease.
    keep: Option<LeaseMode>,
    /// Only applications that have locks on the file may take further ones, so that the locks run out before
    /// the release, and need no commit.
    draining: bool,
    /// New calls must not use the lease.
    closing: bool,
}

/// A request that the leader has not answered.
#[derive(Debug)]
struct UnansweredRequest {
    leases: Vec<Lease>,
    /// Receives the leases, and the log index from which on they can be used.
    waiter: oneshot::Sender<Granted>,
}

/// Leases that a call uses, until [`LeaseCache::unpin`].
#[derive(Debug)]
pub struct Pinned {
    pub keys: Vec<LeaseKey>,
    /// Value of [`LeaseCache::grants`] at that time. It tells these leases from later ones of the same
    /// inodes, under another session: those have a higher `grant`.
    grants: u64,
    /// Its entry in [`LeaseCache::open_pins`].
    number: u64,
}

/// Leases that were granted together. They are pinned for the call that waits for them.
#[derive(Debug)]
pub struct Granted {
    pub pinned: Pinned,
    /// This node must apply the log up to this index before it uses the leases.
    pub since: u64,
}

/// Whether a recalled lease can be released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Closing {
    /// No: calls still use it.
    InUse,
    /// No: the kernel may answer from its cache. See [`LeaseCache::forget_step`].
    Cached,
    /// Yes, once all changes up to this number are committed.
    Ready(u64),
    /// This node does not hold the lease any more, or the leader does not want it any more.
    Gone,
}

/// All leases of this node's present session.
#[derive(Default)]
pub struct LeaseCache {
    /// Gets each change of the held leases, for the next daemon.
    log: Arc<MountLog>,
    held: HashMap<LeaseKey, HeldLease>,
    /// The keys in the order in which their leases arrived, for eviction. Some of the leases may have
    /// ended.
    order: VecDeque<LeaseKey>,
    /// Inodes that this node has created and not yet reported to the leader.
    unclaimed: HashSet<Ino>,
    requests: HashMap<u64, UnansweredRequest>,
    /// The id of the last request. Requests for ranges share this sequence.
    next_request: u64,
    range_requests: RangeRequests,
    kernel_answers: KernelAnswers,
    contended: ContendedLeases,
    /// How many leases have arrived so far.
    grants: u64,
    /// Value of `grants` when this node last gave up or reduced an exclusive lease, or got a new link to the
    /// leader. That may have freed a directory, so other nodes may know the names of the inodes that this
    /// node had created until then.
    revealed_grants: u64,
    next_pin: u64,
    /// The numbers of all [`Pinned`] that have not ended. Only debug builds fill this. The counter of a lease
    /// alone would not show that one call has ended another call's pin.
    open_pins: HashSet<u64>,
}

impl LeaseCache {
    pub fn new(log: Arc<MountLog>) -> Self {
        Self {
            log,
            ..Self::default()
        }
    }

    /// Takes over the leases of an earlier daemon. They can be used once this node has applied the log up to `since`.
    /// The kernel may still use answers that it got from that daemon, until `cached_until`.
    pub fn take_over(
        &mut self,
        leases: impl Iterator<Item = Lease>,
        since: u64,
        now: Moment,
        cached_until: Moment,
    ) {
        for lease in leases {
            self.insert(lease, since, now);
            if let Some(held) = self.held.get_mut(&lease.key) {
                held.kernel.unrecorded_until = cached_until;
            }
        }
    }

    /// The log index that this node must have applied before it may use all of these `leases`. `None` if it
    /// does not hold them all, or if one is closed to new calls. `pinned` are the keys that the calling
    /// operation has pinned already: it may go on using those, because their release waits for it.
    pub fn usable(&self, leases: impl IntoIterator<Item = Lease>, pinned: &[LeaseKey]) -> Option<u64> {
        let mut since = 0;
        for lease in leases {
            let held = self.held.get(&lease.key)?;
            if held.mode < lease.mode || (held.is_closing() && !pinned.contains(&lease.key)) {
                return None;
            }
            since = since.max(held.since);
        }
        Some(since)
    }

    /// The leases that a read needs. For attributes, the lease of the surrounding range of inodes replaces
    /// that of the inode if only the range is held and open to new calls.
    pub fn covering<'a>(&'a self, read_set: ReadSet<'a>) -> impl Iterator<Item = LeaseKey> + 'a {
        let is_open = |lease| self.held.get(&lease).is_some_and(|held| !held.is_closing());
        let covering = move |key: LeaseKey| match key.range() {
            range if !is_open(key) && is_open(range) => range,
            _ => key,
        };

        let keys = |inodes: &'a [Ino]| inodes.iter().copied().map(LeaseKey::of_inode);
        keys(read_set.whole).chain(keys(read_set.attributes).map(covering))
    }

    /// Notes that no lease covers the attributes of these inodes. Returns a request for their range if that
    /// is worth it.
    pub fn note_misses(&mut self, inodes: &[Ino]) -> Option<ToLeader> {
        let range = self.range_requests.note_misses(inodes)?;
        self.next_request += 1;
        Some(self.range_requests.request(self.next_request, range))
    }

    /// Keeps these leases from being released until [`LeaseCache::unpin`]. A pin does not acquire a lease: a
    /// key that this node does not hold gets no protection.
    pub fn pin(&mut self, keys: Vec<LeaseKey>) -> Pinned {
        for key in &keys {
            if let Some(held) = self.held.get_mut(key) {
                held.pins += 1;
            }
        }

        self.next_pin += 1;
        let grants = self.grants;
        let number = self.next_pin;
        if cfg!(debug_assertions) {
            self.open_pins.insert(number);
        }
        Pinned { keys, grants, number }
    }

    /// Whether this node still holds the very leases that were pinned. A pin does not prevent the end of the
    /// session.
    pub fn are_pinned(&self, pinned: &Pinned) -> bool {
        let mut held = pinned.keys.iter().map(|key| self.held.get(key));
        held.all(|held| held.is_some_and(|held| held.grant <= pinned.grants))
    }

    /// A call has ended its use of these leases. Returns whether the release of one of them may be waiting for
    /// this.
    pub fn unpin(&mut self, pinned: &Pinned) -> bool {
        if cfg!(debug_assertions) {
            assert!(
                self.open_pins.remove(&pinned.number),
                "{pinned:?} has ended twice"
            );
        }

        let mut unblocks_release = false;
        for key in &pinned.keys {
            let held = self.held.get_mut(key);
            // A lease that has arrived since the pin is another one, and does not have this pin.
            if let Some(held) = held.filter(|held| held.grant <= pinned.grants) {
                assert!(held.pins > 0, "the lease of {key} is not pinned");
                held.pins -= 1;
                unblocks_release |= held.pins == 0 && held.recall.is_some();
            }
        }
        unblocks_release
    }

    /// Notes that the change with this number was made to these inodes. It also counts for their ranges,
    /// because an answer that was read under a range is outdated by the change, too.
    pub fn note_change(&mut self, keys: impl Iterator<Item = LeaseKey>, number: u64, now: Moment) {
        for key in keys.flat_map(|key| [key, key.range()]) {
            if let Some(held) = self.held.get_mut(&key) {
                held.last_change = number;
                held.changed_at = now;
            }
        }
    }

    /// The log index that this node must have applied before it uses the lease.
    #[must_use]
    pub fn granted_at(&self, key: LeaseKey) -> Option<u64> {
        Some(self.held.get(&key)?.since)
    }

    /// When a call has last used the lease for a change. A pinned lease counts as used `now`. `None` unless
    /// the lease is exclusive.
    #[must_use]
    pub fn last_write(&self, key: LeaseKey, now: Moment) -> Option<Moment> {
        let held = self
            .held
            .get(&key)
            .filter(|held| held.mode == LeaseMode::Exclusive)?;
        Some(if held.pins > 0 { now } else { held.changed_at })
    }

    pub fn note_synced(&mut self, ino: Ino) {
        if let Some(held) = self.held.get_mut(&LeaseKey::of_inode(ino)) {
            held.is_synced = true;
        }
    }

    /// Whether an application has synced the file since this node has got its lease.
    #[must_use]
    pub fn is_synced(&self, ino: Ino) -> bool {
        self.held
            .get(&LeaseKey::of_inode(ino))
            .is_some_and(|held| held.is_synced)
    }

    /// Notes that another node has taken this lease. If the lease comes back, the kernel is at first not
    /// allowed to cache answers under it (`contended.rs`).
    pub fn note_loss(&mut self, ino: Ino, is_directory: bool) {
        self.contended.note_loss(LeaseKey::of_inode(ino), is_directory);
    }

    /// How many leases have arrived so far.
    pub fn grants(&self) -> u64 {
        self.grants
    }

    /// How long the kernel may cache an answer that relies on these leases, up to `longest`. Also pins the
    /// leases, until [`LeaseCache::note_cached`].
    ///
    /// `(grants, number)` is the [`crate::CacheStamp`] from before the answer was read. Returns `None` if the
    /// kernel may cache nothing: a lease is missing, recalled or contended, or the answer may be stale
    /// because the lease has arrived or the inode has changed since the stamp.
    ///
    /// The pin keeps the leases while the answer is on its way to the kernel. Without it, a recall could find
    /// no cached answer, and release a lease just before the kernel stores one.
    pub fn cache_ttl(
        &mut self,
        keys: Vec<LeaseKey>,
        (grants, number): (u64, u64),
        now: Moment,
        longest: Duration,
    ) -> Option<(Duration, Pinned)> {
        if !self.contended.count_answer(&keys) {
            return None;
        }

        let mut time = Duration::MAX;
        for key in &keys {
            let held = self.held.get(key)?;
            if held.recall.is_some() || held.grant > grants || held.last_change > number {
                return None;
            }
            time = time.min(now.since(held.uncontended_since) / CACHE_SHARE);
        }

        // A young lease gets `FIRST_TTL` on trust, but only for a recorded answer. For an unrecorded one, the
        // caller's `longest` is at most `FIRST_TTL`, and a recall would have to wait for the whole TTL.
        if time < FIRST_TTL && longest > FIRST_TTL && self.contended.count_young_answer() {
            time = FIRST_TTL;
        }

        let time = time.min(longest);
        (time >= CACHE_TTL_MIN).then(|| (time, self.pin(keys)))
    }

    /// Whether the kernel can be made to forget another answer before its time is over.
    pub fn can_record_answer(&mut self, now: Moment) -> bool {
        self.kernel_answers.has_capacity(now)
    }

    /// The kernel has received an answer, and may cache it for `time`. `recorded` is the answer if the kernel
    /// can be made to forget it. Unpins the leases. Returns whether the release of one of them may be waiting
    /// for this.
    pub fn note_cached(
        &mut self,
        pinned: &Pinned,
        recorded: Option<CachedAnswer>,
        now: Moment,
        time: Duration,
    ) -> bool {
        let stored_at = now + ANSWER_DELAY_MAX;
        let until = stored_at + time;
        for key in &pinned.keys {
            // Unlike `unpin`, this also marks a newer lease of the same key. The kernel has the answer
            // whichever lease is held now, so the release of the newer one must invalidate it.
            if let Some(held) = self.held.get_mut(key) {
                let kernel = &mut held.kernel;
                kernel.stored_at = kernel.stored_at.max(stored_at);
                let latest = match recorded {
                    Some(_) => &mut kernel.recorded_until,
                    None => &mut kernel.unrecorded_until,
                };
                *latest = until.max(*latest);
            }
        }

        if let Some(answer) = recorded {
            self.kernel_answers.record(&pinned.keys, answer, until);
        }
        self.unpin(pinned)
    }

    /// The kernel is about to get a recorded answer that has found a name in `directory`, with the TTL
    /// `time`. This is noted ahead, for a rename that comes before [`LeaseCache::note_cached`].
    pub fn note_name(&mut self, directory: Ino, now: Moment, time: Duration) {
        if let Some(held) = self.held.get_mut(&LeaseKey::of_inode(directory)) {
            // Allow one delay until the answer is sent, and one until the kernel stores it.
            let until = now + 2 * ANSWER_DELAY_MAX + time;
            held.kernel.names_until = held.kernel.names_until.max(until);
        }
    }

    /// An application renames something in the directory `from` to the name `name` of `directory`. The kernel
    /// moves its cached entry to the new name, with the rest of its TTL. So the entry now relies on the lease
    /// of `directory`.
    pub fn note_renamed(&mut self, from: Ino, directory: Ino, name: &Bytes, now: Moment) {
        let Some(known) = self.held.get(&LeaseKey::of_inode(from)).map(|held| held.kernel) else {
            return;
        };
        let has_capacity = self.kernel_answers.has_capacity(now);
        let Some(held) = self.held.get_mut(&LeaseKey::of_inode(directory)) else {
            return;
        };

        // The old name may have come from any answer under `from`, so the latest ends count.
        let kernel = &mut held.kernel;
        kernel.unrecorded_until = kernel.unrecorded_until.max(known.unrecorded_until);
        if known.names_until <= now {
            return;
        }

        kernel.names_until = kernel.names_until.max(known.names_until);
        if has_capacity {
            kernel.recorded_until = kernel.recorded_until.max(known.names_until);
            let entry = KernelEntry::Name(directory, name.clone());
            self.kernel_answers
                .add(LeaseKey::of_inode(directory), entry, known.names_until);
        } else {
            kernel.unrecorded_until = kernel.unrecorded_until.max(known.names_until);
        }
    }

    /// Until when the kernel may answer from its cache under any of these leases.
    pub fn kernel_cached_until(&self, keys: &[LeaseKey]) -> Moment {
        let held = keys.iter().filter_map(|key| self.held.get(key));
        held.map(|held| held.kernel.until()).max().unwrap_or_default()
    }

    /// The leases on which answers in the kernel's cache may still rely.
    pub fn kernel_cached(&self, now: Moment) -> Vec<LeaseKey> {
        let cached = self.held.iter().filter(|(_, held)| held.kernel.until() > now);
        cached.map(|(key, _)| *key).collect()
    }

    /// The next step to make the kernel forget all answers that rely on the lease `key`. Several callers can ask at
    /// the same time.
    pub fn forget_step(&mut self, key: LeaseKey, now: Moment) -> ForgetStep {
        let Some(held) = self.held.get_mut(&key) else {
            return ForgetStep::Done;
        };
        let kernel = &mut held.kernel;

        // Unrecorded answers must expire. Recorded ones must have been stored, unless they expire first: an
        // answer that the kernel stores after the notification would undo it.
        let wait_until = kernel
            .unrecorded_until
            .max(kernel.stored_at.min(kernel.recorded_until));
        if wait_until > now {
            return ForgetStep::Wait(wait_until.since(now));
        }

        // Another caller is notifying the kernel.
        if kernel.telling_until > now {
            return ForgetStep::Wait(TELLING_INTERVAL.min(kernel.telling_until.since(now)));
        }
        if kernel.recorded_until <= now {
            return ForgetStep::Done;
        }

        kernel.telling_until = std::mem::take(&mut kernel.recorded_until);
        ForgetStep::Tell(
            self.kernel_answers.take(key, now),
            kernel.telling_until.since(now),
        )
    }

    /// The kernel has forgotten the entries of the [`ForgetStep::Tell`] whose time ends at `until`. That time
    /// identifies the step, so a late report does not end the wait for a newer one.
    pub fn note_told(&mut self, key: LeaseKey, until: Moment) {
        if let Some(held) = self
            .held
            .get_mut(&key)
            .filter(|held| held.kernel.telling_until == until)
        {
            held.kernel.telling_until = Moment::START;
        }
    }

    /// Adds the exclusive lease of an inode that this node has just created. No other node can know the inode
    /// yet, so the lease needs no grant, and no log index to wait for.
    pub fn add_created(&mut self, ino: Ino, now: Moment) {
        tracing::trace!(rule = "created", ino);
        self.insert(Lease::of_inode(ino, LeaseMode::Exclusive), 0, now);
        self.unclaimed.insert(ino);
        if let Some(held) = self.held.get_mut(&LeaseKey::of_inode(ino)) {
            held.is_created_here = true;
        }
    }

    /// Whether this node has created the inode and no other node can have found it. Then no other node has it
    /// open, or is about to open it.
    pub fn is_created_here(&self, ino: Ino) -> bool {
        self.held
            .get(&LeaseKey::of_inode(ino))
            .is_some_and(|held| held.is_created_here && held.grant > self.revealed_grants)
    }

    /// The message that *claims* the leases of the inodes that this node has created, by reporting them to
    /// the leader. It must be sent before another node can find them.
    pub fn claim(&mut self) -> Option<ToLeader> {
        if self.unclaimed.is_empty() {
            return None;
        }
        let inodes = std::mem::take(&mut self.unclaimed).into_iter().collect();
        Some(ToLeader::Claim { inodes })
    }

    /// Adds a lease, or raises the mode of a held one. It is usable from the log index `since` on.
    fn insert(&mut self, lease: Lease, since: u64, now: Moment) {
        self.grants += 1;
        let known = self.held.get(&lease.key).map(|held| held.mode);
        if known.is_none_or(|mode| mode < lease.mode) {
            self.log.lease(lease.key, lease.mode == LeaseMode::Exclusive);
        }

        match self.held.get_mut(&lease.key) {
            Some(held) => {
                held.mode = held.mode.max(lease.mode);
                held.since = held.since.max(since);
                held.uncontended_since = now;
            }
            None => {
                // Ended leases leave their keys in `order`. Drop those, and duplicates, now and then.
                if self.order.len() > 2 * self.held.len() + ORDER_SLACK {
                    let held = &self.held;
                    let mut seen = HashSet::new();
                    self.order
                        .retain(|key| held.contains_key(key) && seen.insert(*key));
                }

                self.order.push_back(lease.key);
                let held = HeldLease {
                    mode: lease.mode,
                    since,
                    pins: 0,
                    last_change: 0,
                    changed_at: Moment::START,
                    recall: None,
                    grant: self.grants,
                    uncontended_since: now,
                    kernel: KernelUse::default(),
                    is_created_here: false,
                    is_synced: false,
                };
                self.held.insert(lease.key, held);
            }
        }
    }

    /// Adds a request for leases. Returns the message to the leader, and the receiver of the answer. The
    /// request stays if its caller goes away, because the leader will count the leases as held.
    pub fn request(&mut self, leases: Vec<Lease>) -> (ToLeader, oneshot::Receiver<Granted>) {
        let (waiter, answer) = oneshot::channel();
        self.next_request += 1;
        let id = self.next_request;
        self.requests.insert(
            id,
            UnansweredRequest {
                leases: leases.clone(),
                waiter,
            },
        );
        (ToLeader::Acquire { id, leases }, answer)
    }

    /// The leases of all unanswered requests.
    pub fn requested(&self) -> impl Iterator<Item = &Lease> {
        self.requests.values().flat_map(|request| &request.leases)
    }

    /// How many requests this node has made so far.
    pub fn request_count(&self) -> u64 {
        self.next_request
    }

    /// The leader has granted a request. The waiting call gets the leases pinned. If no call waits any more,
    /// this node holds them all the same.
    pub fn granted(&mut self, id: u64, since: u64, now: Moment) {
        if let Some(key) = self.range_requests.granted(id) {
            let mode = LeaseMode::Shared;
            return self.insert(Lease { key, mode }, since, now);
        }

        let Some(request) = self.requests.remove(&id) else {
            return;
        };
        for lease in &request.leases {
            self.insert(*lease, since, now);
        }

        let keys: Vec<LeaseKey> = request.leases.iter().map(|lease| lease.key).collect();
        let pinned = self.pin(keys);
        if let Err(granted) = request.waiter.send(Granted { pinned, since }) {
            self.unpin(&granted.pinned);
        }
    }

    pub fn count(&self) -> usize {
        self.held.len()
    }

    /// Number of shared and of exclusive leases.
    pub fn counts(&self) -> (usize, usize) {
        let modes = self.held.values().map(|held| held.mode);
        let exclusive = modes.filter(|mode| *mode == LeaseMode::Exclusive).count();
        (self.held.len() - exclusive, exclusive)
    }

    pub fn holds(&self, key: LeaseKey) -> bool {
        self.held.contains_key(&key)
    }

    /// Whether the leader wants this lease back.
    pub fn is_recalled(&self, key: LeaseKey) -> bool {
        self.held.get(&key).is_some_and(|held| held.recall.is_some())
    }

    /// The leader wants a lease back, and this node may keep the mode `keep`. Returns whether the caller must
    /// start to release it: false if the lease is not held, or its release has begun.
    ///
    /// A range is closed to new calls at once, because another node may just have created an inode in it.
    pub fn recalled(&mut self, key: LeaseKey, keep: Option<LeaseMode>) -> bool {
        let Some(held) = self.held.get_mut(&key) else {
            return false;
        };

        // A recall can ask this node to keep the shared lease that is all it has. Then the leader has ignored
        // an earlier release, and repeats the recall. The node now ends the lease altogether, so the kernel
        // must forget what relies on it.
        let keep = keep.filter(|keep| *keep < held.mode);
        match &mut held.recall {
            Some(recall) => {
                recall.keep = recall.keep.min(keep);
                false
            }
            None => {
                let closing = key.is_range();
                held.recall = Some(Recall {
                    keep,
                    draining: false,
                    closing,
                });
                true
            }
        }
    }

    /// Until a recalled lease is released, only applications that have locks on its file may take further
    /// ones. Returns false if that was so before, or if the lease is not recalled.
    pub fn drain(&mut self, key: LeaseKey) -> bool {
        let recall = self.held.get_mut(&key).and_then(|held| held.recall.as_mut());
        recall.is_some_and(|recall| !std::mem::replace(&mut recall.draining, true))
    }

    pub fn mode_of(&self, key: LeaseKey) -> Option<LeaseMode> {
        Some(self.held.get(&key)?.mode)
    }

    /// See [`LeaseCache::drain`].
    pub fn is_draining(&self, key: LeaseKey) -> bool {
        let recall = self.held.get(&key).and_then(|held| held.recall);
        recall.is_some_and(|recall| recall.draining)
    }

    /// Returns whether a recalled lease can be released. Once the kernel has forgotten its answers, this also
    /// closes the lease to new calls. If this node keeps a shared lease, the kernel may keep what it has
    /// cached.
    pub fn close(&mut self, key: LeaseKey, now: Moment) -> Closing {
        let Some(held) = self.held.get_mut(&key) else {
            return Closing::Gone;
        };
        let Some(recall) = &mut held.recall else {
            return Closing::Gone;
        };

        // The lease stays open to calls while the kernel still has to forget answers.
        if recall.keep.is_none() && held.kernel.until() > now {
            return Closing::Cached;
        }

        recall.closing = true;
        if held.pins > 0 {
            return Closing::InUse;
        }

        // Changes are made under the leases of their inodes, so a range has none to commit.
        Closing::Ready(if key.is_range() { 0 } else { held.last_change })
    }

    /// Lets new calls use a recalled lease until it is closed again.
    pub fn reopen(&mut self, key: LeaseKey) {
        if let Some(recall) = self.held.get_mut(&key).and_then(|held| held.recall.as_mut()) {
            recall.closing = false;
        }
    }

    /// Forgets a lease, first in the mount log. Does not tell the leader.
    fn remove(&mut self, key: LeaseKey) {
        self.log.lease_gone(key);
        if self
            .held
            .remove(&key)
            .is_some_and(|held| held.mode == LeaseMode::Exclusive)
        {
            self.revealed_grants = self.grants;
        }
        // Only frees the lease's entries. The result is not needed.
        self.kernel_answers.take(key, Moment::NEVER);
    }

    /// Ends or reduces a recalled lease. Returns the message to the leader.
    ///
    /// Of the conditions for a release, this checks only the pins. The caller must have got
    /// [`Closing::Ready`] and found those changes committed, without unlocking its state since, so that no
    /// call can have used the lease in between. It must send the [claim](LeaseCache::claim) before this
    /// message.
    pub fn release(&mut self, key: LeaseKey, now: Moment) -> Option<ToLeader> {
        let held = self.held.get_mut(&key)?;
        let keep = held.recall.take()?.keep;
        assert_eq!(held.pins, 0, "a call still uses the lease of {key}");
        held.uncontended_since = now;

        match keep {
            Some(mode) => {
                held.mode = mode;
                self.revealed_grants = self.grants;
                self.log.lease(key, mode == LeaseMode::Exclusive);
            }
            None => self.remove(key),
        }

        Some(ToLeader::Release {
            leases: vec![(key, keep)],
        })
    }

    /// Releases unused leases until at most `leases_max` are left, the oldest first. `is_needed` gets a
    /// key and the number of its last change, and returns whether its lease must stay.
    pub fn evict(
        &mut self,
        leases_max: usize,
        now: Moment,
        is_needed: impl Fn(LeaseKey, u64) -> bool,
    ) -> Option<ToLeader> {
        let mut leases = Vec::new();
        let mut unchecked = self.order.len().min(EVICTION_CHECKS_MAX);
        while self.held.len() > leases_max && unchecked > 0 {
            unchecked -= 1;
            let Some(key) = self.order.pop_front() else {
                break;
            };
            let Some(held) = self.held.get(&key) else {
                continue;
            };

            let in_use = held.pins > 0 || held.kernel.until() > now;
            let needed = !key.is_range() && is_needed(key, held.last_change);
            if in_use || held.recall.is_some() || needed {
                self.order.push_back(key);
                continue;
            }

            self.remove(key);
            // The leader knows nothing of an unclaimed inode, so that lease needs no release.
            if !key.ino().is_some_and(|ino| self.unclaimed.remove(&ino)) {
                leases.push((key, None));
            }
        }
        (!leases.is_empty()).then_some(ToLeader::Release { leases })
    }

    /// Gives up all that this node can do without. This is for a node that was silent for so long that the
    /// leader has *bypassed* it, and has granted its leases to others without a recall. Reduces each unused
    /// lease to the mode that `needed` returns for its key and the number of its last change, and ends unused
    /// ranges. Only the report on the next link tells the leader.
    pub fn keep_only(&mut self, now: Moment, needed: impl Fn(LeaseKey, u64) -> Option<LeaseMode>) {
        let mut unneeded = Vec::new();
        for (&key, held) in &mut self.held {
            let needed_mode = needed(key, held.last_change);
            if held.pins > 0 || held.kernel.until() > now {
                continue;
            }

            let kept_mode = if key.is_range() { None } else { needed_mode };
            match kept_mode {
                None => unneeded.push(key),
                Some(mode) if mode < held.mode => {
                    held.mode = mode;
                    self.revealed_grants = self.grants;
                    self.log.lease(key, false);
                }
                Some(_) => {}
            }
        }

        self.drop_held(&unneeded);
    }

    /// For a new link to a leader: returns all leases that this node holds, and its unanswered requests.
    pub fn reconnected(&mut self) -> (Vec<Lease>, Vec<ToLeader>) {
        // The report has the leases of new inodes, so they need no claim.
        self.unclaimed.clear();
        // While this node was silent, the leader may have granted its directories to others without a recall.
        // So they may have found the files that it has created.
        self.revealed_grants = self.grants;

        let lease = |(key, held): (&LeaseKey, &HeldLease)| Lease {
            key: *key,
            mode: held.mode,
        };
        let requests = self.requests.iter().map(|(id, request)| ToLeader::Acquire {
            id: *id,
            leases: request.leases.clone(),
        });
        (self.held.iter().map(lease).collect(), requests.collect())
    }

    /// Drops these leases at once, whether they are in use or not. Does not tell the leader.
    pub fn drop_held(&mut self, keys: &[LeaseKey]) {
        for key in keys {
            self.remove(*key);
        }
    }

    /// Drops all leases and requests, because the session has ended.
    pub fn clear(&mut self) {
        self.held.clear();
        self.order.clear();
        self.unclaimed.clear();
        self.requests.clear();
        self.range_requests.clear();
        self.kernel_answers.clear();
    }
}

#[cfg(test)]
mod tests;
