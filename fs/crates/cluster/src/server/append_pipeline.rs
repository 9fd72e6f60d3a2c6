//! Lets a follower take and apply entries while its device stalls.
//!
//! One `stream_append` of openraft takes only 64 requests that are not on the device. A busy database sends that many in a
//! fraction of a second, and would then wait for its own card. So each such number of requests gets a call of its own.

use bramble_base::task;
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

const SECTION_REQUESTS: usize = 64;
/// The journal's limit of waiting bytes usually comes first.
const SECTIONS_MAX: usize = 256;

/// Passes `requests` to `append` in their order. The answers end after the first one that is not a success.
pub(super) fn in_sections<R: Send + 'static, A: Send + 'static>(
    mut requests: BoxStream<'static, R>,
    append: impl Fn(BoxStream<'static, R>) -> BoxStream<'static, A> + Send + 'static,
    is_success: fn(&A) -> bool,
) -> BoxStream<'static, A> {
    let (sections, answers) = mpsc::channel(SECTIONS_MAX);
    task::spawn(async move {
        while let Ok(permit) = sections.reserve().await {
            let (pass_on, rest) = oneshot::channel();
            // Raft asks for a request only after it has queued the last one. So no section overtakes another.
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
