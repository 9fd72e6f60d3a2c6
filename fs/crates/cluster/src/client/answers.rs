//! Timeouts for Raft's two long-lived calls: the stream of append requests, and the transfer of a snapshot.
//!
//! A peer whose device hangs keeps its connection open, but makes no progress. A limit for the whole call
//! cannot detect that: an append stream may rightly be idle for hours, and a large snapshot takes long. So
//! [`AnswerStream`] limits only the wait for an answer that the peer owes, and [`TransferProgress`] only the
//! time in which it accepts no data. `raft_network.rs` uses both.
//!
//! A timeout that hits a healthy peer costs only time. Raft opens a new stream and sends the unacknowledged
//! entries again, or begins another transfer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use super::wire::WireError;

/// A stream with one answer for each request, in the order of the requests.
pub struct AnswerStream<S> {
    answers: S,
    /// The number of answers so far.
    received: u64,
    /// The number of requests so far. The sending side increases it.
    requests: Arc<AtomicU64>,
    patience: Duration,
}

impl<S, T, E> AnswerStream<S>
where
    S: Stream<Item = Result<T, E>> + Unpin,
    WireError: From<E>,
{
    /// If the peer owes an answer and sends none for `patience`, [`AnswerStream::next`] returns an error.
    /// That can take up to twice as long, because only a wait that begins with an open request counts.
    pub fn new(answers: S, requests: Arc<AtomicU64>, patience: Duration) -> Self {
        Self {
            answers,
            received: 0,
            requests,
            patience,
        }
    }

    /// Returns the next answer, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Result<T, WireError>> {
        loop {
            let is_waiting = self.requests.load(Ordering::Relaxed) > self.received;
            match timeout(self.patience, self.answers.next()).await {
                Ok(answer) => {
                    self.received += 1;
                    return answer.map(|answer| answer.map_err(WireError::from));
                }
                Err(_) if is_waiting => {
                    let text = format!("no answer for {} s", self.patience.as_secs());
                    return Some(Err(WireError::Unreachable(text)));
                }
                // The peer owed nothing when this wait began. A request that was sent since gets a full wait
                // of its own.
                Err(_) => {}
            }
        }
    }
}

/// Remembers when a peer last accepted data.
#[derive(Clone)]
pub struct TransferProgress(Arc<Mutex<Instant>>);

impl TransferProgress {
    /// The transfer begins now.
    #[must_use]
    pub fn begin() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    /// Called when the peer has accepted data.
    pub fn note(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Returns once the peer has accepted no data for `patience`.
    pub async fn stall(&self, patience: Duration) {
        loop {
            let last = *self.0.lock();
            if last.elapsed() >= patience {
                return;
            }
            sleep_until(last + patience).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn only_a_request_that_is_not_answered_ends_the_stream() {
        let requests = Arc::<AtomicU64>::default();
        let (peer, answers) = mpsc::unbounded_channel();
        let answers = UnboundedReceiverStream::new(answers).map(Ok::<u32, WireError>);
        let mut answers = AnswerStream::new(answers, Arc::clone(&requests), PATIENCE);
        let began = Instant::now();
        let idle = timeout(PATIENCE * 10, answers.next()).await;
        assert!(idle.is_err(), "nobody owes anything: {idle:?}");
        requests.store(2, Ordering::Relaxed);
        peer.send(1).unwrap();
        assert_eq!(answers.next().await, Some(Ok(1)));
        let error = answers.next().await;
        assert!(matches!(error, Some(Err(WireError::Unreachable(_)))), "{error:?}");
        assert!(began.elapsed() <= PATIENCE * 12);
        let mut ended = AnswerStream::new(stream::empty::<Result<u32, WireError>>(), requests, PATIENCE);
        assert_eq!(ended.next().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_takes_something_now_and_then_is_waited_for() {
        let (progress, began) = (TransferProgress::begin(), Instant::now());
        let peer = progress.clone();
        tokio::spawn(async move {
            for _ in 0..10 {
                tokio::time::sleep(PATIENCE / 2).await;
                peer.note();
            }
        });
        progress.stall(PATIENCE).await;
        assert_eq!(began.elapsed(), PATIENCE * 6);
    }
}
