//! Hands leadership over to another voter, so that the cluster need not wait for an election timeout.
//!
//! The daemon calls [`LeadershipTransfer::step_down`] before it stops. It also calls
//! [`LeadershipTransfer::review`] regularly, which replaces a leader that would slow the cluster: its device
//! hangs or is full, it is being drained (as before a reboot), it is fail-slow (it answers, but far more
//! slowly than the others), it cannot reach some nodes, or it is a witness (a voter without file data).
//! `ranking.rs` has the order of those faults, and limits how often leadership moves.
//!
//! This module only chooses the successor. Raft's own transfer of leadership does the rest, so a bad choice
//! or a failed attempt costs time, but no safety.

use std::cmp::Reverse;
use std::sync::Arc;

use bramble_base::timing::HAND_OVER_TIMEOUT;
use bramble_chunk::roles;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use raftstore::meta::NodeId;

use super::ranking::{Advantage, HandOverBrake, LeaderRank};
use super::reconcile::membership_view;
use crate::fail_slow::FailSlowVerdict;
use crate::{ClusterParts, raft};

/// What only this node knows about its fitness as the leader.
#[derive(Debug, Clone, Copy)]
pub struct OwnFitness {
    /// Its device hangs or is full.
    pub is_failing: bool,
    /// Its machine is handing its work over, as before a reboot.
    pub is_draining: bool,
}

/// Chooses the next leader, and hands leadership over to it.
#[derive(Clone)]
pub struct LeadershipTransfer {
    parts: ClusterParts,
    /// Delays the hand-overs that are not urgent.
    brake: Arc<Mutex<HandOverBrake>>,
}

impl LeadershipTransfer {
    #[must_use]
    pub fn new(parts: ClusterParts) -> Self {
        let brake = Arc::default();
        Self { parts, brake }
    }

    #[must_use]
    pub fn leads(&self) -> bool {
        self.parts.leadership.leads()
    }

    /// Hands leadership to the best other voter, if this node leads.
    pub async fn step_down(&self) {
        let (_, candidates) = self.ranks();
        if let Some((target, _)) = candidates.first()
            && self.leads()
        {
            self.transfer_to(*target).await;
        }
    }

    /// Hands leadership over if this node leads, and another voter is strictly better.
    pub async fn review(&self, fitness: OwnFitness) {
        let Some(term) = raft::leading_term(&self.parts.raft) else {
            return;
        };
        let now = self.parts.clock.monotonic();
        self.brake.lock().note_leading(term, now);

        let (own, candidates) = self.ranks();
        let own = LeaderRank {
            is_failing: fitness.is_failing,
            is_draining: fitness.is_draining,
            ..own
        };

        let better = candidates.into_iter().find_map(|(node, rank)| {
            let advantage = rank.advantage_over(own)?;
            self.is_ready(node, advantage).then_some((node, advantage))
        });
        if let Some((target, advantage)) = better
            && self.brake.lock().admit(advantage, now)
        {
            tracing::info!(target, ?own, "handing leadership to a better node");
            self.transfer_to(target).await;
        }
    }

    /// Returns the rank of this node, and the other voters that can take over with their ranks. The best
    /// comes first, and of equal ones that with the most log entries. This node's rank lacks its
    /// [`OwnFitness`].
    fn ranks(&self) -> (LeaderRank, Vec<(NodeId, LeaderRank)>) {
        let ClusterParts {
            id,
            raft,
            meta,
            leadership,
            ..
        } = &self.parts;
        let liveness = leadership.liveness();
        let fail_slow = FailSlowVerdict::of(&leadership.reports());
        let without_data = roles::nodes_without_data(&meta.reader()).unwrap_or_default();
        let rank = |node| LeaderRank {
            is_slow: fail_slow.slow_nodes.contains_key(&node),
            cut_links: fail_slow.cut_links(node),
            is_without_data: without_data.contains(&node),
            ..LeaderRank::default()
        };

        let candidate = |node| {
            let last = liveness.last_keep_alive(node)?;
            let can_lead =
                node != *id && liveness.is_live(node) && !last.is_starting && !last.stats.lacks_space;
            let is_draining = last.stats.draining;
            can_lead.then(|| {
                (
                    node,
                    LeaderRank {
                        is_draining,
                        ..rank(node)
                    },
                )
            })
        };

        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        // The last log entry that the node has acknowledged.
        let matched = |node: &NodeId| Some((*metrics.replication.as_ref()?.get(node)?)?.index);
        let voters = metrics.membership_config.membership().voter_ids();
        let mut candidates: Vec<(NodeId, LeaderRank)> = voters.filter_map(candidate).collect();
        candidates.sort_by_key(|(node, rank)| (*rank, Reverse(matched(node))));
        (rank(*id), candidates)
    }

    /// Whether `node` can take over now. Unless the hand-over is urgent, the node must follow this leader and
    /// have nearly all of the log, and no change of the voters may be under way.
    fn is_ready(&self, node: NodeId, advantage: Advantage) -> bool {
        let liveness = self.parts.leadership.liveness();
        let follows = || {
            membership_view(&self.parts.raft, &self.parts.meta, liveness).is_ok_and(|view| {
                !view.joint && view.caught_up.contains(&node) && view.following.contains(&node)
            })
        };
        match advantage {
            Advantage::Urgent => true,
            Advantage::Measured | Advantage::Role => follows(),
        }
    }

    /// Hands leadership over to `target`, and waits a moment until another node leads.
    async fn transfer_to(&self, target: NodeId) {
        if self.parts.raft.trigger().transfer_leader(target).await.is_err() {
            return;
        }
        let handed_over = raft::another_leads(&self.parts.raft, Some(self.parts.id));
        let _ = tokio::time::timeout(HAND_OVER_TIMEOUT, handed_over).await;
    }
}
