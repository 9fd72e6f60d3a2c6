//! Handles nodes that join, rejoin or leave the cluster.

use std::sync::Arc;
use std::time::Duration;

use bramble_data_dir::layout::FORMAT_VERSION;
use bramble_data_dir::tls::Authority;
use bramble_data_dir::token::{CARD_VALID_S, hash_secret};
use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::cluster_server::Cluster;
use bramble_proto::{
    AddTemporaryNodeRequest, AddTemporaryNodeResponse, CompareJournalRequest, CompareJournalResponse,
    FinishJoinRequest, FinishJoinResponse, JoinRequest, JoinResponse, Member, MembersRequest,
    MembersResponse, RejoinRequest, RejoinResponse, RemoveNodeRequest, RemoveNodeResponse,
    RemoveTemporaryNodeRequest, RemoveTemporaryNodeResponse, SilentNodesRequest, SilentNodesResponse,
    StartNewProgramRequest, StartNewProgramResponse, SwarmLookRequest, SwarmLookResponse, SwarmRemoveRequest,
    SwarmRemoveResponse, VitalsRequest, VitalsResponse, VolumeContainersRequest, VolumeContainersResponse,
};
use openraft::async_runtime::watch::WatchReceiver;
use raftstore::meta::{
    JOIN_OPS_LEVEL, JoinOp, MetaError, MetaStore, NodeInfo, Op, Reply, TEMPORARY_NODES_LEVEL,
};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::auth::MemberAuth;
use super::join_room;
use super::program::RunningProgram;
use super::rejoins::RejoinRecord;
use super::removal::{Removals, may_remove};
use super::spare_cards;
use super::swarm::SwarmHost;
use crate::ClusterParts;
use crate::client::directory::Directory;
use crate::client::peers::{Lane, Peers};
use crate::client::wire::WireError;
use crate::journal_check::{AcknowledgedLog, KnownJournals};
use crate::leader::fence::{self, LeaseFence};
use crate::leader::leadership::{Leadership, not_leader};
use crate::leader::liveness::SILENT_AFTER;
use crate::leader::placement::StorageNode;
use crate::leader::reconcile::{FOLLOWS_WITHIN, membership_view};
use crate::raft::{self, Raft};

/// A call that was forwarded to the leader fails after this time.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node that does not lead waits for a token that it does not know. The leader may have created it
/// just now.
const TOKEN_PATIENCE: Duration = Duration::from_secs(2);
/// Time between two checks for the token.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the vitals of this node as JSON.
pub type VitalsSource = Box<dyn Fn() -> String + Send + Sync>;

pub struct ClusterService {
    raft: Raft,
    leadership: Arc<Leadership>,
    meta: Arc<MetaStore>,
    directory: Arc<Directory>,
    peers: Arc<Peers>,
    auth: MemberAuth,
    removals: Removals,
    authority: Authority,
    cluster_id: String,
    swarm: SwarmHost,
    journals: Arc<KnownJournals>,
    program: Arc<dyn RunningProgram>,
    vitals: VitalsSource,
    /// Held while a node takes a name. Two callers must not both replace the same node.
    naming: tokio::sync::Mutex<()>,
}

impl ClusterService {
    #[must_use]
    pub fn new(
        parts: ClusterParts,
        authority: Authority,
        cluster_id: String,
        swarm: SwarmHost,
        journals: Arc<KnownJournals>,
        program: Arc<dyn RunningProgram>,
        vitals: VitalsSource,
    ) -> Self {
        Self {
            auth: MemberAuth::new(Arc::clone(&parts.directory)),
            removals: Removals::new(Arc::clone(&parts.leadership), Arc::clone(&parts.meta)),
            raft: parts.raft,
            leadership: parts.leadership,
            meta: parts.meta,
            directory: parts.directory,
            peers: parts.peers,
            authority,
            cluster_id,
            swarm,
            journals,
            program,
            vitals,
            naming: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a client for the leader, or `None` if this node leads.
    fn leader_elsewhere(&self) -> Result<Option<ClusterClient<Channel>>, WireError> {
        if self.leadership.leads() {
            return Ok(None);
        }
        let listen = raft::leader(&self.raft).and_then(|leader| self.directory.listen(leader));
        let listen =
            listen.ok_or_else(|| WireError::NotNow("the cluster has no leader now: try again".into()))?;
        Ok(Some(ClusterClient::new(
            self.peers.channel(&listen, Lane::Urgent)?,
        )))
    }

    /// Admits a request that a node may make only for itself. Forwarding would hide the caller, so the node must ask
    /// the leader. An older node does forward it, and passes the leader's address back.
    fn check_direct(&self, is_own: bool) -> Result<(), WireError> {
        if is_own && self.leadership.leads() {
            Ok(())
        } else {
            Err(not_leader(&self.raft, &self.directory))
        }
    }

    /// Waits until this node, which leads, has applied everything that was committed before. Returns all
    /// nodes.
    async fn catch_up(&self) -> Result<Vec<NodeInfo>, WireError> {
        self.leadership.catch_up().await?;
        self.nodes()
    }

    /// Like [`ClusterService::catch_up`], before this node judges who is silent.
    async fn observed_nodes(&self) -> Result<Vec<NodeInfo>, WireError> {
        let nodes = self.catch_up().await?;
        // Until a new leader is ready, it has the keep-alives of its earlier term.
        if !self.leadership.is_ready() {
            return Err(WireError::NotNow(
                "the leader was elected just now: try again".into(),
            ));
        }
        Ok(nodes)
    }

    fn nodes(&self) -> Result<Vec<NodeInfo>, WireError> {
        Ok(self.meta.reader().nodes()?)
    }

    fn rejoins(&self) -> RejoinRecord<'_> {
        RejoinRecord {
            leadership: &self.leadership,
            meta: &self.meta,
        }
    }

    /// `op` also removes the node that has this name now.
    async fn add_node(&self, name: &str, op: Op) -> Result<NodeInfo, WireError> {
        let replaced = self.nodes()?.into_iter().filter(|node| node.name == name);
        let replaced = replaced.map(|node| node.id).collect();
        let fence = LeaseFence::raise(&self.leadership, &self.meta, replaced).await?;
        self.leadership.liveness().note_join();
        match fence.propose(op).await? {
            Ok(Reply::Node(node)) => Ok(node),
            Ok(other) => Err(WireError::Unknown(format!("unexpected answer {other:?}"))),
            Err(MetaError::BadToken) => Err(bad_token()),
            Err(error) => Err(WireError::Refused(error.to_string())),
        }
    }

    /// Checks a token without using it up.
    fn check_token(&self, token: &[u8; 32]) -> Result<(), WireError> {
        let tokens = self.meta.reader().tokens()?;
        if tokens.iter().any(|(known, _)| known == token) {
            Ok(())
        } else {
            Err(bad_token())
        }
    }

    /// Like [`ClusterService::check_token`], for a node that does not lead. A caller without a valid token
    /// must not reach the leader.
    async fn wait_for_token(&self, request: &JoinRequest) -> Result<(), WireError> {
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

    /// The node that this very request has registered, while its join is pending.
    fn registered_by(&self, request: &JoinRequest) -> Result<Option<NodeInfo>, WireError> {
        let (joins, hash) = (self.meta.reader().pending_joins()?, request_hash(request));
        let Some(join) = joins.iter().find(|join| join.request_hash == hash) else {
            return Ok(None);
        };
        Ok(self.nodes()?.into_iter().find(|node| node.id == join.node))
    }

    /// Checks the request, uses its token up, and registers the node.
    async fn register(&self, request: &JoinRequest) -> Result<NodeInfo, WireError> {
        let nodes = self.catch_up().await?;
        // The token is checked first, although it is used up last. A caller without one must neither learn
        // anything about the nodes nor make this node wait.
        let token = hash_secret(&request.token_secret);
        self.check_token(&token)?;
        if nodes.is_empty() {
            // The new node would get the id that the first one has already.
            return Err(WireError::NotNow("its first node is still starting".into()));
        }
        let level = self.meta.reader().feature_level()?;
        if request.feature_level < level {
            return Err(WireError::Refused(format!(
                "the cluster uses feature level {level}, and the new node's program supports {} at most: install the bramble \
                 version that the other nodes run",
                request.feature_level
            )));
        }
        let others = nodes
            .iter()
            .filter(|node| node.name != request.name && !node.is_temporary());
        let others: Vec<StorageNode> = others
            .map(|node| self.leadership.liveness().storage_node(node.id))
            .collect();
        let device = (request.room_bytes, request.capacity_bytes);
        let too_small = join_room::too_small(&self.meta.reader(), device, &others)?;
        if let Some(why) = too_small {
            return Err(WireError::Refused(format!("{} cannot join: {why}", request.name)));
        }
        if let Some(node) = nodes.iter().find(|node| node.name == request.name) {
            self.may_replace(node).await?;
        }
        if let Some(node) = nodes.iter().find(|node| {
            let owner = node.owner().unwrap_or(&node.name);
            node.listen == request.listen && owner != request.name
        }) {
            return Err(WireError::Refused(format!(
                "the address {} belongs to node {}: choose another with --listen, or remove that node first",
                request.listen, node.name
            )));
        }
        // Signing is tried first: a request that cannot be signed must not use up the token. The id is not
        // known yet.
        self.authority
            .sign(&request.csr_pem, &request.name, 0)
            .map_err(|e| WireError::Malformed(e.to_string()))?;
        let _naming = self.naming.lock().await;
        if self.meta.reader().tokens()?.contains(&(token, CARD_VALID_S)) {
            spare_cards::check_name(
                self.leadership.liveness(),
                &self.observed_nodes().await?,
                &request.name,
            )?;
        }
        let (name, listen) = (request.name.clone(), request.listen.clone());
        let op = if request.can_finish && level >= JOIN_OPS_LEVEL {
            Op::Join(JoinOp::Begin {
                name,
                listen,
                token_hash: token,
                request_hash: request_hash(request),
            })
        } else {
            Op::AddNode {
                name,
                listen,
                token_hash: Some(token),
            }
        };
        self.rejoins().set(&request.name, None).await?;
        self.add_node(&request.name, op).await
    }

    async fn join_here(&self, request: JoinRequest) -> Result<JoinResponse, WireError> {
        let node = match self.register(&request).await {
            Ok(node) => node,
            // A caller that got no answer repeats its request, whose token is used up.
            Err(error) => self.registered_by(&request)?.ok_or(error)?,
        };
        let certificate = self.authority.sign(&request.csr_pem, &node.name, node.id);
        // The token is used up by now, so the error must not suggest a retry.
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

    /// Checks that a blank node may take the name and the place of `old`: that node must certainly be down,
    /// and the others must have a majority and all its data.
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
                "the name {} is in use by a node that is running at {}: choose another with --name",
                old.name, old.listen
            )));
        }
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
        may_remove(&view, old.id, &self.nodes()?).map_err(refused)?;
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

    async fn rejoin_here(&self, request: &RejoinRequest) -> Result<RejoinResponse, WireError> {
        let _naming = self.naming.lock().await;
        let nodes = self.catch_up().await?;
        // Found by name: the answer to an earlier request may have been lost, and with it the new id.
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
        // A node that votes has started, so it has got its id.
        if old.id != request.node_id
            && (view.voters.contains(&old.id) || !self.rejoins().is_unanswered(request.node_id, &old)?)
        {
            return Err(WireError::Removed);
        }
        // The blank node does not vote until it has caught up, so the others must have a majority without it.
        may_remove(&view, old.id, &self.nodes()?).map_err(WireError::NotNow)?;
        self.rejoins().set(&old.name, Some(request.node_id)).await?;
        let node = self
            .add_node(
                &request.name,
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

    async fn add_temporary_here(
        &self,
        request: &AddTemporaryNodeRequest,
    ) -> Result<AddTemporaryNodeResponse, WireError> {
        self.catch_up().await?;
        let level = self.meta.reader().feature_level()?;
        if level < TEMPORARY_NODES_LEVEL {
            return Err(WireError::Refused(format!(
                "the cluster uses feature level {level}, and a node without a device needs level {TEMPORARY_NODES_LEVEL}: it is \
                 raised once all nodes run a new program"
            )));
        }
        let op = Op::AddTemporaryNode { owner: request.owner };
        let Reply::Node(node) = self.leadership.propose_system(op).await? else {
            return Err(WireError::Unknown("unexpected answer".into()));
        };
        tracing::warn!(
            owner = request.owner,
            node = node.id,
            reason = request.reason,
            "the device of a node has failed; a temporary node continues its mount"
        );
        Ok(AddTemporaryNodeResponse { node_id: node.id })
    }

    async fn remove_here(&self, request: &RemoveNodeRequest) -> Result<RemoveNodeResponse, WireError> {
        let nodes = self.catch_up().await?;
        let by_name = nodes.iter().find(|node| node.name == request.node);
        let wanted = by_name.or_else(|| nodes.iter().find(|node| node.id.to_string() == request.node));
        let node = wanted.ok_or_else(|| {
            WireError::Refused(format!(
                "there is no node {}: `bramble node ls` lists them",
                request.node
            ))
        })?;
        self.may_remove(node, &nodes)?;
        let give_away = async {
            if request.force {
                return Ok(());
            }
            self.removals.give_away(node).await
        };
        let (given_away, ()) = tokio::join!(give_away, tokio::time::sleep(FOLLOWS_WITHIN));
        // Checked again, before the result of the copying is used. A node that died just before the command
        // is known to be dead by now. Otherwise it would seem to be copying.
        self.may_remove(node, &nodes)?;
        given_away?;
        // The session of a temporary node can go back to its owner at any time.
        let fenced = nodes
            .iter()
            .filter(|other| other.id == node.id || other.owner() == Some(&node.name));
        let fenced = fenced.map(|node| node.id).collect();
        let fence = LeaseFence::raise(&self.leadership, &self.meta, fenced).await?;
        // Another node may have died during that wait.
        self.may_remove(node, &nodes)?;
        fence.commit(Op::RemoveNode { node: node.id }).await?;
        tracing::info!(
            node = node.id,
            name = node.name,
            force = request.force,
            "a node was removed"
        );
        let message = format!(
            "node {} (id {}) was removed: its daemon stops by itself once the other nodes do not need it any more. Then \
             delete its store",
            node.name, node.id
        );
        Ok(RemoveNodeResponse { message })
    }

    /// Checks that the cluster can go on without the node. `--force` does not skip this check: neither the
    /// removal nor any later change could be committed.
    fn may_remove(&self, node: &NodeInfo, nodes: &[NodeInfo]) -> Result<(), WireError> {
        let view = membership_view(&self.raft, &self.meta, self.leadership.liveness())?;
        may_remove(&view, node.id, nodes)
            .map_err(|why| WireError::Refused(format!("node {} was not removed: {why}", node.name)))
    }
}

/// Only the joining machine can repeat its request: each join has a new key, and the request is encrypted.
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

async fn forwarded<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<Response<T>, Status> {
    match tokio::time::timeout(FORWARD_TIMEOUT, call).await {
        Ok(result) => result,
        Err(_) => Err(WireError::Unknown("the leader did not answer in time".into()).into()),
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        if request.format_version != FORMAT_VERSION {
            return Err(WireError::Refused(format!(
                "the cluster has format version {FORMAT_VERSION}, this program {}: install the same bramble version on \
                 all nodes",
                request.format_version
            ))
            .into());
        }
        if !self.leadership.leads() {
            self.wait_for_token(&request).await?;
        }
        match self.leader_elsewhere()? {
            Some(mut leader) => forwarded(leader.join(request)).await,
            None => Ok(Response::new(self.join_here(request).await?)),
        }
    }

    async fn silent_nodes(
        &self,
        request: Request<SilentNodesRequest>,
    ) -> Result<Response<SilentNodesResponse>, Status> {
        let request = request.into_inner();
        self.check_token(&hash_secret(&request.token_secret))
            .map_err(|error| match error {
                WireError::Refused(_) => WireError::Refused(
                    "the card's token was used or removed: flash and prepare the card again".into(),
                ),
                error => error,
            })?;
        if let Some(mut leader) = self.leader_elsewhere()? {
            return forwarded(leader.silent_nodes(request)).await;
        }
        let nodes = self.observed_nodes().await?;
        Ok(Response::new(SilentNodesResponse {
            nodes: spare_cards::silent_nodes(self.leadership.liveness(), &nodes),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: self.meta.reader().feature_level().map_err(WireError::from)?,
        }))
    }

    async fn finish_join(
        &self,
        request: Request<FinishJoinRequest>,
    ) -> Result<Response<FinishJoinResponse>, Status> {
        self.auth.caller(&request)?;
        let request = request.into_inner();
        if let Some(mut leader) = self.leader_elsewhere()? {
            return forwarded(leader.finish_join(request)).await;
        }
        self.catch_up().await?;
        let (node, failed) = (request.node_id, request.failed);
        // Below `JOIN_OPS_LEVEL` no join is pending, so older nodes never get this operation.
        let joins = self.meta.reader().pending_joins().map_err(WireError::from)?;
        if joins.iter().any(|join| join.node == node) {
            self.leadership
                .propose_system(Op::Join(JoinOp::Finish { node, failed }))
                .await?;
        }
        Ok(Response::new(FinishJoinResponse {}))
    }

    async fn rejoin(&self, request: Request<RejoinRequest>) -> Result<Response<RejoinResponse>, Status> {
        // The caller's id may have been removed already, if the answer to its first request was lost.
        let (node_id, name) = MemberAuth::identity(&request).ok_or(WireError::NotMember)?;
        let request = RejoinRequest {
            node_id,
            ..request.into_inner()
        };
        self.check_direct(name == request.name)?;
        Ok(Response::new(self.rejoin_here(&request).await?))
    }

    async fn add_temporary_node(
        &self,
        request: Request<AddTemporaryNodeRequest>,
    ) -> Result<Response<AddTemporaryNodeResponse>, Status> {
        self.check_direct(self.auth.caller(&request)? == request.get_ref().owner)?;
        Ok(Response::new(self.add_temporary_here(request.get_ref()).await?))
    }

    async fn remove_temporary_node(
        &self,
        request: Request<RemoveTemporaryNodeRequest>,
    ) -> Result<Response<RemoveTemporaryNodeResponse>, Status> {
        let node = request.get_ref().node_id;
        self.check_direct(self.auth.caller(&request)? == node)?;
        fence::remove_temporary(&self.leadership, &self.meta, node).await?;
        Ok(Response::new(RemoveTemporaryNodeResponse {}))
    }

    async fn compare_journal(
        &self,
        request: Request<CompareJournalRequest>,
    ) -> Result<Response<CompareJournalResponse>, Status> {
        let caller = self.auth.caller(&request)?;
        let request = request.into_inner();
        let acknowledged = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let (wanted, here) = (request.target, metrics.id);
            if wanted != here {
                return Err(WireError::WrongTarget { wanted, here }.into());
            }
            let progress = metrics.replication.as_ref();
            let reached = progress.and_then(|progress| progress.get(&caller).cloned().flatten());
            reached.map(|id| AcknowledgedLog {
                term: metrics.current_term,
                log_index: id.index,
            })
        };
        let verdict = self.journals.compare(caller, &request.into(), acknowledged).await;
        Ok(Response::new(verdict.into()))
    }

    async fn vitals(&self, request: Request<VitalsRequest>) -> Result<Response<VitalsResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(VitalsResponse {
            json: (self.vitals)(),
        }))
    }

    async fn members(&self, request: Request<MembersRequest>) -> Result<Response<MembersResponse>, Status> {
        self.auth.caller(&request)?;
        let members = self.directory.members();
        let members = members.iter().map(|(id, member)| Member {
            node_id: *id,
            name: member.name.clone(),
            listen: member.listen.clone(),
        });
        let leader = raft::leader(&self.raft).unwrap_or(0);
        Ok(Response::new(MembersResponse {
            leader,
            members: members.collect(),
        }))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        self.auth.caller(&request)?;
        let request = request.into_inner();
        match self.leader_elsewhere()? {
            Some(mut leader) => forwarded(leader.remove_node(request)).await,
            None => Ok(Response::new(self.remove_here(&request).await?)),
        }
    }
    async fn swarm_look(
        &self,
        request: Request<SwarmLookRequest>,
    ) -> Result<Response<SwarmLookResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(self.swarm.report(request.get_ref().tokens).await))
    }

    async fn volume_containers(
        &self,
        request: Request<VolumeContainersRequest>,
    ) -> Result<Response<VolumeContainersResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(
            self.swarm.volume_containers(request.get_ref()).await?,
        ))
    }

    async fn swarm_remove(
        &self,
        request: Request<SwarmRemoveRequest>,
    ) -> Result<Response<SwarmRemoveResponse>, Status> {
        self.auth.caller(&request)?;
        self.swarm.remove(&request.get_ref().node_id).await?;
        Ok(Response::new(SwarmRemoveResponse {}))
    }

    async fn start_new_program(
        &self,
        request: Request<StartNewProgramRequest>,
    ) -> Result<Response<StartNewProgramResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(StartNewProgramResponse {
            starts: self.program.start_new()?,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }
}
