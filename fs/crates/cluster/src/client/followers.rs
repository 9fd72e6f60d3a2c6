//! Tells Raft's network about the roles and the last answers of the other nodes.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use bramble_base::timing::{HEARTBEAT_INTERVAL, STRAY_AFTER, STRAY_PAUSE};
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use parking_lot::Mutex;
use raftstore::TypeConfig;
use raftstore::meta::NodeId;
use tokio::time::Instant;

use crate::raft::Raft;

#[derive(Default)]
pub(super) struct Followers {
    /// Set later, because Raft is built from its network.
    metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>,
    /// For nodes that answer heartbeats late: the sum of these round trips in a row, and the end of the last one.
    late: Mutex<BTreeMap<NodeId, (Duration, Instant)>>,
}

impl Followers {
    pub(super) fn attach(&self, raft: &Raft) {
        self.metrics.get_or_init(|| raft.metrics());
    }

    /// False from the entry on that begins to give `node` a vote.
    pub(super) fn is_learner(&self, node: NodeId) -> bool {
        self.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow_watched();
            let groups = metrics.membership_config.membership().get_joint_config();
            !groups.iter().any(|voters| voters.contains(&node))
        })
    }

    /// `node` has answered a heartbeat. Returns false if the answer is too late to confirm this leader: behind such a link,
    /// the keep-alives of the other nodes would time out.
    pub(super) fn note_answer(&self, node: NodeId, round_trip: Duration) -> bool {
        let mut late = self.late.lock();
        let before = late.remove(&node).map_or(Duration::ZERO, |(sum, _)| sum);
        let is_prompt = round_trip <= HEARTBEAT_INTERVAL;
        if !is_prompt {
            // One late answer can be the end of an outage. Only a second one shows a slow link.
            late.insert(node, (before + round_trip.min(STRAY_AFTER), Instant::now()));
        }
        is_prompt
    }

    /// Whether `node` is a voter that hears this leader although no majority confirms it. Heartbeats would make it refuse
    /// its vote to the others.
    ///
    /// openraft's `quorum_loss_probe_interval` needs no such evidence. So it also deposes a leader that has stood still for
    /// half a second, and lets it miss the end of a short outage.
    pub(super) fn is_stray(&self, node: NodeId) -> bool {
        // One short delay must cause no election.
        let late = self
            .late
            .lock()
            .get(&node)
            .copied()
            .filter(|(sum, _)| *sum > STRAY_AFTER);
        let ages = self.metrics.get().and_then(|metrics| {
            let metrics = metrics.borrow_watched();
            let age = match late {
                Some((_, answered)) => answered.elapsed(),
                None => (*metrics.heartbeat.as_ref()?.get(&node)?)?.elapsed(),
            };
            let majority_age = metrics.last_quorum_acked.map_or(Duration::MAX, |at| at.elapsed());
            Some((age, majority_age))
        });
        ages.is_some_and(|(age, majority_age)| age < STRAY_PAUSE && majority_age > age + STRAY_AFTER)
            && !self.is_learner(node)
    }
}
