//! Flushes that wait until changes of this node are committed.

use std::time::Duration;

use bramble_backend::BackendError;
use raftstore::clock::Moment;
use tokio::sync::oneshot;

use super::pending::{Files, Pending};

/// The next batch is delayed by up to a quarter of the last batch's duration, so that threads released by the
/// last one can join it.
const DELAY_SHARE: u32 = 4;
const DELAY_MAX: Duration = Duration::from_millis(8);
/// Timers are not more precise. The delay ends earlier if all threads have come back.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// With fast devices, only so many threads are worth [`DELAY_MIN`]. Of two, one often syncs only now and then.
const GROUP_THREADS_MIN: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FlushCause {
    /// An fsync waits. It may take its files ahead of all others.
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
        self.waiting
            .iter_mut()
            .for_each(|request| request.is_batched = true);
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
