//! Makes the leader tell a follower about commits only every 20 ms, unless the follower waits for them.
//!
//! A follower applies an entry once it learns that the entry is committed. Raft says so in the field
//! `leader_commit` of each append request, and sends a request without entries if it has none. This module
//! calls either a *report*. With one report for each commit, a follower would get twice as many messages, and
//! apply its entries one by one.
//!
//! `delay_commit_reports` sits in the leader's stream of requests to one follower (`raft_network.rs`). It
//! holds a request without entries back, and lets a request with entries repeat the commit that was reported
//! last. The follower then applies many entries at once.
//!
//! - Entries are never delayed, so no commit and no fsync takes longer.
//! - A follower is never told of more than is committed. Telling it less is always safe in Raft: the follower
//!   only applies later. Its applications read nothing stale meanwhile, because each read index and each
//!   grant of a lease names a log index, and the node waits until it has applied that far.
//! - The newest report leaves after 20 ms at the latest. A held report never follows later entries, because
//!   each request with entries replaces it or makes it needless.
//! - A node that has recently sent the leader a proposal, a request for the read index (how far to apply the
//!   log before a read) or a message about leases gets each report at once, because its applications may wait
//!   until it has applied the commit. The leader's request handlers record such nodes in [`CommitWaiters`].

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::timing::BLOCKED_TIME;
use futures::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use raftstore::TypeConfig;
use raftstore::meta::NodeId;
use raftstore::raft::LogId;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};

/// A follower learns of a commit this much later at most.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(20);
/// A node counts as waiting for commits until this long after its last request to the leader.
const WAITING_TIME: Duration = Duration::from_secs(1);

/// The nodes whose applications may be waiting for a commit. The leader delays nothing for these nodes.
#[derive(Debug, Default)]
pub struct CommitWaiters {
    /// Until when each node counts as waiting.
    ends: Mutex<HashMap<NodeId, Instant>>,
    /// Wakes the delayed streams when a node begins to wait.
    noted: Notify,
}

impl CommitWaiters {
    /// Records a request from `node`, which then counts as waiting for one second.
    pub fn note(&self, node: NodeId) {
        self.extend(node, WAITING_TIME);
    }

    /// Records that a lock was refused to `node`. Its application may wait for the entry that frees the lock,
    /// so the node counts as waiting until it is due to ask again.
    pub fn note_blocked(&self, node: NodeId) {
        self.extend(node, BLOCKED_TIME);
    }

    /// Makes `node` count as waiting for at least `time` from now.
    fn extend(&self, node: NodeId, time: Duration) {
        let now = Instant::now();
        let mut ends = self.ends.lock();
        ends.retain(|_, end| *end > now);

        if let Some(end) = ends.get_mut(&node) {
            *end = (now + time).max(*end);
        } else {
            ends.insert(node, now + time);
            // This wakes a task for each follower. So it happens only when a node begins to wait, and not
            // with each request of a busy node.
            self.noted.notify_waiters();
        }
    }

    fn is_waiting(&self, node: NodeId) -> bool {
        self.ends
            .lock()
            .get(&node)
            .is_some_and(|end| *end > Instant::now())
    }

    /// Returns once `node` counts as waiting for commits.
    pub(super) async fn until_waiting(&self, node: NodeId) {
        loop {
            // Created before the check, so that no notification in between is lost.
            let noted = self.noted.notified();
            if self.is_waiting(node) {
                return;
            }
            noted.await;
        }
    }
}

pub(super) type AppendRequest = AppendEntriesRequest<TypeConfig>;

/// Returns the requests for `target` with delayed reports. Entries are never delayed.
pub(super) fn delay_commit_reports(
    target: NodeId,
    waiters: Arc<CommitWaiters>,
    requests: impl Stream<Item = AppendRequest> + Send + Unpin + 'static,
) -> impl Stream<Item = AppendRequest> + Send + Unpin {
    let reports = DelayedReports {
        target,
        waiters,
        requests: requests.fuse(),
        reported: None,
        delayed: None,
        deadline: Box::pin(tokio::time::sleep(Duration::ZERO)),
    };
    Box::pin(stream::unfold(reports, |mut reports| async move {
        Some((reports.next().await?, reports))
    }))
}

/// The state of [`delay_commit_reports`] for one follower.
struct DelayedReports<S> {
    target: NodeId,
    waiters: Arc<CommitWaiters>,
    requests: S,
    /// The last commit that was reported, and when.
    reported: Option<(Option<LogId>, Instant)>,
    /// The newest report that was held back, as a request without entries.
    delayed: Option<AppendRequest>,
    /// When `delayed` must be sent.
    deadline: Pin<Box<Sleep>>,
}

impl<S: Stream<Item = AppendRequest> + Unpin> DelayedReports<S> {
    /// Returns the next request to send, or `None` once Raft's requests have ended and nothing is held back.
    async fn next(&mut self) -> Option<AppendRequest> {
        loop {
            let request = tokio::select! {
                biased;
                request = self.requests.next() => request,
                () = self.waiters.until_waiting(self.target), if self.delayed.is_some() => None,
                () = &mut self.deadline, if self.delayed.is_some() => None,
            };

            // The held report is due: its time is over, the follower has begun to wait, or the requests have
            // ended.
            let Some(mut request) = request else {
                let delayed = self.delayed.take()?;
                return Some(self.report(delayed));
            };

            // A request without entries is only a report. If the follower is waiting, the next pass sends it
            // at once.
            let Some(last) = request.entries.last() else {
                self.delay(request);
                continue;
            };

            // Entries leave now. They report their commit, unless the last report is recent and nobody waits.
            let reported = match self.reported {
                Some((commit, at))
                    if at.elapsed() < REPORT_DELAY_MAX && !self.waiters.is_waiting(self.target) =>
                {
                    commit
                }
                _ => return Some(self.report(request)),
            };

            // The entries repeat the old commit. A newer one moves into a request of its own, which follows
            // them in the log and is held back.
            if request.leader_commit == reported {
                self.delayed = None;
            } else {
                self.delay(AppendRequest {
                    vote: request.vote,
                    prev_log_id: Some(last.log_id),
                    entries: Vec::new(),
                    leader_commit: std::mem::replace(&mut request.leader_commit, reported),
                });
            }
            return Some(request);
        }
    }

    /// Holds `report` back in place of an older one. The deadline of the older one stays, so a stream of new
    /// reports cannot postpone it.
    fn delay(&mut self, report: AppendRequest) {
        if self.delayed.replace(report).is_none() {
            self.deadline.as_mut().reset(Instant::now() + REPORT_DELAY_MAX);
        }
    }

    /// Records that `request` leaves with its commit, which makes a held report needless.
    fn report(&mut self, request: AppendRequest) -> AppendRequest {
        self.reported = Some((request.leader_commit, Instant::now()));
        self.delayed = None;
        request
    }
}

#[cfg(test)]
mod tests {
    use openraft::alias::CommittedLeaderIdOf;
    use openraft::{EntryPayload, LogId};
    use raftstore::raft::{Entry, Vote};
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;

    fn request(entries: u64) -> AppendEntriesRequest<TypeConfig> {
        let vote = Vote::new(1, 1);
        let entry = |index| Entry {
            log_id: LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(1), index),
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: (0..entries).map(entry).collect(),
            leader_commit: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_waits_for_entries_unless_the_node_may_wait_for_it() {
        let waiters = Arc::<CommitWaiters>::default();
        let (sender, requests) = mpsc::unbounded_channel();
        let requests = UnboundedReceiverStream::new(requests);
        let mut sent = delay_commit_reports(2, Arc::clone(&waiters), requests);
        let send = |entries| sender.send(request(entries)).unwrap();

        for entries in [0, 0, 3] {
            send(entries);
        }
        let begun = Instant::now();
        assert_eq!(sent.next().await.unwrap().entries.len(), 3);
        assert_eq!(begun.elapsed(), Duration::ZERO);

        send(0);
        assert!(sent.next().await.unwrap().entries.is_empty());
        assert_eq!(begun.elapsed(), REPORT_DELAY_MAX);

        // The node asks for something while its report is delayed.
        let begun = Instant::now();
        send(0);
        let request = async {
            tokio::time::sleep(REPORT_DELAY_MAX / 4).await;
            waiters.note(3);
            tokio::time::sleep(REPORT_DELAY_MAX / 4).await;
            waiters.note(2);
        };
        let (report, ()) = tokio::join!(sent.next(), request);
        assert!(report.unwrap().entries.is_empty());
        assert_eq!(begun.elapsed(), REPORT_DELAY_MAX / 2);
        send(0);
        assert!(sent.next().await.unwrap().entries.is_empty());
        assert_eq!(begun.elapsed(), REPORT_DELAY_MAX / 2);

        tokio::time::advance(WAITING_TIME).await;
        send(0);
        drop(sender);
        assert!(sent.next().await.unwrap().entries.is_empty());
        assert!(sent.next().await.is_none());
        assert_eq!(begun.elapsed(), REPORT_DELAY_MAX / 2 + WAITING_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn entries_leave_at_once_and_report_commits_in_groups() {
        let waiters = Arc::<CommitWaiters>::default();
        let (sender, requests) = mpsc::unbounded_channel();
        let mut sent = delay_commit_reports(2, Arc::clone(&waiters), UnboundedReceiverStream::new(requests));
        let send = |committed: u64| {
            let mut next = request(committed + 2);
            next.leader_commit = Some(next.entries[committed as usize].log_id);
            sender.send(next).unwrap();
        };
        let mut reported = Vec::new();
        let begun = Instant::now();
        for committed in 0..7 {
            send(committed);
            reported.push(sent.next().await.unwrap().leader_commit.unwrap().index);
            tokio::time::advance(REPORT_DELAY_MAX / 4).await;
        }
        assert_eq!(reported, [0, 0, 0, 0, 4, 4, 4]);
        assert_eq!(begun.elapsed(), REPORT_DELAY_MAX / 4 * 7);

        // No more entries follow. The report of commit 5 has waited longest.
        let report = sent.next().await.unwrap();
        assert_eq!(begun.elapsed(), REPORT_DELAY_MAX / 4 * 5 + REPORT_DELAY_MAX);
        assert!(report.entries.is_empty());
        assert_eq!(report.leader_commit.unwrap().index, 6);
        assert_eq!(report.prev_log_id.unwrap().index, 7);

        waiters.note(2);
        send(7);
        assert_eq!(sent.next().await.unwrap().leader_commit.unwrap().index, 7);
    }
}
