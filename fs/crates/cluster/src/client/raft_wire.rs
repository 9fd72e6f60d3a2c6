//! Raft's messages whose bytes differ from openraft's own. Every release sends them in this form.

use openraft::raft::{AppendError, AppendResult, VoteRequest};
use raftstore::TypeConfig;
use raftstore::raft::{LogId, Vote};
use serde::{Deserialize, Serialize};

use super::commit_reports::AppendRequest;
use super::wire::WireError;

/// The answer to an append request outside of a stream.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WireAppendAnswer {
    Success,
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for WireAppendAnswer {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl WireAppendAnswer {
    pub(super) fn into_result(self, request: &AppendRequest) -> Result<AppendResult<TypeConfig>, WireError> {
        Ok(match (self, request.prev_log_id) {
            (Self::Success, _) => Ok(request.last_log_id()),
            (Self::PartialSuccess(accepted), _) => Ok(accepted),
            (Self::HigherVote(vote), _) => Err(AppendError::HigherVote(vote)),
            (Self::Conflict, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
            (Self::Conflict, None) => {
                return Err(WireError::Malformed("a conflict before the first entry".into()));
            }
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WireVoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// The leader of the term before has asked the candidate to take over.
    is_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl WireVoteRequest {
    /// `own_vote` is that of the node that has received the request.
    pub(crate) fn into_request(self, own_vote: Vote) -> VoteRequest<TypeConfig> {
        // A term has one leader, so the term tells whether this node follows the leader that hands over.
        let follows = self.vote.leader_id.term.checked_sub(1) == Some(own_vote.leader_id.term);
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: (self.is_transfer && follows).then_some(own_vote),
        }
    }
}
