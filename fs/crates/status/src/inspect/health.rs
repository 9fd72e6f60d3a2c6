//! Checks whether this node can serve its applications now. `bramble health` asks, and the daemon waits for
//! the same check before it reports that it is ready.
//!
//! The check ignores Docker, Swarm and the virtual address. Docker waits for it, so it must not wait for
//! Docker. It collects no status, and asks no other node than the leader.
//!
//! Each check of the quorum is also noted in a `MajoritySpan` (`progress.rs`). That tells a change which is
//! stuck from one which only waits for a majority.

use std::time::Duration;

use bramble_base::mount::probe::ProbeError;
use bramble_cluster::client::wire::WireError;
use bramble_cluster::session::SessionState;

use super::Inspector;

/// Each part of a health check must succeed within this time.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit for all parts together. The command waits for three seconds, and should still get the reason.
const WHOLE_HEALTH_TIMEOUT: Duration = Duration::from_millis(2700);

impl Inspector {
    /// Checks that the filesystem is mounted and answers, that the cluster has a quorum, and that this node
    /// commits its changes. Otherwise returns the reason.
    pub async fn health(&self) -> Result<(), WireError> {
        if let Some(error) = self.parts.journal.poisoned().borrow().as_ref() {
            return Err(WireError::NotNow(error.to_string()));
        }
        if !self.parts.daemon.is_mounted() {
            let warnings: Vec<_> = self.warnings().into_iter().map(|warning| warning.text).collect();
            let warnings = warnings.join("; ");
            return Err(WireError::NotNow(format!(
                "the filesystem is not mounted yet: {warnings}"
            )));
        }

        let end = tokio::time::Instant::now() + WHOLE_HEALTH_TIMEOUT;
        let mount = self.probe.ask(HEALTH_TIMEOUT).await;
        if let Err(ProbeError::Broken(why)) = mount {
            return Err(WireError::NotNow(why));
        }

        // A mount that is merely late is reported last, because a missing quorum is its most frequent cause.
        let quorum = tokio::time::timeout_at(end, self.quorum()).await;
        quorum.map_err(|_| WireError::unconfirmed_leader())??;
        if let Some(stuck_s) = self.stuck_s() {
            return Err(WireError::NotNow(format!(
                "a change has waited for its commit for {stuck_s} s"
            )));
        }
        mount.map_err(|_| WireError::NotNow("the filesystem does not answer".into()))
    }

    /// Whether this node has no vote, and a majority has just confirmed its session. The daemon then skips
    /// most checks for alerts. Sends no request. A positive answer is noted as a successful check of the
    /// majority.
    #[must_use]
    pub fn is_learner_with_quorum(&self) -> bool {
        let validity = *self.parts.session.validity().borrow();
        let now = self.parts.clock.monotonic();
        let is_confirmed_learner = bramble_cluster::raft::is_learner(&self.parts.raft)
            && validity.is_some_and(|(_, until)| until > now);

        if is_confirmed_learner {
            self.majority.lock().note(true, now);
        }
        is_confirmed_learner
    }

    /// See [`crate::NodeReport::stuck_s`].
    pub(super) fn stuck_s(&self) -> Option<u64> {
        let age = self.parts.daemon.leases().oldest?;
        let time = self
            .majority
            .lock()
            .stuck_time(age, self.parts.clock.monotonic())?;
        Some(time.as_secs())
    }

    /// Checks that a majority confirms the leader now. Otherwise returns the reason.
    pub(super) async fn quorum(&self) -> Result<(), WireError> {
        if let SessionState::Removed = *self.parts.session.state().borrow() {
            return Err(WireError::Removed);
        }

        let answer = match tokio::time::timeout(HEALTH_TIMEOUT, self.parts.leader.read_index()).await {
            Ok(answer) => answer.map(drop),
            Err(_) => Err(WireError::unconfirmed_leader()),
        };
        self.majority
            .lock()
            .note(answer.is_ok(), self.parts.clock.monotonic());
        answer
    }
}
