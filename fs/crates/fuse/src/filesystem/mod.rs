//! [`BrambleFilesystem`] receives the kernel's requests. This file has what their handlers share.
//!
//! The handlers are in `requests.rs`, `listings.rs` and `locks.rs`. Almost all pass their work to
//! [`BrambleFilesystem::serve`], which counts the request, logs its failure, and runs it so that a fatal
//! signal can end it.
//!
//! Not every request comes from an application. To cause inotify events, a process of the daemon *replays* on
//! this mount the calls that other nodes have made (`crate::replay`). Those changes have happened already,
//! and must not happen again. A handler that expects such calls first asks [`BrambleFilesystem::as_replay`],
//! and only confirms them. As a second guard, `serve` refuses each change from that process.

mod capabilities;
mod listings;
mod locks;
mod requests;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::mount_log::MountLog;
use bramble_posix::{FsError, Vfs};
use bytes::Bytes;
use fuser::{Generation, INodeNo, ReplyEntry, Request};
use futures::{FutureExt as _, TryFutureExt as _};
use raftstore::meta::{Inode, NewInode, ROOT_INO, SNAPSHOTS_DIRECTORY};
use tokio::runtime::Handle;

use super::call::Call;
use super::call_log::CallLog;
use super::calling_thread::CallingThread;
use super::convert;
use super::kernel_locks::KernelLocks;
use super::lock_processes::LockProcesses;
use super::readers::Readers;
use super::replay::{REFUSAL, ReplayCallers, ReplayRequest};
use super::reply::Refuse;
use super::request_times::CallKind;
use super::tasks::{InterruptPolicy, Tasks};
use super::write_queue::WriteQueue;

/// How long the kernel may cache the name and attributes that a change returns: not at all. Only the answers
/// to reads come with a permit to cache them.
const TTL: Duration = Duration::ZERO;
/// The generation tells apart inodes with the same number. Bramble never reuses a number, so it is always 0.
pub(super) const GENERATION: Generation = Generation(0);

/// Whether this is the name `.snapshots` in the root directory.
///
/// A sandbox that hides a directory must not find it in the snapshots, so the lookup of this name is refused
/// to sandboxed callers. All applications share the kernel's cache of names, so the kernel must not cache
/// this one, and asks each time. A bind mount of a snapshot needs no such lookup, and so still works.
fn is_snapshots_entry(parent: INodeNo, name: &[u8]) -> bool {
    parent.0 == ROOT_INO && name == SNAPSHOTS_DIRECTORY
}

/// Receives the kernel's requests.
pub(super) struct BrambleFilesystem {
    vfs: Arc<Vfs>,
    readers: Readers,
    tasks: Tasks,
    call_log: Arc<CallLog>,
    writes: WriteQueue,
    replayers: Arc<ReplayCallers>,
    lock_processes: Arc<LockProcesses>,
    kernel_locks: Arc<KernelLocks>,
}

impl BrambleFilesystem {
    pub(super) fn new(
        vfs: Arc<Vfs>,
        path: &Path,
        runtime: Handle,
        log: Arc<MountLog>,
        replayers: Arc<ReplayCallers>,
    ) -> Self {
        let _context = runtime.enter();
        Self {
            lock_processes: LockProcesses::new(vfs.clone()),
            kernel_locks: KernelLocks::new(vfs.clone(), path),
            call_log: CallLog::new(vfs.clone()),
            vfs,
            readers: Readers::default(),
            tasks: Tasks::new(runtime.clone(), log),
            writes: WriteQueue::default(),
            replayers,
        }
    }

    /// `Some` if the request comes from this daemon's replaying process.
    fn as_replay(&self, req: &Request) -> Option<ReplayRequest<'_>> {
        self.replayers.is_own(req.pid()).then(|| ReplayRequest {
            vfs: self.vfs.clone(),
            tasks: &self.tasks,
            unique: req.request_id().0,
            policy: InterruptPolicy::IfKilled(CallingThread(req.pid())),
        })
    }

    /// Serves a request that only a fatal signal ends. `work` makes the call of [`Vfs`], and `answer` puts
    /// its result into the reply. An error is answered with its errno.
    fn serve<R, T, F>(
        &self,
        call: Call<T>,
        req: &Request,
        reply: R,
        work: impl FnOnce(Arc<Vfs>) -> F,
        answer: impl FnOnce(R, T) + Send + 'static,
    ) where
        R: Refuse,
        T: Send + 'static,
        F: Future<Output = Result<T, FsError>> + Send + 'static,
    {
        let vfs = self.vfs.clone();
        let thread = req.pid();

        // Every change of names, attributes or bytes passes here, and no replayed call may make one. The
        // replaying process of an earlier daemon may still be in its last call. This daemon does not know
        // which answers that call needs, so it refuses reads from that process as well.
        let is_change = matches!(call.kind, CallKind::Change | CallKind::Write);
        if self.replayers.is_earlier(thread) || (is_change && self.replayers.is_own(thread)) {
            return reply.refuse(REFUSAL);
        }

        let logged = self.call_log.call(call.kind, call.ino.0, thread);
        let count = call.start(&vfs, thread);
        let work = work(self.vfs.clone()).inspect(move |outcome| {
            count(&vfs, outcome.as_ref().ok());
            if let Err(error) = outcome {
                vfs.note_failure(thread, error);
            }
        });

        let policy = InterruptPolicy::IfKilled(CallingThread(thread));
        self.tasks
            .serve(req.request_id().0, Some(logged), policy, reply, work, answer);
    }

    /// Serves a request that returns the inode of a new name.
    fn serve_entry<F>(
        &self,
        req: &Request,
        parent: INodeNo,
        reply: ReplyEntry,
        work: impl FnOnce(Arc<Vfs>) -> F,
    ) where
        F: Future<Output = Result<Inode, FsError>> + Send + 'static,
    {
        self.serve(
            CallKind::Change.on(parent),
            req,
            reply,
            |vfs| work(vfs.clone()).and_then(|inode| async move { Ok(vfs.for_kernel(inode).await) }),
            |reply, inode| reply.entry(&TTL, &convert::attributes(&inode), GENERATION),
        );
    }

    /// Serves mknod, mkdir and symlink.
    fn make(&self, req: &Request, parent: INodeNo, name: &OsStr, new: NewInode, reply: ReplyEntry) {
        if let Some(replay) = self.as_replay(req) {
            return replay.make(new.kind, reply);
        }

        let name = owned(name);
        self.serve_entry(req, parent, reply, |vfs| async move {
            vfs.make(parent.0, &name, new).await
        });
    }
}

/// Copies a name, because the request's buffer is reused while a task may still need it.
fn owned(name: &OsStr) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}
