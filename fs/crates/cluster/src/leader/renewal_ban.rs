//! Lets the leases of a node run out before the leader removes the node.
//!
//! A node's leases (permissions to use an inode without asking) and file locks belong to its *session*, which
//! it renews with a *keep-alive* to the leader each second. A removal ends the session, and the leader then
//! gives its leases to others at once. But the removed node may still run, and use those leases until they
//! expire. The same holds when a new node takes the name of another. So the leader first imposes a
//! [`RenewalBan`]:
//!
//! 1. It confirms no more keep-alives of the node, so the leases are not extended. The node still answers
//!    recalls, and commits its changes.
//! 2. It waits until the leases of the last keep-alive have certainly run out.
//! 3. It proposes the removal, but only if it still leads in the same term. Another leader may have extended
//!    the leases meanwhile.
//!
//! The wait must come before the proposal, because a later leader could not know how long it would have to
//! wait. So the ban needs no record in the log. If a later leader has the removal, it applies that before it
//! confirms any keep-alive. Otherwise the node keeps its session.

use std::collections::BTreeSet;
use std::sync::Arc;

use bramble_base::task;
use raftstore::kv::KvError;
use raftstore::meta::{MetaError, MetaStore, NodeId, NodeInfo, Op, Reader, Reply};

use super::leadership::Leadership;
use crate::client::wire::WireError;

/// While it exists, this leader confirms no keep-alive of its nodes. If it is dropped without a proposal,
/// they go on with their sessions.
pub struct RenewalBan {
    leadership: Arc<Leadership>,
    nodes: Vec<NodeId>,
    /// The term in which the ban began.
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

        // The sessions are read after the ban has begun, because a node can open one at any time. One that
        // opens later needs no wait: only a confirmed keep-alive makes leases valid, and the ban prevents
        // that.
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
    /// As [`Leadership::try_propose_system`]. [`WireError::NotNow`] if there was an election.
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
            let answer = self.leadership.try_propose_system(op).await;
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

/// Removes a temporary node: one with its store in memory, which has continued the mount of an *original*
/// node whose device had failed. The removal needs a ban only if it ends the session.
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
        // The session goes on with its leases, so they need not run out, and its applications need not wait.
        return leadership.propose_system(op).await.map(drop);
    }
    RenewalBan::impose(leadership, meta, vec![node])
        .await?
        .commit(op)
        .await
}

/// Whether the original node of `temporary` is registered and has no session of its own. The removal then
/// moves the temporary node's session to it.
fn original_takes_session(reader: &Reader, temporary: NodeId) -> Result<bool, KvError> {
    let nodes = reader.nodes()?;
    let with_session: BTreeSet<NodeId> = reader.sessions()?.iter().map(|session| session.node).collect();
    let original = nodes
        .iter()
        .find(|node| node.id == temporary)
        .and_then(NodeInfo::original);
    Ok(nodes
        .iter()
        .any(|node| Some(node.name.as_str()) == original && !with_session.contains(&node.id)))
}
