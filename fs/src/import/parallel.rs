//! A parallel `map` for `bramble import`. It works on many files at once, because each call on a network
//! filesystem waits for a server.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::error::ImportResult;

const THREADS_MAX: usize = 8;

/// Calls `work` for each item, and returns the results in the order of `items`. After an error, no further
/// item is begun, and the error of the earliest item is returned.
pub(super) fn map<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> ImportResult<R> + Sync,
) -> ImportResult<Vec<R>> {
    map_on(THREADS_MAX, items, work)
}

/// Like [`map`], with at most this many threads, of which the caller's is one.
pub(super) fn map_on<T: Sync, R: Send>(
    threads: usize,
    items: &[T],
    work: impl Fn(&T) -> ImportResult<R> + Sync,
) -> ImportResult<Vec<R>> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(Vec::new());
    let worker = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(index) else { break };
            let result = work(item);
            if result.is_err() {
                // Keep all threads from taking another item.
                next.store(items.len(), Ordering::Relaxed);
            }
            results.lock().push((index, result));
        }
    };

    std::thread::scope(|scope| {
        for _ in 1..threads.min(items.len()) {
            // If a thread cannot be started, the others take its items.
            let _ = std::thread::Builder::new().spawn_scoped(scope, worker);
        }
        worker();
    });

    let mut results = results.into_inner();
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
