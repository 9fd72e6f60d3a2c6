//! Helpers for tokio that save processor time and memory on small machines:
//!
//! - [`one_thread`] builds the daemon's runtimes.
//! - [`spawn`] and [`SpawnBoxed`] box a future before they spawn it. Without the box, the compiler copies
//!   tokio's task code for every type of future: some 10 KB each.
//! - [`next_round`] lets periodic tasks wake together.
//! - [`outlive_caller`] protects work from the cancellation of its caller, and usually needs no task for
//!   that.

use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

/// Threads of each runtime for calls that wait for the device. Tasks stand still if all of them wait.
const BLOCKING_THREADS_MAX: usize = 64;
/// A blocking thread ends after this idle time. tokio gives work to its idle threads in turn. So with its
/// default of 10 s, a few calls a second would keep all threads of a past burst alive, and malloc caches
/// about 200 KiB for each of them.
const THREAD_IDLE_MAX: Duration = Duration::from_millis(200);
/// Stack of each thread, bytes.
const STACK_BYTES: usize = 1 << 20;

/// Creates a runtime that polls all its tasks on one thread: with two, each synced write costs a quarter more
/// processor time, because they wake each other. Blocking calls have their own threads. While a task itself
/// waits for the device, another thread polls the others ([`raftstore::blocking`]). tokio can do that only in
/// a multi-threaded runtime, so this is one with a single worker.
pub fn one_thread(name: &str) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name(name)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(THREAD_IDLE_MAX)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()
}

/// Like [`tokio::spawn`], with a boxed future.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}

/// Waits until the process's clock reaches the next multiple of `interval`. So tasks that work periodically wake the
/// processor together. Separate wake-ups would take most of the processor time of an idle node.
pub async fn next_round(interval: Duration) {
    static EPOCH: OnceLock<Instant> = OnceLock::new();

    let now = tokio::time::Instant::now().into_std();
    let age = now.saturating_duration_since(*EPOCH.get_or_init(|| now));
    let since_round = age.as_nanos() % interval.as_nanos().max(1);
    let since_round = Duration::from_nanos(u64::try_from(since_round).unwrap_or_default());

    tokio::time::sleep(interval - since_round).await;
}

/// Spawns into a [`JoinSet`] with a boxed future.
pub trait SpawnBoxed<T> {
    /// Like [`JoinSet::spawn`].
    fn spawn_boxed(&mut self, work: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> SpawnBoxed<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, work: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(work.boxed())
    }
}

/// Runs `work` as a part of the caller's task. If the caller's future is dropped before the end, `work`
/// continues in a task of its own. Most callers stay, so most calls cost no task.
pub fn outlive_caller<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> OutliveCaller<T> {
    OutliveCaller(Some(work.boxed()))
}

/// See [`outlive_caller`]. Contains `None` once the work is done.
pub struct OutliveCaller<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> Future for OutliveCaller<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(mut work) = self.0.take() else {
            return Poll::Pending;
        };

        // The work is out of `self` while it runs. So if it panics, `drop` finds nothing to spawn again.
        let outcome = work.poll_unpin(context);
        if outcome.is_pending() {
            self.0 = Some(work);
        }
        outcome
    }
}

impl<T: Send + 'static> Drop for OutliveCaller<T> {
    fn drop(&mut self) {
        if let (Some(work), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(work.map(drop));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::sync::{Notify, oneshot};

    #[tokio::test]
    async fn work_continues_after_its_caller_is_gone() {
        let go_on = Arc::new(Notify::new());
        let (done, is_done) = oneshot::channel();
        let wait = Arc::clone(&go_on);
        let mut call = outlive_caller(async move {
            wait.notified().await;
            done.send(()).ok();
        });
        assert!((&mut call).now_or_never().is_none());
        drop(call);
        go_on.notify_one();
        is_done.await.expect("the work was cancelled with its caller");
    }

    #[tokio::test(start_paused = true)]
    async fn periodic_tasks_wake_together() {
        let begun = tokio::time::Instant::now();
        next_round(Duration::from_millis(500)).await;
        assert!(begun.elapsed() <= Duration::from_millis(501));
        tokio::time::sleep(Duration::from_millis(130)).await;
        let often = async {
            next_round(Duration::from_millis(500)).await;
            next_round(Duration::from_millis(500)).await;
            tokio::time::Instant::now()
        };
        let rarely = async {
            next_round(Duration::from_secs(1)).await;
            tokio::time::Instant::now()
        };
        let (often, rarely) = tokio::join!(often, rarely);
        let apart = often.max(rarely) - often.min(rarely);
        assert!(
            apart <= Duration::from_millis(2) || apart >= Duration::from_millis(498),
            "{apart:?}"
        );
    }

    #[test]
    fn the_threads_of_a_burst_end_although_calls_go_on() {
        let runtime = one_thread("test").unwrap();
        let all = Arc::new(std::sync::Barrier::new(40));
        let burst = std::iter::repeat_n(all, 40).map(|all| runtime.spawn_blocking(move || all.wait()));
        runtime.block_on(futures::future::join_all(burst));
        let call = |_| {
            std::thread::sleep(THREAD_IDLE_MAX / 8);
            runtime
                .block_on(runtime.spawn_blocking(|| std::thread::current().id()))
                .unwrap()
        };
        let threads: Vec<_> = (0..60).map(call).collect();
        let later: std::collections::HashSet<_> = threads[20..].iter().collect();
        assert!(later.len() <= 20, "{} threads", later.len());
    }

    #[tokio::test]
    async fn a_caller_that_stays_gets_the_result() {
        assert_eq!(outlive_caller(async { 7 }).await, 7);
    }
}
