//! The error with which one round of the leader's periodic tasks ends early. The task only logs it, because
//! the next round begins again from the replicated state.

use raftstore::kv::KvError;

use crate::client::wire::WireError;

/// Why a round ended early. The next round tries again.
#[derive(Debug, thiserror::Error)]
pub enum RoundError {
    /// The cluster did not take a proposal.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// This node's state cannot be read.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// Raft refused a membership change.
    #[error("the membership cannot be changed now: {0}")]
    Membership(String),
}
