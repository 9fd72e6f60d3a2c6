//! The flushes that wait until changes of this node are committed.
//!
//! A *flush* is the wait of an fsync, a close, a recall or another call. It covers all queued changes that
//! were made before it, but written bytes only of the files that it names. The flusher reads the waiting
//! flushes to choose its next batch, and calls [`FlushRequests::complete`] after each step. A flush succeeds
//! only once all that it covers has committed, and fails if that is lost.
//!
//! # Group commit
//! Threads that sync in a loop would split into two alternating batches, and each thread would wait for both.
//! So after a batch for which threads waited, the flusher delays the next one until as many flushes have
//! arrived again. The delay is at most a quarter of the last batch's duration, from 1 to 8 ms. After a batch
//! of less than 4 ms, it waits only for three threads or more.

use std::time::Duration;

use bramble_backend::BackendError;
use raftstore::clock::Moment;
use tokio::sync::oneshot;

use super::pending::{Files, Pending};

/// The next batch is delayed by up to a quarter of the last batch's duration, so that threads released by the
/// last one can join it.
const DELAY_SHARE: u32 = 4;
const DELAY_MAX: Duration = Duration::from_millis(8);
/// The shortest delay, because timers are not more precise. It ends earlier if all threads have come back.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// After a fast batch, [`DELAY_MIN`] is more than its share. That pays only for at least this many threads:
/// of two, one often syncs only now and then.
const GROUP_THREADS_MIN: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FlushCause {
    /// An fsync waits. Its files may commit ahead of other open files, which other flushes take along.
    Sync,
    /// Another call waits, or another node waits for a lease.
    Other,
}

/// A flush that waits until all changes up to `number` are committed. Written bytes count only for `files`.
pub(super) struct FlushRequest {
    pub(super) number: u64,
    pub(super) files: Files,
    pub(super) cause: FlushCause,
    /// Whether the flusher has started a batch or store operation since the request arrived.
    is_batched: bool,
    done: oneshot::Sender<Result<(), BackendError>>,
}

/// All waiting flushes, in the order in which they arrived.
#[derive(Default)]
pub(super) struct FlushRequests {
    waiting: Vec<FlushRequest>,
    /// How many flushes the next batch should have. The threads that the last batch has released will
    /// probably sync again.
    expected: usize,
    /// The next batch is delayed until then at most.
    delay_until: Moment,
}

impl FlushRequests {
    /// Adds a flush. The answer arrives once its changes are committed or lost.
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

    /// Completes the flushes whose changes are committed. Returns their number.
    pub(super) fn complete(&mut self, pending: &Pending) -> usize {
        let before = self.waiting.len();
        let is_committed = |request: &mut FlushRequest| pending.is_committed(&request.files, request.number);
        for request in self.waiting.extract_if(.., is_committed) {
            // The caller may have gone away.
            let _ = request.done.send(Ok(()));
        }
        before - self.waiting.len()
    }

    /// Fails all flushes, because their changes are lost.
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
    /// delay is needed. Without it, threads that sync in a loop split into two alternating batches, and each
    /// waits for both.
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
