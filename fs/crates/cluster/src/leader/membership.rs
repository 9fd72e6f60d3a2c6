//! Decides which nodes vote in Raft, and which are learners that only receive the log. All functions are
//! pure.
//!
//! There are two lists of nodes. Joins and removals change the *registered* nodes in the replicated state.
//! Raft's own membership follows them: in each round, `reconcile.rs` builds a [`MembershipView`], asks for
//! the [`next_change`], and carries that one change out.
//!
//! Five nodes vote if the cluster has at least five, and at least four of them keep file data. Otherwise up
//! to three vote. If there is a choice, a node that has been silent for 5 minutes has the weakest *claim* to
//! a vote, and a node without data comes next. If a learner has a better claim than a voter, the two swap in
//! one change, through Raft's joint consensus. The leader never demotes or swaps itself.
//!
//! - Voters are removed, demoted or swapped only while a majority of the old voters, and a majority of the
//!   new voters, follow the leader. A change that cannot commit would block all later entries.
//! - A learner gets a vote only if it is live, and has nearly all of the log.
//! - A temporary node never votes. It continues the mount of a node whose device has failed, and has its log
//!   only in memory.
//! - Silence can cost a node its vote, but never its membership: only an administrator knows whether it comes
//!   back. Other modules do unregister two kinds of silent nodes: temporary ones, and those that never
//!   complete their join.
//!
//! A node is *live* if its keep-alive, a report that it sends the leader each second, has arrived lately. It
//! *follows* the leader if it acknowledges Raft's messages. The view may be out of date by the time of the
//! change. That can stall the cluster until a node returns, but cannot lose a committed entry: Raft itself
//! demands a majority of the old and of the new voters for each change.

use std::collections::BTreeSet;
use std::time::Duration;

use raftstore::meta::NodeId;

/// A voter that is silent for this long gives its vote to a learner. A reboot takes less.
pub const VOTE_MOVES_AFTER: Duration = Duration::from_mins(5);

/// What the leader knows about the members when it decides.
#[derive(Debug, Clone, Default)]
pub struct MembershipView {
    /// This node, which leads.
    pub leader: NodeId,
    /// Nodes in the replicated state.
    pub registered: BTreeSet<NodeId>,
    /// Those of them that are temporary. They never vote, because their journals are only in memory.
    pub temporary: BTreeSet<NodeId>,
    /// Those of them that have sent a keep-alive recently.
    pub live: BTreeSet<NodeId>,
    /// Members of Raft that acknowledge the leader's messages now, and the leader.
    pub following: BTreeSet<NodeId>,
    /// Raft's voters; while the configuration is joint, those of both halves.
    pub voters: BTreeSet<NodeId>,
    /// A change of the voters was not finished: decisions need a majority of the old voters *and* a majority
    /// of the new ones.
    pub joint: bool,
    pub learners: BTreeSet<NodeId>,
    /// Members that have nearly all of the log.
    pub caught_up: BTreeSet<NodeId>,
    /// Nodes that keep no file data.
    pub without_data: BTreeSet<NodeId>,
    /// Nodes that have been silent for [`VOTE_MOVES_AFTER`].
    pub long_silent: BTreeSet<NodeId>,
}

/// One change of Raft's membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Finish a change that another leader began. Its second half is a separate log entry, and that leader
    /// may have died before it.
    Finish,
    /// The leader itself is no longer registered. This voter must lead, and remove it from Raft.
    TransferLeadership(NodeId),
    /// Remove voters that are no longer registered. They do not stay as learners.
    RemoveVoters(BTreeSet<NodeId>),
    /// Remove learners that are no longer registered.
    RemoveLearners(BTreeSet<NodeId>),
    /// Add a registered node to Raft. Each node begins as a learner.
    AddLearner(NodeId),
    /// Turn learners into voters.
    Promote(BTreeSet<NodeId>),
    /// Turn a voter into a learner.
    Demote(NodeId),
    /// The two exchange their roles.
    Swap { voter: NodeId, learner: NodeId },
}

impl MembershipView {
    /// Nodes with a higher value get a vote first, and lose it last. The first part says that the node has
    /// not been silent for long, and the second that it keeps data.
    fn claim_to_vote(&self, node: NodeId) -> (bool, bool) {
        (
            !self.long_silent.contains(&node),
            !self.without_data.contains(&node),
        )
    }

    /// Whether these voters could decide anything: a majority of them must follow the leader.
    fn could_decide(&self, voters: &BTreeSet<NodeId>) -> bool {
        voters.intersection(&self.following).count() > voters.len() / 2
    }

    /// Whether the removal of these voters could be committed: that takes a majority of the old voters and a
    /// majority of the new ones.
    fn could_remove(&self, voters: &BTreeSet<NodeId>) -> bool {
        self.could_decide(&self.voters) && self.could_decide(&(&self.voters - voters))
    }
}

/// Why a node cannot be removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotRemovable {
    /// No node would be left.
    #[error(
        "it is the only node of the cluster: to give the cluster up, stop the daemon and delete its store"
    )]
    Last,
    /// The other voters would have no majority.
    #[error(
        "without it {following} of {voters} voters would be reachable and {needed} are needed: the cluster would stop"
    )]
    NoMajority {
        /// Of the other voters, those that can be reached.
        following: usize,
        /// The other voters.
        voters: usize,
        /// Their majority.
        needed: usize,
        /// The other voters that cannot be reached.
        silent: BTreeSet<NodeId>,
    },
}

/// Returns how many of `nodes` members should vote. Above two, an even number only makes the quorum larger,
/// and more than five voters only make it slower. With five voters, an fsync needs its chunks on three
/// devices. So four nodes must keep data, for one of them to be able to fail.
#[must_use]
pub fn voters_wanted(nodes: usize, data_nodes: usize) -> usize {
    if nodes >= 5 && data_nodes >= 4 {
        5
    } else {
        nodes.min(3)
    }
}

/// Returns the most urgent change towards the wanted membership, if one is needed and possible.
#[must_use]
pub fn next_change(view: &MembershipView) -> Option<MembershipChange> {
    if view.joint {
        return Some(MembershipChange::Finish);
    }

    // Nodes that are no longer registered leave Raft, beginning with the leader itself.
    let gone = |members: &BTreeSet<NodeId>| -> BTreeSet<NodeId> { members - &view.registered };
    if !view.registered.contains(&view.leader) {
        let target = view
            .voters
            .iter()
            .find(|v| view.registered.contains(v) && view.live.contains(v));
        return target.copied().map(MembershipChange::TransferLeadership);
    }
    let gone_voters = gone(&view.voters);
    // A node may die after the command that removes another one, and before this step. Then this change could
    // never be committed, nor anything after it. So the removed node has to keep voting.
    if !gone_voters.is_empty() && view.could_remove(&gone_voters) {
        return Some(MembershipChange::RemoveVoters(gone_voters));
    }
    let gone_learners = gone(&view.learners);
    if !gone_learners.is_empty() {
        return Some(MembershipChange::RemoveLearners(gone_learners));
    }

    // A newly registered node enters Raft once it has sent a keep-alive.
    let members: BTreeSet<NodeId> = &view.voters | &view.learners;
    if let Some(newcomer) = view
        .live
        .iter()
        .find(|n| view.registered.contains(n) && !members.contains(n))
    {
        return Some(MembershipChange::AddLearner(*newcomer));
    }

    // Too many voters: the weakest one that the quorum can spare becomes a learner.
    let lasting = &members - &view.temporary;
    let wanted = voters_wanted(lasting.len(), (&lasting - &view.without_data).len());
    // In descending order, so that of equally weak voters the newest one loses its vote.
    let other_voters = view
        .voters
        .iter()
        .rev()
        .copied()
        .filter(|voter| *voter != view.leader);
    if view.voters.len() > wanted {
        let candidates = other_voters.filter(|voter| view.could_remove(&BTreeSet::from([*voter])));
        let weakest = candidates.min_by_key(|voter| (view.live.contains(voter), view.claim_to_vote(*voter)));
        return weakest.map(MembershipChange::Demote);
    }

    // Too few voters: the learners with the best claims get a vote.
    let is_ready = |learner: &NodeId| {
        view.caught_up.contains(learner) && view.live.contains(learner) && !view.temporary.contains(learner)
    };
    let mut ready: Vec<NodeId> = view.learners.iter().copied().filter(is_ready).collect();
    ready.sort_by_key(|learner| std::cmp::Reverse(view.claim_to_vote(*learner)));
    let missing = wanted.saturating_sub(view.voters.len());
    // From three voters directly to five: four would tolerate no more failures than three. Below three, one
    // learner at a time is promoted.
    let step = if view.voters.len() >= 3 {
        missing
    } else {
        missing.min(1)
    };
    if step > 0 && ready.len() >= step {
        return Some(MembershipChange::Promote(ready.into_iter().take(step).collect()));
    }

    // Otherwise the weakest voter swaps with the best learner, if that one has a better claim.
    let voter = other_voters.min_by_key(|voter| view.claim_to_vote(*voter))?;
    let learner = ready
        .into_iter()
        .find(|learner| view.following.contains(learner))?;
    let is_better = view.claim_to_vote(learner) > view.claim_to_vote(voter);
    // The learner follows the leader, so the new voters have a majority if the old ones have.
    (is_better && view.could_decide(&view.voters)).then_some(MembershipChange::Swap { voter, learner })
}

/// Checks that an administrator may remove `node`: another node remains, and a majority of the remaining
/// voters follows the leader.
pub fn may_remove(view: &MembershipView, node: NodeId) -> Result<(), NotRemovable> {
    if (&view.registered - &view.temporary).len() <= 1 && !view.temporary.contains(&node) {
        return Err(NotRemovable::Last);
    }
    if !view.voters.contains(&node) {
        return Ok(());
    }

    // Voters that were removed before will leave as well.
    let mut rest = &view.voters & &view.registered;
    rest.remove(&node);
    if view.could_decide(&rest) {
        return Ok(());
    }
    Err(NotRemovable::NoMajority {
        following: rest.intersection(&view.following).count(),
        voters: rest.len(),
        needed: rest.len() / 2 + 1,
        silent: &rest - &view.following,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: impl IntoIterator<Item = NodeId>) -> BTreeSet<NodeId> {
        ids.into_iter().collect()
    }

    /// Carries out changes until there are none; returns how many.
    fn settle(view: &mut MembershipView) -> usize {
        for count in 0..64 {
            view.following = &view.live | &view.voters;
            let Some(step) = next_change(view) else {
                return count;
            };
            match step {
                MembershipChange::Finish => view.joint = false,
                MembershipChange::TransferLeadership(to) => view.leader = to,
                MembershipChange::RemoveVoters(nodes) => view.voters = &view.voters - &nodes,
                MembershipChange::RemoveLearners(nodes) => view.learners = &view.learners - &nodes,
                MembershipChange::AddLearner(node) => {
                    assert!(view.learners.insert(node));
                    view.caught_up.insert(node);
                }
                MembershipChange::Promote(nodes) => {
                    assert!(nodes.is_subset(&view.learners));
                    view.learners = &view.learners - &nodes;
                    view.voters = &view.voters | &nodes;
                }
                MembershipChange::Swap { voter, learner } => {
                    assert!(
                        view.voters.remove(&voter) && view.learners.remove(&learner) && voter != view.leader
                    );
                    view.voters.insert(learner);
                    view.learners.insert(voter);
                }
                MembershipChange::Demote(node) => {
                    assert!(view.voters.remove(&node) && node != view.leader);
                    view.learners.insert(node);
                }
            }
        }
        panic!("membership does not settle: {view:?}");
    }

    fn settled(nodes: u64, without_data: BTreeSet<NodeId>) -> MembershipView {
        let mut view = MembershipView {
            leader: 1,
            voters: set([1]),
            registered: set(1..=nodes),
            live: set(1..=nodes),
            without_data,
            ..MembershipView::default()
        };
        settle(&mut view);
        view
    }

    #[test]
    fn nodes_without_data_vote_only_to_make_the_number_odd() {
        assert_eq!(settled(5, set([2, 3, 4])).voters, set([1, 2, 5]));
        assert_eq!(settled(6, set([2, 3])).voters, set([1, 2, 4, 5, 6]));
        let mut view = settled(5, set([2, 3]));
        assert_eq!(view.voters, set([1, 4, 5]));
        view.without_data = set([3, 4]);
        settle(&mut view);
        assert_eq!(view.voters, set([1, 2, 5]));
    }

    #[test]
    fn spare_nodes_take_the_votes_of_nodes_that_stay_silent() {
        let mut view = settled(7, set([6]));
        for (dead, voters) in [(2, [1, 3, 4, 5, 7]), (3, [1, 4, 5, 6, 7]), (4, [1, 4, 5, 6, 7])] {
            view.live.remove(&dead);
            assert_eq!(settle(&mut view), 0);
            view.long_silent.insert(dead);
            settle(&mut view);
            assert_eq!(view.voters, set(voters));
        }
    }

    #[test]
    fn voters_follow_the_number_of_nodes() {
        let mut view = MembershipView {
            leader: 1,
            voters: set([1]),
            registered: set([1]),
            live: set([1]),
            ..MembershipView::default()
        };
        for (nodes, voters) in [(1, 1), (2, 2), (3, 3), (4, 3), (5, 5), (6, 5), (7, 5)] {
            view.registered = set(1..=nodes);
            view.live = view.registered.clone();
            settle(&mut view);
            assert_eq!(
                (view.voters.len(), view.learners.len() as u64),
                (voters, nodes - voters as u64)
            );
        }
        for (nodes, voters) in [(6, 5), (5, 5), (4, 3), (3, 3), (2, 2), (1, 1)] {
            view.registered = set(1..=nodes);
            view.live = view.registered.clone();
            settle(&mut view);
            assert_eq!(view.voters.len(), voters, "{nodes} nodes");
        }
    }

    #[test]
    fn a_removed_leader_hands_over_first() {
        let mut view = MembershipView {
            leader: 1,
            registered: set([2, 3]),
            live: set([2, 3]),
            voters: set([1, 2, 3]),
            ..MembershipView::default()
        };
        assert_eq!(next_change(&view), Some(MembershipChange::TransferLeadership(2)));
        settle(&mut view);
        assert_eq!(view.voters, set([2, 3]));
    }

    #[test]
    fn a_change_that_was_left_half_done_is_finished_first() {
        let mut view = MembershipView {
            leader: 1,
            joint: true,
            registered: set(1..=3),
            live: set(1..=3),
            voters: set(1..=3),
            ..MembershipView::default()
        };
        assert_eq!(next_change(&view), Some(MembershipChange::Finish));
        // Also when there is something else to do.
        view.registered = set(1..=2);
        assert_eq!(next_change(&view), Some(MembershipChange::Finish));
        settle(&mut view);
        assert!(!view.joint && view.voters == set(1..=2));
    }

    #[test]
    fn silent_members_stay() {
        let view = MembershipView {
            leader: 1,
            joint: false,
            registered: set(1..=4),
            temporary: set([]),
            live: set([1, 2, 4]),
            following: set([1, 2, 4]),
            voters: set(1..=3),
            learners: set([4]),
            caught_up: set([4]),
            ..MembershipView::default()
        };
        assert_eq!(next_change(&view), None);
    }

    #[test]
    fn a_temporary_node_only_learns() {
        // The third node's device has failed, and the fourth one continues its mount.
        let mut view = MembershipView {
            leader: 1,
            registered: set(1..=4),
            temporary: set([4]),
            live: set([1, 2, 4]),
            voters: set(1..=3),
            ..MembershipView::default()
        };
        assert_eq!(next_change(&view), Some(MembershipChange::AddLearner(4)));
        settle(&mut view);
        assert_eq!((&view.voters, &view.learners), (&set(1..=3), &set([4])));
        // It does not take the place of a voter that was removed, and does not make an even number odd.
        view.registered.remove(&3);
        settle(&mut view);
        assert_eq!((&view.voters, &view.learners), (&set([1, 2]), &set([4])));
        assert_eq!(may_remove(&view, 4), Ok(()));
        view.registered.remove(&2);
        settle(&mut view);
        assert_eq!(view.voters, set([1]));
        assert_eq!(may_remove(&view, 1), Err(NotRemovable::Last));
        view.registered.remove(&4);
        settle(&mut view);
        assert!(view.learners.is_empty());
    }

    #[test]
    fn laggards_are_not_promoted() {
        let mut view = MembershipView {
            leader: 1,
            registered: set(1..=3),
            live: set(1..=3),
            voters: set([1, 2]),
            learners: set([3]),
            ..MembershipView::default()
        };
        assert_eq!(next_change(&view), None);
        view.caught_up = set([3]);
        assert_eq!(next_change(&view), Some(MembershipChange::Promote(set([3]))));
    }

    /// Three voters, of which the third is dead.
    fn one_of_three_dead() -> MembershipView {
        MembershipView {
            leader: 1,
            registered: set(1..=3),
            live: set([1, 2]),
            following: set([1, 2]),
            voters: set(1..=3),
            ..MembershipView::default()
        }
    }

    #[test]
    fn removal_that_would_stop_the_cluster_is_refused() {
        let mut view = one_of_three_dead();
        assert!(
            may_remove(&view, 3).is_ok(),
            "removing the dead one is what it is for"
        );
        let refused = NotRemovable::NoMajority {
            following: 1,
            voters: 2,
            needed: 2,
            silent: set([3]),
        };
        assert_eq!(may_remove(&view, 2), Err(refused));
        view.following = set(1..=3);
        assert!(may_remove(&view, 2).is_ok());
        view.registered = set([1]);
        assert_eq!(may_remove(&view, 1), Err(NotRemovable::Last));
    }

    #[test]
    fn a_removal_that_can_not_be_committed_any_more_waits_for_the_dead_node_to_be_removed_too() {
        // The second node was removed, and then the third died.
        let mut view = one_of_three_dead();
        view.registered = set([1, 3]);
        view.live = set([1]);
        assert_eq!(next_change(&view), None);
        assert!(may_remove(&view, 3).is_ok());
        view.registered = set([1]);
        assert_eq!(
            next_change(&view),
            Some(MembershipChange::RemoveVoters(set([2, 3])))
        );
    }

    #[test]
    fn a_voter_too_many_stays_as_long_as_it_is_needed() {
        let mut view = MembershipView {
            leader: 1,
            registered: set(1..=4),
            live: set(1..=3),
            following: set(1..=3),
            voters: set(1..=4),
            ..MembershipView::default()
        };
        assert_eq!(next_change(&view), Some(MembershipChange::Demote(4)));
        view.following = set([1, 2, 4]);
        assert_eq!(
            next_change(&view),
            Some(MembershipChange::Demote(4)),
            "two of three are left"
        );
        view.following = set([1, 4]);
        assert_eq!(next_change(&view), None);
    }
}
