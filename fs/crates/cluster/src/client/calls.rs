//! Sends one gRPC request to another node, and waits a limited time for the answer.
//!
//! The type of the request selects the method and the connection ([`PeerRequest`]), so a caller needs only
//! [`Peers::call`] with an address, or [`ClusterParts::call`] with a node id, for which a running member
//! looks up the address. A failed call is not repeated, because only the caller knows whether that is safe.
//! The exception is [`Peers::call_leader`], which repeats it once: if the callee is not the leader, it does
//! nothing and names the leader, so a second call there is safe. In all signatures, `listen` is the address
//! on which a node listens.
//!
//! The time limit ends only the wait. The callee may still do the request afterwards, so a caller must treat
//! [`CallError::TimedOut`] as an unknown outcome.

use std::time::Duration;

use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::meta_client::MetaClient;
use bramble_proto::raft_client::RaftClient;
use futures::future::{BoxFuture, join_all};
use raftstore::meta::NodeId;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::peers::{Lane, Peers};
use super::wire::WireError;
use crate::ClusterParts;

/// Why a call has not succeeded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The callee may still do what was requested.
    #[error("no answer in time")]
    TimedOut,
    /// The callee does not know the method, and has done nothing.
    #[error("it runs an older version")]
    Unsupported,
    /// The callee has answered with an error, or the connection has failed. The [`WireError`] tells whether
    /// the request may have had an effect: after `Unknown`, it may.
    #[error(transparent)]
    Failed(#[from] WireError),
}

impl From<CallError> for WireError {
    fn from(error: CallError) -> Self {
        match error {
            // `Unknown` means that the outcome is unknown.
            CallError::TimedOut => Self::Unknown(error.to_string()),
            // The callee could not understand the request, and has done nothing.
            CallError::Unsupported => Self::Malformed(error.to_string()),
            CallError::Failed(error) => error,
        }
    }
}

/// A request whose type selects the gRPC method, and the [`Lane`]: one of the connections to the peer.
pub trait PeerRequest: Clone {
    type Answer;
    /// The default is the connection for small messages, which never wait behind chunks, Raft snapshots or
    /// probes.
    const LANE: Lane = Lane::Urgent;

    fn send(self, channel: Channel) -> BoxFuture<'static, Result<Self::Answer, Status>>;
}

/// Implements [`PeerRequest`] for each line of the form `Client.method(Request) -> Answer [in Lane];`.
macro_rules! peer_requests {
    ($($client:ident.$method:ident($request:ident) -> $answer:ident $(in $lane:expr)?;)*) => {$(
        impl PeerRequest for bramble_proto::$request {
            type Answer = bramble_proto::$answer;
            $(const LANE: Lane = $lane;)?

            fn send(self, channel: Channel) -> BoxFuture<'static, Result<Self::Answer, Status>> {
                Box::pin(async move { Ok($client::new(channel).$method(self).await?.into_inner()) })
            }
        }
    )*};
}

peer_requests! {
    ClusterClient.add_temporary_node(AddTemporaryNodeRequest) -> AddTemporaryNodeResponse;
    ClusterClient.compare_journal(CompareJournalRequest) -> CompareJournalResponse;
    ClusterClient.forecast(ForecastRequest) -> ForecastResponse;
    ClusterClient.members(MembersRequest) -> MembersResponse;
    ClusterClient.path_users(PathUsersRequest) -> PathUsersResponse;
    ClusterClient.rejoin(RejoinRequest) -> RejoinResponse;
    ClusterClient.remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    ClusterClient.remove_temporary_node(RemoveTemporaryNodeRequest) -> RemoveTemporaryNodeResponse;
    ClusterClient.set_node_data(SetNodeDataRequest) -> SetNodeDataResponse;
    ClusterClient.start_new_program(StartNewProgramRequest) -> StartNewProgramResponse;
    ClusterClient.swarm_look(SwarmLookRequest) -> SwarmLookResponse;
    ClusterClient.swarm_remove(SwarmRemoveRequest) -> SwarmRemoveResponse;
    ClusterClient.virtual_address(VirtualAddressRequest) -> VirtualAddressResponse;
    ClusterClient.volume_containers(VolumeContainersRequest) -> VolumeContainersResponse;
    MetaClient.commit_changes(CommitChangesRequest) -> CommitChangesResponse;
    MetaClient.guard_files(GuardFilesRequest) -> GuardFilesResponse;
    MetaClient.keep_alive(KeepAliveRequest) -> KeepAliveResponse;
    MetaClient.make_room(MakeRoomRequest) -> MakeRoomResponse;
    MetaClient.open_inodes(OpenInodesRequest) -> OpenInodesResponse;
    MetaClient.propose(ProposeRequest) -> ProposeResponse;
    MetaClient.read_index(ReadIndexRequest) -> ReadIndexResponse;
    MetaClient.taken_leases(TakenLeasesRequest) -> TakenLeasesResponse;
    MetaClient.uncommitted_inodes(UncommittedInodesRequest) -> UncommittedInodesResponse;
    MetaClient.unfinished_files(UnfinishedFilesRequest) -> UnfinishedFilesResponse;
    MetaClient.written_files(WrittenFilesRequest) -> WrittenFilesResponse;
    RaftClient.last_contact(LastContactRequest) -> LastContactResponse;
    ClusterClient.vitals(VitalsRequest) -> VitalsResponse in Lane::Probes;
    MetaClient.probe(LinkProbe) -> LinkProbe in Lane::Probes;
}

/// Limits the time of a call that cannot use [`Peers::call`], because it needs larger messages or a stream.
/// After the limit, the error is [`WireError::Unknown`]. A method that the callee does not know gives
/// [`WireError::Malformed`], as [`CallError::Unsupported`] does after its conversion.
pub(super) async fn timed<T>(
    limit: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, WireError> {
    let answer = tokio::time::timeout(limit, call).await;
    Ok(answer.map_err(|_| CallError::TimedOut)??.into_inner())
}

pub type CallResult<R> = Result<<R as PeerRequest>::Answer, CallError>;

impl ClusterParts {
    /// Calls a member at its present address.
    pub async fn call<R: PeerRequest>(&self, node: NodeId, limit: Duration, request: R) -> CallResult<R> {
        let listen = self.directory.listen(node);
        let listen = listen.ok_or_else(|| WireError::Unreachable(format!("node {node}")))?;
        self.peers.call(&listen, limit, request).await
    }
}

impl Peers {
    /// Calls the node on `listen`.
    pub async fn call<R: PeerRequest>(&self, listen: &str, limit: Duration, request: R) -> CallResult<R> {
        match tokio::time::timeout(limit, request.send(self.channel(listen, R::LANE)?)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(status)) if status.code() == Code::Unimplemented => Err(CallError::Unsupported),
            Ok(Err(status)) => Err(CallError::Failed(status.into())),
            Err(_) => Err(CallError::TimedOut),
        }
    }

    /// Calls all nodes at once. The results have the order of `listens`.
    pub async fn call_all<R: PeerRequest>(
        &self,
        listens: Vec<&str>,
        limit: Duration,
        request: R,
    ) -> Vec<CallResult<R>> {
        join_all(
            listens
                .iter()
                .map(|listen| self.call(listen, limit, request.clone())),
        )
        .await
    }

    /// Calls the node on `listen`. If that node answers that another one leads, repeats the call there, once.
    /// `limit` covers both calls. `caller` is the id of this node. This method is for a daemon that is not
    /// running as a member, such as one that asks to rejoin.
    pub async fn call_leader<R: PeerRequest>(
        &self,
        caller: NodeId,
        listen: &str,
        limit: Duration,
        request: R,
    ) -> CallResult<R> {
        let begun = tokio::time::Instant::now();
        match self.call(listen, limit, request.clone()).await {
            // If this node was the last leader, the others name it until the next election. This node must
            // not call itself: its daemon does not serve yet, but systemd keeps its socket open, so the call
            // would hang.
            Err(CallError::Failed(WireError::NotLeader(Some((id, leader))))) if id != caller => {
                self.call(&leader, limit.saturating_sub(begun.elapsed()), request)
                    .await
            }
            answer => answer,
        }
    }
}
