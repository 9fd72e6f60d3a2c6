//! Decides which thread reads the kernel's next request.
//!
//! If several threads slept in a read of the connection, the kernel would wake them in turn, and waking a
//! thread on another core costs more than most requests. But a single thread would let one slow request delay
//! all others. So each thread calls [`Readers::receive`] for its next request, and gets one of three roles:
//! - The *waiter* waits for the next request, and then serves it. Usually it is the same thread each time. In
//!   a long burst of requests, it polls briefly before it sleeps.
//! - The *watcher* wakes every 4 ms while the mount is busy. If a request is there and no thread is the
//!   waiter, because the last one is still serving its request, the watcher reads the new one.
//! - The other threads sleep until a watcher is needed.
//!
//! # Invariants
//! - There is at most one waiter, and at most one watcher.
//! - While a thread is free, a request waits for about 4 ms at most.
//! - On an idle mount, no thread wakes up.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::time::Instant;

/// A request waits at most this long for a thread that is busy, for example with a read from the device.
const WATCH_INTERVAL: Duration = Duration::from_millis(4);
/// How long the waiter polls. That is enough for an application to wake up and make its next call.
const POLL_TIME_MAX: Duration = Duration::from_micros(100);

/// The threads that read requests from one connection.
#[derive(Default)]
pub(super) struct Readers {
    state: Mutex<ReadersState>,
    needs_watcher: Condvar,
}

#[derive(Default)]
struct ReadersState {
    /// A thread polls the connection, or sleeps in its read.
    has_waiter: bool,
    /// Another thread checks at intervals whether requests wait.
    has_watcher: bool,
    /// A request was read since the watcher's last sleep began.
    is_active: bool,
    burst: RequestBurst,
    polls: PollBudget,
}

impl Readers {
    /// Calls `read` when it is this thread's turn. `may_poll` says that the application behind the last
    /// request has its reply, so its next request may follow at once.
    pub(super) fn receive<T>(
        &self,
        has_request: &dyn Fn() -> bool,
        may_poll: bool,
        read: impl FnOnce() -> T,
    ) -> T {
        let mut state = self.state.lock();
        if state.has_waiter {
            self.stand_by(&mut state, has_request);
        }

        let request = if has_request() {
            // This read cannot block, and stays under the lock. Otherwise two threads could see the same
            // request, and one of them would sleep in the kernel as a second waiter.
            read()
        } else {
            let polls = may_poll && state.burst.is_long() && state.polls.allows();
            let start = Instant::now();
            state.has_waiter = true;
            let (found, request) = MutexGuard::unlocked(&mut state, || {
                let found = polls.then(|| poll_briefly(has_request));
                (found, read())
            });
            state.has_waiter = false;

            if may_poll {
                state.burst.note_wait(start.elapsed());
            }
            if let Some(found) = found {
                state.polls.note(found);
            }
            request
        };

        state.burst.note_request();
        state.is_active = true;
        if !state.has_watcher {
            self.needs_watcher.notify_one();
        }
        request
    }

    /// Sleeps, and takes turns as the watcher. Returns when a request waits and no thread is the waiter.
    fn stand_by(&self, state: &mut MutexGuard<'_, ReadersState>, has_request: &dyn Fn() -> bool) {
        loop {
            // No watcher is needed if there is one, or if the mount is idle: the waiter has got no request
            // for a whole interval.
            while state.has_watcher || (state.has_waiter && !state.is_active) {
                self.needs_watcher.wait(state);
            }

            state.has_watcher = true;
            state.is_active = false;
            MutexGuard::unlocked(state, || std::thread::sleep(WATCH_INTERVAL));
            state.has_watcher = false;
            if !state.has_waiter && has_request() {
                return;
            }
        }
    }
}

/// Whether a read of `device` would return at once. An error counts as a request, because the read must
/// report it.
pub(super) fn has_request(device: BorrowedFd<'_>) -> bool {
    poll(&mut [PollFd::new(device, PollFlags::POLLIN)], PollTimeout::ZERO) != Ok(0)
}

/// Returns whether a request has arrived in time.
fn poll_briefly(has_request: &dyn Fn() -> bool) -> bool {
    let end = Instant::now() + POLL_TIME_MAX;
    while Instant::now() < end {
        if has_request() {
            return true;
        }
    }
    false
}

/// Counts requests that follow each other closely, to tell whether polling pays. It does for an application
/// that does little else than call the filesystem. It does not for a web page, which makes a few dozen calls
/// at a time, and spends most of its time between these bursts.
#[derive(Default)]
struct RequestBurst {
    requests: u32,
}

impl RequestBurst {
    const LONG_REQUESTS_MIN: u32 = 256;
    const REQUESTS_MAX: u32 = 4 * Self::LONG_REQUESTS_MIN;
    const PAUSE_MIN: Duration = Duration::from_millis(1);
    /// A pause cancels this many requests.
    const PAUSE_COST: u32 = 64;

    fn is_long(&self) -> bool {
        self.requests >= Self::LONG_REQUESTS_MIN
    }

    fn note_request(&mut self) {
        self.requests = Self::REQUESTS_MAX.min(self.requests + 1);
    }

    fn note_wait(&mut self, time: Duration) {
        // One pause does not end a long burst, because the application may only have waited for a core.
        if time >= Self::PAUSE_MIN {
            self.requests = self.requests.saturating_sub(Self::PAUSE_COST);
        }
    }
}

/// Stops the polling if it often finds nothing. An application that computes between its calls then costs no
/// more processor time, and neither does one that waits for this thread's core.
#[derive(Default)]
struct PollBudget {
    /// Successful polls earn credit, and failures spend it. A failure without credit stops the polling for
    /// [`Self::SKIPS`] waits.
    credit: u32,
    /// Waits that must pass without polling.
    skips: u32,
}

impl PollBudget {
    /// A failure takes the credit of this many successes.
    const FAILURE_COST: u32 = 4;
    const CREDIT_MAX: u32 = 4 * Self::FAILURE_COST;
    const SKIPS: u32 = 32;

    /// Whether the next wait may poll. Each call counts as one wait.
    fn allows(&mut self) -> bool {
        let allows = self.skips == 0;
        self.skips = self.skips.saturating_sub(1);
        allows
    }

    fn note(&mut self, has_found: bool) {
        if has_found {
            self.credit = Self::CREDIT_MAX.min(self.credit + 1);
        } else if let Some(credit) = self.credit.checked_sub(Self::FAILURE_COST) {
            self.credit = credit;
        } else {
            self.skips = Self::SKIPS;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::io::{Read as _, Write as _};
    use std::os::fd::AsFd as _;
    use std::os::unix::net::UnixStream;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::{Barrier, mpsc};
    use std::thread;

    use super::*;

    const THREADS: usize = 3;
    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Each byte that `kernel` writes is a request. Returns once all threads have seen the end of the connection.
    fn serve(handle: impl Fn(u8) + Sync, kernel: impl FnOnce(UnixStream, &AtomicU32)) {
        let (requests, device) = UnixStream::pair().unwrap();
        let (readers, polls) = (Readers::default(), AtomicU32::new(0));
        let counted = || {
            polls.fetch_add(1, Ordering::Relaxed);
            has_request(device.as_fd())
        };
        thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    let mut byte = [0];
                    while readers.receive(&counted, true, || (&device).read(&mut byte).unwrap()) == 1 {
                        handle(byte[0]);
                    }
                });
            }
            kernel(requests, &polls);
        });
    }

    #[test]
    fn requests_that_block_their_threads_do_not_stop_the_next_one() {
        let (all_running, (done, is_done)) = (Barrier::new(THREADS), mpsc::channel());
        let handle = |_| {
            all_running.wait();
            done.send(()).unwrap();
        };
        serve(handle, |mut requests, _| {
            // The second round begins on an idle mount.
            for pause in [Duration::ZERO, 10 * WATCH_INTERVAL] {
                for _ in 0..THREADS {
                    thread::sleep(pause);
                    requests.write_all(&[0]).unwrap();
                }
                (0..THREADS).for_each(|_| is_done.recv_timeout(TIMEOUT).unwrap());
            }
        });
    }

    #[test]
    fn one_thread_serves_a_slow_program_and_an_idle_mount_is_not_polled() {
        let (done, is_done) = mpsc::channel();
        let handle = |_| done.send(thread::current().id()).unwrap();
        serve(handle, |mut requests, polls| {
            let is_idle = || {
                let before = polls.load(Ordering::Relaxed);
                thread::sleep(25 * WATCH_INTERVAL);
                polls.load(Ordering::Relaxed) == before
            };
            let threads: HashSet<_> = (0..THREADS)
                .map(|_| {
                    assert!((0..100).any(|_| is_idle()));
                    requests.write_all(&[0]).unwrap();
                    is_done.recv_timeout(TIMEOUT).unwrap()
                })
                .collect();
            assert_eq!(threads.len(), 1);
        });
    }

    #[test]
    fn only_a_program_that_seldom_pauses_is_polled_for() {
        let polls_of_10_000 = |pause_interval: usize| {
            let mut burst = RequestBurst::default();
            let polls = (1..=10_000).filter(|request| {
                burst.note_wait(Duration::from_micros(if request % pause_interval == 0 {
                    5000
                } else {
                    50
                }));
                burst.note_request();
                burst.is_long()
            });
            polls.count()
        };
        assert_eq!(polls_of_10_000(50), 0);
        assert!(polls_of_10_000(200) > 9500);
    }

    #[test]
    fn polling_goes_on_only_while_it_mostly_succeeds() {
        let polls_of_1000 = |failure_interval: usize| {
            let mut budget = PollBudget::default();
            let polls = (1..=1000).filter(|wait| {
                let allows = budget.allows();
                if allows {
                    budget.note(wait % failure_interval != 0);
                }
                allows
            });
            polls.count()
        };
        assert_eq!(polls_of_1000(10), 1000);
        assert!(polls_of_1000(2) < 100);
        assert!(polls_of_1000(1) < 40);
    }
}
