//! Handles the leader's messages about leases, and returns a lease that another node needs.
//!
//! A *lease* is the leader's permission to read an inode (shared) or to change it (exclusive) without asking
//! the cluster. Under it, this node may have changed the inode in memory, and its kernel may have cached
//! names, attributes and pages. The next holder must see those changes, and this node must not show old data
//! afterwards. So when the leader *recalls* a lease, a task runs [`give_up`], which undoes all reliance on
//! the lease before it releases it.
//!
//! Applications go on meanwhile, and can make the kernel cache the inode again. So the task is a loop.
//! [`WriteBehindShared::try_release`] checks all conditions under the lock of the state, and either releases
//! the lease or names the next obstacle. On the way it *closes* the lease, so that no new call can use it.
//!
//! The next holder applies Raft's log up to its grant before it uses the lease, so it sees all that this node
//! has committed before the release. If this node does not answer at all, it stops using its leases by its
//! own clock, before the leader grants them to others. All leases belong to the node's *session*, its
//! connection to the cluster, and end with it.
//!
//! A hand-over of a changed inode costs a commit. So a node whose applications are busy with the inode first
//! keeps the lease for a moment, and one commit pays for many calls.
//!
//! # Invariants
//! When the node releases a recalled lease:
//! - no call uses it, and all changes under it are committed;
//! - the kernel has forgotten the names and attributes that rely on it, unless a shared lease remains;
//! - the kernel's pages have been dropped, unless [`FORGET_TRIES`] tries were not enough;
//! - the node has *claimed* the files that it has created: it has told the leader of their leases, which it
//!   took without a request.

use std::sync::Arc;
use std::time::Duration;

use bramble_backend::lease::cache::{Closing, ForgetStep};
use bramble_backend::lease::{
    HolderStatus, KeptLease, Lease, LeaseHolder, LeaseKey, LeaseLink, LeaseMode, ToLeader,
};
use bramble_base::task;
use raftstore::clock::Moment;
use raftstore::meta::{FileKind, SessionId};

use super::backend::{LeasedBackend, WriteBehindShared};
use super::pending::Files;

/// How often the kernel's pages are dropped before a lease is released all the same. It needs a limit,
/// because applications can keep reading mapped pages into the cache.
const FORGET_TRIES: u32 = 8;
/// While the kernel drops pages, a recall looks for a deadlock at this interval.
const DEADLOCK_INTERVAL: Duration = Duration::from_secs(2);
/// An application that keeps changing the inode delays a recall for at most this time. So do *young* file
/// locks: uncommitted ones that were taken within this time.
const HOLD_TIME_MAX: Duration = Duration::from_millis(60);
/// A pause of this length between two changes ends the hold.
const HOLD_PAUSE: Duration = Duration::from_millis(2);
/// An application that reads through a file delays a recall for this time, because it loses its cached pages
/// with the lease. The time is fixed: the daemon does not see reads from the kernel's cache.
const READER_HOLD_TIME: Duration = Duration::from_millis(250);
/// A reader counts as busy if its last request is younger than this. The time is long, because the reader may
/// have spent it waiting for this very lease.
const READER_WAIT_MAX: Duration = Duration::from_secs(1);

/// Handles the leader's messages for a [`LeasedBackend`].
pub struct WriteBehindHolder(Arc<LeasedBackend>);

/// Returns the receiver of the leader's messages for `backend`.
#[must_use]
pub fn holder(backend: &Arc<LeasedBackend>) -> Arc<WriteBehindHolder> {
    Arc::new(WriteBehindHolder(Arc::clone(backend)))
}

impl WriteBehindHolder {
    fn shared(&self) -> &Arc<WriteBehindShared> {
        self.0.shared()
    }
}

impl LeaseHolder for WriteBehindHolder {
    fn connected(&self, session: SessionId, link: LeaseLink) -> Vec<Lease> {
        let held = self.shared().state().connected(session, link);
        self.shared().changed.notify_waiters();
        held
    }

    fn refused(&self, keys: Vec<LeaseKey>) {
        tracing::error!(
            ?keys,
            "another node holds leases that this node had: this node drops them"
        );
        self.shared().state().leases.drop_held(&keys);
        self.shared().changed.notify_waiters();
    }

    /// While this node was silent, the leader has *bypassed* it: it has granted leases without recalling them
    /// here. The node will now report its leases again, and its session ends if another node has got one of
    /// them as an exclusive lease. So it keeps only those that it cannot do without, and drops the kernel's
    /// pages, which may be stale.
    fn bypassed(&self) {
        let Some(kernel_cache) = self.shared().kernel_cache() else {
            return;
        };
        let state = &mut *self.shared().state();
        state.leases.keep_only(self.shared().now(), |key, last_change| {
            if state.pending.has_uncommitted(key, last_change) {
                Some(LeaseMode::Exclusive)
            } else {
                // An application that has the file open for writing would not know of another node's change,
                // and its mapped pages could undo that change. The shared lease makes the leader notice the
                // conflict.
                key.ino()
                    .filter(|ino| kernel_cache.has_writer(*ino))
                    .and(Some(LeaseMode::Shared))
            }
        });
        kernel_cache.drop_all_pages();
        self.shared().changed.notify_waiters();
    }

    fn granted(&self, id: u64, log_index: u64) {
        let now = self.shared().now();
        self.shared().state().leases.granted(id, log_index, now);
        self.shared().changed.notify_waiters();
    }

    fn recalled(&self, leases: Vec<KeptLease>) {
        for (key, keep) in leases {
            let mut state = self.shared().state();
            if !state.leases.holds(key) {
                // This node has released the lease already. The leader may have ignored that, because the
                // release crossed a grant on the network and looked older than it. So release the lease
                // again.
                state.send_to_leader(ToLeader::Release {
                    leases: vec![(key, None)],
                });
            } else if state.leases.recalled(key, keep) {
                // A repeated recall does not get here, so each lease has only one such task.
                task::spawn(give_up(Arc::clone(self.shared()), key));
            }
        }
        self.shared().changed.notify_waiters();
    }

    fn valid_until(&self, session: SessionId, at: Moment) {
        let became_valid = {
            let mut state = self.shared().state();
            let was_valid = state.is_valid(self.shared().now());
            state.renew(session, at);
            !was_valid && state.is_valid(self.shared().now())
        };
        if became_valid {
            self.shared().changed.notify_waiters();
        }
    }

    fn session_over(&self, session: SessionId) {
        self.shared().end_session(session);
    }

    fn status(&self) -> HolderStatus {
        let now = self.shared().now();
        self.shared().state().status(now)
    }
}

/// Returns a recalled lease to the leader. After a short hold for busy applications, it repeats these steps
/// until nothing prevents the last one:
/// 1. Make the kernel drop the file's pages. It may write some of them back, so the lease can still be used.
/// 2. Make the kernel forget names and attributes.
/// 3. Let no new call use the lease, and wait for those that use it.
/// 4. Give young locks time to end, once.
/// 5. Commit the changes that were made under the lease.
/// 6. Release it.
async fn give_up(shared: Arc<WriteBehindShared>, key: LeaseKey) {
    let recall = (shared.now(), key);
    shared.state().recalls.insert(recall);
    shared.hold_while_busy(key).await;

    let mut tries = 0;
    loop {
        if let Some((kernel_cache, ino)) = shared.kernel_cache().zip(key.ino())
            && tries < FORGET_TRIES
            && kernel_cache.may_have_pages(ino)
        {
            tries += 1;
            // The kernel waits for pages that it is reading, and these reads need the lease.
            shared.reopen(key);
            let mut dropped = kernel_cache.drop_pages(ino);
            while tokio::time::timeout(DEADLOCK_INTERVAL, &mut dropped)
                .await
                .is_err()
            {
                // The drop waits for a locked page. The call that has locked it may wait for a lease of the
                // very node that waits for this recall, and then only the release ends the deadlock. So this
                // try ends if this node has an unanswered request. The drop goes on, and calls on this node
                // still wait for it. After the last try, the lease is released without it.
                let leases = &shared.state().leases;
                if leases.requested().next().is_some() || !leases.is_recalled(key) {
                    break;
                }
            }
        }

        let mut changed = std::pin::pin!(shared.changed.notified());
        changed.as_mut().enable();
        match shared.try_release(key, tries < FORGET_TRIES) {
            RecallStep::Gone => break,
            RecallStep::PagesCached => {}
            RecallStep::InUse => changed.await,
            RecallStep::Cached => shared.forget_kernel_answers(key, Moment::NEVER).await,
            // If the only uncommitted changes are short locks, they may end by themselves and need no commit.
            RecallStep::Flush(_) if shared.begin_drain(key) => shared.await_young_locks(key).await,
            RecallStep::Flush(files) => {
                if let Some((kernel_cache, ino)) = shared.kernel_cache().zip(key.ino()) {
                    kernel_cache.note_forced_commit(ino);
                }

                // An error means that the session has ended, and the lease with it.
                if let Err(error) = shared.flush(&files).await {
                    tracing::debug!(%key, %error, "a recalled lease ended before its changes were committed");
                    break;
                }
            }
        }
    }

    shared.state().recalls.remove(&recall);
    shared.changed.notify_waiters();
}

/// What must happen before a recalled lease can be released.
enum RecallStep {
    /// Nothing: this node does not hold it any more.
    Gone,
    /// The kernel has read pages into its cache again. They must be dropped.
    PagesCached,
    /// Calls that use the lease must end.
    InUse,
    /// The kernel must forget answers that rely on it.
    Cached,
    /// Changes that were made under the lease must be committed.
    Flush(Files),
}

impl WriteBehindShared {
    /// Delays a recall while applications keep changing or reading the inode. A writer keeps the lease until
    /// it pauses, but at most for as long as a commit takes, which is what the hand-over costs.
    async fn hold_while_busy(&self, key: LeaseKey) {
        let last_write = || self.state().leases.last_write(key, self.now());
        let idle_time = self
            .kernel_cache()
            .and_then(|kernel_cache| kernel_cache.reader_idle_time(key.ino()?));
        let Some(since) = self.state().leases.granted_at(key) else {
            return;
        };

        let writes = last_write().is_some();
        if !writes && idle_time.is_none_or(|time| time >= READER_WAIT_MAX) {
            return;
        }

        // The recall can arrive together with the grant. The applications' turn begins only when this node
        // has applied the log up to the grant. An error does not matter, because then nobody can use the
        // lease.
        let _ = tokio::time::timeout(HOLD_TIME_MAX, self.wait_applied(since)).await;
        if !writes {
            return tokio::time::sleep(READER_HOLD_TIME).await;
        }

        let latest = self.now() + self.state().commit_time.min(HOLD_TIME_MAX);
        let busy_until = || Some(latest.min(last_write()? + HOLD_PAUSE));
        while let Some(end) = busy_until().filter(|end| *end > self.now()) {
            tokio::time::sleep(end.since(self.now())).await;
        }
    }

    /// Begins to *drain* the file's locks: lock owners without a lock wait, and young locks get time to end.
    /// Returns false if there are no young locks, or if they have had their time.
    ///
    /// A lock that ends before the hand-over needs no commit. If it were committed, it would stay in force
    /// until its unlock had committed, too. The next readers would take their locks meanwhile, so that a
    /// writer might never find the file free.
    fn begin_drain(&self, key: LeaseKey) -> bool {
        self.has_young_lock(key) && self.state().leases.drain(key)
    }

    /// Waits up to [`HOLD_TIME_MAX`] for the young locks to end. The lease is open meanwhile, because their
    /// applications need it to finish and to unlock.
    async fn await_young_locks(&self, key: LeaseKey) {
        self.reopen(key);
        let drained = async {
            while self.has_young_lock(key) {
                tokio::time::sleep(HOLD_PAUSE).await;
            }
        };
        let _ = tokio::time::timeout(HOLD_TIME_MAX, drained).await;
    }

    /// Whether the file has an uncommitted lock that was taken just now, and may end soon.
    fn has_young_lock(&self, key: LeaseKey) -> bool {
        let state = self.state();
        let mode = LeaseMode::Exclusive;
        let newest_at = key.ino().and_then(|ino| state.pending.newest_lock_at(ino));
        // If this node has only the shared lease and has requested the exclusive one, the lock will not end:
        // its application wants to write, and so waits for this very hand-over.
        newest_at.is_some_and(|at| self.now() < at + HOLD_TIME_MAX)
            && (state.leases.mode_of(key) == Some(mode)
                || !state
                    .leases
                    .requested()
                    .any(|lease| *lease == Lease { key, mode }))
    }

    /// Returns once the kernel has forgotten all names and attributes that rely on the lease `key`, or at
    /// `latest`.
    pub(super) async fn forget_kernel_answers(&self, key: LeaseKey, latest: Moment) {
        loop {
            let now = self.now();
            if now >= latest {
                return;
            }
            let step = self.state().leases.forget_step(key, now);
            match step {
                ForgetStep::Done => return,
                ForgetStep::Wait(time) => tokio::time::sleep(time).await,
                ForgetStep::Tell(entries, left) => {
                    let deadline = tokio::time::Instant::now() + left;
                    let told = async {
                        match self.kernel_cache() {
                            Some(kernel_cache) => kernel_cache.forget(entries).await,
                            None => false,
                        }
                    };
                    // An application that changes the same directory can hold the notification up, and may
                    // itself wait for the lease. If the kernel cannot be told, its answers expire at the
                    // deadline.
                    if tokio::time::timeout_at(deadline, told).await == Ok(true) {
                        self.state().leases.note_told(key, now + left);
                    } else {
                        tokio::time::sleep_until(deadline).await;
                    }
                }
            }
        }
    }

    /// Lets new calls use a recalled lease until it is closed again.
    fn reopen(&self, key: LeaseKey) {
        self.state().leases.reopen(key);
        self.changed.notify_waiters();
    }

    /// Releases a recalled lease if nothing prevents it. Otherwise returns what must happen first.
    /// `must_drop_pages` says whether pages in the kernel's cache prevent it.
    fn try_release(&self, key: LeaseKey, must_drop_pages: bool) -> RecallStep {
        let now = self.now();
        let mut state = self.state();
        let number = match state.leases.close(key, now) {
            Closing::Gone => return RecallStep::Gone,
            Closing::InUse => return RecallStep::InUse,
            Closing::Cached => return RecallStep::Cached,
            Closing::Ready(number) => number,
        };

        // The lease is closed, so the kernel cannot get more pages after this check.
        let pages = self
            .kernel_cache()
            .zip(key.ino())
            .is_some_and(|(kernel_cache, ino)| kernel_cache.may_have_pages(ino));
        if pages && must_drop_pages {
            return RecallStep::PagesCached;
        }

        if state.pending.has_uncommitted(key, number) {
            return RecallStep::Flush(Files::These(state.pending.dirty_files_under(key)));
        }

        // This node gave itself the leases of the files that it created. Once this lease is released, other
        // nodes can find those files by name. So the leader must learn of their leases first. The link
        // delivers the two messages in their order.
        if let Some(claim) = state.leases.claim() {
            state.send_to_leader(claim);
        }
        if let Some(release) = state.leases.release(key, now) {
            state.send_to_leader(release);
        }

        // Remember that another node has taken the lease. If the lease comes back, the kernel gets to cache
        // less under it, so that the next recall is quicker.
        if !state.leases.holds(key)
            && let Some(ino) = key.ino()
            && let Ok(Some(inode)) = state.reader_ref().inode(ino)
        {
            state.leases.note_loss(ino, inode.kind == FileKind::Directory);
        }
        RecallStep::Gone
    }
}
