//! What this node knows about its lock owners, its waiters for locks, and its open handles. The locks
//! themselves are replicated state, which `lock.rs` changes. This table has three jobs:
//!
//! - It lists the *holders*: the lock owners (processes or open files) that may have locks on a file. So the
//!   close of a file without locks needs no change of the replicated state. Each holder has a mutex, its
//!   *turn*, that keeps its requests in order.
//! - It lists the waiters of each inode, wakes them, and finds cycles among them for EDEADLK. Only a held
//!   lock blocks a request, never another waiter.
//! - It *fences* the mount, which ends it, if the node loses its *session* while an application has a lock or
//!   can write, or while the node has locked an exclusive volume. The session is the node's connection to the
//!   cluster, and all its locks end with it, so other nodes may use those files by then. Handles and holders
//!   are under one mutex with the last ended session, so each is registered either before that end or after
//!   it. [`LockTable::session_over`] finds those from before. A lock of the ended session that arrives later
//!   is refused by [`ActiveHolder::granted`], so no application receives it.
//!
//! **Invariants.**
//!
//! - A holder stays in the table while it may have a lock or has a request in progress. The table may list
//!   too many holders, but never too few.
//! - The *mount log* is a record in memory that outlives the daemon, so that the next one can continue the
//!   mount. It has each open handle, and has each holder before its lock is requested from the cluster. So
//!   the next daemon can release every lock.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bramble_backend::mount_log::{FenceCause, KeptHandle, KeptLockOwner, KeptMount, LossRecord, MountLog};
use bramble_backend::{FileClose, LossMark};
use parking_lot::{Mutex, MutexGuard};
use raftstore::meta::{Ino, Lock, LockKind, LockOwner, SessionId};
use tokio::sync::{Mutex as Turn, Notify, OwnedMutexGuard};

use super::open_handles::{OpenHandle, OpenHandles};

/// How many lock owners are followed in the search for a deadlock.
const DEADLOCK_DEPTH_MAX: usize = 64;
/// In place of a handle, for the marks with which the node publishes [locks of
/// directories](super::lock_directories). No application relies on them.
pub(super) const NO_HANDLE: u64 = u64::MAX;
/// The handle of the [locks of PostgreSQL](super::pid_file). They outlive the close of their file.
pub(super) const PID_FILE_HANDLE: u64 = u64::MAX - 1;
/// The handle of the [locks of volumes](super::volume_lock).
pub(super) const VOLUME_HANDLE: u64 = u64::MAX - 2;

/// A lock owner on this node, for one inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct LockHolder {
    pub(super) ino: Ino,
    pub(super) kind: LockKind,
    /// The kernel's lock owner token.
    pub(super) token: u64,
}

impl LockHolder {
    pub(super) fn of(ino: Ino, owner: LockOwner) -> Self {
        let LockOwner { kind, token, .. } = owner;
        Self { ino, kind, token }
    }

    /// The holder's key in the mount log.
    fn logged(self) -> KeptLockOwner {
        (self.ino, self.kind, self.token)
    }

    /// The range of keys with all holders of an inode. `Posix` is the lowest kind.
    fn all_of(ino: Ino) -> Range<Self> {
        let first = |ino| Self {
            ino,
            kind: LockKind::Posix,
            token: 0,
        };
        first(ino)..first(ino.saturating_add(1))
    }
}

#[derive(Debug)]
struct LockHolderState {
    /// The handle of its last lock request.
    handle: u64,
    /// The handle that the mount log has for it.
    logged_handle: u64,
    /// The session under which it may hold locks. `None` if it holds none.
    session: Option<SessionId>,
    /// A process has closed a descriptor of the file since its last lock request.
    saw_close: bool,
    /// Its requests in progress.
    users: u32,
    turn: Arc<Turn<()>>,
}

impl LockHolderState {
    /// Whether an application relies on this holder's locks. The node takes the other ones for itself: the
    /// marks of directories and of running binaries, and the locks of volumes.
    fn is_of_application(&self, holder: &LockHolder) -> bool {
        self.handle == PID_FILE_HANDLE || (self.handle != NO_HANDLE && holder.kind != LockKind::Execution)
    }
}

#[derive(Debug)]
struct Waiter {
    id: u64,
    lock: Lock,
    blocked_by: Option<LockOwner>,
}

/// A waiter and the lock owner that blocks it, in the search for a deadlock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Edge {
    pub(super) ino: Ino,
    /// The lock that the waiter wants.
    pub(super) lock: Lock,
    /// The lock owner that had a conflicting lock when the cluster last refused this one.
    pub(super) blocker: LockOwner,
}

/// The waiters of one inode.
#[derive(Debug, Default)]
struct LockQueue {
    waiters: VecDeque<Waiter>,
    changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct LockTableState {
    held: BTreeMap<LockHolder, LockHolderState>,
    open: OpenHandles,
    /// The newest session of this node that has ended.
    last_ended_session: SessionId,
    /// The inodes whose locks applications have lost with an ended session.
    lost: BTreeSet<Ino>,
    waiting: HashMap<Ino, LockQueue>,
    next_id: u64,
}

impl LockTableState {
    fn of_inode(&self, ino: Ino) -> impl Iterator<Item = (&LockHolder, &LockHolderState)> {
        self.held.range(LockHolder::all_of(ino))
    }

    fn is_reader(&self, holder: LockHolder, handle: u64) -> bool {
        holder.kind == LockKind::Posix && self.open.get(holder.ino, handle).is_some_and(|open| !open.writes)
    }
}

/// Lock holders, waiters and open files of one node.
pub(super) struct LockTable {
    pub(super) log: Arc<MountLog>,
    inner: Mutex<LockTableState>,
    owners_max: usize,
}

impl LockTable {
    pub(super) fn new(owners_max: usize, log: Arc<MountLog>) -> Self {
        Self {
            log,
            inner: Mutex::default(),
            owners_max,
        }
    }

    /// Registers a request for a lock. Returns `None` if the table is full.
    pub(super) fn begin(self: &Arc<Self>, holder: LockHolder, handle: u64) -> Option<ActiveHolder> {
        let mut inner = self.lock();
        if inner.held.len() >= self.owners_max && !inner.held.contains_key(&holder) {
            return None;
        }

        let held = inner.held.entry(holder).or_insert_with(|| LockHolderState {
            handle,
            logged_handle: handle,
            session: None,
            saw_close: false,
            users: 0,
            turn: Arc::default(),
        });
        held.handle = handle;
        held.saw_close = false;
        held.users += 1;
        Some(ActiveHolder {
            holder,
            turn: held.turn.clone(),
            table: self.clone(),
        })
    }

    /// Registers the release of locks. Returns `None` if `holder` has no locks and no request in progress.
    pub(super) fn begin_unlock(self: &Arc<Self>, holder: LockHolder) -> Option<ActiveHolder> {
        let mut inner = self.lock();
        let held = inner.held.get_mut(&holder)?;
        held.users += 1;
        Some(ActiveHolder {
            holder,
            turn: held.turn.clone(),
            table: self.clone(),
        })
    }

    /// The holders that last locked `ino` through `handle` and may still have locks.
    pub(super) fn holders_through(&self, ino: Ino, handle: u64) -> Vec<LockHolder> {
        let inner = self.lock();
        inner
            .of_inode(ino)
            .filter(|(_, held)| held.handle == handle)
            .map(|(holder, _)| *holder)
            .collect()
    }

    /// The holders of all inodes whose last request came through `handle`.
    pub(super) fn holders_with(&self, handle: u64) -> Vec<LockHolder> {
        let inner = self.lock();
        let found = inner.held.iter().filter(|(_, held)| held.handle == handle);
        found.map(|(holder, _)| *holder).collect()
    }

    /// Whether the holder's file may have no descriptor left. That is so after a close, and always for a
    /// read-only file, because the kernel reports only the close of a writable descriptor at once.
    pub(super) fn may_be_closed(&self, holder: LockHolder) -> bool {
        let inner = self.lock();
        inner.held.get(&holder).is_some_and(|held| {
            held.saw_close
                || inner
                    .open
                    .get(holder.ino, held.handle)
                    .is_some_and(|open| !open.writes)
        })
    }

    pub(super) fn is_active(&self, holder: LockHolder) -> bool {
        self.lock().held.get(&holder).is_some_and(|held| held.users > 0)
    }

    /// Whether `holder` takes fcntl locks, and `handle` is open for reading only.
    pub(super) fn is_reader(&self, holder: LockHolder, handle: u64) -> bool {
        self.lock().is_reader(holder, handle)
    }

    /// The inodes on which a holder may have fcntl locks through a read-only handle.
    pub(super) fn inodes_of_readers(&self) -> BTreeSet<Ino> {
        let inner = self.lock();
        let readers = inner
            .held
            .iter()
            .filter(|(holder, held)| inner.is_reader(**holder, held.handle));
        readers.map(|(holder, _)| holder.ino).collect()
    }

    /// As [`LockTable::is_reader`], for the handle of the holder's last request.
    pub(super) fn was_reader(&self, holder: LockHolder) -> bool {
        let inner = self.lock();
        inner
            .held
            .get(&holder)
            .is_some_and(|held| inner.is_reader(holder, held.handle))
    }

    /// Counts the open handles of an inode, but stops at two.
    pub(super) fn handles_of(&self, ino: Ino) -> usize {
        self.lock().open.of_inode(ino).take(2).count()
    }

    pub(super) fn last_ended_session(&self) -> SessionId {
        self.lock().last_ended_session
    }

    /// Registers a new handle, here and in the mount log.
    pub(super) fn opened(&self, ino: Ino, handle: u64, open: OpenHandle) {
        let mut inner = self.lock();
        let kept = KeptHandle {
            writes: open.writes,
            opened_after: inner.last_ended_session,
        };
        self.log_reported_losses(ino, handle, open.reported);
        self.log.opened(ino, handle, kept);
        inner.open.insert(ino, handle, open);
    }

    /// Takes over the lock owners of an earlier daemon.
    pub(super) fn take_over(&self, earlier: &KeptMount) {
        let mut inner = self.lock();
        inner.last_ended_session = earlier.last_ended_session;
        for ((ino, kind, token), handle) in &earlier.lock_owners {
            self.log.lock_owner((*ino, *kind, *token), *handle);
            let holder = LockHolder {
                ino: *ino,
                kind: *kind,
                token: *token,
            };
            let held = LockHolderState {
                handle: *handle,
                logged_handle: *handle,
                session: earlier.session,
                // Unknown: a descriptor may have been closed under the earlier daemon.
                saw_close: true,
                users: 0,
                turn: Arc::default(),
            };
            inner.held.insert(holder, held);
        }
    }

    /// Whether the file is open for writing on this node.
    pub(super) fn is_written(&self, ino: Ino) -> bool {
        self.lock().open.of_inode(ino).any(|open| open.writes)
    }

    pub(super) fn may_have_synchronous_writer(&self, ino: Ino) -> bool {
        self.lock().open.of_inode(ino).any(|open| open.may_be_synchronous)
    }

    pub(super) fn inode_of_handle(&self, handle: u64) -> Option<Ino> {
        self.lock().open.inode_of(handle)
    }

    pub(super) fn open_handle(&self, ino: Ino, handle: Option<u64>) -> Option<OpenHandle> {
        self.lock().open.get(ino, handle?).copied()
    }

    /// An application closes a descriptor of `handle`.
    pub(super) fn note_close(&self, ino: Ino, handle: u64) -> FileClose {
        self.lock().open.note_close(ino, handle)
    }

    /// Changes the count of written bytes that decides whether a close waits for their commit. Only a file
    /// that is open for writing has one.
    pub(super) fn update_written_bytes(&self, ino: Ino, update: impl FnOnce(u64) -> u64) {
        if let Some(bytes) = self.lock().open.written_bytes.get_mut(&ino) {
            *bytes = update(*bytes);
        }
    }

    /// An fsync through `handle` has reported all losses up to `upto`. A *loss* is a change that the node
    /// acknowledged and could not commit. Losses are numbered.
    pub(super) fn set_reported(&self, ino: Ino, handle: Option<u64>, upto: LossMark) {
        let mut inner = self.lock();
        if let Some(handle) = handle
            && let Some(open) = inner.open.get(ino, handle).copied()
            && open.reported != upto
        {
            inner.open.insert(
                ino,
                handle,
                OpenHandle {
                    reported: upto,
                    ..open
                },
            );
            self.log_reported_losses(ino, handle, upto);
        }
    }

    /// Records in the mount log that the handle need not report the losses up to this number. A handle
    /// without a record has 0.
    fn log_reported_losses(&self, ino: Ino, handle: u64, LossMark(upto): LossMark) {
        if upto > 0 {
            self.log.loss(LossRecord::Mark { ino, handle, upto });
        }
    }

    /// A handle was closed. Returns false if it was not open.
    pub(super) fn closed(&self, ino: Ino, handle: u64) -> bool {
        let mut inner = self.lock();
        if !inner.open.remove(ino, handle) {
            return false;
        }
        self.log.closed(ino, handle);
        true
    }

    /// A process has closed a descriptor of the file: see [`LockTable::may_be_closed`].
    pub(super) fn descriptor_closed(&self, ino: Ino) {
        for (_, held) in self.lock().held.range_mut(LockHolder::all_of(ino)) {
            held.saw_close = true;
        }
    }

    /// `session` has ended, and its locks are lost. Fences the mount if an application has such a lock, or
    /// can write: the daemon then refuses all calls, and no other daemon continues the mount. A session's id
    /// is the log index of its opening, so a repeated or late report of an end changes nothing.
    pub(super) fn session_over(&self, session: SessionId) {
        let mut inner = self.lock();
        if session <= inner.last_ended_session {
            return;
        }

        inner.last_ended_session = session;
        if let Some((ino, _)) = inner.open.iter().find(|(_, open)| open.writes) {
            self.log.fence(FenceCause::Writer, ino);
        }

        let LockTableState { held, lost, .. } = &mut *inner;
        for (holder, held) in held {
            let is_relied_on = held.is_of_application(holder) || held.handle == VOLUME_HANDLE;
            if held.session.take_if(|under| *under <= session).is_some() && is_relied_on {
                // A volume's lock fences too. But `lost` lists only the files that applications have locked,
                // and an application that has the volume's directory open has not locked it.
                if held.is_of_application(holder) {
                    lost.insert(holder.ino);
                }
                self.log.fence(FenceCause::Lock, holder.ino);
            }
        }
        inner
            .held
            .retain(|_, held| held.users > 0 || held.session.is_some());
    }

    /// The inodes on which applications may hold locks, or have lost them.
    pub(super) fn locked_files(&self) -> BTreeSet<Ino> {
        let inner = self.lock();
        let held = inner.held.iter();
        let held = held.filter(|(holder, held)| held.session.is_some() && held.is_of_application(holder));
        held.map(|(holder, _)| holder.ino)
            .chain(inner.lost.iter().copied())
            .collect()
    }

    /// The inode of each writable handle, in ascending order.
    pub(super) fn written_files(&self) -> Vec<Ino> {
        let inner = self.lock();
        let written = inner.open.iter().filter(|(_, open)| open.writes);
        written.map(|(ino, _)| ino).collect()
    }

    /// Adds a waiter to the queue of the inode.
    pub(super) fn wait(self: &Arc<Self>, ino: Ino, lock: Lock) -> Waiting {
        let mut inner = self.lock();
        inner.next_id += 1;
        let id = inner.next_id;
        let queue = inner.waiting.entry(ino).or_default();
        queue.waiters.push_back(Waiter {
            id,
            lock,
            blocked_by: None,
        });
        Waiting {
            id,
            ino,
            changed: queue.changed.clone(),
            table: self.clone(),
        }
    }

    /// A lock on `ino` was released. Its waiters try again.
    pub(super) fn wake(&self, ino: Ino) {
        if let Some(queue) = self.lock().waiting.get_mut(&ino) {
            for waiter in &mut queue.waiters {
                waiter.blocked_by = None;
            }
            queue.changed.notify_waiters();
        }
    }

    /// All waiters try again.
    pub(super) fn wake_all(&self) {
        for queue in self.lock().waiting.values() {
            queue.changed.notify_waiters();
        }
    }

    fn lock(&self) -> MutexGuard<'_, LockTableState> {
        self.inner.lock()
    }
}

/// A holder with a request in progress. The table does not forget the holder before this is dropped.
#[must_use]
pub(super) struct ActiveHolder {
    holder: LockHolder,
    turn: Arc<Turn<()>>,
    table: Arc<LockTable>,
}

impl ActiveHolder {
    /// Waits until the holder's other requests are done, so that they stay in order.
    pub(super) async fn turn(&self) -> OwnedMutexGuard<()> {
        self.turn.clone().lock_owned().await
    }

    /// The session under which the holder may hold locks.
    pub(super) fn session(&self) -> Option<SessionId> {
        self.table.lock().held.get(&self.holder)?.session
    }

    /// Records the holder in the mount log. Must be called before a lock is proposed: if the daemon ends
    /// before [`ActiveHolder::granted`] and the application is killed, only this record lets the next daemon
    /// release the lock.
    pub(super) fn may_be_granted(&self) {
        if let Some(held) = self.table.lock().held.get(&self.holder)
            && held.session.is_none()
        {
            self.table.log.lock_owner(self.holder.logged(), held.handle);
        }
    }

    /// The holder was granted a lock under `session`. Returns false if the session has ended since, and the
    /// lock with it.
    pub(super) fn granted(&self, session: SessionId) -> bool {
        debug_assert!(
            self.turn.try_lock().is_err(),
            "a lock request can overtake a release"
        );
        let mut inner = self.table.lock();
        if session <= inner.last_ended_session {
            return false;
        }

        if let Some(held) = inner.held.get_mut(&self.holder) {
            let was_known = held.session.replace(session).is_some() && held.logged_handle == held.handle;
            held.logged_handle = held.handle;
            if !was_known {
                self.table.log.lock_owner(self.holder.logged(), held.handle);
            }
        }
        true
    }

    /// The holder has no locks. Must be called in its turn.
    pub(super) fn freed(&self) {
        debug_assert!(
            self.turn.try_lock().is_err(),
            "a release can overtake a lock request"
        );
        if let Some(held) = self.table.lock().held.get_mut(&self.holder) {
            held.session = None;
        }
    }
}

impl Drop for ActiveHolder {
    fn drop(&mut self) {
        let mut inner = self.table.lock();
        if let Some(held) = inner.held.get_mut(&self.holder) {
            debug_assert!(
                Arc::ptr_eq(&held.turn, &self.turn),
                "the table has forgotten a holder during its request"
            );
            held.users -= 1;
            if held.users == 0 && held.session.is_none() {
                inner.held.remove(&self.holder);
                self.table.log.lock_owner_gone(self.holder.logged());
            }
        }
    }
}

/// A position in the queue. Dropping it leaves the queue.
#[must_use]
pub(super) struct Waiting {
    id: u64,
    ino: Ino,
    pub(super) changed: Arc<Notify>,
    table: Arc<LockTable>,
}

impl Waiting {
    /// Records that `blocker` has a lock that conflicts with `mine`. Returns the cycle if `blocker` waits for
    /// the lock owner of `mine`, directly or through other waiters. The recorded blockers may be outdated, so
    /// the caller must check each edge.
    pub(super) fn blocked_by(&self, mine: Lock, blocker: LockOwner) -> Option<Vec<Edge>> {
        let mut inner = self.table.lock();
        if let Some(queue) = inner.waiting.get_mut(&self.ino)
            && let Some(waiter) = queue.waiters.iter_mut().find(|waiter| waiter.id == self.id)
        {
            // The session may have changed since the wait began.
            waiter.lock = mine;
            waiter.blocked_by = Some(blocker);
        }

        // Follow the chain: each blocker may itself wait for another lock owner. It ends at one that does
        // not.
        let mut path = vec![Edge {
            ino: self.ino,
            lock: mine,
            blocker,
        }];
        let mut owner = blocker;
        while path.len() <= DEADLOCK_DEPTH_MAX {
            if owner == mine.owner {
                return Some(path);
            }
            let next = inner.waiting.iter().find_map(|(ino, queue)| {
                let of_owner = |waiter: &&Waiter| waiter.lock.owner == owner && waiter.blocked_by.is_some();
                let waiter = queue.waiters.iter().find(of_owner)?;
                Some(Edge {
                    ino: *ino,
                    lock: waiter.lock,
                    blocker: waiter.blocked_by?,
                })
            })?;
            owner = next.blocker;
            path.push(next);
        }
        None
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let mut inner = self.table.lock();
        if let Some(queue) = inner.waiting.get_mut(&self.ino) {
            queue.waiters.retain(|waiter| waiter.id != self.id);
            if queue.waiters.is_empty() {
                inner.waiting.remove(&self.ino);
            }
        }
    }
}
