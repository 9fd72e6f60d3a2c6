//! Sends log entries to a learner only every 100 ms.
//!
//! A learner is a node that receives the log but has no vote, so no commit waits for it. If it gets many
//! entries in one message, and syncs them once, it costs much less than a voter. [`group_entries`] sits in
//! the leader's stream of append requests to one node (`raft_network.rs`), and only pauses before it takes
//! the next request. Raft puts all entries of the pause into that request.
//!
//! There is no pause if the node is a voter, while it lacks committed entries, or while its applications may
//! wait for a commit, which the leader assumes for a second after each proposal, read or message about leases
//! from it. After a lock was refused to the node, the leader assumes it for longer: until the node is due to
//! ask again. [`CommitWaiters`] keeps track of both.
//!
//! A pause drops and reorders nothing. It makes no read stale, because a node applies the log up to the index
//! that the leader names before it reads. If the learner becomes a voter during a pause, that pause is its
//! last.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use raftstore::meta::NodeId;
use tokio::time::Instant;

use super::commit_reports::{AppendRequest, CommitWaiters};

/// Time between two groups. An idle learner lags by about this much. When an application there becomes
/// active, its first request waits until the learner has synced the entries of that time.
const GROUP_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the requests for `target`, with pauses between them. The requests themselves do not change.
pub(super) fn group_entries(
    target: NodeId,
    waiters: Arc<CommitWaiters>,
    is_learner: impl Fn() -> bool + Send + 'static,
    requests: impl Stream<Item = AppendRequest> + Send + Unpin + 'static,
) -> impl Stream<Item = AppendRequest> + Send + Unpin {
    // The last part of the state is the end of the pause before the next request, if there is one.
    let start = (requests, waiters, is_learner, None);
    Box::pin(stream::unfold(
        start,
        move |(mut requests, waiters, is_learner, pause_end)| async move {
            if let Some(pause_end) = pause_end {
                // The pause ends early as soon as the node counts as waiting for a commit.
                let _ = tokio::time::timeout_at(pause_end, waiters.until_waiting(target)).await;
            }

            let request = requests.next().await?;
            // A node that lacks committed entries even after this request gets the next one without a pause.
            let has_caught_up = request.last_log_id() >= request.leader_commit;
            let pause_end = (has_caught_up && is_learner()).then(|| Instant::now() + GROUP_INTERVAL);
            Some((request, (requests, waiters, is_learner, pause_end)))
        },
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use openraft::alias::CommittedLeaderIdOf;
    use raftstore::TypeConfig;
    use raftstore::raft::{LogId, Vote};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_learner_that_has_caught_up_and_does_not_wait_gets_groups() {
        static IS_LEARNER: AtomicBool = AtomicBool::new(true);
        let id = |index| Some(LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(1), index));
        let requests = stream::iter(1..).map(move |index| AppendRequest {
            vote: Vote::new(1, 1),
            prev_log_id: id(index),
            entries: Vec::new(),
            leader_commit: id(3),
        });
        let waiters = Arc::<CommitWaiters>::default();
        let mut sent = group_entries(
            2,
            Arc::clone(&waiters),
            || IS_LEARNER.load(Ordering::Relaxed),
            requests,
        );
        let mut time_of_three = async || {
            let begun = Instant::now();
            assert_eq!(sent.by_ref().take(3).count().await, 3);
            begun.elapsed()
        };
        assert_eq!(
            time_of_three().await,
            Duration::ZERO,
            "it lacks committed entries"
        );
        // It has caught up, so a pause comes before each of the three requests.
        assert_eq!(time_of_three().await, 3 * GROUP_INTERVAL);

        let ask = async {
            tokio::time::sleep(GROUP_INTERVAL / 4).await;
            waiters.note(2);
        };
        assert_eq!(tokio::join!(time_of_three(), ask).0, GROUP_INTERVAL / 4);
        waiters.note_blocked(2);
        waiters.note(2);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(time_of_three().await, Duration::ZERO, "it waits for a lock");
        tokio::time::advance(Duration::from_secs(5)).await;
        // The node waits no more. The first of the three pauses has run out during the jump of the clock.
        assert_eq!(time_of_three().await, 2 * GROUP_INTERVAL);

        IS_LEARNER.store(false, Ordering::Relaxed);
        assert_eq!(
            time_of_three().await,
            GROUP_INTERVAL,
            "only the running pause remains"
        );
    }
}
