//! Commits changes that belong to no session, such as those of an administrator, from any node.
//!
//! A node's changes of files carry its session and a sequence number, by which the state machine recognises a
//! repeat (`proposer.rs`). The changes here have neither. A retry can therefore apply such a change (an *op*)
//! twice, so each must be harmless to repeat. And they do not wait for a majority for ever: after
//! [`CHANGE_TIMEOUT`], the caller gets an error, although an attempt that has reached a leader may still
//! commit.

use std::sync::Arc;
use std::time::Duration;

use raftstore::clock::Clock;
use raftstore::meta::{MetaError, MetaStore, Op};

use super::client::leader_client::LeaderClient;
use super::client::wire::WireError;
use super::leader::leadership::system_proposal;

/// A change is given up after this time.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends such changes to whichever node leads.
pub struct SystemChanges {
    pub leader: Arc<LeaderClient>,
    pub meta: Arc<MetaStore>,
    pub clock: Arc<dyn Clock>,
}

impl SystemChanges {
    /// Proposes a change to the current leader, and retries until one accepts it, or until [`CHANGE_TIMEOUT`]
    /// is over.
    pub async fn commit(&self, op: Op) -> Result<(), WireError> {
        Ok(self.answer_to(op).await??)
    }

    /// Like [`SystemChanges::commit`], for a caller that needs to know why the state machine refused.
    pub(crate) async fn answer_to(&self, op: Op) -> Result<Result<(), MetaError>, WireError> {
        // Refuse the op while the cluster's feature level, the version of its rules, is too low for this
        // binary. During such an unfinished upgrade, an older binary might have to apply the op.
        crate::minimum_level::check(&self.meta.reader(), None)?;

        let proposal = system_proposal(op, &*self.clock);
        let propose = async {
            loop {
                match self.leader.propose(&proposal).await {
                    Ok((_, answer)) => return Ok(answer.map(drop)),
                    Err(error @ (WireError::Stopped(_) | WireError::Removed)) => return Err(error),
                    Err(_) => self.leader.pause().await,
                }
            }
        };

        let answer = tokio::time::timeout(CHANGE_TIMEOUT, propose).await;
        answer.map_err(|_| no_quorum())?
    }

    /// Waits until this node has applied every change that has committed so far.
    pub async fn catch_up(&self) -> Result<(), WireError> {
        let caught_up = async {
            let index = self.leader.read_index().await?;
            let mut applied = self.meta.applied();
            let reached = applied.wait_for(|applied| *applied >= index).await;
            reached
                .map(drop)
                .map_err(|error| WireError::Stopped(error.to_string()))
        };
        tokio::time::timeout(CHANGE_TIMEOUT, caught_up)
            .await
            .map_err(|_| no_quorum())?
    }
}

/// The error for the administrator when no leader has answered in time.
#[must_use]
pub fn no_quorum() -> WireError {
    WireError::Refused(
        "the cluster has no quorum now, so nothing can be changed; `bramble status` says why".into(),
    )
}
