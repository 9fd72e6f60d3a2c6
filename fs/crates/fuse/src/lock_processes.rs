//! Releases the locks of a process that has ended, in the two cases in which the kernel does not say so.
//!
//! - **An fcntl lock through a file that is open for reading only.** Such a lock normally ends when the
//!   kernel reports a close. But the daemon turns that report off for these files (`FOPEN_NOFLUSH`), to save
//!   a request. If a child has inherited the descriptor, the lock would outlive its process.
//! - **The lock of a `postmaster.pid`.** Bramble itself takes this lock for the process that creates
//!   PostgreSQL's pid file, so that no second server starts on another node. The kernel does not know it.
//!
//! Before such a lock is taken, [`LockProcesses`] opens a pidfd of the process. A task waits for its exit,
//! and then releases the locks. Each process has at most one such task.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bramble_base::task;
use bramble_posix::{FsError, LockRequest, Vfs};
use parking_lot::Mutex;
use raftstore::meta::Ino;
use rustix::process::{Pid, PidfdFlags, Resource};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::calling_thread::CallingThread;

/// Processes that are watched at the same time. The fcntl locks of further ones end only with their open
/// file, and their pid files get no lock.
const PROCESSES_MAX: u64 = 16_384;
/// Each watch needs a descriptor. They may take one in this many of the daemon's descriptors.
const DESCRIPTOR_SHARE: u64 = 4;

/// Stands for the token of a process that is watched only for a pid file.
const UNKNOWN_TOKEN: u64 = 0;

pub(super) struct LockProcesses {
    vfs: Arc<Vfs>,
    /// By process id: the number by which the kernel names the process as a lock owner (its *token*). If a
    /// request has the same token, its process is known to be watched, without a look at /proc.
    watched: Mutex<HashMap<u32, u64>>,
    watched_max: u64,
}

impl LockProcesses {
    /// Also watches the processes that took their locks under an earlier daemon. Needs a tokio context.
    pub(super) fn new(vfs: Arc<Vfs>) -> Arc<Self> {
        let descriptors = rustix::process::getrlimit(Resource::Nofile).current;
        let processes = Arc::new(Self {
            vfs,
            watched: Mutex::default(),
            watched_max: PROCESSES_MAX.min(descriptors.unwrap_or(u64::MAX) / DESCRIPTOR_SHARE),
        });

        match processes.vfs.locks_of_readers() {
            Ok(locks) => {
                for (_, lock) in locks {
                    processes.watch(lock.pid, lock.owner.token);
                }
            }
            Err(error) => tracing::warn!(%error, "cannot find the processes that hold read locks"),
        }
        for pid in processes.vfs.pid_file_holders() {
            processes.watch(pid, UNKNOWN_TOKEN);
        }
        processes
    }

    /// Watches the process of `request` if its lock needs that. Returns the request to make.
    pub(super) async fn prepare(
        self: &Arc<Self>,
        request: LockRequest,
        thread: CallingThread,
    ) -> LockRequest {
        if !self.vfs.is_lock_of_reader(&request)
            || self.watched.lock().get(&request.pid) == Some(&request.token)
        {
            return request;
        }

        if !thread.locks_for_process().await {
            // The lock may belong to an open file description, on which a child can still rely. Without a
            // process id, the end of no process releases it.
            return LockRequest { pid: 0, ..request };
        }

        self.watch(request.pid, request.token);
        request
    }

    /// Watches the process of `thread`, and returns its id. `None` if it cannot be watched, so that its end
    /// would release no lock.
    pub(super) fn watch_caller(self: &Arc<Self>, thread: CallingThread) -> Option<u32> {
        let pid = thread.process()?;
        self.watch(pid, UNKNOWN_TOKEN);
        self.watched.lock().contains_key(&pid).then_some(pid)
    }

    /// Serves the unlink of a `postmaster.pid` in `parent`, which needs that file's lock.
    pub(super) async fn remove_pid_file(
        self: &Arc<Self>,
        parent: Ino,
        thread: CallingThread,
    ) -> Result<(), FsError> {
        // A new server can get here before the watch has noticed the end of its predecessor. So this first
        // releases the locks of processes that are gone.
        for pid in self.vfs.pid_file_holders() {
            if CallingThread(pid).is_gone() {
                self.vfs.unlock_pid_files(pid).await?;
            }
        }

        // The removal holds the lock only briefly, so a caller that cannot be watched takes it as process 0.
        self.vfs
            .remove_pid_file(parent, self.watch_caller(thread).unwrap_or(0))
            .await
    }

    async fn unlock_ended(&self, pid: u32) -> Result<(), FsError> {
        self.vfs.unlock_pid_files(pid).await?;
        self.vfs.unlock_ended_reader(pid).await
    }

    /// Releases the locks of the process when it ends. Starts no task if it has one, or if too many are
    /// watched.
    fn watch(self: &Arc<Self>, pid: u32, token: u64) {
        let Some(process) = i32::try_from(pid).ok().and_then(Pid::from_raw) else {
            return;
        };

        let mut watched = self.watched.lock();
        if watched.len() as u64 >= self.watched_max || watched.insert(pid, token).is_some() {
            return;
        }

        let pidfd = rustix::process::pidfd_open(process, PidfdFlags::empty());
        let processes = Arc::downgrade(self);
        task::spawn(async move {
            let ended = wait_for_exit(pidfd).await;
            let Some(processes) = processes.upgrade() else {
                return;
            };
            processes.watched.lock().remove(&pid);

            if let Err(error) = ended {
                tracing::debug!(pid, %error, "cannot watch a process that holds a lock");
            } else if let Err(error) = processes.unlock_ended(pid).await {
                tracing::warn!(pid, %error, "cannot release the locks of a process that has ended");
            }
        });
    }
}

/// Completes when the process has ended. ESRCH from `pidfd_open` means that it has ended already.
#[expect(unsafe_code, reason = "tokio has no safe way to wait for a pidfd")]
async fn wait_for_exit(pidfd: rustix::io::Result<OwnedFd>) -> io::Result<()> {
    let pidfd = match pidfd {
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        pidfd => pidfd?,
    };
    // SAFETY: the result owns the descriptor, so it stays open and the same while it is registered.
    let pidfd = unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }?;
    pidfd.readable().await.map(drop)
}
