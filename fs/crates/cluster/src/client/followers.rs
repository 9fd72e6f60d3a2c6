//! Makes a leader that no majority confirms give way to a better one.
//!
//! In Raft, a voter that hears a leader refuses its vote to others. So a leader with a bad link can block the
//! cluster: it gets too few timely answers to work, but its heartbeats still prevent an election. Two rules
//! end that, and `raft_network.rs` applies them to each heartbeat:
//!
//! - An answer to a heartbeat confirms the leader only if it arrives within the heartbeat interval of 500 ms.
//! - A voter is *stray* if it still answers, although the last confirmation by a majority is clearly older. A
//!   stray voter gets no heartbeat until its last answer is 4 s old. That is enough for an election.
//!
//! A silent voter, in contrast, keeps getting heartbeats, so that the leader notices the end of an
//! outage. A single late answer causes no election either.
//!
//! openraft's `quorum_loss_probe_interval` pauses the heartbeats without the evidence of a voter that
//! answers. So it would also depose a leader that has stood still for half a second, and let it miss the end
//! of a short outage.
//!
//! Both rules only withhold heartbeats and confirmations, as a lossy network could. So they cannot break
//! Raft's safety, and a wrong verdict costs at worst a needless election.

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

/// What Raft's network knows about the roles and the last answers of the other nodes.
#[derive(Default)]
pub(super) struct Followers {
    /// Raft's metrics. They are set after construction, because Raft is built from its network.
    metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>,
    /// The nodes whose last answer to a heartbeat was late. Raft's metrics lack these answers, because Raft
    /// gets an error in their place.
    late: Mutex<BTreeMap<NodeId, LateAnswers>>,
}

/// One node's late answers in a row.
#[derive(Clone, Copy)]
struct LateAnswers {
    /// The sum of their round trips.
    total: Duration,
    last_at: Instant,
}

impl Followers {
    pub(super) fn attach(&self, raft: &Raft) {
        self.metrics.get_or_init(|| raft.metrics());
    }

    /// Whether `node` has no vote. It counts as a voter as soon as the log has the entry that begins its
    /// promotion.
    pub(super) fn is_learner(&self, node: NodeId) -> bool {
        self.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow_watched();
            let groups = metrics.membership_config.membership().get_joint_config();
            !groups.iter().any(|voters| voters.contains(&node))
        })
    }

    pub(super) fn forget_late_answers(&self, node: NodeId) {
        self.late.lock().remove(&node);
    }

    /// Records that `node` has answered a heartbeat. Returns false if the answer is too late to confirm this
    /// leader: over such a link, the keep-alives with which the other nodes renew their sessions would time
    /// out.
    pub(super) fn note_answer(&self, node: NodeId, round_trip: Duration) -> bool {
        let mut late = self.late.lock();
        let before = late.remove(&node).map_or(Duration::ZERO, |answers| answers.total);

        let is_prompt = round_trip <= HEARTBEAT_INTERVAL;
        if !is_prompt {
            // One late answer can be the end of an outage, and only a second one shows a slow link. So one
            // answer adds at most `STRAY_AFTER`, and `must_pause_heartbeats` needs more than that.
            let total = before + round_trip.min(STRAY_AFTER);
            let last_at = Instant::now();
            late.insert(node, LateAnswers { total, last_at });
        }
        is_prompt
    }

    /// Whether `node` is stray: a voter that hears this leader although no majority confirms it. Further
    /// heartbeats would make it refuse its vote to the others.
    pub(super) fn must_pause_heartbeats(&self, node: NodeId) -> bool {
        // Late answers count only once they add up, so that one short delay causes no election.
        let late = self
            .late
            .lock()
            .get(&node)
            .copied()
            .filter(|answers| answers.total > STRAY_AFTER);

        // The time since the node's last answer, and since the last confirmation by a majority.
        let ages = self.metrics.get().and_then(|metrics| {
            let metrics = metrics.borrow_watched();
            let age = match late {
                Some(answers) => answers.last_at.elapsed(),
                None => (*metrics.heartbeat.as_ref()?.get(&node)?)?.elapsed(),
            };
            let majority_age = metrics.last_quorum_acked.map_or(Duration::MAX, |at| at.elapsed());
            Some((age, majority_age))
        });

        // The pause ends when the answer is `STRAY_PAUSE` old. If the next heartbeat is answered, and there
        // is still no majority, another pause begins.
        ages.is_some_and(|(age, majority_age)| age < STRAY_PAUSE && majority_age > age + STRAY_AFTER)
            && !self.is_learner(node)
    }
}
