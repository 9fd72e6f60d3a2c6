//! Lets a follower go on receiving and applying log entries while its own device stalls.
//!
//! The other nodes can commit entries without this follower, and its applications only wait until it has
//! applied them. But one call of openraft's `stream_append` takes only 64 requests that are not on the device
//! yet. A busy database causes that many in a fraction of a second, and would then wait for the stalled
//! device after all.
//!
//! So [`in_sections`] cuts the leader's stream of requests into *sections* of 64, and gives each section a
//! call of its own. A section begins when Raft has taken all requests of the one before, and does not wait
//! for their answers. `server/raft.rs` uses this for each stream.
//!
//! - Raft gets the requests in their order.
//! - The leader gets the answers in the same order, and none after the first failure. Later sections may have
//!   reached Raft by then. That is harmless: each request names the entry before its own, and Raft refuses it
//!   unless the log has that entry.
//! - The answers are Raft's own, so no entry is acknowledged earlier than without this module.

use bramble_base::task;
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

/// The number of unanswered requests that one call of openraft takes.
const SECTION_REQUESTS: usize = 64;
/// Sections whose answers may wait to be read. Usually the journal's limit on unwritten bytes stops the
/// stream first.
const SECTIONS_MAX: usize = 256;

/// Passes `requests` to `append`, with one call for each section. Returns the answers of all calls, which end
/// after the first one that is not a success.
pub(super) fn in_sections<R: Send + 'static, A: Send + 'static>(
    mut requests: BoxStream<'static, R>,
    append: impl Fn(BoxStream<'static, R>) -> BoxStream<'static, A> + Send + 'static,
    is_success: fn(&A) -> bool,
) -> BoxStream<'static, A> {
    // Each item of this channel is the stream of answers for one section.
    let (sections, answers) = mpsc::channel(SECTIONS_MAX);
    task::spawn(async move {
        while let Ok(permit) = sections.reserve().await {
            // The section owns `requests`, and hands them back through `pass_on` when Raft asks it for one
            // request too many. Raft asks only after it has queued the request before, so no section
            // overtakes another.
            let (pass_on, rest) = oneshot::channel();
            let section = stream::unfold(
                (requests, pass_on, SECTION_REQUESTS),
                |(mut requests, pass_on, left)| async move {
                    if left == 0 {
                        let _ = pass_on.send(requests);
                        return None;
                    }
                    Some((requests.next().await?, (requests, pass_on, left - 1)))
                },
            );
            permit.send(append(section.boxed()));

            tokio::select! {
                rest = rest => match rest {
                    Ok(rest) => requests = rest,
                    // The requests have ended, or Raft has dropped the section.
                    Err(_) => return,
                },
                () = sections.closed() => return,
            }
        }
    });

    stream::unfold(
        Some(ReceiverStream::new(answers).flatten()),
        move |answers| async move {
            let mut answers = answers?;
            let answer = answers.next().await?;
            let rest = is_success(&answer).then_some(answers);
            Some((answer, rest))
        },
    )
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answers_keep_their_order_and_end_after_a_failure() {
        for (requests, answers) in [(0, 0), (64, 64), (199, 199), (500, 201)] {
            let all = in_sections(
                stream::iter(0..requests).boxed(),
                |section| section,
                |answer| *answer != 200,
            );
            assert_eq!(all.collect::<Vec<_>>().await, Vec::from_iter(0..answers));
        }
    }
}
