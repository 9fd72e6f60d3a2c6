//! Hands over leadership, so that the other nodes need no election.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use raftstore::meta::NodeId;

use super::leadership::Leadership;
use crate::raft::Raft;

/// A leader waits no longer than this for another node to take over.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Chooses the next leader, and hands leadership over to it.
#[derive(Clone)]
pub struct LeadershipTransfer {
    id: NodeId,
    raft: Raft,
    leadership: Arc<Leadership>,
}

impl LeadershipTransfer {
    #[must_use]
    pub fn new(id: NodeId, raft: Raft, leadership: Arc<Leadership>) -> Self {
        Self { id, raft, leadership }
    }

    #[must_use]
    pub fn leads(&self) -> bool {
        self.leadership.leads()
    }

    /// Returns the best next leader, if this node leads: the live voter with the most log entries whose
    /// device has space for metadata. A draining node is chosen only if there is no other.
    #[must_use]
    pub fn target(&self) -> Option<NodeId> {
        self.undrained_target().or_else(|| self.best(|_| true))
    }

    /// Like [`LeadershipTransfer::target`], but never a draining node.
    #[must_use]
    pub fn undrained_target(&self) -> Option<NodeId> {
        self.undrained_among(|_| true)
    }

    pub(super) fn undrained_among(&self, may: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let liveness = self.leadership.liveness();
        self.best(|id| {
            liveness
                .last_keep_alive(id)
                .is_some_and(|last| !last.stats.draining && may(id))
        })
    }

    fn best(&self, may: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        if !self.leadership.leads() {
            return None;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.membership().voter_ids();
        let progress = metrics.replication.as_ref();
        let lacks_space = |id: NodeId| {
            let last = self.leadership.liveness().last_keep_alive(id);
            last.is_some_and(|last| last.stats.lacks_space)
        };
        let can = |id: &NodeId| {
            let liveness = self.leadership.liveness();
            *id != self.id
                && liveness.is_live(*id)
                && !liveness.is_starting(*id)
                && !lacks_space(*id)
                && may(*id)
        };
        let matched = |id: &NodeId| {
            let matched = progress.and_then(|progress| progress.get(id).cloned().flatten());
            matched.map_or(0, |log_id| log_id.index)
        };
        voters.filter(can).max_by_key(matched)
    }

    /// Hands leadership over to `target`, and waits a moment until another node leads.
    pub async fn transfer_to(&self, target: NodeId) {
        if self.raft.trigger().transfer_leader(target).await.is_err() {
            return;
        }
        let mut metrics = self.raft.server_metrics();
        let handed_over = async {
            while metrics
                .borrow_and_update()
                .current_leader
                .is_none_or(|leader| leader == self.id)
            {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(HAND_OVER_TIMEOUT, handed_over).await;
    }
}
