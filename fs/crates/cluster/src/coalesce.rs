//! Lets concurrent callers share one question and its answer.
//!
//! A linearizable read needs Raft's read index, which costs a round trip to a majority. Many reads can share
//! that round trip. But a read must not join a question that is already on its way: that answer could miss a
//! change that was committed just before the read began.
//!
//! So callers wait in a queue. A task takes all callers from the queue, only then sends one question, and
//! gives each of them the answer. The invariant: **a caller only gets the answer to a question that was sent
//! after its call began.**
//!
//! Answers may arrive in any order, because each goes only to the callers of its own question. A caller that
//! gives up cancels nothing for the others, since each question runs in a task of its own. A full queue makes
//! further callers wait.

use std::future::Future;
use std::sync::Arc;

use bramble_base::task;
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Callers that may wait for the next question.
const CALLERS_MAX: usize = 1024;
/// Questions that may be open at once. With more than one, a late caller need not wait for the answer to an
/// earlier question.
const QUESTIONS_MAX: usize = 4;

/// Merges concurrent questions.
pub struct Coalescer<T> {
    /// The queue. Each caller is the channel for its answer.
    callers: mpsc::Sender<oneshot::Sender<T>>,
}

impl<T: Clone + Send + 'static> Coalescer<T> {
    /// Sends questions with `ask`, from a task that ends when the coalescer is dropped.
    pub fn spawn<F, Fut>(ask: F) -> Self
    where
        F: Fn() -> Fut + Send + 'static,
        Fut: Future<Output = T> + Send + 'static,
    {
        let (callers, mut waiting) = mpsc::channel::<oneshot::Sender<T>>(CALLERS_MAX);
        let slots = Arc::new(Semaphore::new(QUESTIONS_MAX));
        task::spawn(async move {
            while let Some(first) = waiting.recv().await {
                let Ok(slot) = Arc::clone(&slots).acquire_owned().await else {
                    return;
                };

                // More callers may have arrived during the wait for a slot.
                let mut served = vec![first];
                while let Ok(next) = waiting.try_recv() {
                    served.push(next);
                }

                // All callers in `served` came before this question is sent.
                let answer = ask();
                task::spawn(async move {
                    let answer = answer.await;
                    drop(slot);
                    for caller in served {
                        let _ = caller.send(answer.clone());
                    }
                });
            }
        });
        Self { callers }
    }

    /// Returns the answer to a question sent after this call began, or `None` if the runtime is shutting
    /// down.
    pub async fn ask(&self) -> Option<T> {
        let (caller, answer) = oneshot::channel();
        self.callers.send(caller).await.ok()?;
        answer.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    #[tokio::test]
    async fn many_askers_share_questions_asked_after_they_came() {
        let asked = Arc::new(AtomicU64::new(0));
        let now = Arc::new(AtomicU64::new(0));
        let (count, time) = (Arc::clone(&asked), Arc::clone(&now));
        let coalescer = Arc::new(Coalescer::spawn(move || {
            count.fetch_add(1, Ordering::SeqCst);
            // The answer is fixed when the question is sent.
            let found = time.load(Ordering::SeqCst);
            async move {
                tokio::time::sleep(Duration::from_millis(2)).await;
                found
            }
        }));
        let mut callers = tokio::task::JoinSet::new();
        for _ in 0..500 {
            let (coalescer, now) = (Arc::clone(&coalescer), Arc::clone(&now));
            callers.spawn(async move {
                let came = now.fetch_add(1, Ordering::SeqCst) + 1;
                let found = coalescer.ask().await.unwrap();
                assert!(found >= came, "caller of {came} was told {found}");
            });
        }
        while let Some(result) = callers.join_next().await {
            result.unwrap();
        }
        assert!(
            asked.load(Ordering::SeqCst) < 250,
            "{asked:?} questions for 500 callers"
        );
    }
}
