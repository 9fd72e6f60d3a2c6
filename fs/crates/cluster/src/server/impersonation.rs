//! Keeps a member from proposing in the name of another node.

use raftstore::kv::KvError;
use raftstore::meta::{MetaError, MetaStore, NodeId, Op, Proposal, SessionId, VolumeOp};

/// Returns the answer to a proposal that `caller` must not make.
pub(super) fn refusal(
    meta: &MetaStore,
    caller: NodeId,
    proposal: &Proposal,
) -> Result<Option<MetaError>, KvError> {
    let applied = meta.applied_index();
    let reader = meta.reader();
    let may_use = |id: SessionId| {
        // The id of a session is a log index. `apply` handles ended sessions, but a future one may be of any node.
        let session = reader.session(id);
        session.map(|session| session.map_or(id.0 <= applied, |session| session.node == caller))
    };
    if proposal.session != SessionId::SYSTEM && !may_use(proposal.session)? {
        // The caller's session may have moved to a temporary node. With this answer, the caller opens another.
        return Ok(Some(MetaError::SessionExpired(proposal.session)));
    }
    let is_allowed = match &proposal.op {
        Op::OpenSession { node } | Op::Volume(VolumeOp::Hold { node, .. }) => *node == caller,
        Op::ExpireSession { session } => may_use(*session)?,
        // Any node may cancel a removal. Only the leader changes names and addresses.
        Op::UpdateNode(new) => reader.nodes()?.iter().any(|old| {
            (old.id, &old.name, &old.listen, false) == (new.id, &new.name, &new.listen, new.leaving)
        }),
        _ => true,
    };
    Ok((!is_allowed).then(|| MetaError::Malformed(format!("node {caller} cannot act for another node"))))
}
