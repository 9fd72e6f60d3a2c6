//! fcntl, open-file-description and flock locks across nodes: taking, waiting and releasing.
//!
//! Locks are replicated state. A lock or an unlock is *proposed* to the backend as a change of that state,
//! and the state machine either grants a lock or returns the conflicting one, the *blocker*. A lock belongs
//! to its node's *session*, which is the node's connection to the cluster, and ends with it. If the blocker's
//! node is *silent*, which means that it does not answer, the request ends that session and tries again.
//!
//! The state machine decides one proposal at a time, so it never grants two conflicting locks. The backend
//! can also decide in this node's memory, while the node has the file's *lease*, the leader's permission to
//! use the file without asking. Before another node can take a conflicting lock, the leader recalls that
//! lease, and this node commits its locks. A node that loses its session while an application has a lock ends
//! its mount (`lock_table.rs`), so that the application cannot go on without the lock.
//!
//! Waiting is local. A waiter tries again when a lock of its file is freed, and also at a fixed interval.
//! EDEADLK is found only for cycles among the fcntl waiters of this node. A *lock owner* is a process or an
//! open file, as POSIX defines it. `lock_table.rs` has the waiters, and the *holders*: one entry for each
//! lock owner and file.
//!
//! **Invariants.**
//!
//! - The requests of one lock owner on one file run one at a time, each in its *turn*, which is a mutex. So
//!   an unlock cannot overtake the lock that it releases.
//! - A proposal runs to its end even if its caller is gone, as after a signal. If it grants a lock that no
//!   caller receives, the lock owner's earlier locks are restored in the same turn ([`Grant`]).

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::{Backend, BackendError, ReadSet};
use bramble_base::task;
use bytes::Bytes;
use raftstore::meta::{Ino, Lock, LockKind, LockOwner, MetaError, Op, Reply, SessionId};
use tokio::sync::OwnedMutexGuard;

use super::lock_table::{ActiveHolder, Edge, LockHolder, PID_FILE_HANDLE, VOLUME_HANDLE, Waiting};
use super::{FsError, LockRange, Vfs};

/// A lock that a process on this node requests or queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockRequest {
    pub ino: Ino,
    /// The open file through which it is requested.
    pub handle: u64,
    /// The kernel's token for the lock owner.
    pub token: u64,
    pub kind: LockKind,
    /// The process, for F_GETLK.
    pub pid: u32,
    pub exclusive: bool,
    pub range: LockRange,
}

impl LockRequest {
    fn holder(&self) -> LockHolder {
        LockHolder {
            ino: self.ino,
            kind: self.kind,
            token: self.token,
        }
    }

    pub(super) fn lock(&self, session: SessionId) -> Lock {
        Lock {
            owner: LockOwner {
                session,
                token: self.token,
                kind: self.kind,
            },
            pid: self.pid,
            exclusive: self.exclusive,
            start: self.range.start,
            end: self.range.end,
        }
    }
}

impl Vfs {
    /// Takes a lock, or changes the one that the lock owner has. With `wait`, waits for conflicting locks. If
    /// the future is dropped while it waits, the lock is not taken.
    pub async fn lock(&self, request: LockRequest, wait: bool) -> Result<(), FsError> {
        if wait {
            self.lock_waiting(&request, std::future::pending()).await
        } else {
            self.lock_at_once(&request).await
        }
    }

    /// Takes a lock, and waits for it until `interrupted` completes. A signal ends the request only after
    /// another lock owner has blocked it.
    pub async fn lock_until(
        &self,
        request: LockRequest,
        interrupted: impl Future<Output = ()>,
    ) -> Result<(), FsError> {
        self.lock_waiting(&request, interrupted).await
    }

    /// Fails with EAGAIN if the lock is blocked, unless the blocker's node is silent and loses its session.
    async fn lock_at_once(&self, request: &LockRequest) -> Result<(), FsError> {
        while let Some(blocker) = self.try_lock(request).await? {
            if !self.backend.end_if_silent(blocker.owner.session).await? {
                return Err(FsError::WouldBlock);
            }
        }
        Ok(())
    }

    /// Returns the conflicting lock if there is one.
    async fn try_lock(&self, request: &LockRequest) -> Result<Option<Lock>, FsError> {
        // Propose the lock only if it may be granted. Otherwise, applications that poll for a lock would fill
        // the log.
        if self.known_blocker(request)?.is_some()
            && let Some(blocker) = self.current_blocker(request).await?
        {
            return Ok(Some(blocker));
        }
        self.propose_lock(request).await
    }

    /// A lock that blocks `request` in this node's state, which may be old. `None` for the conversion of a
    /// flock: as on Linux, its refusal gives up the old lock, and only the state machine does both in one
    /// step.
    fn known_blocker(&self, request: &LockRequest) -> Result<Option<Lock>, FsError> {
        let locks = self.backend.reader().file_locks(request.ino)?;
        let lock = self.lock_of(request);
        let converts = request.kind == LockKind::Flock && locks.has_owner(lock.owner);
        Ok(if converts { None } else { locks.blocker(&lock) })
    }

    /// The lock that blocks `request` now, on any node.
    async fn current_blocker(&self, request: &LockRequest) -> Result<Option<Lock>, FsError> {
        self.refresh(ReadSet::whole(&[request.ino])).await?;
        let lock = self.lock_of(request);
        let blocker = self.conflicting(request.ino, &lock)?;

        // Other nodes take and release shared locks in their memory, so the refresh above may miss both. That
        // matters only for an exclusive request, and only if no certain blocker was found.
        let is_certain =
            blocker.is_some_and(|held| held.exclusive || held.owner.session == lock.owner.session);
        if is_certain || !request.exclusive {
            return Ok(blocker);
        }
        self.backend.refresh_shared_locks(request.ino).await?;
        self.conflicting(request.ino, &self.lock_of(request))
    }

    async fn lock_waiting(
        &self,
        request: &LockRequest,
        interrupted: impl Future<Output = ()>,
    ) -> Result<(), FsError> {
        let mut interrupted = std::pin::pin!(interrupted);
        let waiting = self.locks.wait(request.ino, self.lock_of(request));
        let changed = waiting.changed.clone();

        let mut was_blocked = false;
        loop {
            // Register before the attempt, so that no wake-up is missed.
            let mut wake = std::pin::pin!(changed.notified());
            wake.as_mut().enable();
            let is_granted = tokio::select! {
                biased;
                is_granted = self.try_as_waiter(request, &waiting) => is_granted?,
                () = &mut interrupted, if was_blocked => return Err(FsError::Interrupted),
            };
            if is_granted {
                return Ok(());
            }

            was_blocked = true;
            let poll = Duration::from_millis(self.limits.lock_poll_ms);
            tokio::select! {
                biased;
                () = &mut interrupted => return Err(FsError::Interrupted),
                () = wake => {}
                // All waiters poll at the same moment, so that the blocker's node must give up the file's
                // lease only once for all of them.
                () = task::next_round(poll) => {}
            }
        }
    }

    /// Tries to take the lock. Returns false if a node that is not silent holds a conflicting lock.
    async fn try_as_waiter(&self, request: &LockRequest, waiting: &Waiting) -> Result<bool, FsError> {
        loop {
            let blocker = match self.known_blocker(request)? {
                Some(held) if held.owner.session == self.backend.session() => Some(held),
                // Propose even if a lock of another node is known to block it. That tells the blocker's node
                // that somebody waits, so it commits its release at once.
                _ => self.propose_lock(request).await?,
            };
            let Some(blocker) = blocker else {
                return Ok(true);
            };

            let lock = self.lock_of(request);
            if lock.owner.kind == LockKind::Posix
                && let Some(steps) = waiting.blocked_by(lock, blocker.owner)
                && self.all_still_block(&steps)?
            {
                return Err(FsError::Deadlock);
            }

            // A silent node may have unlocked long ago without a commit. So end its session and try again,
            // before the request counts as blocked and a signal could end it with EINTR.
            if !self.backend.end_if_silent(blocker.owner.session).await? {
                return Ok(false);
            }
        }
    }

    /// Whether each blocker still holds a conflicting lock. The recorded blocker of a waiter may be outdated:
    /// it may have unlocked since, and wait for another lock now. All lock owners in a cycle belong to this
    /// node, so this node's state is recent enough.
    fn all_still_block(&self, steps: &[Edge]) -> Result<bool, FsError> {
        for step in steps {
            let locks = self.backend.reader().file_locks(step.ino)?;
            let mut held = locks.of_owner(step.blocker, step.lock.start, step.lock.end);
            if !held.any(|held| held.conflicts_with(&step.lock)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns a lock that conflicts with `request`, from any node of the cluster.
    pub async fn get_lock(&self, request: &LockRequest) -> Result<Option<Lock>, FsError> {
        loop {
            let blocker = match self.shared_memory_blocker(request).await? {
                None => self.current_blocker(request).await?,
                blocker => blocker,
            };
            match blocker {
                Some(held) if self.backend.end_if_silent(held.owner.session).await? => {}
                _ => return Ok(blocker),
            }
        }
    }

    /// Returns the lock that blocks `request`, if an application on this node holds it and may have closed
    /// its file. The kernel reports the last close late, so `fuse` then waits a moment for that report.
    pub fn closing_blocker(&self, request: &LockRequest) -> Result<Option<Lock>, FsError> {
        let lock = self.lock_of(request);
        Ok(self.conflicting(request.ino, &lock)?.filter(|held| {
            held.owner.session == lock.owner.session
                && self.locks.may_be_closed(LockHolder::of(request.ino, held.owner))
        }))
    }

    /// Whether a lock or an unlock of this lock owner on this node is in progress.
    #[must_use]
    pub fn is_changing_locks(&self, ino: Ino, owner: LockOwner) -> bool {
        self.locks.is_active(LockHolder::of(ino, owner))
    }

    /// Releases the lock owner's locks on the range. Continues in the background if the future is dropped.
    pub async fn unlock(&self, request: &LockRequest) -> Result<(), FsError> {
        self.release_locks(request.holder(), request.range).await
    }

    /// A process closed one of its descriptors of the file. POSIX releases all its fcntl locks on the file
    /// then.
    pub async fn unlock_process(&self, ino: Ino, token: u64) -> Result<(), FsError> {
        let holder = LockHolder {
            ino,
            kind: LockKind::Posix,
            token,
        };
        self.locks.descriptor_closed(ino);
        self.release_locks(holder, LockRange::WHOLE).await
    }

    /// Whether this is an fcntl lock through a file that is open for reading only. The kernel does not report
    /// when its process closes that file.
    #[must_use]
    pub fn is_lock_of_reader(&self, request: &LockRequest) -> bool {
        self.locks.is_reader(request.holder(), request.handle)
    }

    /// All locks of this node for which [`Vfs::is_lock_of_reader`] holds. `fuse` watches their processes.
    pub fn locks_of_readers(&self) -> Result<Vec<(Ino, Lock)>, FsError> {
        let session = self.backend.session();
        let mut found = Vec::new();
        for ino in self.locks.inodes_of_readers() {
            for lock in self.backend.reader().file_locks(ino)?.iter() {
                if lock.owner.session == session && self.locks.was_reader(LockHolder::of(ino, lock.owner)) {
                    found.push((ino, lock));
                }
            }
        }
        Ok(found)
    }

    /// Releases those of [`Vfs::locks_of_readers`] that belong to a process that has ended.
    pub async fn unlock_ended_reader(&self, pid: u32) -> Result<(), FsError> {
        let locks = self
            .locks_of_readers()?
            .into_iter()
            .filter(|(_, lock)| lock.pid == pid);
        let owners: BTreeSet<_> = locks.map(|(ino, lock)| (ino, lock.owner)).collect();

        for (ino, owner) in owners {
            let Some(active) = self.locks.begin_unlock(LockHolder::of(ino, owner)) else {
                continue;
            };
            let _turn = active.turn().await;
            // Read again in the turn: the kernel may have given the token to a new process, whose locks must
            // stay.
            let locks = self.backend.reader().file_locks(ino)?;
            for lock in locks.of_owner(owner, 0, u64::MAX) {
                if lock.pid == pid {
                    let Lock { start, end, .. } = lock;
                    propose_unlock(&*self.backend, ino, owner, LockRange { start, end }).await?;
                }
            }
            forget_if_free(&*self.backend, &active, ino, owner)?;
        }
        Ok(())
    }

    /// The last descriptor of a handle was closed. Locks that were taken through it and still exist belong to
    /// the open file itself, so they are released.
    pub(super) async fn unlock_handle(&self, ino: Ino, handle: u64) -> Result<(), FsError> {
        // Begin all releases at once, so that each queues for its turn now. The kernel can reuse the tokens
        // for its next open file, whose requests must come after these releases.
        let holders = self.locks.holders_through(ino, handle).into_iter();
        let releases = holders.map(|holder| self.release_locks(holder, LockRange::WHOLE));
        futures::future::join_all(releases).await.into_iter().collect()
    }

    /// Proposes the lock. Returns the conflicting lock if there is one. If this future is dropped, a lock
    /// that is granted later is released again.
    async fn propose_lock(&self, request: &LockRequest) -> Result<Option<Lock>, FsError> {
        // The locks that the node takes for itself, of an exclusive volume and of a `postmaster.pid`, skip
        // the check for space. Removing files needs them, and that must work on full devices.
        if request.exclusive && ![VOLUME_HANDLE, PID_FILE_HANDLE].contains(&request.handle) {
            self.check_lock_space().await?;
        }
        if let Some(blocker) = self.shared_memory_blocker(request).await? {
            return Ok(Some(blocker));
        }

        let active = self
            .locks
            .begin(request.holder(), request.handle)
            .ok_or(FsError::NoLocks)?;
        let proposal = LockProposal {
            _turn: active.turn().await,
            active,
            backend: self.backend.clone(),
            request: *request,
        };

        // The proposal goes on if this future is dropped.
        match task::outlive_caller(proposal.run()).await? {
            LockOutcome::Granted(grant) => {
                // A database with shared memory may be used on one node only (`shared_memory.rs`). Two nodes
                // can pass the first `shared_memory_blocker` above at the same time. So the check is repeated
                // here, with the lock held. Each check makes the other node commit its locks, so the later
                // node sees the earlier lock.
                let blocker = self.shared_memory_blocker(request).await?;
                match blocker {
                    None => grant.keep(),
                    Some(_) => grant.take_back().await?,
                }
                Ok(blocker)
            }
            LockOutcome::Blocked(by) => Ok(Some(by)),
        }
    }

    /// Unlocks a range in the holder's turn. Proposes nothing if the holder has no locks.
    async fn release_locks(&self, holder: LockHolder, range: LockRange) -> Result<(), FsError> {
        let Some(active) = self.locks.begin_unlock(holder) else {
            return Ok(());
        };
        let backend = self.backend.clone();
        task::outlive_caller(async move {
            let _turn = active.turn().await;
            let Some(session) = active.session() else {
                return Ok(());
            };
            let owner = LockOwner {
                session,
                token: holder.token,
                kind: holder.kind,
            };
            propose_unlock(&*backend, holder.ino, owner, range).await?;
            forget_if_free(&*backend, &active, holder.ino, owner)
        })
        .await
    }

    pub(super) fn lock_of(&self, request: &LockRequest) -> Lock {
        request.lock(self.backend.session())
    }

    /// The name of the lock owner's node, for a warning. A temporary node, which stands in for one whose
    /// device has failed, goes by that node's name. `None` also if the metadata cannot be read, for which
    /// `status` has its own warning.
    pub(super) fn node_name_of(&self, owner: LockOwner) -> Option<String> {
        let reader = self.backend.reader();
        let id = reader.session(owner.session).ok()??.node;
        let node = reader.nodes().ok()?.into_iter().find(|node| node.id == id)?;
        Some(node.original().unwrap_or(&node.name).to_owned())
    }

    fn conflicting(&self, ino: Ino, lock: &Lock) -> Result<Option<Lock>, FsError> {
        Ok(self.backend.reader().file_locks(ino)?.blocker(lock))
    }

    pub(super) fn holds(&self, ino: Ino, owner: LockOwner) -> Result<bool, FsError> {
        Ok(self.backend.reader().file_locks(ino)?.has_owner(owner))
    }
}

enum LockOutcome {
    Granted(Grant),
    Blocked(Lock),
}

/// A proposed lock, in its holder's turn.
struct LockProposal {
    backend: Arc<dyn Backend>,
    request: LockRequest,
    _turn: OwnedMutexGuard<()>,
    active: ActiveHolder,
}

impl LockProposal {
    /// Repeats the proposal until the cluster has decided. If the session ends meanwhile, its locks end too.
    /// Then the lock is proposed under the next session, unless the loss of the session has ended the mount.
    async fn run(self) -> Result<LockOutcome, FsError> {
        let ino = self.request.ino;
        loop {
            let session = self.backend.session();
            let lock = self.request.lock(session);
            let before = self.held_within(&lock)?;
            self.active.may_be_granted();
            let op = Op::Lock { ino, lock };
            match self.backend.submit_within(Some(session), op, Bytes::new()).await {
                Ok(Reply::Done) if self.active.granted(session) => {
                    return Ok(LockOutcome::Granted(Grant {
                        given: Some((self, lock, before)),
                    }));
                }
                // The session has ended, and any lock with it.
                Ok(Reply::Done) | Err(BackendError::Meta(MetaError::SessionExpired(_))) => {}
                Ok(Reply::Blocked(by)) => return Ok(LockOutcome::Blocked(by)),
                Ok(other) => return Err(FsError::unexpected(&other)),
                Err(error) => {
                    if !matches!(error, BackendError::Meta(_)) {
                        // The lock may still be granted. Remember the session, so that closing the file
                        // releases the lock.
                        self.active.granted(session);
                    }
                    return Err(error.into());
                }
            }
        }
    }

    /// The lock owner's locks on the bytes that `lock` covers.
    fn held_within(&self, lock: &Lock) -> Result<Vec<Lock>, FsError> {
        let held = self.backend.reader().file_locks(self.request.ino)?;
        let within = held.of_owner(lock.owner, lock.start, lock.end).map(|held| Lock {
            start: held.start.max(lock.start),
            end: held.end.min(lock.end),
            ..held
        });
        Ok(within.collect())
    }

    /// Restores the lock owner's locks from before `lock` was granted. If one of them was stronger, another
    /// lock owner may have taken a conflicting lock since. Then the weaker one stays.
    async fn restore(self, lock: Lock, before: Vec<Lock>) -> Result<(), FsError> {
        let ino = self.request.ino;

        // `before` is in ascending order. Unlock each gap, and lock each earlier range as it was. `free_from`
        // is the start of the next gap, and `None` after a lock without an end.
        let mut free_from = Some(lock.start);
        for held in before {
            if let (Some(start), Some(end)) = (free_from, held.start.checked_sub(1))
                && start <= end
            {
                propose_unlock(&*self.backend, ino, lock.owner, LockRange { start, end }).await?;
            }
            free_from = held.end.checked_add(1);
            let op = Op::Lock { ino, lock: held };
            self.backend
                .submit_within(Some(lock.owner.session), op, Bytes::new())
                .await?;
        }
        if let Some(start) = free_from.filter(|start| *start <= lock.end) {
            let range = LockRange { start, end: lock.end };
            propose_unlock(&*self.backend, ino, lock.owner, range).await?;
        }
        forget_if_free(&*self.backend, &self.active, ino, lock.owner)
    }
}

/// A lock that was just granted, and the lock owner's earlier locks. If the caller is gone, the earlier locks
/// are restored, still in the holder's turn. So if the application repeats its request, that comes after the
/// restoration, which cannot take its new lock away.
struct Grant {
    /// The proposal with its turn, the new lock, and the earlier locks. `None` once the grant is settled.
    given: Option<(LockProposal, Lock, Vec<Lock>)>,
}

impl Grant {
    /// The caller receives the lock. This ends the turn.
    fn keep(mut self) {
        self.given = None;
    }

    async fn take_back(mut self) -> Result<(), FsError> {
        match self.given.take() {
            Some((proposal, lock, before)) => task::outlive_caller(proposal.restore(lock, before)).await,
            None => Ok(()),
        }
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        let Some((proposal, lock, before)) = self.given.take() else {
            return;
        };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };

        runtime.spawn(async move {
            if let Err(error) = proposal.restore(lock, before).await {
                tracing::debug!(%error, "cannot release a lock whose request was cancelled");
            }
        });
    }
}

async fn propose_unlock(
    backend: &dyn Backend,
    ino: Ino,
    owner: LockOwner,
    range: LockRange,
) -> Result<(), FsError> {
    let op = Op::Unlock {
        ino,
        owner,
        start: range.start,
        end: range.end,
    };
    match backend.submit_within(Some(owner.session), op, Bytes::new()).await {
        // An expired session and a freed inode have no locks, so there is nothing to release.
        Ok(_)
        | Err(BackendError::Meta(
            MetaError::SessionExpired(_) | MetaError::Refused(raftstore::meta::Refusal::Stale),
        )) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Lets the lock table forget a holder that has no locks left. Must run in the holder's turn, so that no lock
/// is granted between the check and the change.
fn forget_if_free(
    backend: &dyn Backend,
    active: &ActiveHolder,
    ino: Ino,
    owner: LockOwner,
) -> Result<(), FsError> {
    if !backend.reader().file_locks(ino)?.has_owner(owner) {
        active.freed();
    }
    Ok(())
}
