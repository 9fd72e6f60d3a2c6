//! Sends this node's requests to the leader: proposals, read indices, keep-alives and lease messages.
//!
//! A *proposal* is a change for Raft's log. A *read index* says how far a node must apply the log before it
//! reads. A *keep-alive* renews the node's session, and a *lease* lets it use an inode without asking.
//!
//! Callers need not know who leads. If this node does, a request is a direct call of [`Leadership`].
//! Otherwise it goes to the leader that Raft knows. A node whose Raft knows none asks the other members in
//! turn, and follows their hint. A wrong guess costs only an attempt: a node that does not lead refuses the
//! request, and a deposed leader finds no majority for a commit or a read index.
//!
//! Each method makes one attempt. The caller decides whether to repeat it, and calls [`LeaderClient::pause`]
//! before that. It may repeat even a proposal whose outcome is unknown, if it keeps the sequence number,
//! because the state machine answers a repeat with the first answer.
//!
//! - An attempt that may have committed a proposal never fails with an error that says that nothing was done.
//! - [`WireError::Stopped`] from a remote leader does not reach the callers of proposals, read indices and
//!   keep-alives, who would take it for the end of this node. The next leader can serve them.
//! - A failed leader may never answer. So a read index and the opening of a lease connection give up once
//!   another node leads, and a proposal a second later. They do not wait for their timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bramble_proto::meta_client::MetaClient;
use bramble_proto::{KeepAliveRequest, KeepAliveResponse, LeaseRequest, ProposeRequest, ReadIndexRequest};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use raftstore::meta::{NodeId, Op, Proposal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::batch_connection::BatchConnection;
use super::calls::timed;
use super::directory::Directory;
use super::lease_wire::{FromHolder, ToHolder};
use super::peers::{Lane, MESSAGE_BYTES_MAX, Peers};
use super::wire::{WireError, decode, encode};
use crate::ClusterParts;
use crate::leader::leadership::{Decided, Leadership};
use crate::leader::lease_server;
use crate::raft::{self, Raft};

/// Pause before the next attempt to find the leader. It ends early if this node learns of a new leader.
const PAUSE: Duration = Duration::from_millis(100);
/// An attempt fails after this time if its request adds nothing to the log.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// An attempt to propose fails after this time. It is long, because a commit waits for the devices of a
/// majority.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// When another node leads, the answer of the last leader may still be on its way for this long.
const LATE_ANSWER_MAX: Duration = Duration::from_secs(1);

/// Where the leader is.
enum Leader {
    Here,
    /// The address to call. It can be a guess, and that node may then name the leader.
    At(String),
}

/// Sends this node's requests to the leader.
pub struct LeaderClient {
    id: NodeId,
    raft: Raft,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
    directory: Arc<Directory>,
    /// The leader's address, as another node has reported it. It is used for one attempt.
    hint: Mutex<Option<String>>,
    /// Counts the guesses, so that each one asks the next member.
    turn: AtomicUsize,
    batches: BatchConnection,
}

impl LeaderClient {
    #[must_use]
    pub fn new(parts: ClusterParts) -> Self {
        Self {
            id: parts.id,
            raft: parts.raft,
            leadership: parts.leadership,
            peers: parts.peers,
            directory: parts.directory,
            hint: Mutex::default(),
            turn: AtomicUsize::new(0),
            batches: BatchConnection::default(),
        }
    }

    /// Returns the leader that Raft knows on this node. If there is none, returns the address that another
    /// node has reported, or any member, which may know the leader.
    fn locate(&self) -> Result<Leader, WireError> {
        if let Some(leader) = raft::leader(&self.raft) {
            if leader == self.id {
                return Ok(Leader::Here);
            }
            if let Some(listen) = self.directory.listen(leader) {
                return Ok(Leader::At(listen));
            }
        }

        if let Some(listen) = self.hint.lock().take() {
            return Ok(Leader::At(listen));
        }

        let members = self.directory.members();
        let others: Vec<_> = members.iter().filter(|(id, _)| **id != self.id).collect();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let any_member = others.get(turn.checked_rem(others.len()).unwrap_or(0));
        any_member
            .map(|(_, member)| Leader::At(member.listen.clone()))
            .ok_or(WireError::NotLeader(None))
    }

    fn client(&self, listen: &str) -> Result<MetaClient<Channel>, WireError> {
        Ok(MetaClient::new(self.peers.channel(listen, Lane::Urgent)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Remembers the leader's address, if another node has reported it in `result`.
    pub fn remember_leader<T>(&self, result: Result<T, WireError>) -> Result<T, WireError> {
        if let Err(WireError::NotLeader(Some((_, listen)))) = &result {
            *self.hint.lock() = Some(listen.clone());
        }
        result
    }

    /// Tries once to commit a proposal.
    ///
    /// # Errors
    /// [`WireError::nothing_done`] tells whether it may have been committed.
    pub async fn propose(&self, proposal: &Proposal) -> Result<Decided, WireError> {
        let leader = raft::leader(&self.raft);
        let result = match self.locate()? {
            Leader::Here => self.leadership.propose(proposal.clone()).await,
            Leader::At(listen) => tokio::select! {
                result = self.propose_at(&listen, proposal) => result,
                // A node whose device hangs does not answer. The next leader can commit the proposal.
                () = self.replaced(leader) => Err(WireError::Unknown("another node leads now".into())),
            },
        };
        self.remember_leader(result)
    }

    /// Sends a proposal to the node at `listen`. Batches of file changes, which each fsync needs, have a
    /// cheaper connection than gRPC.
    async fn propose_at(&self, listen: &str, proposal: &Proposal) -> Result<Decided, WireError> {
        let call = async {
            if matches!(proposal.op, Op::Batch { .. }) {
                return self.batches.propose(&self.peers, listen, proposal).await;
            }
            // This future is large, and few proposals need it. The box keeps it out of the future of each
            // batch.
            Box::pin(self.propose_over_grpc(listen, proposal)).await
        };

        match tokio::time::timeout(PROPOSE_TIMEOUT, call).await {
            // The leader has stopped, not this node. The next leader knows the outcome.
            Ok(Err(WireError::Stopped(why))) => Err(WireError::Unknown(why)),
            Ok(outcome) => outcome,
            Err(_) => Err(WireError::Unknown("no answer in time".into())),
        }
    }

    async fn propose_over_grpc(&self, listen: &str, proposal: &Proposal) -> Result<Decided, WireError> {
        // The payload (the data of small writes) has its own field in the request, beside the encoded rest.
        let payload = proposal.payload.clone();
        let head = Proposal {
            payload: Bytes::new(),
            ..proposal.clone()
        };
        let request = ProposeRequest {
            proposal: encode(&head)?,
            payload,
        };

        let response = self.client(listen)?.propose(request).await?.into_inner();
        // The proposal is committed, even if the answer cannot be decoded.
        let answer = decode(&response.reply).map_err(|error| WireError::Unknown(error.to_string()))?;
        Ok((response.log_index, answer))
    }

    /// Tries once to get Raft's read index. A node that has applied the log up to it sees each change that
    /// was acknowledged before this call.
    pub async fn read_index(&self) -> Result<u64, WireError> {
        let result = match self.locate()? {
            Leader::Here => self.leadership.read_index().await,
            Leader::At(listen) => {
                let mut client = self.client(&listen)?;
                let call = timed(READ_TIMEOUT, client.read_index(ReadIndexRequest {}));
                let response = self.unless_replaced(call).await;
                response.map(|response| response.log_index).map_err(as_temporary)
            }
        };
        self.remember_leader(result)
    }

    /// Tries once to send a keep-alive, which renews this node's session and reports its state.
    pub async fn keep_alive(&self, request: &KeepAliveRequest) -> Result<KeepAliveResponse, WireError> {
        let result = match self.locate()? {
            Leader::Here => self.leadership.keep_alive(request).await,
            Leader::At(listen) => timed(READ_TIMEOUT, self.client(&listen)?.keep_alive(request.clone()))
                .await
                .map_err(as_temporary),
        };
        self.remember_leader(result)
    }

    /// Gives up a request that changes nothing as soon as another node leads. A failed leader may never answer.
    pub async fn unless_replaced<T>(
        &self,
        call: impl Future<Output = Result<T, WireError>>,
    ) -> Result<T, WireError> {
        tokio::select! {
            result = call => result,
            () = raft::another_leads(&self.raft, raft::leader(&self.raft)) => {
                Err(WireError::NotNow("another node leads now".into()))
            }
        }
    }

    /// Returns some time after this node has learned of a leader other than `leader`.
    async fn replaced(&self, leader: Option<NodeId>) {
        raft::another_leads(&self.raft, leader).await;
        tokio::time::sleep(LATE_ANSWER_MAX).await;
    }

    /// Makes the next request to the leader use a new connection, because the old one may hang after an
    /// outage.
    pub fn renew_connection(&self) {
        self.batches.close();
        if let Ok(Leader::At(listen)) = self.locate() {
            self.peers.renew(&listen, Lane::Urgent);
        }
    }

    /// Opens a lease connection to the leader, and sends `messages` on it. Returns the leader's messages,
    /// such as grants and recalls.
    pub async fn leases(
        &self,
        messages: mpsc::Receiver<FromHolder>,
    ) -> Result<BoxStream<'static, Result<ToHolder, WireError>>, WireError> {
        let result = match self.locate()? {
            Leader::Here => {
                let messages = ReceiverStream::new(messages).map(Ok).boxed();
                lease_server::serve(&self.leadership, self.id, messages).map(StreamExt::boxed)
            }
            Leader::At(listen) => {
                self.unless_replaced(open_leases(self.client(&listen)?, messages))
                    .await
            }
        };
        self.remember_leader(result)
    }

    /// Like [`LeaderClient::pause`], but never shorter than half of the usual pause. For requests that no
    /// application is waiting for.
    pub async fn long_pause(&self) {
        tokio::join!(self.pause(), tokio::time::sleep(PAUSE / 2));
    }

    /// Waits before the next attempt: until this node learns of a new leader, or for a short pause.
    pub async fn pause(&self) {
        if self.hint.lock().is_some() {
            // Another node has just reported the leader's address. The short pause keeps two nodes that refer
            // to each other from spinning.
            tokio::time::sleep(PAUSE / 10).await;
            return;
        }

        let before = raft::leader(&self.raft);
        let changed = raft::until(&self.raft, || raft::leader(&self.raft) != before);
        let _ = tokio::time::timeout(PAUSE, changed).await;
    }
}

/// Like [`LeaderClient::leases`], with the node to which `client` is connected.
pub async fn open_leases(
    mut client: MetaClient<Channel>,
    messages: mpsc::Receiver<FromHolder>,
) -> Result<BoxStream<'static, Result<ToHolder, WireError>>, WireError> {
    let messages = ReceiverStream::new(messages).map(LeaseRequest::from);
    let orders = timed(READ_TIMEOUT, client.leases(messages))
        .await
        .map_err(as_temporary)?;
    Ok(orders.map(|order| ToHolder::try_from(order?)).boxed())
}

/// Converts a remote leader's "stopped" into "try again": this node goes on, and the next leader can answer.
fn as_temporary(error: WireError) -> WireError {
    match error {
        WireError::Stopped(why) => WireError::NotNow(why),
        error => error,
    }
}
