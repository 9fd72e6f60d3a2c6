//! Runs the kernel's requests to their reply, and lets signals end them.
//!
//! Most requests can be answered at once, but some wait for seconds, or without a majority for ever. The few
//! threads that read requests must not wait with them. So [`Tasks::serve`] polls a request's future once on
//! the reading thread. Only if it is not ready does it become a tokio task.
//!
//! When a signal arrives for a waiting caller, the kernel sends an interrupt with the request's number.
//! Applications do not expect EINTR from a file, so the request usually ends only if the signal kills the
//! caller: see [`InterruptPolicy`].
//!
//! The mount can outlive this daemon, and the kernel then repeats all unanswered requests to the next one.
//! Two rules follow:
//! - A request that fails only because this daemon ends gets no reply, so the next daemon serves it. It gets
//!   its error after all if the mount cannot be continued, or if this daemon still runs 20 seconds later.
//! - The *mount log*, a record in memory that outlives the daemon, keeps the answer of a request's change
//!   until the kernel has the reply. So a repeated request does not make its change twice.
//!
//! This module also limits the memory for the data of reads.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_backend::mount_log::{MountLog, for_request};
use bramble_base::task;
use bramble_posix::FsError;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

use super::call_log::LoggedCall;
use super::calling_thread::CallingThread;
use super::reply::Refuse;

/// Data of reads in progress, bytes.
const READ_BYTES_MAX: u32 = 4 << 20;

/// When a signal ends a request.
#[derive(Debug, Clone)]
pub(super) enum InterruptPolicy {
    /// Ends the request only if the signal ends the thread's process. Applications do not expect EINTR from a
    /// file on a disk.
    IfKilled(CallingThread),
    /// As `IfKilled`. Also notifies the request, which ends itself if it waits for a lock of another lock
    /// owner.
    Notify(CallingThread, Arc<Notify>),
    /// No signal ends the request, because no application waits for it.
    Never,
}

/// The kernel reports only the first signal of a request. So the daemon checks for a fatal one at this
/// interval.
const KILL_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// If /proc does not show the caller, any signal ends a request that has lasted this long. That is longer
/// than the failure of a node delays a call.
const UNKNOWN_CALLER_DELAY: Duration = Duration::from_secs(30);

/// A daemon that is about to end does so within this time. If it still runs then, the requests that it has
/// left for its successor get their error after all.
const END_TIMEOUT: Duration = Duration::from_secs(20);

/// The channel that interrupts each request, by the kernel's number. `None` after it was used.
type RunningRequests = HashMap<u64, Option<oneshot::Sender<()>>>;

/// The requests in progress. The kernel limits their number: one for each waiting thread, and
/// `max_background` others.
pub(super) struct Tasks {
    runtime: Handle,
    log: Arc<MountLog>,
    running: Arc<Mutex<RunningRequests>>,
    /// See [`Tasks::take_deferral`].
    has_deferred: AtomicBool,
    read_bytes: Arc<Semaphore>,
}

impl Tasks {
    pub(super) fn new(runtime: Handle, log: Arc<MountLog>) -> Self {
        Self {
            runtime,
            log,
            running: Arc::default(),
            has_deferred: AtomicBool::new(false),
            read_bytes: Arc::new(Semaphore::new(READ_BYTES_MAX as usize)),
        }
    }

    /// Runs `work` for the request with the kernel's number `unique`. Replies through `answer`, or with the
    /// error. `call` is `None` for the calls that the daemon's own helper process makes for inotify, which
    /// are never logged.
    pub(super) fn serve<R: Refuse, T: Send + 'static>(
        &self,
        unique: u64,
        call: Option<LoggedCall>,
        policy: InterruptPolicy,
        reply: R,
        work: impl Future<Output = Result<T, FsError>> + Send + 'static,
        answer: impl FnOnce(R, T) + Send + 'static,
    ) {
        // Most requests need no other node, and complete at once on this thread. Two thread switches would
        // cost more than the work.
        let _context = self.runtime.enter();
        // `for_request` tells the layers below the request's number, and adds to the outcome whether the
        // mount log has recorded a change for it.
        let mut work = Box::pin(for_request(unique, work));
        let done = match work.as_mut().now_or_never() {
            Some((outcome, has_changed)) if !is_for_successor(&self.log, &outcome) => {
                finish(call, reply, outcome, answer);
                if has_changed {
                    self.log.answered(unique);
                }
                return;
            }
            done => done,
        };

        self.has_deferred.store(true, Ordering::Relaxed);
        let (interrupt, interrupted) = oneshot::channel();
        self.running.lock().insert(unique, Some(interrupt));
        let running = self.running.clone();
        let log = self.log.clone();
        task::spawn(async move {
            let (outcome, has_changed) = match done {
                Some(done) => done,
                None => tokio::select! {
                    biased;
                    done = work => done,
                    never = log_long_wait(call.as_ref()) => match never {},
                    // The dropped work may have made a change already, so the mount log is told in any case.
                    () = wait_for_interrupt(interrupted, policy) => (Err(FsError::Interrupted), true),
                },
            };

            // The daemon normally ends during this sleep, and the kernel repeats the request.
            if is_for_successor(&log, &outcome) {
                tokio::time::sleep(END_TIMEOUT).await;
            }

            // This must precede the reply, because the kernel may reuse the number right after it.
            running.lock().remove(&unique);
            finish(call, reply, outcome, answer);
            if has_changed {
                log.answered(unique);
            }
        });
    }

    /// Whether a request has become a task since the last call. Its caller has no reply yet, so it is not
    /// worth polling for that caller's next request.
    pub(super) fn take_deferral(&self) -> bool {
        self.has_deferred.swap(false, Ordering::Relaxed)
    }

    /// A signal arrived for the caller of `unique`. Returns false if there is no such request.
    pub(super) fn interrupt(&self, unique: u64) -> bool {
        match self.running.lock().get_mut(&unique) {
            Some(interrupt) => {
                if let Some(interrupt) = interrupt.take() {
                    let _ = interrupt.send(());
                }
                true
            }
            None => false,
        }
    }

    pub(super) fn read_budget(&self) -> ReadBudget {
        ReadBudget(self.read_bytes.clone())
    }
}

/// Memory for the data of a read.
pub(super) struct ReadBudget(Arc<Semaphore>);

impl ReadBudget {
    /// Waits for this much memory. Dropping the permit frees it.
    pub(super) async fn take(self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        self.0.acquire_many_owned(bytes.min(READ_BYTES_MAX)).await.ok()
    }
}

/// Whether a request failed only because this daemon is about to end, and another one will continue the
/// mount. The kernel then sends the request again, unless it was answered.
fn is_for_successor<T>(log: &MountLog, outcome: &Result<T, FsError>) -> bool {
    log.is_enabled() && outcome.as_ref().is_err_and(FsError::is_end_of_daemon)
}

fn finish<R: Refuse, T>(
    call: Option<LoggedCall>,
    reply: R,
    outcome: Result<T, FsError>,
    answer: impl FnOnce(R, T),
) {
    match outcome {
        Ok(value) => answer(reply, value),
        Err(error) => {
            if let Some(call) = call {
                call.note_failure(&error);
            }
            reply.refuse(error.errno());
        }
    }
}

/// Logs the request if it waits for long. Never completes, so that it cannot end the request.
async fn log_long_wait(call: Option<&LoggedCall>) -> ! {
    if let Some(call) = call {
        call.watch().await;
    }
    std::future::pending().await
}

/// Completes when a signal must end the request.
async fn wait_for_interrupt(interrupted: oneshot::Receiver<()>, policy: InterruptPolicy) {
    let start = Instant::now();
    if interrupted.await.is_err() {
        return std::future::pending().await;
    }

    let thread = match policy {
        InterruptPolicy::IfKilled(thread) => thread,
        InterruptPolicy::Notify(thread, request) => {
            request.notify_one();
            thread
        }
        InterruptPolicy::Never => return std::future::pending().await,
    };

    loop {
        // The pause comes first: most requests end within it, and then their outcome is known.
        tokio::time::sleep(KILL_CHECK_INTERVAL).await;
        if thread
            .is_killed()
            .unwrap_or_else(|| start.elapsed() >= UNKNOWN_CALLER_DELAY)
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write_queue::{ACTIVE_BYTES_MAX, WriteQueue};
    use bramble_backend::BackendError;

    /// Takes the place of the kernel.
    struct TestReply(oneshot::Sender<i32>);

    impl Refuse for TestReply {
        fn refuse(self, errno: i32) {
            let _ = self.0.send(errno);
        }
    }

    /// On a thread that must not block, like the threads that read requests: waiting for memory there would
    /// panic.
    #[tokio::test]
    async fn a_write_that_waits_for_room_can_be_interrupted() {
        let tasks = Tasks::new(Handle::current(), Arc::default());
        let queue = WriteQueue::default();
        let all = queue.accept(&vec![0; ACTIVE_BYTES_MAX], false).start().await;
        let (answer, answered) = oneshot::channel();
        let write = queue.accept(&vec![0; 1 << 20], false);
        let work = async move { write.start().await.map(drop) };
        let told = Arc::new(Notify::new());
        tokio::time::pause();
        tasks.serve(
            7,
            None,
            InterruptPolicy::IfKilled(CallingThread(0)),
            TestReply(answer),
            work,
            |_, ()| {},
        );
        assert!(tasks.interrupt(7));
        assert_eq!(answered.await, Ok(libc::EINTR));
        assert_eq!(queue.waiting_bytes(), 0);
        drop(all);
        // A request that waits for a lock is notified of the signal. Its process lives, so it decides itself.
        let (answer, answered) = oneshot::channel();
        let heard = told.clone();
        let work = async move {
            heard.notified().await;
            tokio::time::sleep(UNKNOWN_CALLER_DELAY * 2).await;
            Err::<(), _>(FsError::WouldBlock)
        };
        tasks.serve(
            8,
            None,
            InterruptPolicy::Notify(CallingThread(std::process::id()), told),
            TestReply(answer),
            work,
            |_, ()| {},
        );
        assert!(tasks.interrupt(8));
        assert_eq!(answered.await, Ok(libc::EAGAIN));
    }

    /// When a device fails, programs must not see that. The next daemon has the files of the other nodes.
    #[tokio::test(start_paused = true)]
    async fn what_only_a_new_daemon_can_do_is_left_to_it() {
        let failed = || Err::<(), _>(FsError::Backend(BackendError::stopped("the journal has failed")));
        for (log, wait) in [
            (Arc::default(), Duration::ZERO),
            (MountLog::create().unwrap().0, END_TIMEOUT),
        ] {
            let tasks = Tasks::new(Handle::current(), log);
            for delay in [Duration::ZERO, Duration::from_secs(1)] {
                let (answer, answered) = oneshot::channel();
                let work = async move {
                    if !delay.is_zero() {
                        tokio::time::sleep(delay).await;
                    }
                    failed()
                };
                let begun = Instant::now();
                tasks.serve(
                    7,
                    None,
                    InterruptPolicy::Never,
                    TestReply(answer),
                    work,
                    |_, ()| {},
                );
                assert_eq!(answered.await, Ok(libc::EIO));
                assert!(begun.elapsed() >= wait + delay);
                assert!(begun.elapsed() <= wait + delay + Duration::from_secs(1));
            }
        }
    }
}
