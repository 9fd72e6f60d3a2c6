//! Configures openraft, and answers questions about this node's role in it: who leads, in which term, and who
//! the members are.
//!
//! Tasks that wait for a change of those roles use [`until`]. It needs the task that [`watch_roles`] starts.

use std::sync::Arc;

use bramble_base::task;
use bramble_base::timing::{
    ELECTION_TIMEOUT_MAX, ELECTION_TIMEOUT_MIN, HEARTBEAT_INTERVAL, HEARTBEAT_SKIPPED_WITHIN,
};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::{Config, ConfigError, SnapshotPolicy, StepDownPolicy};
use raftstore::StateMachine;
use raftstore::TypeConfig;
use raftstore::meta::NodeId;
use raftstore::raft::StoredMembership;
use tokio::sync::watch;

pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Entries in one append request. The journal also limits them to about 1 MiB, or to one larger entry, so a
/// request stays below the limit for messages.
pub const APPEND_ENTRIES_MAX: u64 = 64;

/// Timings for machines in one home. A failed leader is replaced within two to three seconds. A busy SD card
/// or a brief outage of a cheap switch does not cause an election.
///
/// # Errors
/// Only if the values contradict each other, which is a defect.
pub fn config(cluster_id: &str) -> Result<Arc<Config>, ConfigError> {
    let config = Config {
        cluster_name: cluster_id.to_owned(),
        heartbeat_interval: HEARTBEAT_INTERVAL.as_millis() as u64,
        heartbeat_min_interval: Some(HEARTBEAT_SKIPPED_WITHIN.as_millis() as u64),
        election_timeout_min: ELECTION_TIMEOUT_MIN.as_millis() as u64,
        election_timeout_max: ELECTION_TIMEOUT_MAX.as_millis() as u64,
        // With pre-vote, an election needs a majority that has missed the leader's heartbeats.
        enable_pre_vote: Some(true),
        // A leader that restarts begins as a follower, and so needs a pre-vote like any other node. Otherwise
        // it would start an election in a higher term at once, which would depose its successor.
        enable_leader_restore: Some(false),
        max_payload_entries: APPEND_ENTRIES_MAX,
        max_append_entries: Some(256),
        api_channel_size: Some(1024),
        api_batch_capacity: Some(256),
        notification_channel_size: Some(4096),
        state_machine_channel_size: Some(256),
        install_snapshot_timeout: 600_000,
        // The daemon's housekeeping purges the log, and openraft must not. Housekeeping goes by the log's
        // size, and keeps all entries whose effects the metadata engine has not written to the device yet.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        removed_leader_step_down: StepDownPolicy::After(500),
        broadcast_submitted_on_append: Some(true),
        ..Config::default()
    };
    config.validate().map(Arc::new)
}

/// Returns the leader that this node knows: `None` during an election, or if this node is not a member yet.
/// This is only the node's belief, like all answers of this module: the others may have elected a successor.
/// A caller that must be sure needs a read index, which a majority confirms.
#[must_use]
pub fn leader(raft: &Raft) -> Option<NodeId> {
    raft.server_metrics().borrow_watched().current_leader
}

/// Whether this node receives the log without a vote.
#[must_use]
pub fn is_learner(raft: &Raft) -> bool {
    raft.server_metrics().borrow_watched().state.is_learner()
}

/// The last membership in this node's log, committed or not.
#[must_use]
pub fn membership(raft: &Raft) -> Arc<StoredMembership> {
    Arc::clone(&raft.metrics().borrow_watched().membership_config)
}

/// Returns the term in which this node leads, if it does.
#[must_use]
pub fn leading_term(raft: &Raft) -> Option<u64> {
    // Both values are read at once. Otherwise this node could take a later leader's term for its own.
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    (metrics.current_leader == Some(metrics.id)).then_some(metrics.current_term)
}

/// Returns once this node knows a leader other than `before`.
pub async fn another_leads(raft: &Raft, before: Option<NodeId>) {
    until(raft, || leader(raft).is_some_and(|leader| Some(leader) != before)).await;
}

/// Signals a new vote, leader or membership.
#[derive(Clone, Default)]
struct RoleChanges(watch::Sender<()>);

/// Starts the task that wakes the callers of [`until`]. Call it once for each Raft. openraft's own signal
/// would wake them for each append request, so this task passes on only the changes of roles.
pub fn watch_roles(raft: &Raft) {
    let RoleChanges(changes) = raft.extension();
    let mut metrics = raft.server_metrics();
    task::spawn(async move {
        let mut known = None;
        loop {
            // `last_leader_contact` changes with each message of the leader, so the comparison omits it.
            let roles = Some(RaftServerMetrics {
                last_leader_contact: None,
                ..metrics.borrow_and_update().clone()
            });
            if known != roles {
                known = roles;
                changes.send_replace(());
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    });
}

/// Returns once `condition` holds. Checks it now, and after each change of the vote, the leader or the membership.
pub async fn until(raft: &Raft, mut condition: impl FnMut() -> bool) {
    let RoleChanges(changes) = raft.extension();
    let mut seen = changes.subscribe();
    while !condition() && seen.changed().await.is_ok() {}
}

/// Calls `action` whenever [`until`] would check its condition. Never returns.
pub async fn follow_roles(raft: &Raft, mut action: impl FnMut()) {
    until(raft, || {
        action();
        false
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use bramble_base::timing::{HEARTBEAT_TIMEOUT, STRAY_AFTER, STRAY_PAUSE};
    use std::time::Duration;

    #[test]
    fn the_configuration_is_sound() {
        let config = config("test").unwrap();
        let silence = Duration::from_millis(config.election_timeout_max + config.election_timeout_min);
        // The leader sends no heartbeat to a node that has just answered.
        let quiet =
            HEARTBEAT_INTERVAL + Duration::from_millis(config.heartbeat_min_interval.unwrap_or_default());
        assert!(silence > 2 * quiet);
        assert!(STRAY_AFTER > quiet);
        assert!(
            HEARTBEAT_TIMEOUT > Duration::from_millis(2 * config.election_timeout_max) + HEARTBEAT_INTERVAL
        );
        assert!(STRAY_PAUSE > Duration::from_millis(3 * config.election_timeout_max) + HEARTBEAT_INTERVAL);
    }
}
