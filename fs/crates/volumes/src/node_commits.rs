//! Asks the other nodes to commit the changes that they have in memory.
//!
//! A node keeps its applications' latest changes in memory, under leases. A snapshot or a clone should
//! contain them. Taking an exclusive lease of the volume would force them out, but it would also end the
//! session of a *silent* node (one that is off, frozen or cut off), and with it that node's applications.
//!
//! So this module only asks. It waits for each node with a session until one of three things happens:
//!
//! - The node confirms its commit.
//! - The cluster suspends or ends the node's session.
//! - [`COMMIT_WAIT_MAX`] has passed.
//!
//! In the last two cases the node is *missed*. A snapshot goes ahead, and reports it. Work that cannot avoid
//! a lease uses the same question to find out whether a node is silent, and is postponed if so
//! (`check_step`).

use std::fmt;
use std::time::Duration;

use bramble_base::timing::SUSPENSION_MAX;
use futures::future::try_join_all;
use raftstore::kv::KvError;
use raftstore::meta::{NodeId, Session, SessionId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::service::{Volumes, VolumesError, node_name};

/// Longer than the cluster needs to suspend a silent node, and half of the time that a command has.
pub const COMMIT_WAIT_MAX: Duration = Duration::from_secs(10);
/// Time between two requests to a node, and between two checks of its session.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two checks whether a silent node is back. It is long, because each check makes all other
/// nodes commit.
const SILENCE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What one node asks of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitRequest {
    /// The node commits all changes that its applications have made so far.
    Commit,
    /// The node makes its applications' changes wait for at most `time`, and then commits.
    Pause { id: u64, time: Duration },
    /// Ends the pause `id`. Fails if that pause has already ended by itself.
    Resume { id: u64 },
}

/// The outcome of one request to commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitAnswer {
    Done,
    /// A later request may succeed.
    Failed,
}

/// Why a node was missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MissCause {
    /// Its session is suspended, or has ended during the request.
    Silent,
    /// Its session goes on, but it has not answered within [`COMMIT_WAIT_MAX`], or its pause for a snapshot
    /// has failed.
    ///
    /// The stored result of a backup by version 0.7.0 can have the other name.
    #[serde(alias = "older_version")]
    Late,
}

/// A node that may still have uncommitted changes from before a request to commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissedNode {
    pub name: String,
    pub cause: MissCause,
}

impl fmt::Display for MissedNode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "node {} ", self.name)?;
        match self.cause {
            MissCause::Silent => write!(out, "was silent"),
            MissCause::Late => write!(out, "did not confirm a commit in time"),
        }
    }
}

/// Who waits for a step that takes the lease of all files outside of volumes, as the end of an adoption or a
/// dissolution does. Any node can hold that lease, and a silent holder loses its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepUrgency {
    /// The administrator's command needs the step, so it happens even while a node is silent.
    Command,
    /// Nobody, so the step must not end the session of a silent node.
    Background,
}

impl Volumes {
    /// Makes the other nodes commit their changes, before a snapshot or a clone. Returns those that have not.
    pub(super) async fn commit_before_copy(&self) -> Result<Vec<MissedNode>, VolumesError> {
        let missed = self.commit_other_nodes().await?;
        for node in &missed {
            tracing::warn!("{node}: a snapshot, a clone or a backup can lack its unsynced changes");
        }
        Ok(missed)
    }

    /// Fails with `Postponed` if a background step must wait for a node. It asks each node instead of looking
    /// for suspended sessions, because the leader suspends a silent node only after 6 seconds.
    pub(super) async fn check_step(&self, urgency: StepUrgency) -> Result<(), VolumesError> {
        if urgency == StepUrgency::Command {
            return Ok(());
        }

        let missed = self.commit_other_nodes().await?;
        match missed.into_iter().next() {
            Some(node) => Err(VolumesError::Postponed(node)),
            None => Ok(()),
        }
    }

    /// Waits until each silent node has returned, or the leader has ended its session. Fails after that time
    /// if a node keeps its session but does not commit.
    ///
    /// It is for a command that takes the lease of all files outside of volumes, but concerns only some of
    /// them. Such a command should not end a session that has changes elsewhere.
    pub(super) async fn wait_for_silent_nodes(&self) -> Result<(), VolumesError> {
        let deadline = Instant::now() + SUSPENSION_MAX + 2 * COMMIT_WAIT_MAX;
        loop {
            match self.check_step(StepUrgency::Background).await {
                // Counting a step keeps the command from timing out.
                Err(VolumesError::Postponed(_)) if Instant::now() < deadline => self.count_step(),
                outcome => return outcome,
            }
            tokio::time::sleep(SILENCE_POLL_INTERVAL).await;
        }
    }

    async fn commit_other_nodes(&self) -> Result<Vec<MissedNode>, VolumesError> {
        // A node without a session has no change that can still commit.
        let mut sessions = self.reader().await?.sessions()?;
        sessions.retain(|session| session.node != self.parts.node);
        let missed = try_join_all(sessions.iter().map(|session| self.commit_session(session))).await?;
        Ok(missed.into_iter().flatten().collect())
    }

    /// Asks the node of one session. Returns it if it is missed.
    async fn commit_session(&self, session: &Session) -> Result<Option<MissedNode>, KvError> {
        let name = node_name(&self.parts.cluster.reader(), session.node)?;
        let cause = tokio::select! {
            biased;
            silent = self.until_silent(session.id) => Some(silent.map(|()| MissCause::Silent)?),
            () = self.ask_until_done(session.node) => None,
            () = tokio::time::sleep(COMMIT_WAIT_MAX) => Some(MissCause::Late),
        };
        Ok(cause.map(|cause| MissedNode { name, cause }))
    }

    /// Returns once the session is suspended or has ended. The state machine then refuses its changes.
    async fn until_silent(&self, session: SessionId) -> Result<(), KvError> {
        loop {
            let reader = self.parts.cluster.reader();
            if reader.session(session)?.is_none() || reader.suspension(session)?.is_some() {
                return Ok(());
            }
            tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
        }
    }

    /// Repeats a failed request, because the node's daemon may be restarting. The next daemon takes over the
    /// uncommitted changes, and can commit them.
    async fn ask_until_done(&self, node: NodeId) {
        while self.parts.nodes.commit(node, CommitRequest::Commit).await == CommitAnswer::Failed {
            tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
        }
    }
}
