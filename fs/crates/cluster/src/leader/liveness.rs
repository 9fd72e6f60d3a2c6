//! The leader's memory of keep-alives: which nodes and sessions are alive, and what each node has last
//! reported.
//!
//! A node's leases (permissions to use an inode without asking) and file locks belong to its *session*, which
//! it renews with a *keep-alive* to the leader each second. `leadership.rs` records each keep-alive here in
//! two ways:
//!
//! - For the *node*: its statistics, version and address. The leader reads them to choose the voters, the
//!   nodes for each chunk, and the feature level (the version of the rules for applying the log), and
//!   [`Liveness::report`] passes them on to all nodes.
//! - For its *session*: a timer. `sessions.rs` regularly asks for the [`Liveness::verdicts`] of those timers:
//!   which sessions it must end, or *suspend* so that they cannot commit.
//!
//! The invariants:
//!
//! - Nothing here is replicated, so a new leader knows nothing. It counts silence from its election, and so
//!   never overestimates it. Only [`Liveness::inherit`] starts timers earlier, from a moment that a majority
//!   of the voters has reported. No earlier leader has confirmed a keep-alive after that moment, because each
//!   confirmation needs a majority too, and two majorities share a voter (`contacts.rs`).
//! - A verdict is final. The session is *condemned* until this node has applied its suspension or its end,
//!   and meanwhile the leader confirms none of its keep-alives. Otherwise the node would go on using leases
//!   that the leader is about to give away.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::timing::{REQUESTS_REPEATED_WITHIN, SILENT_AFTER, SUSPECT_AFTER};
use bramble_proto::{KeepAliveRequest, MemberState, NodeProgress, NodeStats};
use parking_lot::{Mutex, MutexGuard};
use raftstore::clock::{Clock, Moment};
use raftstore::meta::{NodeId, SessionId};

use super::placement::StorageNode;
use super::session_timer::{DaemonStage, JudgedSession, ProbeOutcome, SessionTimer, SessionVerdict};

/// A node that is silent for this long may not come back, so its chunks are copied to other nodes.
const LOST_AFTER: Duration = Duration::from_hours(1);

/// The last keep-alive of a node.
#[derive(Debug, Clone)]
pub struct LastKeepAlive {
    /// When it arrived.
    pub at: Moment,
    /// The daemon continues a session, and does not serve its mount yet. It sends no statistics, and the answer does
    /// not extend its leases.
    pub is_starting: bool,
    /// The log index that the node had applied.
    pub applied_index: u64,
    /// The version of its binary.
    pub version: String,
    /// Memory and device, as last reported. The capacity is 0 if the node has reported nothing.
    pub stats: NodeStats,
    /// How well the node keeps up: its lag behind the log, and the speed of its links.
    pub progress: Option<NodeProgress>,
    /// The address on which it listens. Empty if another live node has reported the same one.
    pub listen: String,
    /// The highest feature level that its binary supports. A daemon normally reports it only once it has
    /// mounted the filesystem. Until then, this is the last level that the node has reported to this leader,
    /// or 0.
    pub feature_level: u32,
}

/// Knows which nodes and sessions are alive.
pub struct Liveness {
    clock: Arc<dyn Clock>,
    state: Mutex<LivenessState>,
    /// The nodes that are about to be removed, and whose keep-alives the leader must not confirm. A node is
    /// listed once for each [`super::renewal_ban::RenewalBan`] that has it.
    banned: Mutex<Vec<NodeId>>,
}

#[derive(Default)]
struct LivenessState {
    /// When this leader began to count: at its election, or at the last restart of all timeouts.
    since: Moment,
    /// When this leader last registered a node.
    last_join: Moment,
    nodes: BTreeMap<NodeId, LastKeepAlive>,
    sessions: BTreeMap<SessionId, SessionTimer>,
    /// The verdicts that are not applied yet. The leader confirms no keep-alive of these sessions.
    condemned: BTreeMap<SessionId, SessionVerdict>,
}

impl LivenessState {
    /// Whether a live node other than `node` listens on this address.
    fn is_address_taken(&self, listen: &str, node: NodeId, now: Moment) -> bool {
        let mut others = self.nodes.iter().filter(|(id, _)| **id != node);
        others.any(|(_, last)| last.listen == listen && now.since(last.at) < SILENT_AFTER)
    }
}

impl Liveness {
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let state = LivenessState {
            since: clock.monotonic(),
            ..LivenessState::default()
        };
        Self {
            clock,
            state: Mutex::new(state),
            banned: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, LivenessState> {
        self.state.lock()
    }

    /// Called when this node has just become the leader: forgets earlier keep-alives, and starts all timeouts
    /// again.
    pub fn become_leader(&self) {
        *self.state() = LivenessState {
            since: self.clock.monotonic(),
            ..LivenessState::default()
        };
    }

    /// Starts the timers of the sessions that were open when this leader was elected, at `last_contact`: the
    /// last moment at which an earlier leader can have confirmed a keep-alive. If that is long ago, the
    /// network was down and all nodes may be healthy. Each session then gets the full time from now.
    pub fn inherit(&self, sessions: impl IntoIterator<Item = SessionId>, last_contact: Moment) {
        let now = self.clock.monotonic();
        if now.since(last_contact) >= SILENT_AFTER {
            return;
        }
        let mut state = self.state();
        for session in sessions {
            state
                .sessions
                .entry(session)
                .or_insert(SessionTimer::inherited(last_contact));
        }
    }

    /// Starts all timeouts again, because this process has stood still, or had no majority for a while.
    /// Healthy nodes could not reach it then. It also forgets the last keep-alives. Sessions keep their
    /// verdicts, which may be in the log already.
    pub fn restart_timeouts(&self) {
        let mut state = self.state();
        *state = LivenessState {
            since: self.clock.monotonic(),
            condemned: std::mem::take(&mut state.condemned),
            ..LivenessState::default()
        };
    }

    /// Records what a keep-alive says about its node.
    pub fn record_keep_alive(&self, request: &KeepAliveRequest) {
        let now = self.clock.monotonic();
        let is_starting = request.stats.is_none();
        let mut state = self.state();
        let before = state.nodes.get(&request.node_id);
        let known_level = before.map_or(0, |last| last.feature_level);
        let is_address_taken = state.is_address_taken(&request.listen, request.node_id, now);

        let last = LastKeepAlive {
            at: now,
            is_starting,
            applied_index: request.applied_index,
            version: request.version.clone(),
            stats: request.stats.unwrap_or(NodeStats {
                // A starting daemon sends no statistics, so the last ones stay. But it serves no chunks yet.
                chunks_complete: false,
                ..before.map(|last| last.stats).unwrap_or_default()
            }),
            progress: request.progress.clone(),
            listen: if is_address_taken {
                String::new()
            } else {
                request.listen.clone()
            },
            feature_level: match request.feature_level {
                // 0 means that the daemon does not report its level yet.
                0 => known_level,
                level => level,
            },
        };
        state.nodes.insert(request.node_id, last);
    }

    /// Restarts the timer of the session that the keep-alive names. That session must belong to the sender.
    pub fn keep_session(&self, request: &KeepAliveRequest) {
        let now = self.clock.monotonic();
        let mut state = self.state();
        let stage = if request.stats.is_none() {
            DaemonStage::Starting
        } else {
            DaemonStage::Running
        };
        let timer = state.sessions.entry(SessionId(request.session));
        timer
            .or_insert(SessionTimer::new(now))
            .note_keep_alive(now, stage);

        // The sender also lists the sessions whose locks or open files hold up its applications.
        for wanted in &request.wanted_sessions {
            if let Some(timer) = state.sessions.get_mut(&SessionId(*wanted)) {
                timer.note_lock_wanted();
            }
        }
    }

    /// Forgets nodes that are not members.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.state().nodes.retain(|node, _| is_member(*node));
    }

    /// Returns the node's last keep-alive, if there was one.
    #[must_use]
    pub fn last_keep_alive(&self, node: NodeId) -> Option<LastKeepAlive> {
        self.state().nodes.get(&node).cloned()
    }

    /// The node with its weight for the placement of chunks: the part of its device that no other process
    /// uses.
    #[must_use]
    pub fn weighted_node(&self, node: NodeId) -> StorageNode {
        let weight_bytes = self.last_keep_alive(node).map(|last| last.stats.weight_bytes);
        StorageNode {
            node,
            weight_bytes: weight_bytes.filter(|bytes| *bytes > 0),
        }
    }

    /// Returns the highest feature level that all of `nodes` support. A node that has not called this leader
    /// counts as level 0, because it may return with any binary.
    #[must_use]
    pub fn common_feature_level(&self, nodes: impl IntoIterator<Item = NodeId>) -> u32 {
        let state = self.state();
        let of_node = |node| state.nodes.get(&node).map_or(0, |last| last.feature_level);
        nodes.into_iter().map(of_node).min().unwrap_or(0)
    }

    /// Whether the node has sent a keep-alive within [`SILENT_AFTER`].
    #[must_use]
    pub fn is_live(&self, node: NodeId) -> bool {
        let now = self.clock.monotonic();
        self.state()
            .nodes
            .get(&node)
            .is_some_and(|last| now.since(last.at) < SILENT_AFTER)
    }

    /// Whether the node has been silent for an hour. If it has never called this leader, the time counts from
    /// the leader's election, or from the last restart of all timeouts.
    #[must_use]
    pub fn is_lost(&self, node: NodeId) -> bool {
        let now = self.clock.monotonic();
        let state = self.state();
        let last = state.nodes.get(&node).map_or(state.since, |last| last.at);
        now.since(last) >= LOST_AFTER
    }

    /// Called before a node is registered, so that it does not seem silent since this leader's election.
    pub fn note_join(&self) {
        self.state().last_join = self.clock.monotonic();
    }

    /// For how long the node has certainly been a member, and silent. Without any keep-alive of the node,
    /// this counts from when the leader began to count. If it has registered any node since, the time counts
    /// from then, because it may have been this one.
    #[must_use]
    pub fn silence(&self, node: NodeId) -> Duration {
        let state = self.state();
        let last = state
            .nodes
            .get(&node)
            .map_or(state.since.max(state.last_join), |last| last.at);
        self.clock.monotonic().since(last)
    }

    /// False only if the node has certainly been silent for a while. A leader that was elected just now
    /// cannot know that yet.
    #[must_use]
    pub fn may_be_live(&self, node: NodeId) -> bool {
        let began = self.state().since;
        self.is_live(node) || self.clock.monotonic().since(began) < SILENT_AFTER
    }

    /// Returns the sessions that must be suspended or ended, and marks them as condemned. Later keep-alives
    /// do not change a verdict. `sessions` must list all open sessions. One that this leader has not seen
    /// before gets the full time. A timer gives no verdict while its node may still use a lease. The same
    /// lock covers the timers and the marks, so a concurrent keep-alive either restarts the timer first, or
    /// finds the session condemned.
    #[must_use]
    pub fn verdicts(&self, sessions: &[JudgedSession]) -> BTreeMap<SessionId, SessionVerdict> {
        let now = self.clock.monotonic();
        let mut guard = self.state();
        let state = &mut *guard;
        let is_open = |id: &SessionId| sessions.iter().any(|session| session.id == *id);
        state.sessions.retain(|id, _| is_open(id));
        state.condemned.retain(|id, _| is_open(id));

        for session in sessions {
            let timer = state.sessions.entry(session.id).or_insert(SessionTimer::new(now));
            // Just after an election, the nodes have not repeated their lease requests yet. The lack of a
            // request then does not show that no node waits for the session.
            if !session.is_blocking && now >= state.since + REQUESTS_REPEATED_WITHIN {
                timer.note_unwanted(now);
            }
            if let Some(verdict) = timer.verdict(now, session) {
                state.condemned.entry(session.id).or_insert(verdict);
            }
        }

        state.condemned.clone()
    }

    /// Called once this node has applied the session's suspension. From then on the suspension keeps the
    /// leader from extending the leases, so the verdict is not needed any more.
    pub fn note_suspended(&self, session: SessionId) {
        self.state().condemned.remove(&session);
    }

    /// Whether the session has missed a keep-alive.
    #[must_use]
    pub fn is_suspect(&self, session: SessionId) -> bool {
        let now = self.clock.monotonic();
        self.state()
            .sessions
            .get(&session)
            .is_some_and(|timer| timer.is_suspect(now))
    }

    /// Records whether the node of a silent session has answered.
    pub fn record_probe(&self, session: SessionId, outcome: ProbeOutcome) {
        if let Some(timer) = self.state().sessions.get_mut(&session) {
            timer.note_probe(self.clock.monotonic(), outcome);
        }
    }

    /// Whether the node's daemon continues a session, and does not serve its mount yet.
    #[must_use]
    pub fn is_starting(&self, node: NodeId) -> bool {
        self.state().nodes.get(&node).is_some_and(|last| last.is_starting)
    }

    /// Whether the node has missed no keep-alive, and its daemon has opened its store.
    #[must_use]
    pub fn can_commit(&self, node: NodeId) -> bool {
        let now = self.clock.monotonic();
        // A daemon reports the applied index 0 until it has opened its store.
        let is_working = |last: &LastKeepAlive| now < last.at + SUSPECT_AFTER && last.applied_index > 0;
        self.state().nodes.get(&node).is_some_and(is_working)
    }

    /// Whether the session is being suspended or ended.
    #[must_use]
    pub fn is_condemned(&self, session: SessionId) -> bool {
        self.state().condemned.contains_key(&session)
    }

    pub(super) fn ban(&self, nodes: &[NodeId]) {
        self.banned.lock().extend(nodes);
    }

    pub(super) fn lift_ban(&self, nodes: &[NodeId]) {
        let mut banned = self.banned.lock();
        for node in nodes {
            if let Some(at) = banned.iter().position(|other| other == node) {
                banned.swap_remove(at);
            }
        }
    }

    /// Whether the node's leases must run out, because it is being removed.
    #[must_use]
    pub fn is_banned(&self, node: NodeId) -> bool {
        self.banned.lock().contains(&node)
    }

    /// The time until no keep-alive that has arrived so far lets the session use its leases.
    #[must_use]
    pub fn until_invalid(&self, session: SessionId) -> Duration {
        let state = self.state();
        // Without a timer, the last keep-alive arrived before this leader began to count.
        let unheard = SessionTimer::new(state.since);
        let timer = state.sessions.get(&session).unwrap_or(&unheard);
        timer.invalid_at().since(self.clock.monotonic())
    }

    /// What each of the `members` has last reported, and how long ago. The leader sends this to all nodes,
    /// for `status` and `df`.
    #[must_use]
    pub fn report(&self, members: impl Iterator<Item = NodeId>) -> Vec<MemberState> {
        let now = self.clock.monotonic();
        let state = self.state();
        let report = |node: NodeId| match state.nodes.get(&node) {
            None => MemberState {
                node_id: node,
                ..MemberState::default()
            },
            Some(last) => MemberState {
                node_id: node,
                applied_index: last.applied_index,
                version: last.version.clone(),
                // A starting daemon has statistics only if this leader has kept earlier ones.
                stats: Some(last.stats).filter(|stats| !last.is_starting || stats.capacity_bytes > 0),
                progress: last.progress.clone(),
                silent_ms: u64::try_from(now.since(last.at).as_millis()).ok(),
            },
        };
        members.map(report).collect()
    }
}

#[cfg(test)]
mod tests;
