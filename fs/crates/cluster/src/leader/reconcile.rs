//! The leader's periodic work: it compares the cluster with what it should be, and proposes the difference.
//!
//! Much must happen that no node asks for. Raft's membership must follow the registered nodes, chunks must
//! get their replicas, join tokens expire, and large deletions go on in small steps. The [`Reconciler`] runs
//! on every node. While that node leads, it does a *round* of these steps twice a second.
//!
//! - Each step derives its work from the replicated state and the last keep-alives, the reports that each
//!   node sends every second. So a failed round or a change of the leader loses nothing: the next round finds
//!   the same work again.
//! - Each step does a bounded amount of work in one round, because all changes wait while a node applies an
//!   entry.
//! - A new leader decides nothing before it has applied all that earlier leaders committed. This task waits
//!   for that after each election, and only then marks the leader as *ready* to serve keep-alives and leases
//!   (permissions to use an inode without asking).
//!
//! A proposal whose answer was lost may still commit, beside that of the next round. That is harmless,
//! because each op of a round either sets a value, removes something if it is still there, or tells the state
//! machine to do the next part of a job whose position is in the state.
//!
//! The decisions themselves are in `membership.rs`, `placement.rs`, `join_timers.rs` and `temporary.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_base::timing::FOLLOWS_WITHIN;
use bramble_chunk::roles;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, Instant as _};
use raftstore::clock::{Clock, Moment};
use raftstore::kv::KvError;
use raftstore::meta::{FEATURE_LEVEL, MetaStore, NodeId, NodeInfo, Op, VolumeOp};
use raftstore::raft::Member;

use super::error::RoundError;
use super::join_timers::JoinTimers;
use super::leadership::Leadership;
use super::liveness::Liveness;
use super::membership::{self, MembershipChange, MembershipView};
use super::placement::{self, StorageNode};
use super::renewal_ban;
use super::sessions::SessionWatch;
use super::temporary;
use crate::ClusterParts;
use crate::client::directory::Directory;
use crate::raft::{self, Raft};

/// Time between two rounds.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// A learner that lacks no more than this many log entries may vote.
const CAUGHT_UP_ENTRIES: u64 = 256;
/// Placement groups (sets of chunks that the same nodes store) that move to other nodes in one round. Groups
/// that lack copies all change at once, beyond this limit.
const PLACEMENTS_PER_ROUND: usize = 16;
/// Directory entries of removed volumes and snapshots that one proposal removes, and the number of such
/// proposals in one round.
const PRUNE_ENTRIES: u32 = 1024;
const PRUNES_PER_ROUND: usize = 4;
/// Rows of removed snapshots that one proposal handles, and the number of such proposals in one round.
const SCAN_ROWS: u32 = 1024;
const SCAN_STEPS_PER_ROUND: usize = 4;
/// Names and extents that one round adds to the use of their projects.
const RECOUNT_ROWS: u32 = 2048;
/// Log entries of one round that free locks of expired sessions.
const RELEASES_PER_ROUND: usize = 16;
/// A new leader that has not caught up tries again after this time.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(50);

/// Does the leader's periodic work.
pub struct Reconciler {
    id: NodeId,
    raft: Raft,
    leadership: Arc<Leadership>,
    meta: Arc<MetaStore>,
    directory: Arc<Directory>,
    clock: Arc<dyn Clock>,
    sessions: SessionWatch,
    join_timers: JoinTimers,
    /// When this leader first saw each temporary node.
    temporary_since: BTreeMap<NodeId, Moment>,
    /// The inputs with which the placement table was last found correct: the applied index, and the nodes
    /// that get chunks. While they stay the same, a round need not compute the placement again.
    placed: Option<(u64, Vec<StorageNode>)>,
}

impl Reconciler {
    #[must_use]
    pub fn new(parts: ClusterParts) -> Self {
        Self {
            sessions: SessionWatch::new(parts.clone()),
            id: parts.id,
            raft: parts.raft,
            leadership: parts.leadership,
            meta: parts.meta,
            directory: parts.directory,
            clock: parts.clock,
            join_timers: JoinTimers::default(),
            temporary_since: BTreeMap::new(),
            placed: None,
        }
    }

    /// Runs until the node stops.
    pub async fn run(mut self) {
        // The term for which this node has prepared itself as the leader.
        let mut ready_term = None;
        loop {
            tokio::select! {
                () = task::next_round(ROUND_INTERVAL) => {}
                () = self.elected(ready_term) => {}
            }
            let Some(term) = raft::leading_term(&self.raft) else {
                ready_term = None;
                // This node may lead next, so it keeps the timers of tokens and joins running too. Only the
                // leader proposes what is due.
                let _ = self
                    .join_timers
                    .update(&self.meta.reader(), self.clock.monotonic(), |_| false);
                continue;
            };

            if ready_term != Some(term) {
                if let Err(error) = self.become_leader(term).await {
                    tracing::debug!(%error, "this leader is not ready yet");
                    tokio::time::sleep(CATCH_UP_INTERVAL).await;
                    continue;
                }
                ready_term = Some(term);
            }

            if let Err(error) = self.round().await {
                tracing::debug!(%error, "the leader's periodic work stopped early");
            }
        }
    }

    /// Returns once this node leads in a term other than `ready_term`. All nodes wait for a new leader to
    /// become ready, so it must not sleep until the next round.
    async fn elected(&self, ready_term: Option<u64>) {
        let term = || raft::leading_term(&self.raft);
        loop {
            raft::until(&self.raft, || {
                self.leadership.leads() && term().is_none_or(|term| Some(term) != ready_term)
            })
            .await;
            if term().is_some() {
                return;
            }
            // Raft reports the leader a moment before the term.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Prepares this node to lead in `term`. It catches up with all that earlier leaders committed, starts
    /// the timers of the open sessions, and begins an empty table of leases. Only then is it ready.
    async fn become_leader(&mut self, term: u64) -> Result<(), RoundError> {
        self.leadership.liveness().become_leader();
        self.temporary_since.clear();
        self.leadership.catch_up().await?;
        self.directory.update(&self.meta.reader())?;
        self.sessions.inherit(term).await?;
        self.leadership.leases().begin(term)?;
        self.leadership.set_ready(term);
        tracing::info!(term, "this node leads the cluster");
        Ok(())
    }

    async fn round(&mut self) -> Result<(), RoundError> {
        let nodes = self.meta.reader().nodes()?;
        self.leadership
            .liveness()
            .retain(|id| nodes.iter().any(|node| node.id == id));

        self.release_locks().await?;
        self.raise_feature_level(&nodes).await?;
        // While the cluster's feature level is too old for this binary, this step can be refused. Its error
        // is kept for later, because the steps that remove a node must work even then.
        let expired = self.expire_tokens_and_joins().await;
        self.follow_addresses(&nodes).await?;
        self.remove_temporary(&nodes).await?;
        self.change_membership(&nodes).await?;
        self.assign_groups(&nodes).await?;

        expired?;
        self.prune().await?;
        self.scan_rows().await?;
        self.recount().await
    }

    /// Removes some entries of directory trees that have lost their names: those of removed volumes and
    /// snapshots.
    async fn prune(&self) -> Result<(), RoundError> {
        for _ in 0..PRUNES_PER_ROUND {
            if !self.meta.reader().has_doomed()? {
                break;
            }
            let entries_max = PRUNE_ENTRIES;
            let op = Op::Volume(VolumeOp::Prune { entries_max });
            self.leadership.propose_system(op).await?;
        }
        Ok(())
    }

    /// Continues the pass that moves or deletes the saved rows of removed snapshots. A saved row is an old
    /// version of a row of the metadata, which a snapshot shows.
    async fn scan_rows(&self) -> Result<(), RoundError> {
        for _ in 0..SCAN_STEPS_PER_ROUND {
            if !self.meta.reader().has_row_scans()? {
                break;
            }
            let op = Op::Volume(VolumeOp::ScanRows { rows_max: SCAN_ROWS });
            self.leadership.propose_system(op).await?;
        }
        Ok(())
    }

    /// Continues to count the use of projects (directory trees with a quota) whose figures do not contain all
    /// their names and extents yet.
    async fn recount(&self) -> Result<(), RoundError> {
        if self.meta.reader().has_recounts()? {
            let op = Op::Volume(VolumeOp::Recount {
                rows_max: RECOUNT_ROWS,
            });
            self.leadership.propose_system(op).await?;
        }
        Ok(())
    }

    /// Frees the remaining file locks of nodes whose sessions have expired. A *session* is a node's
    /// registration in the cluster, to which its locks and leases belong. One log entry can free only some of
    /// the locks.
    async fn release_locks(&self) -> Result<(), RoundError> {
        for _ in 0..RELEASES_PER_ROUND {
            let Some(session) = self.meta.reader().expired_lock_holder()? else {
                break;
            };
            self.leadership
                .propose_system(Op::ExpireSession { session })
                .await?;
        }
        Ok(())
    }

    async fn expire_tokens_and_joins(&mut self) -> Result<(), RoundError> {
        let has_started =
            |node| self.leadership.liveness().is_live(node) || members_of(&self.raft).contains(&node);
        let due = self
            .join_timers
            .update(&self.meta.reader(), self.clock.monotonic(), has_started)?;
        // Proposed at the same time, so that they share the journals' syncs.
        futures::future::try_join_all(due.into_iter().map(|op| self.leadership.propose_system(op))).await?;
        Ok(())
    }

    /// Raises the cluster's feature level, the version of the rules for applying the log, to the highest one
    /// that every node supports. An older binary could not read log entries of a higher level.
    async fn raise_feature_level(&self, nodes: &[NodeInfo]) -> Result<(), RoundError> {
        let reached = self.meta.reader().feature_level()?;
        if reached >= FEATURE_LEVEL {
            return Ok(());
        }

        let ids = nodes.iter().map(|node| node.id);
        let level = self
            .leadership
            .liveness()
            .common_feature_level(ids)
            .min(FEATURE_LEVEL);
        if level > reached {
            tracing::info!(level, "raising the feature level: every node supports it");
            self.leadership
                .propose_system(Op::SetFeatureLevel { level })
                .await?;
        }
        Ok(())
    }

    /// Records the new addresses of nodes that have moved. The node's own report is enough, because its
    /// certificate proves who it is. An empty address means that another live node has reported the same one.
    async fn follow_addresses(&self, nodes: &[NodeInfo]) -> Result<(), RoundError> {
        for node in nodes {
            let last = self.leadership.liveness().last_keep_alive(node.id);
            let listen = last.map(|last| last.listen).filter(|listen| !listen.is_empty());
            if let Some(listen) = listen.filter(|listen| *listen != node.listen) {
                // The op replaces the whole record, and a command may have changed `leaving` while this round
                // has waited. `apply` cannot compare, so a change that is not applied yet can still get lost.
                let nodes_now = self.meta.reader().nodes()?;
                let Some(current) = nodes_now.into_iter().find(|current| current.id == node.id) else {
                    continue;
                };

                tracing::info!(
                    node = node.id,
                    from = node.listen,
                    to = listen,
                    "a node has a new address"
                );
                let change = NodeInfo { listen, ..current };
                self.leadership.propose_system(Op::UpdateNode(change)).await?;
            }
        }
        Ok(())
    }

    /// Removes temporary nodes that have ended without saying so, for example because their machines lost
    /// power. A temporary node has its store in memory, and continues the mount of a node whose device has
    /// failed.
    async fn remove_temporary(&mut self, nodes: &[NodeInfo]) -> Result<(), RoundError> {
        let now = self.clock.monotonic();
        let temporary = || nodes.iter().filter(|node| node.is_temporary());
        self.temporary_since
            .retain(|id, _| temporary().any(|node| node.id == *id));
        for node in temporary() {
            self.temporary_since.entry(node.id).or_insert(now);
        }

        let liveness = self.leadership.liveness();
        // A node that has just been registered is silent only since this leader first saw it.
        let silent = |node| {
            let last = liveness.last_keep_alive(node).map(|last| last.at);
            let since = self.temporary_since.get(&node).copied();
            now.since(last.max(since).unwrap_or(now))
        };
        let unneeded = temporary::unneeded(nodes, |node| liveness.is_live(node), silent);
        for node in unneeded {
            tracing::info!(node, "removing a temporary node that is not needed any more");
            renewal_ban::remove_temporary(&self.leadership, &self.meta, node).await?;
        }
        Ok(())
    }

    /// Carries out the next change of Raft's membership, if one is due.
    async fn change_membership(&self, nodes: &[NodeInfo]) -> Result<(), RoundError> {
        let view = membership_view(&self.raft, &self.meta, self.leadership.liveness())?;
        let Some(step) = membership::next_change(&view) else {
            return Ok(());
        };

        tracing::info!(?step, "changing the membership");
        // The flag says whether the nodes that lose their votes stay in Raft as learners.
        let (change, keep_as_learners) = match step {
            // An empty change makes openraft leave the joint configuration.
            MembershipChange::Finish => (ChangeMembers::AddVoterIds(BTreeSet::new()), true),
            MembershipChange::TransferLeadership(to) => {
                let done = self.raft.trigger().transfer_leader(to).await;
                return done.map_err(|error| RoundError::Membership(error.to_string()));
            }
            MembershipChange::RemoveVoters(ids) => (ChangeMembers::RemoveVoters(ids), false),
            MembershipChange::RemoveLearners(ids) => (ChangeMembers::RemoveNodes(ids), false),
            MembershipChange::AddLearner(id) => {
                let node = nodes.iter().find(|node| node.id == id);
                let node = node.ok_or_else(|| RoundError::Membership(format!("node {id} vanished")))?;
                let member = Member {
                    name: node.name.clone(),
                    listen: node.listen.clone(),
                };
                (ChangeMembers::AddNodes(BTreeMap::from([(id, member)])), true)
            }
            MembershipChange::Promote(ids) => (ChangeMembers::AddVoterIds(ids), true),
            MembershipChange::Demote(id) => (ChangeMembers::RemoveVoters(BTreeSet::from([id])), true),
            MembershipChange::Swap { voter, learner } => (
                // The symmetric difference takes the voter out, and puts the learner in.
                ChangeMembers::ReplaceAllVoters(&view.voters ^ &BTreeSet::from([voter, learner])),
                true,
            ),
        };

        let changed = self.raft.change_membership(change, keep_as_learners).await;
        changed
            .map(drop)
            .map_err(|error| RoundError::Membership(error.to_string()))
    }

    /// Assigns placement groups to the members of Raft that keep data.
    async fn assign_groups(&mut self, nodes: &[NodeInfo]) -> Result<(), RoundError> {
        let members = &members_of(&self.raft) - &roles::nodes_without_data(&self.meta.reader())?;
        let liveness = self.leadership.liveness();
        let reader = self.meta.reader();
        let candidates: Vec<StorageNode> = nodes
            .iter()
            .filter(|node| members.contains(&node.id) && !node.is_temporary())
            .map(|node| liveness.weighted_node(node.id))
            .collect();
        let replicas = reader.cluster()?.map_or(1, |cluster| cluster.replicas);
        let is_being_removed = |id| nodes.iter().any(|node| node.id == id && node.leaving);
        // A node gives its groups up if it is being removed, or has been silent for an hour.
        let leaving = |node| is_being_removed(node) || (node != self.id && liveness.is_lost(node));
        let eligible = placement::eligible(&candidates, leaving, replicas as usize);

        let current = (self.meta.applied_index(), eligible.clone());
        if self.placed.as_ref() == Some(&current) {
            return Ok(());
        }

        let table = reader.placement_table()?;
        let changes = placement::changes(&table, &eligible, replicas as usize);
        if changes.is_empty() {
            self.placed = Some(current);
        }

        // Groups that get more copies change at once, because their data may be on one node only. The others
        // move slowly.
        let (urgent, moves): (Vec<_>, Vec<_>) = changes
            .into_iter()
            .partition(|(group, nodes)| table[*group as usize].len() < nodes.len());
        let moves = moves.into_iter().take(PLACEMENTS_PER_ROUND);
        let set = urgent.into_iter().chain(moves).map(|(group, nodes)| {
            // Proposed at the same time, so that they share the journals' syncs.
            self.leadership.propose_system(Op::SetPlacement { group, nodes })
        });
        futures::future::try_join_all(set).await?;
        Ok(())
    }
}

/// All members of Raft, voters and learners.
fn members_of(raft: &Raft) -> BTreeSet<NodeId> {
    let stored = raft::membership(raft);
    stored.membership().nodes().map(|(id, _)| *id).collect()
}

/// Gathers what the leader knows about the members, from the replicated state, Raft and the keep-alives.
///
/// # Errors
/// If this node's state cannot be read.
pub fn membership_view(
    raft: &Raft,
    meta: &MetaStore,
    liveness: &Liveness,
) -> Result<MembershipView, KvError> {
    let nodes = meta.reader().nodes()?;
    let registered: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    let temporary = nodes.iter().filter(|node| node.is_temporary());

    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    let last = metrics.last_log_index.unwrap_or(0);
    let is_caught_up = |id: &NodeId| {
        let matched = metrics
            .replication
            .as_ref()
            .and_then(|progress| progress.get(id).cloned().flatten());
        matched.is_some_and(|matched| matched.index + CAUGHT_UP_ENTRIES >= last)
    };

    // This is openraft's term for the members without a vote.
    let learners: BTreeSet<NodeId> = membership.non_write_voter_ids().collect();
    let mut live: BTreeSet<NodeId> = registered
        .iter()
        .copied()
        .filter(|id| liveness.is_live(*id))
        .collect();
    if registered.contains(&metrics.id) {
        live.insert(metrics.id);
    }

    let acknowledged = metrics.heartbeat.iter().flatten();
    let mut following: BTreeSet<NodeId> = acknowledged
        .filter(|(_, at)| at.is_some_and(|at| at.elapsed() < FOLLOWS_WITHIN))
        .map(|(id, _)| *id)
        .collect();
    following.insert(metrics.id);

    let is_long_silent =
        |id: &NodeId| !following.contains(id) && liveness.silence(*id) >= membership::VOTE_MOVES_AFTER;
    Ok(MembershipView {
        leader: metrics.id,
        long_silent: registered.iter().copied().filter(is_long_silent).collect(),
        without_data: roles::nodes_without_data(&meta.reader())?,
        registered,
        temporary: temporary.map(|node| node.id).collect(),
        live,
        following,
        voters: membership.voter_ids().collect(),
        joint: membership.get_joint_config().len() > 1,
        caught_up: membership
            .nodes()
            .map(|(id, _)| *id)
            .filter(is_caught_up)
            .collect(),
        learners,
    })
}
