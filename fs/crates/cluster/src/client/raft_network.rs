//! Implements openraft's network.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bramble_base::timing::{HEARTBEAT_TIMEOUT, VOTE_TIMEOUT};
use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::raft_client::RaftClient;
use bramble_proto::{Blob, MembersRequest, RaftRequest};
use futures::{Stream, StreamExt, future, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use raftstore::TypeConfig;
use raftstore::meta::NodeId;
use raftstore::raft::{Member, Vote};
use raftstore::snapshot::SnapshotData;
use raftstore::state_machine::RaftSnapshot;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::transport::Channel;

use super::answers::{AnswerStream, TransferProgress};
use super::append_stream::{self, AppendAnswers, AppendInput};
use super::calls::timed;
use super::commit_reports::{CommitWaiters, merge_reports};
use super::directory::Directory;
use super::entry_groups::group_entries;
use super::followers::Followers;
use super::peers::{Lane, MESSAGE_BYTES_MAX, Peers};
use super::raft_wire::{WireAppendAnswer, WireVoteRequest};
use super::snapshot_frames;
use super::transfers::Transfers;
use super::wire::{WireError, decode, encode};
use crate::frames::FrameProtocol;
use crate::raft::Raft;

/// If an append stream does not open within this time, the peer counts as unreachable.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between attempts to reach a peer that does not answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// A peer whose device hangs accepts entries but does not acknowledge them. After this time, Raft stops
/// keeping its log for the peer.
const APPEND_TIMEOUT: Duration = Duration::from_secs(60);
/// If a peer accepts no data of a snapshot for this long, or does not install it, the transfer ends, and the
/// peer gets another one.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(180);
/// Time between two checks whether a peer that needs a snapshot is reachable again.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Creates a client for each peer.
#[derive(Clone)]
pub struct Network {
    peers: Arc<Peers>,
    directory: Arc<Directory>,
    transfers: Arc<Transfers>,
    waiters: Arc<CommitWaiters>,
    followers: Arc<Followers>,
}

impl Network {
    /// `transfers` tracks the snapshots that are sent.
    #[must_use]
    pub fn new(
        peers: Arc<Peers>,
        directory: Arc<Directory>,
        transfers: Arc<Transfers>,
        waiters: Arc<CommitWaiters>,
    ) -> Self {
        Self {
            peers,
            directory,
            transfers,
            waiters,
            followers: Arc::default(),
        }
    }

    /// Connects this network and its clones with the Raft that uses them.
    pub fn attach(&self, raft: &Raft) {
        self.followers.attach(raft);
    }

    fn client(&self, target: NodeId, node: &Member, lane: Lane) -> PeerClient {
        PeerClient {
            network: self.clone(),
            target,
            node: node.clone(),
            lane,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        self.client(target, node, Lane::Bulk)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        // The answers of an earlier term say nothing about this one.
        self.followers.note_answer(target, Duration::ZERO);
        self.client(target, node, Lane::Urgent)
    }
}

/// Raft's calls to one peer.
pub struct PeerClient {
    network: Network,
    target: NodeId,
    node: Member,
    lane: Lane,
}

impl PeerClient {
    fn listen(&self) -> String {
        // The replicated state has a changed address before Raft's membership does.
        let listen = self.network.directory.listen(self.target);
        listen.unwrap_or_else(|| self.node.listen.clone())
    }

    fn channel(&self, lane: Lane) -> Result<Channel, WireError> {
        self.network.peers.channel(&self.listen(), lane)
    }

    async fn open_appends(&self, requests: AppendInput) -> Result<AppendAnswers, WireError> {
        let (peers, listen) = (&self.network.peers, self.listen());
        let connection = peers.open_frames(&listen, FrameProtocol::Append).await?;
        Ok(append_stream::as_frames(connection, self.target, requests))
    }

    fn connect(&self, lane: Lane) -> Result<RaftClient<Channel>, WireError> {
        Ok(RaftClient::new(self.channel(lane)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Whether the peer answers now.
    async fn is_reachable(&self) -> bool {
        let Ok(channel) = self.channel(Lane::Bulk) else {
            return false;
        };
        let mut client = ClusterClient::new(channel);
        let answer = timed(OPEN_TIMEOUT, client.members(MembersRequest {})).await;
        answer.is_ok()
    }

    fn request<T: Serialize>(&self, message: &T) -> Result<RaftRequest, WireError> {
        Ok(RaftRequest {
            target: self.target,
            data: encode(message)?,
        })
    }

    async fn call<T, R, F, Fut>(
        &self,
        message: &T,
        timeout: Duration,
        rpc: F,
    ) -> Result<R, RPCError<TypeConfig>>
    where
        T: Serialize,
        R: DeserializeOwned,
        F: FnOnce(RaftClient<Channel>, RaftRequest) -> Fut,
        Fut: Future<Output = Result<tonic::Response<Blob>, tonic::Status>>,
    {
        let client = self.connect(Lane::Urgent).map_err(rpc_error)?;
        let request = self.request(message).map_err(rpc_error)?;
        let answer = timed(timeout, rpc(client, request)).await;
        answer.and_then(|answer| decode(&answer.data)).map_err(rpc_error)
    }
}

/// If only the outcome is unknown, Raft tries again at once. After any other error it waits first.
fn rpc_error(error: WireError) -> RPCError<TypeConfig> {
    match error {
        WireError::Unknown(_) => RPCError::Network(NetworkError::new(&error)),
        error => RPCError::Unreachable(Unreachable::new(&error)),
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let sent = tokio::time::Instant::now();
        let answer: WireAppendAnswer = self
            .call(&rpc, HEARTBEAT_TIMEOUT, |mut client, request| async move {
                client.append(request).await
            })
            .await?;
        let answer = answer.into_result(&rpc).map_err(rpc_error)?;
        if !self.network.followers.note_answer(self.target, sent.elapsed()) && answer.is_ok() {
            return Err(rpc_error(WireError::Unknown("the answer is late".into())));
        }
        Ok(answer)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let (target, followers) = (self.target, Arc::clone(&self.network.followers));
        if self.lane == Lane::Urgent {
            if followers.is_stray(target) {
                let error = WireError::NotNow("no majority follows this leader".into());
                return Box::pin(future::ready(Err(rpc_error(error))));
            }
            // A heartbeat is a single request, which costs less than a stream.
            return stream_append_sequential(self, input, option);
        }
        let waiters = Arc::clone(&self.network.waiters);
        let is_learner = move || followers.is_learner(target);
        let input = group_entries(target, Arc::clone(&waiters), is_learner, input);
        let mut input = merge_reports(target, waiters, input);
        Box::pin(async move {
            // Without a request, an idle leader would try to connect to a dead node again and again.
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed() as BoxStream<'s, _>);
            };
            let requests = stream::once(future::ready(first)).chain(input);
            let sent = Arc::<AtomicU64>::default();
            let counted = Arc::clone(&sent);
            let requests = requests
                .inspect(move |_| _ = counted.fetch_add(1, Ordering::Relaxed))
                .boxed();
            let answers = match tokio::time::timeout(OPEN_TIMEOUT, self.open_appends(requests)).await {
                Ok(answers) => AnswerStream::new(answers.map_err(rpc_error)?, sent, APPEND_TIMEOUT),
                Err(_) => return Err(rpc_error(WireError::Unreachable("no answer in time".into()))),
            };
            // Ends at the first answer that is not a success: the requests after it are void.
            let transfers = &self.network.transfers;
            let results = stream::unfold(Some(answers), move |answers| async move {
                let mut answers = answers?;
                let result = match answers.next().await? {
                    // Raft purges no entry that an open stream still needs, so a slow node would fill this journal.
                    Ok(Ok(Some(received))) if transfers.needs_overdue(received.index) => {
                        Err(WireError::NotNow("the node is too far behind for the log".into()))
                    }
                    result => result,
                };
                let go_on = matches!(result, Ok(Ok(_)));
                let result = result.map(|answer| answer.map_err(Into::into));
                Some((result.map_err(rpc_error), go_on.then_some(answers)))
            });
            Ok(results.boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(
            &WireVoteRequest::from(rpc),
            VOTE_TIMEOUT,
            |mut client, request| async move { client.vote(request).await },
        )
        .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(
            &WireVoteRequest::from(rpc),
            VOTE_TIMEOUT,
            |mut client, request| async move { client.pre_vote(request).await },
        )
        .await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(&rpc, VOTE_TIMEOUT, |mut client, request| async move {
            client.transfer_leader(request).await
        })
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let failed = |error: WireError| StreamingError::from(rpc_error(error));
        let unreachable = |why: &str| failed(WireError::Unreachable(why.to_owned()));
        let mut cancel = std::pin::pin!(cancel);
        if !self.is_reachable().await {
            // The engine keeps a snapshot's files until it is dropped. The next attempt gets a new snapshot.
            drop(snapshot);
            let back = async {
                while !self.is_reachable().await {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                closed = &mut cancel => return Err(StreamingError::Closed(closed)),
                () = back => return Err(unreachable("the node has only just come back")),
            }
        }
        let last_index = snapshot.meta.last_log_id.as_ref().map_or(0, |id| id.index);
        let sending = self.network.transfers.begin(last_index);
        let mut client = self.connect(Lane::Bulk).map_err(failed)?;
        let (frames, failure) = snapshot_frames::outgoing(self.target, &vote, snapshot).map_err(failed)?;
        let progress = TransferProgress::begin();
        let taken = progress.clone();
        let frames = frames.inspect(move |_| taken.note());
        let pump = async {
            let sent = client.install_snapshot(frames).await;
            match (sent, failure.get()) {
                // An error while reading the snapshot explains more than the peer's answer to the broken
                // stream.
                (_, Some(error)) => Err(WireError::Unknown(error.to_string())),
                (Ok(response), None) => decode(&response.into_inner().data),
                (Err(status), None) => Err(status.into()),
            }
        };
        let response = tokio::select! {
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
            () = progress.stall(SNAPSHOT_TIMEOUT) => return Err(unreachable("the transfer has stalled")),
            result = pump => result.map_err(failed)?,
        };
        sending.succeed();
        Ok(response)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_INTERVAL)))
    }
}
