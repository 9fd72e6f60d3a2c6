//! Lets the leases of a node run out before the leader removes the node.
//!
//! A removal ends the node's session, and each leader then gives its leases to others at once. So the wait must come
//! before the proposal: a later leader cannot know for how long it would have to wait.

use std::collections::BTreeSet;
use std::sync::Arc;

use bramble_base::task;
use raftstore::kv::KvError;
use raftstore::meta::{MetaError, MetaStore, NodeId, NodeInfo, Op, Reader, Reply};

use super::leadership::Leadership;
use crate::client::wire::WireError;

/// While it exists, this leader confirms no keep-alive of its nodes. If it is dropped unused, they go on with their
/// sessions.
pub struct RenewalBan {
    leadership: Arc<Leadership>,
    nodes: Vec<NodeId>,
    term: u64,
}

impl RenewalBan {
    /// Returns once none of the nodes can use a lease. That takes up to 5 seconds, and no time for a node that is long
    /// dead.
    ///
    /// # Errors
    /// As [`Leadership::check_leader`], or if this node's state cannot be read.
    pub async fn impose(
        leadership: &Arc<Leadership>,
        meta: &MetaStore,
        nodes: Vec<NodeId>,
    ) -> Result<Self, WireError> {
        let term = leadership.term();
        leadership.check_leader()?;
        leadership.liveness().ban(&nodes);
        let ban = Self {
            leadership: Arc::clone(leadership),
            nodes,
            term,
        };
        // Read once the ban stands, because a node can open a session at any time.
        let sessions = meta.reader().sessions()?.into_iter();
        let sessions = sessions.filter(|session| ban.nodes.contains(&session.node));
        let wait = sessions.map(|session| leadership.liveness().until_invalid(session.id));
        if let Some(wait) = wait.max().filter(|wait| !wait.is_zero()) {
            tracing::info!(nodes = ?ban.nodes, ?wait, "waiting until the leases of a node are invalid");
            tokio::time::sleep(wait).await;
        }
        Ok(ban)
    }

    /// Proposes the op that ends the sessions of the nodes.
    ///
    /// # Errors
    /// As [`Leadership::answer_to_system`]. [`WireError::NotNow`] if there was an election.
    pub async fn propose(self, op: Op) -> Result<Result<Reply, MetaError>, WireError> {
        // The entry commits even if the caller is gone, and the ban must stand until then.
        task::outlive_caller(async move {
            self.leadership.check_leader()?;
            if self.leadership.term() != self.term {
                // Another leader may have extended the leases.
                return Err(WireError::NotNow(
                    "the leader has changed meanwhile: try again".into(),
                ));
            }
            let answer = self.leadership.answer_to_system(op).await;
            drop(self);
            answer
        })
        .await
    }

    /// As [`RenewalBan::propose`]. If the state machine refuses the op, [`WireError::Refused`].
    pub async fn commit(self, op: Op) -> Result<(), WireError> {
        let answer = self.propose(op).await?;
        answer
            .map(drop)
            .map_err(|error| WireError::Refused(error.to_string()))
    }
}

impl Drop for RenewalBan {
    fn drop(&mut self) {
        self.leadership.liveness().lift_ban(&self.nodes);
    }
}

/// Removes a temporary node.
///
/// # Errors
/// As [`RenewalBan::commit`].
pub async fn remove_temporary(
    leadership: &Arc<Leadership>,
    meta: &MetaStore,
    node: NodeId,
) -> Result<(), WireError> {
    let op = Op::RemoveTemporaryNode { node };
    if original_takes_session(&meta.reader(), node)? {
        // The session keeps its leases, and the applications on its mount should not wait.
        return leadership.propose_system(op).await.map(drop);
    }
    RenewalBan::impose(leadership, meta, vec![node])
        .await?
        .commit(op)
        .await
}

fn original_takes_session(reader: &Reader, temporary: NodeId) -> Result<bool, KvError> {
    let nodes = reader.nodes()?;
    let busy: BTreeSet<NodeId> = reader.sessions()?.iter().map(|session| session.node).collect();
    let original = nodes
        .iter()
        .find(|node| node.id == temporary)
        .and_then(NodeInfo::original);
    Ok(nodes
        .iter()
        .any(|node| Some(node.name.as_str()) == original && !busy.contains(&node.id)))
}
