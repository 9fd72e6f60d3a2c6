//! Keeps a member from proposing in the name of another node.
//!
//! A proposal is a change that a node asks the leader to commit. It usually names the node's *session*, to
//! which its locks and leases belong. The state machine, `apply`, sees only a log entry, and not who has sent
//! it. So before the leader accepts a proposal (`meta.rs`), it compares the node in the caller's certificate
//! with the session and the node that the proposal names. A node may use and end only its own sessions, and
//! open a session or hold an exclusive volume only for itself. Any member may propose without a session, as
//! `SessionId::SYSTEM`.
//!
//! This is no defence against a hostile member: all nodes are trusted, and any of them can change every file.

use raftstore::kv::KvError;
use raftstore::meta::{MetaError, MetaStore, NodeId, Op, Proposal, SessionId, VolumeOp};

/// Returns the error with which to answer a proposal that `caller` must not make, or `None` if it may.
///
/// This reads the local state, which may not have the caller's new session yet. So a refusal counts only
/// after this node has caught up with the log.
pub(super) fn refusal(
    meta: &MetaStore,
    caller: NodeId,
    proposal: &Proposal,
) -> Result<Option<MetaError>, KvError> {
    // Read before the state, so that the state has each session that was opened up to this index.
    let applied = meta.applied_index();
    let reader = meta.reader();
    let may_use = |id: SessionId| {
        // The id of a session is the index of the log entry that opened it. An unknown session up to
        // `applied` has ended, and `apply` deals with that. A later id could become the session of any node.
        let session = reader.session(id);
        session.map(|session| session.map_or(id.0 <= applied, |session| session.node == caller))
    };

    if proposal.session != SessionId::SYSTEM && !may_use(proposal.session)? {
        // This can be an honest caller whose session has moved to a temporary node, after its device had
        // failed. With this answer, the caller opens another session.
        return Ok(Some(MetaError::SessionExpired(proposal.session)));
    }

    let is_allowed = match &proposal.op {
        Op::OpenSession { node } | Op::Volume(VolumeOp::Hold { node, .. }) => *node == caller,
        Op::ExpireSession { session } => may_use(*session)?,
        // Any node may cancel a removal, by clearing `leaving`. Only the leader sets that flag, or changes
        // names and addresses.
        Op::UpdateNode(new) => reader
            .nodes()?
            .iter()
            .any(|old| old.id == new.id && old.name == new.name && old.listen == new.listen && !new.leaving),
        _ => true,
    };
    Ok((!is_allowed).then(|| MetaError::Malformed(format!("node {caller} cannot act for another node"))))
}
