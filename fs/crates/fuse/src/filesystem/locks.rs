//! Serves the requests about record locks (fcntl) and flock.
//!
//! [`Vfs`] decides each lock for the whole cluster. This module adds the steps that need to know the calling
//! process:
//! 1. A process of SQLite or LMDB asks with a certain lock whether it is alone with its database. That
//!    request waits while another node uses the database, because their shared mappings would overwrite each
//!    other.
//! 2. The end of a process must release its locks, also where the kernel reports no close
//!    (`lock_processes.rs`).
//! 3. Before a request fails because of a lock on this node, it waits for that lock's release if the holder
//!    may have closed the file already, because the kernel reports that late (`kernel_locks.rs`).

use std::sync::Arc;

use bramble_posix::{FsError, LockRange, LockRequest, Vfs};
use fuser::{INodeNo, LockType, ReplyEmpty, ReplyLock, Request};
use futures::FutureExt as _;
use tokio::sync::Notify;

use super::BrambleFilesystem;
use crate::calling_thread::CallingThread;
use crate::convert;
use crate::descriptors::only_reads;
use crate::request_times::CallKind;
use crate::tasks::InterruptPolicy;

/// What a request does with its range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LockAction {
    /// Takes the lock, or fails at once if another one blocks it.
    Try,
    /// Waits for the lock, until a signal arrives.
    Wait,
    Unlock,
}

impl LockAction {
    pub(super) fn of(lock_type: LockType, may_sleep: bool) -> Self {
        match lock_type {
            LockType::Unlock => Self::Unlock,
            _ if may_sleep => Self::Wait,
            _ => Self::Try,
        }
    }
}

/// If `request` asks whether its process is alone with a database, waits until no other node uses that
/// database, or until the process gets SIGINT or SIGTERM. Returns at once for all other locks.
async fn wait_for_database(vfs: &Vfs, request: &LockRequest, thread: CallingThread) -> Result<(), FsError> {
    let is_reader = |data_file| only_reads(thread.0, data_file, request.ino);
    vfs.wait_for_shared_memory(request, thread.stop_request(), is_reader)
        .await
}

impl BrambleFilesystem {
    /// Serves `F_GETLK`: replies with a lock that would block `request`, or with `Unlock` if there is none.
    pub(super) fn test_lock(&self, req: &Request, request: LockRequest, reply: ReplyLock) {
        let (start, end) = convert::kernel_range(request.range);
        let kernel_locks = self.kernel_locks.clone();
        let thread = req.pid();
        self.serve(
            CallKind::Lock.on(INodeNo(request.ino)),
            req,
            reply,
            |vfs| async move {
                // `F_GETLK` comes without a process id, so the thread's id stands in for it.
                let asking = LockRequest {
                    pid: thread,
                    ..request
                };
                wait_for_database(&vfs, &asking, CallingThread(thread)).await?;
                kernel_locks.await_release(&request, thread).await?;
                vfs.get_lock(&request).await
            },
            move |reply, found| match found {
                None => reply.locked(start, end, LockType::Unlock, 0),
                Some(lock) => {
                    let typ = if lock.exclusive {
                        LockType::Write
                    } else {
                        LockType::Read
                    };
                    let range = LockRange {
                        start: lock.start,
                        end: lock.end,
                    };
                    let (start, end) = convert::kernel_range(range);
                    reply.locked(start, end, typ, lock.pid);
                }
            },
        );
    }

    /// Serves `F_SETLK`, `F_SETLKW` and flock. This does not use `serve`, because any signal must end the
    /// wait for a lock, and not only a fatal one.
    pub(super) fn change_lock(
        &self,
        req: &Request,
        request: LockRequest,
        action: LockAction,
        reply: ReplyEmpty,
    ) {
        let vfs = self.vfs.clone();
        let processes = self.lock_processes.clone();
        let kernel_locks = self.kernel_locks.clone();
        let thread = CallingThread(req.pid());
        let interrupt = Arc::new(Notify::new());
        let policy = InterruptPolicy::Notify(thread, interrupt.clone());

        let work = async move {
            if action == LockAction::Unlock {
                return vfs.unlock(&request).await;
            }

            wait_for_database(&vfs, &request, thread).await?;
            let request = processes.prepare(request, thread).await;
            if action == LockAction::Wait {
                vfs.lock_until(request, interrupt.notified()).await
            } else {
                kernel_locks.await_release(&request, thread.0).await?;
                vfs.lock(request, false).await
            }
        };

        let logged = self.call_log.call(CallKind::Lock, request.ino, thread.0);
        let count = CallKind::Lock.start();
        let work = work.inspect(|_| _ = count());
        self.tasks.serve(
            req.request_id().0,
            Some(logged),
            policy,
            reply,
            work,
            |reply, ()| reply.ok(),
        );
    }
}
