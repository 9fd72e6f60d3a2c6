//! The two messages of Raft that do not travel as openraft's own types.
//!
//! Raft's messages are encoded with postcard, which has no field names, so any change of a type changes its
//! bytes. During an upgrade, nodes of two releases must understand each other. For a vote request and for the
//! answer to a heartbeat, openraft's present types have other bytes than Bramble's releases send. So the
//! types here keep the released form, and the receiver fills in what openraft needs beyond it.
//!
//! Do not add, remove or reorder their fields and variants. The tests in `raft_bytes.rs` record the bytes.

use openraft::raft::{AppendError, AppendResult, VoteRequest};
use raftstore::TypeConfig;
use raftstore::raft::{LogId, Vote};
use serde::{Deserialize, Serialize};

use super::commit_reports::AppendRequest;
use super::wire::WireError;

/// The answer to an append request outside of a stream, which is a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WireAppendAnswer {
    /// The follower has accepted the whole request.
    Success,
    /// The follower has accepted the log up to this entry. This version only decodes it, and never sends it.
    PartialSuccess(Option<LogId>),
    /// The follower's log lacks the entry that precedes the request.
    Conflict,
    /// The follower has seen this later vote, so the sender no longer leads.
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
    /// Converts the answer for openraft. The log ids that the answer lacks come from the `request`.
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

/// A candidate's request for a vote or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WireVoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// The leader of the term before has asked the candidate to take over. A voter may then vote at once,
    /// although it has just heard that leader. openraft names that leader's vote here, and not only a flag.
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
    /// Converts the request for openraft. `own_vote` is the vote of this node, which has received the
    /// request.
    pub(crate) fn into_request(self, own_vote: Vote) -> VoteRequest<TypeConfig> {
        // A term has one leader. So if this node is in the term just before the candidate's, it follows the
        // leader that hands over, and its own vote can stand for that leader's. Otherwise the request counts
        // as an ordinary one. A wrong choice here affects only how soon this node may vote. openraft still
        // checks the candidate's term and log, and gives one vote in each term.
        let follows = self.vote.leader_id.term.checked_sub(1) == Some(own_vote.leader_id.term);
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: (self.is_transfer && follows).then_some(own_vote),
        }
    }
}
