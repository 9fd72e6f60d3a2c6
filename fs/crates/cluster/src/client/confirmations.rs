//! Proves that a majority has followed this leader after a given moment.
//!
//! openraft's read index is no such proof. It matches answers with requests by their last log id, and the report of a
//! commit has the same id as the entries before it. So an old answer counts for a report that the follower never got.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::raft::{StreamAppendError, StreamAppendResult};
use parking_lot::Mutex;
use raftstore::TypeConfig;
use raftstore::meta::NodeId;
use tokio::sync::watch;

use super::commit_reports::AppendRequest;

/// When a request was sent. Rounds replace a clock, which can show the same time twice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestStamp {
    pub(crate) term: u64,
    pub(crate) round: u64,
}

#[derive(Default)]
pub struct Confirmations {
    round: AtomicU64,
    /// The latest request in which each node has accepted this leader.
    answered: watch::Sender<BTreeMap<NodeId, RequestStamp>>,
}

impl Confirmations {
    /// Returns a round that no earlier request has.
    pub(crate) fn begin_round(&self) -> u64 {
        self.round.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Waits until `leader` has a majority in each group of voters, by answers from `since` on and in its term.
    pub(crate) async fn until_majority(
        &self,
        leader: NodeId,
        since: RequestStamp,
        groups: impl Fn() -> Vec<BTreeSet<NodeId>>,
    ) {
        let has_majority = |answered: &BTreeMap<NodeId, RequestStamp>| {
            // Before a later term, another leader may have committed entries.
            let is_recent = |stamp: &RequestStamp| stamp.term == since.term && stamp.round >= since.round;
            let follows = |voter: &&NodeId| **voter == leader || answered.get(voter).is_some_and(is_recent);
            groups()
                .iter()
                .all(|voters| voters.iter().filter(follows).count() > voters.len() / 2)
        };
        // This cannot fail, because `self` has the sender.
        let _ = self.answered.subscribe().wait_for(has_majority).await;
    }

    pub(super) fn track(self: &Arc<Self>, target: NodeId) -> Arc<OpenAppends> {
        Arc::new(OpenAppends {
            confirmations: Arc::clone(self),
            target,
            stamps: Mutex::default(),
        })
    }
}

/// The requests of one stream that have no answer yet. Each gets one, in their order.
pub(super) struct OpenAppends {
    confirmations: Arc<Confirmations>,
    target: NodeId,
    stamps: Mutex<VecDeque<RequestStamp>>,
}

impl OpenAppends {
    /// Must be called before the request leaves this node.
    pub(super) fn note_request(&self, request: &AppendRequest) {
        self.stamps.lock().push_back(RequestStamp {
            term: request.vote.leader_id.term,
            round: self.confirmations.round.load(Ordering::SeqCst),
        });
    }

    pub(super) fn note_answer<E>(&self, answer: &Result<StreamAppendResult<TypeConfig>, E>) {
        let stamp = self.stamps.lock().pop_front();
        // A follower that lacks entries has still accepted the leader.
        if let (Some(stamp), Ok(Ok(_) | Err(StreamAppendError::Conflict(_)))) = (stamp, answer) {
            self.confirmations.answered.send_if_modified(|answered| {
                let latest = answered.entry(self.target).or_default();
                let is_later = stamp > *latest;
                *latest = stamp.max(*latest);
                is_later
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use raftstore::raft::Vote;

    use super::*;

    const ACCEPTED: Result<StreamAppendResult<TypeConfig>, ()> = Ok(Ok(None));

    fn request(term: u64) -> AppendRequest {
        AppendRequest {
            vote: Vote::new_committed(term, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        }
    }

    /// For node 1, which leads in term 5.
    fn is_confirmed(confirmations: &Confirmations, round: u64, groups: &[&[NodeId]]) -> bool {
        let groups = || {
            groups
                .iter()
                .map(|voters| voters.iter().copied().collect())
                .collect()
        };
        let majority = confirmations.until_majority(1, RequestStamp { term: 5, round }, groups);
        majority.now_or_never().is_some()
    }

    #[test]
    fn only_an_accepted_later_request_of_the_same_term_confirms() {
        let refused = Ok(Err(StreamAppendError::HigherVote(Vote::new(6, 3))));
        for (term, answer, confirms) in [
            (5, ACCEPTED, true),
            (7, ACCEPTED, false),
            (5, refused, false),
            (5, Err(()), false),
        ] {
            let confirmations = Arc::<Confirmations>::default();
            let stream = confirmations.track(2);
            stream.note_request(&request(5));
            let round = confirmations.begin_round();
            stream.note_request(&request(term));
            stream.note_answer(&ACCEPTED);
            assert!(!is_confirmed(&confirmations, round, &[&[1, 2, 3]]));
            stream.note_answer(&answer);
            assert_eq!(
                is_confirmed(&confirmations, round, &[&[1, 2, 3]]),
                confirms,
                "{term} {answer:?}"
            );
        }
    }

    #[test]
    fn each_group_of_voters_needs_its_majority() {
        let confirmations = Arc::<Confirmations>::default();
        let (round, stream) = (confirmations.begin_round(), confirmations.track(2));
        assert!(is_confirmed(&confirmations, round, &[&[1]]));
        stream.note_request(&request(5));
        stream.note_answer(&ACCEPTED);
        assert!(is_confirmed(&confirmations, round, &[&[1, 2, 3], &[1, 2, 4]]));
        for other in [&[1, 3, 4][..], &[2, 3, 4], &[1, 2, 3, 4]] {
            assert!(
                !is_confirmed(&confirmations, round, &[&[1, 2, 3], other]),
                "{other:?}"
            );
        }
    }
}
