//! Implements openraft's network: carries Raft's messages from this node to the others. `server/raft.rs`
//! answers.
//!
//! openraft asks [`Network`] for a [`PeerClient`] for each peer and purpose. Messages take three separate
//! connections, so that large ones never delay those that keep the leader in office:
//!
//! - Heartbeats, votes and hand-overs of leadership are single gRPC calls on the urgent connection.
//! - Log entries are a stream of requests, on a connection without gRPC (`append_stream.rs`).
//! - A snapshot is a gRPC stream on the bulk connection (`snapshot_frames.rs`).
//!
//! The network also delays or fails some messages on purpose. Raft stays safe, because it tolerates any lost
//! or late message.
//!
//! - Followers learn of commits in groups (`commit_reports.rs`), and learners get their entries in groups
//!   (`entry_groups.rs`). That saves messages and syncs.
//! - A leader with a bad link must not prevent an election (`followers.rs`). So a successful answer to a
//!   heartbeat counts as lost if it takes over 500 ms. And if a voter still answers, although no majority has
//!   done so for about a second, that voter gets no heartbeat for 4 s. It can then vote for another node.
//! - Raft purges no entry that an open stream still needs, so one bad peer could fill this node's journal
//!   (the log's files). So this node ends a stream if its peer owes an answer for one to two minutes. It also
//!   ends the stream if the journal has reached twice its size limit, and the peer lacks entries that are due
//!   to be purged (`transfers.rs`).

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
use super::commit_reports::{CommitWaiters, delay_commit_reports};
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
/// A peer whose device hangs accepts entries but does not acknowledge them. After this time its stream ends,
/// so that Raft may purge the entries that the peer lacks.
const APPEND_TIMEOUT: Duration = Duration::from_mins(1);
/// If a peer accepts no data of a snapshot for this long, or does not install it, the transfer ends, and the
/// peer gets another one.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(3);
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
    /// `directory` has the addresses of the members. `transfers` keeps log entries for the receivers of
    /// snapshots. `waiters` has the nodes whose applications wait for a commit, so that their messages must
    /// not be delayed.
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

    fn client(&self, target: NodeId, node: &Member, purpose: ClientPurpose) -> PeerClient {
        PeerClient {
            network: self.clone(),
            target,
            node: node.clone(),
            purpose,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        self.client(target, node, ClientPurpose::General)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        // Late answers from an earlier term say nothing about this one.
        self.followers.forget_late_answers(target);
        self.client(target, node, ClientPurpose::Heartbeats)
    }
}

/// What openraft has created a client for. openraft calls `stream_append` for both heartbeats and entries, so
/// that method tells them apart by this.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientPurpose {
    Heartbeats,
    /// Entries, snapshots, votes and hand-overs of leadership.
    General,
}

/// Raft's calls to one peer.
pub struct PeerClient {
    network: Network,
    target: NodeId,
    /// The peer as Raft's membership has it.
    node: Member,
    purpose: ClientPurpose,
}

impl PeerClient {
    /// The address on which the peer listens now.
    fn listen(&self) -> String {
        // The directory learns of a changed address before Raft's membership does.
        let listen = self.network.directory.listen(self.target);
        listen.unwrap_or_else(|| self.node.listen.clone())
    }

    fn channel(&self, lane: Lane) -> Result<Channel, WireError> {
        self.network.peers.channel(&self.listen(), lane)
    }

    async fn open_appends(&self, requests: AppendInput) -> Result<AppendAnswers, WireError> {
        let listen = self.listen();
        let connection = self
            .network
            .peers
            .open_frames(&listen, FrameProtocol::Append)
            .await?;
        Ok(append_stream::as_frames(connection, self.target, requests))
    }

    fn connect(&self, lane: Lane) -> Result<RaftClient<Channel>, WireError> {
        Ok(RaftClient::new(self.channel(lane)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Whether the peer answers now on the connection for snapshots. The request is only a probe.
    async fn is_reachable(&self) -> bool {
        let Ok(channel) = self.channel(Lane::Bulk) else {
            return false;
        };
        let mut client = ClusterClient::new(channel);
        let answer = timed(OPEN_TIMEOUT, client.members(MembersRequest {})).await;
        answer.is_ok()
    }

    /// Wraps a message with the id of its target, so that another node that has taken over the address
    /// refuses it.
    fn request<T: Serialize>(&self, message: &T) -> Result<RaftRequest, WireError> {
        Ok(RaftRequest {
            target: self.target,
            data: encode(message)?,
        })
    }

    /// Sends one message with the gRPC method `rpc` on the urgent connection, and decodes the answer.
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

/// Converts an error for openraft. If only the outcome is unknown, Raft tries again at once. After any other
/// error it waits for [`RETRY_INTERVAL`].
fn rpc_error(error: WireError) -> RPCError<TypeConfig> {
    match error {
        WireError::Unknown(_) => RPCError::Network(NetworkError::new(&error)),
        error => RPCError::Unreachable(Unreachable::new(&error)),
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    /// Sends one heartbeat. Only `stream_append` calls this, through `stream_append_sequential`. Entries
    /// never come here.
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

        // A success after more than one heartbeat interval must not confirm this leader. A late refusal still
        // counts, such as a higher vote.
        let is_prompt = self.network.followers.note_answer(self.target, sent.elapsed());
        if !is_prompt && answer.is_ok() {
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
        let target = self.target;
        let followers = Arc::clone(&self.network.followers);

        if self.purpose == ClientPurpose::Heartbeats {
            // No majority confirms this leader, and a heartbeat would keep this voter from electing another.
            if followers.must_pause_heartbeats(target) {
                let error = WireError::NotNow("no majority follows this leader".into());
                return Box::pin(future::ready(Err(rpc_error(error))));
            }
            // This calls `append_entries` for each heartbeat. A single call costs less than a stream.
            return stream_append_sequential(self, input, option);
        }

        let waiters = Arc::clone(&self.network.waiters);
        let is_learner = move || followers.is_learner(target);
        // These two only delay: entries for a learner, and the news of a commit for any peer.
        let input = group_entries(target, Arc::clone(&waiters), is_learner, input);
        let mut input = delay_commit_reports(target, waiters, input);

        Box::pin(async move {
            // Connect only once there is a request. Otherwise an idle leader would try to connect to a dead
            // node again and again.
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed() as BoxStream<'s, _>);
            };
            let requests = stream::once(future::ready(first)).chain(input);

            // Count the requests, so that the timeout applies only while the peer owes an answer.
            let sent = Arc::<AtomicU64>::default();
            let counted = Arc::clone(&sent);
            let requests = requests
                .inspect(move |_| _ = counted.fetch_add(1, Ordering::Relaxed))
                .boxed();
            let answers = match tokio::time::timeout(OPEN_TIMEOUT, self.open_appends(requests)).await {
                Ok(answers) => AnswerStream::new(answers.map_err(rpc_error)?, sent, APPEND_TIMEOUT),
                Err(_) => return Err(rpc_error(WireError::Unreachable("no answer in time".into()))),
            };

            // The results end at the first answer that is not a success: the requests after it are void.
            let transfers = &self.network.transfers;
            let results = stream::unfold(Some(answers), move |answers| async move {
                let mut answers = answers?;
                let result = match answers.next().await? {
                    // The outer `Ok` is the connection's, and the inner one says that the peer has accepted
                    // the request. `received` is the last entry that it has.
                    //
                    // The journal is far over its size limit, and must purge entries that this peer lacks.
                    // Raft purges none that an open stream still needs, so end the stream. The peer then gets
                    // a snapshot.
                    Ok(Ok(Some(received))) if transfers.lacks_overdue_entries(received.index) => {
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
            // The key-value engine keeps a snapshot's files until it is dropped, and the peer may be away for
            // long. So wait without the snapshot, and then fail: Raft's next attempt takes a new one.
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

        // The peer next needs the log entries after the snapshot. `sending` keeps them from being purged.
        let last_index = snapshot.meta.last_log_id.as_ref().map_or(0, |id| id.index);
        let sending = self.network.transfers.begin(last_index);
        let mut client = self.connect(Lane::Bulk).map_err(failed)?;
        let (frames, failure) = snapshot_frames::outgoing(self.target, &vote, snapshot).map_err(failed)?;

        // gRPC takes the next frame only when the connection has space, so each frame shows that the peer
        // accepts data.
        let progress = TransferProgress::begin();
        let taken = progress.clone();
        let frames = frames.inspect(move |_| taken.note());
        let transfer = async {
            let sent = client.install_snapshot(frames).await;
            match (sent, failure.get()) {
                // An error while reading the snapshot explains more than the peer's answer to the broken
                // stream. The peer may have got a part, so the outcome counts as unknown.
                (_, Some(error)) => Err(WireError::Unknown(error.to_string())),
                (Ok(response), None) => decode(&response.into_inner().data),
                (Err(status), None) => Err(status.into()),
            }
        };

        let response = tokio::select! {
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
            () = progress.stall(SNAPSHOT_TIMEOUT) => return Err(unreachable("the transfer has stalled")),
            result = transfer => result.map_err(failed)?,
        };
        // Keeps those entries for a little longer, until Raft has begun to send them.
        sending.succeed();
        Ok(response)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_INTERVAL)))
    }
}
