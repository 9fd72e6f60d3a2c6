//! The types with which Bramble instantiates openraft, and short names for the types that follow from them. A
//! log entry carries a [`Proposal`], a change of the filesystem's metadata, and applying it gives an
//! [`Answer`].
//!
//! `leader_id_std` selects the rule of standard Raft: a node votes for one candidate in each term, so a term
//! has at most one leader.

use openraft::impls::leader_id_std::LeaderId;
use serde::{Deserialize, Serialize};

use crate::meta::{MetaError, NodeId, Proposal, Reply};

/// A node as Raft's membership entries describe it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Member {
    /// The node's name.
    pub name: String,
    /// IP:PORT that the node listens on.
    pub listen: String,
}

impl std::fmt::Display for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.name, self.listen)
    }
}

/// The state machine's reply to an entry: the result of its proposal, or why that was refused. It is `None`
/// for Raft's own entries, which are blank or change the membership.
pub type Answer = Option<Result<Reply, MetaError>>;

openraft::declare_raft_types!(
    /// Bramble's choice of openraft's types.
    pub TypeConfig:
        D = Proposal,
        R = Answer,
        NodeId = NodeId,
        Node = Member,
        Term = u64,
        LeaderId = LeaderId<u64, NodeId>,
);

/// openraft's log id.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// openraft's vote.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// openraft's log entry.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// openraft's snapshot metadata.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
/// openraft's stored membership.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
