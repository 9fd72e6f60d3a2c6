//! The flushes that wait until changes of this node are committed.
//!
//! A node acknowledges changes from memory, and numbers them. Changes of names and attributes wait in a
//! queue, and written bytes in their file. A task, the *flusher*, commits them in *batches*, one at a time.
//!
//! A *flush* is a wait for that commit: by an fsync, a close or another call, or by the return of a *lease*,
//! the leader's permission to change an inode in memory. It covers all queued changes that were made before
//! it, but written bytes only of the files that it names. The flusher reads the waiting flushes to choose its
//! next batch, and calls [`FlushRequests::complete`] whenever changes have committed. A flush succeeds only
//! once all that it covers has committed. If the node can commit nothing any more, as after the end of its
//! session, all remaining flushes fail. A flush remembers the number of the newest change at its arrival, so
//! later writes cannot keep it waiting. The node's one lock covers the changes and this list, so no commit
//! can come between taking that number and adding the flush.
//!
//! # Group commit
//! Threads that sync in a loop would split into two groups with alternating batches. Each fsync would wait
//! for the other group's batch, and then for its own. So after a batch that has completed flushes, the
//! flusher delays the next one until as many new flushes have arrived.
//!
//! The longest delay is a quarter of the last batch's duration, but at least 1 ms and at most 8 ms. After a
//! batch of less than 4 ms, that is more than a quarter. So then there is a delay only if at least three
//! flushes are expected.

use std::time::Duration;

use bramble_backend::BackendError;
use raftstore::clock::Moment;
use tokio::sync::oneshot;

use super::pending::{Files, Pending};

/// The last batch's duration, divided by this, limits the delay of the next batch. The result is kept between
/// [`DELAY_MIN`] and [`DELAY_MAX`].
const DELAY_SHARE: u32 = 4;
const DELAY_MAX: Duration = Duration::from_millis(8);
/// The lowest limit of a delay, because timers are not more precise. Each delay ends earlier if all expected
/// flushes have arrived.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// After a fast batch, even [`DELAY_MIN`] is a large part of the time for a commit. So that delay needs at
/// least this many expected flushes. With only two, one often comes from a thread that seldom syncs, and the
/// other thread would wait for it in vain.
const GROUP_THREADS_MIN: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FlushCause {
    /// An fsync waits. Its batch may commit the bytes of its files alone. For any other cause, the batch also
    /// takes the node's small open files, so that it does not commit later writes ahead of theirs.
    Sync,
    /// Another call waits, or another node waits for a lease.
    Other,
}

/// A flush that waits until all changes up to `number` are committed. Written bytes count only for `files`.
pub(super) struct FlushRequest {
    pub(super) number: u64,
    pub(super) files: Files,
    pub(super) cause: FlushCause,
    /// Whether the flusher has started any work since the request arrived: a batch, or a *store operation*,
    /// which writes large amounts of bytes as chunks for a later batch.
    is_batched: bool,
    done: oneshot::Sender<Result<(), BackendError>>,
}

/// All waiting flushes, in the order in which they arrived.
#[derive(Default)]
pub(super) struct FlushRequests {
    waiting: Vec<FlushRequest>,
    /// How many flushes the next batch should have: those that were waiting for it already, and one for each
    /// thread that the last batch has released, because it will probably sync again.
    expected: usize,
    /// The next batch is delayed until then at most.
    delay_until: Moment,
}

impl FlushRequests {
    /// Adds a flush of all changes up to `number`, which is that of the node's newest change. The answer
    /// arrives once its changes are committed or lost.
    pub(super) fn add(
        &mut self,
        number: u64,
        files: Files,
        cause: FlushCause,
    ) -> oneshot::Receiver<Result<(), BackendError>> {
        let (done, answer) = oneshot::channel();
        self.waiting.push(FlushRequest {
            number,
            files,
            cause,
            is_batched: false,
            done,
        });
        answer
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &FlushRequest> {
        self.waiting.iter()
    }

    /// The requests for which the flusher has started nothing yet.
    pub(super) fn unbatched(&self) -> usize {
        self.iter().filter(|request| !request.is_batched).count()
    }

    /// Notes that a batch or store operation has started for all present requests.
    pub(super) fn mark_batched(&mut self) {
        for request in &mut self.waiting {
            request.is_batched = true;
        }
    }

    /// Completes the flushes whose changes are committed. Returns their number. `Pending::is_committed` only
    /// looks whether such a change is still pending. So a node that drops its changes must fail the waiting
    /// flushes before it calls this again, or they would succeed.
    pub(super) fn complete(&mut self, pending: &Pending) -> usize {
        let before = self.waiting.len();
        let is_committed = |request: &mut FlushRequest| pending.is_committed(&request.files, request.number);
        for request in self.waiting.extract_if(.., is_committed) {
            // The caller may have gone away.
            let _ = request.done.send(Ok(()));
        }
        before - self.waiting.len()
    }

    /// Fails all waiting flushes, whatever they cover, because this daemon will not commit their changes.
    pub(super) fn fail(&mut self, cause: &BackendError) {
        for request in self.waiting.drain(..) {
            let _ = request.done.send(Err(cause.clone()));
        }
    }

    /// A batch that took `duration` has completed `count` flushes. Sets the delay of the next batch.
    pub(super) fn note_completed(&mut self, count: usize, duration: Duration, now: Moment) {
        let unbatched = self.unbatched();
        self.expected = count + unbatched;

        let delay = duration / DELAY_SHARE;
        self.delay_until = if delay < DELAY_MIN && self.expected < GROUP_THREADS_MIN {
            now
        } else {
            now + delay.clamp(DELAY_MIN, DELAY_MAX)
        };
    }

    /// How long to delay the next batch so that threads released by the last one can join it. `None` if no
    /// delay is needed.
    pub(super) fn batch_delay(&self, now: Moment) -> Option<Duration> {
        let unbatched = self.unbatched();
        let left = self.delay_until.since(now);
        (unbatched > 0 && unbatched < self.expected && !left.is_zero()).then_some(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fast_batch_waits_only_for_a_group_of_threads() {
        let delay_after = |threads, duration| {
            let mut requests = FlushRequests::default();
            requests.note_completed(threads, duration, Moment::START);
            let _first = requests.add(1, Files::These([1].into()), FlushCause::Sync);
            let delay = requests.batch_delay(Moment::START);
            let _others: Vec<_> = (1..threads)
                .map(|_| requests.add(1, Files::These([1].into()), FlushCause::Sync))
                .collect();
            assert_eq!(requests.batch_delay(Moment::START), None, "all threads are back");
            delay
        };
        assert_eq!(delay_after(2, Duration::from_millis(1)), None);
        assert_eq!(delay_after(8, Duration::from_millis(1)), Some(DELAY_MIN));
        assert_eq!(
            delay_after(2, Duration::from_millis(20)),
            Some(Duration::from_millis(5))
        );
    }
}
