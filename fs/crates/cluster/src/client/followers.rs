//! Tells Raft's network about the roles and the last answers of the other nodes.

use std::sync::OnceLock;
use std::time::Duration;

use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use raftstore::TypeConfig;
use raftstore::meta::NodeId;

use crate::raft::Raft;

/// A voter is stray if it has answered this much later than the last majority.
pub(crate) const STRAY_AFTER: Duration = Duration::from_millis(1100);
/// A stray voter gets no heartbeat for this long. That is enough for two attempts at an election.
pub(crate) const STRAY_PAUSE: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct Followers {
    /// Set later, because Raft is built from its network.
    metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>,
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

    /// Whether `node` is a voter that follows this leader although no majority does. Heartbeats would make it refuse its
    /// vote to the others. Of three voters none is ever stray, because one follower makes a majority.
    ///
    /// openraft's `quorum_loss_probe_interval` also pauses the heartbeats to silent voters. Then the leader misses the end
    /// of a short outage.
    pub(super) fn is_stray(&self, node: NodeId) -> bool {
        let ages = self.metrics.get().and_then(|metrics| {
            let metrics = metrics.borrow_watched();
            let answered = (*metrics.heartbeat.as_ref()?.get(&node)?)?;
            let majority_age = metrics.last_quorum_acked.map_or(Duration::MAX, |at| at.elapsed());
            Some((answered.elapsed(), majority_age))
        });
        ages.is_some_and(|(age, majority_age)| age < STRAY_PAUSE && majority_age > age + STRAY_AFTER)
            && !self.is_learner(node)
    }
}
