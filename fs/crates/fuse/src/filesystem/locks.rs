//! Serves the requests about record locks and flock.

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

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LockAction {
    Try,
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

async fn wait_for_database(vfs: &Vfs, request: &LockRequest, thread: CallingThread) -> Result<(), FsError> {
    let is_reader = |data_file| only_reads(thread.0, data_file, request.ino);
    vfs.wait_for_shared_memory(request, thread.stop_request(), is_reader)
        .await
}

impl BrambleFilesystem {
    pub(super) fn test_lock(&self, req: &Request, request: LockRequest, reply: ReplyLock) {
        let (start, end) = convert::kernel_range(request.range);
        let (kernel_locks, thread) = (self.kernel_locks.clone(), req.pid());
        self.serve(
            CallKind::Lock.on(INodeNo(request.ino)),
            req,
            reply,
            |vfs| async move {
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

    pub(super) fn change_lock(
        &self,
        req: &Request,
        request: LockRequest,
        action: LockAction,
        reply: ReplyEmpty,
    ) {
        let (vfs, processes) = (self.vfs.clone(), self.lock_processes.clone());
        let kernel_locks = self.kernel_locks.clone();
        let (thread, interrupt) = (CallingThread(req.pid()), Arc::new(Notify::new()));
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
