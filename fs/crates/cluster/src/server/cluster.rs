//! The gRPC service `Cluster`: changes of the membership, and questions about one node or its machine.
//!
//! A caller may reach any node. Its request takes one of three ways:
//!
//! - Joins, removals, changes of `--data` (whether a node keeps file data), and their forecasts need the
//!   leader. Another node forwards them. Methods whose names end in `_as_leader` are the leader's part.
//! - A node that has lost its journal asks for a new id (a *rejoin*). One whose device has failed asks for a
//!   *temporary node*, an id under which its machine goes on from memory. It may ask for these only on its
//!   own behalf. Forwarding would hide the caller's certificate, so another node only names the leader.
//! - All other calls concern the callee itself, and need no leader: its list of members, its report, its
//!   Docker, its binary, and what it knows of the caller's journal.
//!
//! Unlike the other services, this one has no interceptor, and callers without a certificate reach it. **So
//! each handler must check its caller itself.** `join`, `silent_nodes` and the forecast of a join need a
//! valid join token. `rejoin` needs a node's certificate, even that of a removed id. All others need the
//! certificate of a member.
//!
//! This file has the handlers and the removal of a node. `cluster/join.rs` has the rules for joins, and
//! `cluster/changes.rs` checks whether the data still fits after a change.

mod changes;
mod join;

use std::sync::Arc;
use std::time::Duration;

use bramble_base::timing::FOLLOWS_WITHIN;
use bramble_data_dir::layout::FORMAT_VERSION;
use bramble_data_dir::tls::Authority;
use bramble_data_dir::token::hash_secret;
use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::cluster_server::Cluster;
use bramble_proto::{
    AddTemporaryNodeRequest, AddTemporaryNodeResponse, CompareJournalRequest, CompareJournalResponse,
    FinishJoinRequest, FinishJoinResponse, ForecastRequest, ForecastResponse, JoinRequest, JoinResponse,
    Member, MembersRequest, MembersResponse, NodeChange, PathUsersRequest, PathUsersResponse, RejoinRequest,
    RejoinResponse, RemoveNodeRequest, RemoveNodeResponse, RemoveTemporaryNodeRequest,
    RemoveTemporaryNodeResponse, SetNodeDataRequest, SetNodeDataResponse, SilentNodesRequest,
    SilentNodesResponse, StartNewProgramRequest, StartNewProgramResponse, StatusDetails, SwarmLookRequest,
    SwarmLookResponse, SwarmRemoveRequest, SwarmRemoveResponse, VirtualAddressRequest,
    VirtualAddressResponse, VitalsRequest, VitalsResponse, VolumeContainersRequest, VolumeContainersResponse,
};
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use raftstore::meta::{MetaStore, NodeInfo, Op, Reply};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::auth::MemberAuth;
use super::binary::RunningBinary;
use super::local_docker::LocalDocker;
use super::removal::{Removals, may_remove};
use super::spare_cards;
use crate::ClusterParts;
use crate::client::directory::Directory;
use crate::client::peers::{Lane, Peers};
use crate::client::wire::WireError;
use crate::journal_check::{AcknowledgedLog, KnownJournals};
use crate::leader::leadership::{Leadership, not_leader};
use crate::leader::reconcile::membership_view;
use crate::leader::renewal_ban::{self, RenewalBan};
use crate::raft::{self, Raft};

/// A call that was forwarded to the leader fails after this time.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns this node's report as JSON: its warnings, counters and wear, for `status`.
pub type NodeReportSource = Box<dyn Fn(StatusDetails) -> BoxFuture<'static, String> + Send + Sync>;

pub struct ClusterService {
    raft: Raft,
    leadership: Arc<Leadership>,
    meta: Arc<MetaStore>,
    directory: Arc<Directory>,
    peers: Arc<Peers>,
    auth: MemberAuth,
    removals: Removals,
    /// The cluster's certificate authority with its key, which signs the certificates of joining nodes.
    authority: Authority,
    cluster_id: String,
    docker: Box<dyn LocalDocker>,
    /// How far the other nodes' journals have come, to recognise a node that starts from an old copy of its
    /// store.
    journals: Arc<KnownJournals>,
    binary: Arc<dyn RunningBinary>,
    node_report: NodeReportSource,
    /// The leader holds this while it commits a join, a rejoin, a removal or a change of `--data`. The last
    /// three check under it, so two of them cannot each take the data away from one of the last nodes that
    /// keep it. A join does its slow checks before. Under the lock, it checks again that its token, name and
    /// address are still free, and whether it may do without data. So two machines cannot both replace the
    /// same node.
    change_lock: tokio::sync::Mutex<()>,
}

impl ClusterService {
    #[must_use]
    pub fn new(
        parts: ClusterParts,
        authority: Authority,
        cluster_id: String,
        docker: Box<dyn LocalDocker>,
        journals: Arc<KnownJournals>,
        binary: Arc<dyn RunningBinary>,
        node_report: NodeReportSource,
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
            docker,
            journals,
            binary,
            node_report,
            change_lock: tokio::sync::Mutex::default(),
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

    /// Admits a request that a node may make only for itself. `is_own` says whether the request names the
    /// node in the caller's certificate. A forwarded request would have the certificate of the forwarding
    /// node, so the caller must ask the leader itself. Each refusal names the leader.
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

    /// Like [`ClusterService::catch_up`], for a caller that goes on to judge which nodes are silent. Fails
    /// until this leader has prepared itself for its term.
    async fn catch_up_and_check_ready(&self) -> Result<Vec<NodeInfo>, WireError> {
        let nodes = self.catch_up().await?;
        // Until a new leader is ready, it still has the keep-alives from its earlier term as leader. They
        // would make running nodes look silent.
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

    /// Registers a temporary node. It has its store in memory, and continues the mount of the node
    /// `original`, whose device has failed.
    async fn add_temporary_as_leader(
        &self,
        request: &AddTemporaryNodeRequest,
    ) -> Result<AddTemporaryNodeResponse, WireError> {
        self.catch_up().await?;

        let op = Op::AddTemporaryNode {
            original: request.original,
        };
        let Reply::Node(node) = self.leadership.propose_system(op).await? else {
            return Err(WireError::Unknown("unexpected answer".into()));
        };

        tracing::warn!(
            owner = request.original,
            node = node.id,
            reason = request.reason,
            "the device of a node has failed; a temporary node continues its mount"
        );
        Ok(AddTemporaryNodeResponse { node_id: node.id })
    }

    /// Removes a node for good, for `bramble node rm`.
    ///
    /// Two steps take seconds: the other nodes copy its chunks, and its leases run out. Nodes can die and
    /// other commands can run meanwhile, so the checks are repeated after the waits. If the copying takes too
    /// long, this fails, the copying goes on, and the administrator repeats the command.
    async fn remove_as_leader(&self, request: &RemoveNodeRequest) -> Result<RemoveNodeResponse, WireError> {
        let nodes = self.catch_up().await?;
        let node = find_node(&nodes, &request.node)?;
        self.may_remove(node, &nodes)?;
        self.check_removal(node, request.force)?;

        // Let the other nodes copy its chunks. The step lasts at least `FOLLOWS_WITHIN`: after that time, a
        // node that died just before the command no longer counts as reachable.
        let give_away = async {
            if request.force {
                return Ok(());
            }
            self.removals.give_away(node).await
        };
        let (given_away, ()) = tokio::join!(give_away, tokio::time::sleep(FOLLOWS_WITHIN));
        // This check comes before the result of the copying. A dead node never finishes copying, and the
        // administrator should hear that it is dead.
        self.may_remove(node, &nodes)?;
        given_away?;

        // The removal gives the node's leases to others at once. A lease lets a node use an inode without
        // asking, and this node may still run. So the leader first stops renewing them, and waits until they
        // are invalid. That includes the node's temporary node, whose session can go back to the original
        // node at any time.
        let banned = nodes
            .iter()
            .filter(|other| other.id == node.id || other.original() == Some(&node.name));
        let banned = banned.map(|node| node.id).collect();
        let ban = RenewalBan::impose(&self.leadership, &self.meta, banned).await?;
        // Another node may have died during that wait.
        self.may_remove(node, &nodes)?;

        // Another command may have changed meanwhile which nodes keep data. `leaving` skips the check for
        // free space, because the chunks are copied by now.
        let _changing = self.change_lock.lock().await;
        self.check_removal(
            &NodeInfo {
                leaving: true,
                ..node.clone()
            },
            request.force,
        )?;
        ban.commit(Op::RemoveNode { node: node.id }).await?;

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

    /// Checks that the other voters have a reachable majority without the node. `--force` does not skip this
    /// check: without that majority, neither the removal nor any later change could be committed.
    fn may_remove(&self, node: &NodeInfo, nodes: &[NodeInfo]) -> Result<(), WireError> {
        let view = membership_view(&self.raft, &self.meta, self.leadership.liveness())?;
        may_remove(&view, node.id, nodes)
            .map_err(|why| WireError::Refused(format!("node {} was not removed: {why}", node.name)))
    }
}

/// `wanted` is a name or an id.
fn find_node<'a>(nodes: &'a [NodeInfo], wanted: &str) -> Result<&'a NodeInfo, WireError> {
    let by_name = nodes.iter().find(|node| node.name == wanted);
    let found = by_name.or_else(|| nodes.iter().find(|node| node.id.to_string() == wanted));
    found
        .ok_or_else(|| WireError::Refused(format!("there is no node {wanted}: `bramble node ls` lists them")))
}

/// Awaits a call that this node has forwarded to the leader. After the timeout, its outcome is unknown.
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
    /// Exchanges a join token for a node id and a certificate.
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

        // A follower checks the token too, so that a caller without one never reaches the leader.
        if !self.leadership.leads() {
            self.wait_for_token(&request).await?;
        }
        match self.leader_elsewhere()? {
            Some(mut leader) => forwarded(leader.join(request)).await,
            None => Ok(Response::new(self.join_as_leader(request).await?)),
        }
    }

    /// Tells a spare card (a prepared SD card whose machine joins in place of a dead node) which nodes it
    /// could replace. The token stays valid.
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

        let nodes = self.catch_up_and_check_ready().await?;
        Ok(Response::new(SilentNodesResponse {
            nodes: spare_cards::silent_nodes(self.leadership.liveness(), &nodes),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: self.meta.reader().feature_level().map_err(WireError::from)?,
        }))
    }

    /// The second step of a join: the new node says whether it has written its store.
    async fn finish_join(
        &self,
        request: Request<FinishJoinRequest>,
    ) -> Result<Response<FinishJoinResponse>, Status> {
        self.auth.caller(&request)?;
        let request = request.into_inner();
        if let Some(mut leader) = self.leader_elsewhere()? {
            return forwarded(leader.finish_join(request)).await;
        }
        self.finish_join_as_leader(request.node_id, request.failed)
            .await?;
        Ok(Response::new(FinishJoinResponse {}))
    }

    /// Gives a new id to a node that has lost its journal, and so may have forgotten votes.
    async fn rejoin(&self, request: Request<RejoinRequest>) -> Result<Response<RejoinResponse>, Status> {
        // The id comes from the certificate, and not from the request. A removed id is admitted: if the
        // answer to the caller's first request was lost, that request has removed its id.
        let (node_id, name) = MemberAuth::identity(&request).ok_or(WireError::NotMember)?;
        let request = RejoinRequest {
            node_id,
            ..request.into_inner()
        };

        self.check_direct(name == request.name)?;
        Ok(Response::new(self.rejoin_as_leader(&request).await?))
    }

    async fn add_temporary_node(
        &self,
        request: Request<AddTemporaryNodeRequest>,
    ) -> Result<Response<AddTemporaryNodeResponse>, Status> {
        self.check_direct(self.auth.caller(&request)? == request.get_ref().original)?;
        Ok(Response::new(
            self.add_temporary_as_leader(request.get_ref()).await?,
        ))
    }

    async fn remove_temporary_node(
        &self,
        request: Request<RemoveTemporaryNodeRequest>,
    ) -> Result<Response<RemoveTemporaryNodeResponse>, Status> {
        let node = request.get_ref().node_id;
        self.check_direct(self.auth.caller(&request)? == node)?;
        renewal_ban::remove_temporary(&self.leadership, &self.meta, node).await?;
        Ok(Response::new(RemoveTemporaryNodeResponse {}))
    }

    /// Judges whether the caller runs from an older copy of its store (`journal_check/`). This needs no
    /// leader.
    async fn compare_journal(
        &self,
        request: Request<CompareJournalRequest>,
    ) -> Result<Response<CompareJournalResponse>, Status> {
        let caller = self.auth.caller(&request)?;
        let request = request.into_inner();

        // A leader also knows up to which entry the caller has acknowledged the log. On other nodes, this is
        // `None`.
        let acknowledged = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let wanted = request.target;
            let here = metrics.id;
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

    /// Returns this node's report.
    async fn vitals(&self, request: Request<VitalsRequest>) -> Result<Response<VitalsResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(VitalsResponse {
            json: (self.node_report)(request.into_inner().details.unwrap_or_default()).await,
        }))
    }

    /// Returns the members that this node knows, and the leader's id, or 0 if it knows no leader.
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
            None => Ok(Response::new(self.remove_as_leader(&request).await?)),
        }
    }

    /// Says what a join, a removal or a change of `--data` would do to space and safety. Changes nothing.
    async fn forecast(
        &self,
        request: Request<ForecastRequest>,
    ) -> Result<Response<ForecastResponse>, Status> {
        // A machine that wants to join has only a token.
        if request.get_ref().change() == NodeChange::Join {
            let token_secret = request.get_ref().token_secret.clone();
            self.wait_for_token(&JoinRequest {
                token_secret,
                ..JoinRequest::default()
            })
            .await?;
        } else {
            self.auth.caller(&request)?;
        }

        let request = request.into_inner();
        match self.leader_elsewhere()? {
            Some(mut leader) => forwarded(leader.forecast(request)).await,
            None => Ok(Response::new(self.forecast_as_leader(&request).await?)),
        }
    }

    async fn set_node_data(
        &self,
        request: Request<SetNodeDataRequest>,
    ) -> Result<Response<SetNodeDataResponse>, Status> {
        self.auth.caller(&request)?;
        let request = request.into_inner();
        match self.leader_elsewhere()? {
            Some(mut leader) => forwarded(leader.set_node_data(request)).await,
            None => Ok(Response::new(self.set_data_as_leader(&request).await?)),
        }
    }

    /// Returns the state of this machine in Docker Swarm.
    async fn swarm_look(
        &self,
        request: Request<SwarmLookRequest>,
    ) -> Result<Response<SwarmLookResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(self.docker.report(request.get_ref().tokens).await))
    }

    async fn volume_containers(
        &self,
        request: Request<VolumeContainersRequest>,
    ) -> Result<Response<VolumeContainersResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(
            self.docker.volume_containers(request.get_ref()).await?,
        ))
    }

    async fn path_users(
        &self,
        request: Request<PathUsersRequest>,
    ) -> Result<Response<PathUsersResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(self.docker.path_users(request.get_ref()).await?))
    }

    async fn virtual_address(
        &self,
        request: Request<VirtualAddressRequest>,
    ) -> Result<Response<VirtualAddressResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(self.docker.virtual_address().await?))
    }

    async fn swarm_remove(
        &self,
        request: Request<SwarmRemoveRequest>,
    ) -> Result<Response<SwarmRemoveResponse>, Status> {
        self.auth.caller(&request)?;
        self.docker.remove(&request.get_ref().node_id).await?;
        Ok(Response::new(SwarmRemoveResponse {}))
    }

    /// Makes this daemon switch to a newly installed binary, if there is one.
    async fn start_new_program(
        &self,
        request: Request<StartNewProgramRequest>,
    ) -> Result<Response<StartNewProgramResponse>, Status> {
        self.auth.caller(&request)?;
        Ok(Response::new(StartNewProgramResponse {
            starts: self.binary.start_new()?,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }
}
