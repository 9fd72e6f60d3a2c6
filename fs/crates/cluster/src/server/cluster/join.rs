//! The leader's rules for giving out a node id. The handlers in `cluster.rs` call them in three cases:
//!
//! - A **join**: a new machine shows a one-use token. The leader registers it as a pending node, and signs
//!   its certificate. The machine then reports whether it has written its store, and a failure removes the
//!   node again.
//! - A **replacement** is a join under the name of a dead node. The same log entry retires the old id.
//! - A **rejoin**: a node has lost its journal, and shows its certificate. It keeps its name and address, and
//!   gets a new id.
//!
//! These rules hold:
//!
//! - A blank store never gets an id that was used before, because Raft forbids a node to forget votes and
//!   entries.
//! - An id is retired only if the other voters have a majority without it, and only after its leases
//!   (permissions to use an inode without asking) have run out. A replacement also needs the old node to be
//!   silent, and the other nodes to have all their chunks.
//! - The token is checked first, but used up last, by the log entry that registers the node. So a refused
//!   machine can try again with the same token.
//! - An answer can get lost. A repeated join gets the same node, and a repeated rejoin gets another new id.
//!
//! A join takes up to three log entries: it records whether the name keeps data, erases the name's record of
//! rejoins, and registers the node. If the leader dies before the last one, the token is still valid. The
//! machine repeats its request, and the next leader skips the entries that are in the state already.

use std::time::Duration;

use bramble_base::timing::SILENT_AFTER;
use bramble_data_dir::token::{CARD_VALID_S, hash_secret};
use bramble_proto::{JoinRequest, JoinResponse, Member, RejoinRequest, RejoinResponse};
use openraft::async_runtime::watch::WatchReceiver;
use raftstore::meta::{JoinOp, MetaError, NodeId, NodeInfo, Op, Reply};

use super::ClusterService;
use crate::client::wire::WireError;
use crate::leader::reconcile::membership_view;
use crate::leader::renewal_ban::RenewalBan;
use crate::server::rejoins::RejoinRecord;
use crate::server::removal::may_remove;
use crate::server::spare_cards;

/// How long a node that does not lead waits for a token that it does not know. The leader may have created it
/// just now.
const TOKEN_PATIENCE: Duration = Duration::from_secs(2);
/// Time between two checks for the token.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl ClusterService {
    fn rejoins(&self) -> RejoinRecord<'_> {
        RejoinRecord {
            leadership: &self.leadership,
            meta: &self.meta,
        }
    }

    /// Prepares the removal of the node that has the name `name` now, if there is one.
    async fn ban_replaced(&self, name: &str) -> Result<RenewalBan, WireError> {
        // The removal gives the old node's leases to others at once. So the leader first stops their renewal
        // (a *ban*), and waits until they are invalid.
        let replaced = self.nodes()?.into_iter().filter(|node| node.name == name);
        let replaced = replaced.map(|node| node.id).collect();
        RenewalBan::impose(&self.leadership, &self.meta, replaced).await
    }

    /// Commits `op`, which registers a node, and removes the banned node that has its name now.
    async fn add_node(&self, ban: RenewalBan, op: Op) -> Result<NodeInfo, WireError> {
        // Otherwise the new node would seem to have been silent since this leader's election.
        self.leadership.liveness().note_join();
        match ban.propose(op).await? {
            Ok(Reply::Node(node)) => Ok(node),
            Ok(other) => Err(WireError::Unknown(format!("unexpected answer {other:?}"))),
            Err(MetaError::BadToken) => Err(bad_token()),
            Err(error) => Err(WireError::Refused(error.to_string())),
        }
    }

    /// Checks a token, given by the hash of its secret, without using it up.
    pub(super) fn check_token(&self, token: &[u8; 32]) -> Result<(), WireError> {
        let tokens = self.meta.reader().tokens()?;
        if tokens.iter().any(|(known, _)| known == token) {
            Ok(())
        } else {
            Err(bad_token())
        }
    }

    /// Like [`ClusterService::check_token`], for a node that may not lead, and so may not have applied a new
    /// token yet. A caller without a valid token must not reach the leader. The repeat of a pending join
    /// passes too, although its token is used up.
    pub(super) async fn wait_for_token(&self, request: &JoinRequest) -> Result<(), WireError> {
        let token = hash_secret(&request.token_secret);
        let check = || {
            self.check_token(&token)
                .or_else(|error| self.registered_by(request)?.map(drop).ok_or(error))
        };

        let known = async {
            while check().is_err() {
                tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
            }
        };
        let known = tokio::time::timeout(TOKEN_PATIENCE, known).await;
        known.or_else(|_| check())
    }

    /// The node that an earlier attempt of this same request has registered, while its join is pending.
    fn registered_by(&self, request: &JoinRequest) -> Result<Option<NodeInfo>, WireError> {
        let joins = self.meta.reader().pending_joins()?;
        let hash = request_hash(request);
        let Some(join) = joins.iter().find(|join| join.request_hash == hash) else {
            return Ok(None);
        };
        Ok(self.nodes()?.into_iter().find(|node| node.id == join.node))
    }

    /// Refuses a machine whose binary could not apply the cluster's log.
    fn check_feature_level(&self, request: &JoinRequest) -> Result<(), WireError> {
        let level = self.meta.reader().feature_level()?;
        if request.feature_level < level {
            return Err(WireError::Refused(format!(
                "the cluster uses feature level {level}, and the new node's program supports {} at most: install the bramble \
                 version that the other nodes run",
                request.feature_level
            )));
        }
        Ok(())
    }

    /// Checks the request, uses its token up, and registers the node.
    async fn register(&self, request: &JoinRequest) -> Result<NodeInfo, WireError> {
        let nodes = self.catch_up().await?;

        // The token is checked first, although it is used up last. A caller without one must neither learn
        // anything about the nodes nor make this node wait.
        let token = hash_secret(&request.token_secret);
        self.check_token(&token)?;

        // The cluster must be ready for the node, and the node's binary for the cluster. The feature level is
        // the version of the rules by which all nodes apply the log.
        if nodes.is_empty() {
            // The cluster's first node has not registered itself yet, so the new node would get its id.
            return Err(WireError::NotNow("its first node is still starting".into()));
        }
        crate::minimum_level::check(&self.meta.reader(), None)
            .map_err(|why| WireError::NotNow(why.to_string()))?;
        self.check_feature_level(request)?;

        // The data must fit.
        let keeps_data = self.decide_keeps_data(&request.name, request.keeps_data)?;
        self.check_newcomer(&request.name, keeps_data, request.free_bytes)?;

        // The name and the address must be free, or belong to the node that is replaced. A temporary node,
        // which continues the mount of a node whose device has failed, counts under that node's name.
        if let Some(node) = nodes.iter().find(|node| node.name == request.name) {
            self.may_replace(node).await?;
        }
        if let Some(node) = nodes.iter().find(|node| {
            let original = node.original().unwrap_or(&node.name);
            node.listen == request.listen && original != request.name
        }) {
            return Err(WireError::Refused(format!(
                "the address {} belongs to node {}: choose another with --listen, or remove that node first",
                request.listen, node.name
            )));
        }

        // A trial signature, with 0 for the id that is not known yet. A request that cannot be signed must
        // not use up the token.
        self.authority
            .sign(&request.csr_pem, &request.name, 0)
            .map_err(|e| WireError::Malformed(e.to_string()))?;

        let _changing = self.change_lock.lock().await;
        // This validity marks the token of a spare card (a prepared SD card). It never expires, so it may
        // only replace a silent node. The check is under the lock, so that a second card does not replace the
        // first.
        if self.meta.reader().tokens()?.contains(&(token, CARD_VALID_S)) {
            spare_cards::check_name(
                self.leadership.liveness(),
                &self.catch_up_and_check_ready().await?,
                &request.name,
            )?;
        }

        // The checks above can take seconds, so they run without the lock. Another command may have
        // overtaken this one meanwhile, or the leader may have raised the feature level.
        let nodes_now = self.catch_up().await?;
        self.check_token(&token)?;
        self.check_feature_level(request)?;
        if let Some(other) = overtaking_node(request, &nodes, &nodes_now) {
            return Err(WireError::NotNow(format!(
                "a node named {} has just joined at {}",
                other.name, other.listen
            )));
        }
        let keeps_data = self.decide_keeps_data(&request.name, request.keeps_data)?;

        let op = Op::Join(JoinOp::Begin {
            name: request.name.clone(),
            listen: request.listen.clone(),
            token_hash: token,
            request_hash: request_hash(request),
        });
        // The setting is committed before the node exists, so that no leader assigns chunks to a node that
        // should keep none.
        self.record_keeps_data(&request.name, keeps_data).await?;
        // A former store with this name must not be able to rejoin in place of the new machine.
        self.rejoins().set(&request.name, None).await?;

        let ban = self.ban_replaced(&request.name).await?;
        // The ban can take seconds too, and the lock does not keep the feature level from rising.
        self.check_feature_level(request)?;
        self.add_node(ban, op).await
    }

    /// The first step of a join. Returns all that the machine needs for its store. That includes the key of
    /// the certificate authority, so that each node can admit others.
    pub(super) async fn join_as_leader(&self, request: JoinRequest) -> Result<JoinResponse, WireError> {
        let node = match self.register(&request).await {
            Ok(node) => node,
            // A caller that got no answer repeats its request. Its token is used up by then, but its node is
            // pending.
            Err(error) => self.registered_by(&request)?.ok_or(error)?,
        };

        let certificate = self.authority.sign(&request.csr_pem, &node.name, node.id);
        // The token is used up by now. So an error must say that the outcome is unknown, and not that nothing
        // was done.
        let nodes = self
            .catch_up()
            .await
            .map_err(|error| WireError::Unknown(error.to_string()))?;

        tracing::info!(
            node = node.id,
            name = node.name,
            listen = node.listen,
            "a node joined"
        );
        Ok(JoinResponse {
            node_id: node.id,
            cluster_id: self.cluster_id.clone(),
            certificate_pem: certificate.map_err(|error| WireError::Unknown(error.to_string()))?,
            ca_certificate_pem: self.authority.certificate_pem.clone(),
            ca_key_pem: self.authority.key_pem.clone(),
            members: nodes.into_iter().map(member).collect(),
            is_pending: self.registered_by(&request)?.is_some(),
        })
    }

    /// The second step of a join: keeps the pending node, or removes it if it has `failed` to write its
    /// store. Does nothing if the node is not pending, so the call can be repeated.
    pub(super) async fn finish_join_as_leader(&self, node: NodeId, failed: bool) -> Result<(), WireError> {
        self.catch_up().await?;
        let joins = self.meta.reader().pending_joins()?;
        if joins.iter().any(|join| join.node == node) {
            self.leadership
                .propose_system(Op::Join(JoinOp::Finish { node, failed }))
                .await?;
        }
        Ok(())
    }

    /// Checks that a blank node may take the name of `old` and replace it: `old` must certainly be down, and
    /// the others must have a majority and all its data.
    async fn may_replace(&self, old: &NodeInfo) -> Result<(), WireError> {
        let liveness = self.leadership.liveness();
        // This node leads, but may not have recorded a keep-alive from itself yet.
        let is_here = self.raft.metrics().borrow_watched().id == old.id;
        if !is_here && liveness.is_live(old.id) {
            // It may have died a moment ago. After this time it would count as silent.
            tokio::time::sleep(SILENT_AFTER).await;
        }
        if is_here || liveness.is_live(old.id) {
            return Err(WireError::Refused(format!(
                "the name {} is in use by a node that is running at {}: choose another with --name. For \
                 Docker Swarm, change the host name instead",
                old.name, old.listen
            )));
        }

        // A leader that was elected just now has not listened for long enough to know.
        if liveness.may_be_live(old.id) {
            return Err(WireError::NotNow(format!(
                "a node named {} was running a moment ago, and may still run at {}",
                old.name, old.listen
            )));
        }

        let view = membership_view(&self.raft, &self.meta, liveness)?;
        let refused = |why: String| {
            WireError::NotNow(format!(
                "a blank node cannot replace the dead node {}: {why}",
                old.name
            ))
        };
        may_remove(&view, old.id, &self.nodes()?).map_err(|why| refused(why.to_string()))?;
        match self.removals.others_have_all(old).await {
            Err(WireError::Refused(_)) => Err(refused(format!(
                "the other nodes have not got all their chunks yet, and it may have the only good copy of some. Wait until \
                 `bramble status` shows no node that is copying. If that does not end, bring the old {0} back, or give up \
                 what only it has with `bramble node rm {0} --force`",
                old.name
            ))),
            outcome => outcome,
        }
    }

    /// Retires the id of a node that has lost its journal, and gives the node a new one.
    pub(super) async fn rejoin_as_leader(
        &self,
        request: &RejoinRequest,
    ) -> Result<RejoinResponse, WireError> {
        let _changing = self.change_lock.lock().await;
        let nodes = self.catch_up().await?;

        // The node is found by its name. Usually `old` has the caller's id. If it has another, either the
        // answer to the caller's earlier request was lost, or another machine has replaced the caller.
        let old = nodes
            .into_iter()
            .find(|node| node.name == request.name)
            .ok_or(WireError::Removed)?;

        if old.id != request.node_id && self.leadership.liveness().is_live(old.id) {
            return Err(WireError::Refused(format!(
                "a node named {} is running at {}",
                old.name, old.listen
            )));
        }

        let view = membership_view(&self.raft, &self.meta, self.leadership.liveness())?;
        // With another id, only a lost answer permits the rejoin. A node that votes has started, so its
        // answer has arrived. For the others, the record of rejoins decides.
        if old.id != request.node_id
            && (view.voters.contains(&old.id) || !self.rejoins().is_unanswered(request.node_id, &old)?)
        {
            return Err(WireError::Removed);
        }

        // The blank node does not vote until it has caught up, so the others must have a majority without it.
        may_remove(&view, old.id, &self.nodes()?).map_err(|why| WireError::NotNow(why.to_string()))?;

        // Recorded first, so that the caller can repeat its request if the answer is lost.
        self.rejoins().set(&old.name, Some(request.node_id)).await?;
        let ban = self.ban_replaced(&request.name).await?;
        let node = self
            .add_node(
                ban,
                Op::AddNode {
                    name: old.name,
                    listen: old.listen,
                    token_hash: None,
                },
            )
            .await?;

        tracing::warn!(
            old = request.node_id,
            new = node.id,
            name = node.name,
            reason = request.reason,
            "a node lost its metadata and gets a new id"
        );
        Ok(RejoinResponse { node_id: node.id })
    }
}

/// A node that has taken the name or the address of the request since the nodes were those of `before`.
fn overtaking_node<'a>(
    request: &JoinRequest,
    before: &[NodeInfo],
    now: &'a [NodeInfo],
) -> Option<&'a NodeInfo> {
    now.iter()
        .filter(|node| node.name == request.name || node.listen == request.listen)
        .find(|node| before.iter().all(|earlier| earlier.id != node.id))
}

/// Identifies a join, so that the leader recognises its repeat. Only the joining machine can repeat it: each
/// join has a new key in its certificate request, and TLS hides that request from others.
fn request_hash(request: &JoinRequest) -> [u8; 32] {
    hash_secret(&format!("{}\n{}", request.token_secret, request.csr_pem))
}

fn bad_token() -> WireError {
    WireError::Refused(format!(
        "{}: `bramble token` prints a new one on any running node",
        MetaError::BadToken
    ))
}

fn member(node: NodeInfo) -> Member {
    Member {
        node_id: node.id,
        name: node.name,
        listen: node.listen,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_node_with_the_same_name_or_address_has_overtaken_a_join() {
        let node = |id: NodeId, name: &str, listen: &str| NodeInfo {
            id,
            name: name.into(),
            listen: listen.into(),
            leaving: false,
        };
        let request = JoinRequest {
            name: "a".into(),
            listen: "192.0.2.1:7400".into(),
            ..JoinRequest::default()
        };
        let before = [node(1, "a", "192.0.2.1:7400")];
        let has_overtaken = |present: NodeInfo| overtaking_node(&request, &before, &[present]).is_some();

        assert!(!has_overtaken(node(1, "a", "192.0.2.1:7400")));
        assert!(!has_overtaken(node(2, "b", "192.0.2.2:7400")));
        assert!(has_overtaken(node(2, "a", "192.0.2.2:7400")));
        assert!(has_overtaken(node(2, "b", "192.0.2.1:7400")));
    }
}
