//! Answers Raft's messages from other nodes: decodes each one, gives it to openraft, and encodes the answer.
//! `client/raft_network.rs` is the sender.
//!
//! Heartbeats, votes and snapshots arrive as gRPC calls. Log entries arrive as a stream on a cheaper
//! connection, which `frame_callers.rs` passes to `append_all`. This file adds three rules to Raft's own:
//!
//! - Each message that goes to openraft names the node that it is meant for, and any other node refuses it.
//!   An address can pass to a new id, which must not vote or acknowledge entries in the name of the old one.
//! - Entries that Raft has got but not answered yet take at most 16 MiB. Beyond that, each stream keeps the
//!   one request that it has read, and stops reading, so a slow device makes the leader wait, and does not
//!   fill the memory.
//! - Each heartbeat, entry and snapshot is recorded in [`LeaderContacts`] before Raft sees it. A new leader
//!   asks the voters for their last such contact, which bounds how long the leases (permissions to use an
//!   inode without asking) that an earlier leader has granted can stay valid.
//!
//! The trace events with the field `promise` are for the simulation, which checks that an acknowledged vote
//! or entry is on the device.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bramble_proto::raft_server::Raft as RaftRpc;
use bramble_proto::{
    Blob, FetchSnapshotRequest, LastContactRequest, LastContactResponse, RaftRequest, SnapshotFrame,
};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult, VoteRequest};
use parking_lot::Mutex;
use raftstore::TypeConfig;
use raftstore::meta::{MetaStore, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Request, Response, Status, Streaming};

use super::append_pipeline::in_sections;
use crate::ClusterParts;
use crate::client::raft_wire::{WireAppendAnswer, WireVoteRequest};
use crate::client::snapshot_frames;
use crate::client::wire::{WireError, decode, encode};
use crate::leader::contacts::LeaderContacts;
use crate::raft::Raft;

/// The limit for append requests that were received but not answered yet, in all streams together.
const APPEND_BYTES_MAX: usize = 16 << 20;
/// `last_contact` waits at most this long for this node to learn of the asking leader's term.
const TERM_TIMEOUT: Duration = Duration::from_millis(400);

pub struct RaftService {
    id: NodeId,
    raft: Raft,
    meta: Arc<MetaStore>,
    /// Snapshots installed since the start.
    installed: Arc<AtomicU64>,
    /// Has one permit for each byte of [`APPEND_BYTES_MAX`].
    append_bytes: Arc<Semaphore>,
    contacts: Arc<LeaderContacts>,
    /// The last other node for which append requests have arrived here. It only keeps the warning from being
    /// repeated. The leader keeps sending such requests, for example while a machine whose device has failed
    /// runs under a temporary id at the same address.
    mistaken: Arc<AtomicU64>,
}

impl RaftService {
    #[must_use]
    pub fn new(parts: ClusterParts, installed: Arc<AtomicU64>) -> Self {
        Self {
            id: parts.id,
            raft: parts.raft,
            meta: parts.meta,
            installed,
            append_bytes: Arc::new(Semaphore::new(APPEND_BYTES_MAX)),
            contacts: Arc::clone(parts.leadership.contacts()),
            mistaken: Arc::default(),
        }
    }

    /// Passes a stream of append requests to Raft, and returns one answer for each. The answers end after the
    /// first one that is not a success.
    pub(super) fn append_all(
        &self,
        requests: BoxStream<'static, Result<RaftRequest, WireError>>,
    ) -> BoxStream<'static, Result<StreamAppendResult<TypeConfig>, WireError>> {
        let permits = RequestPermits::default();
        let input = AppendRequests {
            id: self.id,
            requests,
            budget: Arc::clone(&self.append_bytes),
            permits: permits.clone(),
            contacts: Arc::clone(&self.contacts),
            mistaken: Arc::clone(&self.mistaken),
        };
        let requests = stream::unfold(input, |mut input| async move {
            let request = input.next().await?;
            Some((request, input))
        });

        let raft = self.raft.clone();
        let append = move |section| raft.stream_append(section).boxed();
        let answers =
            in_sections(requests.boxed(), append, |result| matches!(result, Ok(Ok(_)))).map(move |result| {
                // Answers come in the order of the requests, so the oldest permit is that of this request.
                permits.release();
                let answer = result.map_err(|error| WireError::Stopped(error.to_string()))?;
                if let Ok(Some(last)) = &answer {
                    tracing::trace!(
                        promise = "entries",
                        term = last.leader_id.term,
                        index = last.index
                    );
                }
                Ok(answer.map_err(Into::into))
            });
        answers.boxed()
    }

    /// Decodes a vote request. Its form on the wire lacks a field, which is filled in from this node's own
    /// vote.
    fn decode_vote(&self, request: Request<RaftRequest>) -> Result<VoteRequest<TypeConfig>, WireError> {
        let request: WireVoteRequest = self.decode_request(request)?;
        Ok(request.into_request(self.raft.server_metrics().borrow_watched().vote))
    }

    fn decode_request<T: DeserializeOwned>(&self, request: Request<RaftRequest>) -> Result<T, WireError> {
        let request = request.into_inner();
        check_target(self.id, request.target)?;
        decode(&request.data)
    }
}

/// Refuses a request that was meant for another node: the address may now belong to a different one.
fn check_target(here: NodeId, wanted: NodeId) -> Result<(), WireError> {
    if wanted == here {
        Ok(())
    } else {
        Err(WireError::WrongTarget { wanted, here })
    }
}

/// Encodes openraft's answer. An error means that Raft has stopped on this node.
fn encode_answer<T: Serialize, E: std::fmt::Display>(result: Result<T, E>) -> Result<Response<Blob>, Status> {
    let value = result.map_err(|error| WireError::Stopped(error.to_string()))?;
    Ok(Response::new(Blob {
        data: encode(&value)?,
    }))
}

#[tonic::async_trait]
impl RaftRpc for RaftService {
    type FetchSnapshotStream = BoxStream<'static, Result<SnapshotFrame, Status>>;

    /// Answers a heartbeat.
    async fn append(&self, request: Request<RaftRequest>) -> Result<Response<Blob>, Status> {
        let request: AppendEntriesRequest<TypeConfig> = self.decode_request(request)?;
        self.contacts.note(request.vote.leader_id.term);
        encode_answer(
            self.raft
                .append_entries(request)
                .await
                .map(WireAppendAnswer::from),
        )
    }

    async fn vote(&self, request: Request<RaftRequest>) -> Result<Response<Blob>, Status> {
        let answer = self.raft.vote(self.decode_vote(request)?).await;
        if let Some(answer) = answer.as_ref().ok().filter(|answer| answer.vote_granted) {
            tracing::trace!(promise = "vote", term = answer.vote.leader_id.term);
        }
        encode_answer(answer)
    }

    async fn pre_vote(&self, request: Request<RaftRequest>) -> Result<Response<Blob>, Status> {
        encode_answer(self.raft.pre_vote(self.decode_vote(request)?).await)
    }

    async fn transfer_leader(&self, request: Request<RaftRequest>) -> Result<Response<Blob>, Status> {
        encode_answer(
            self.raft
                .handle_transfer_leader(self.decode_request(request)?)
                .await,
        )
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotFrame>>,
    ) -> Result<Response<Blob>, Status> {
        // The sender's term is inside the stream, and not known yet. Term 0 is the safe choice: each new
        // leader then counts this as a contact with an earlier leader.
        self.contacts.note(0);

        let response =
            snapshot_frames::receive(self.id, &self.raft, &self.meta, request.into_inner()).await?;
        self.installed.fetch_add(1, Ordering::Relaxed);
        Ok(Response::new(Blob {
            data: encode(&response)?,
        }))
    }

    /// Tells the new leader of `term` how long ago this node last had contact with a leader of an earlier
    /// term.
    async fn last_contact(
        &self,
        request: Request<LastContactRequest>,
    ) -> Result<Response<LastContactResponse>, Status> {
        let LastContactRequest { target, term } = request.into_inner();
        check_target(self.id, target)?;

        // Once Raft has reached the term, this node acknowledges nothing from earlier leaders. Only then is
        // the answer final.
        let reached = self.raft.wait(Some(TERM_TIMEOUT));
        let reached = reached
            .metrics(|metrics| metrics.current_term >= term, "the asking leader's term")
            .await;
        reached.map_err(|error| WireError::NotNow(error.to_string()))?;

        let age_ms = u64::try_from(self.contacts.age_before(term).as_millis()).unwrap_or(u64::MAX);
        Ok(Response::new(LastContactResponse { age_ms }))
    }

    /// Sends this node's metadata to a node whose own copy is damaged.
    async fn fetch_snapshot(
        &self,
        _request: Request<FetchSnapshotRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        Ok(Response::new(snapshot_frames::serve(&self.meta).await?))
    }
}

/// The permits for the unanswered requests of one stream, oldest first. Those that remain are returned when
/// the stream is dropped.
#[derive(Clone, Default)]
struct RequestPermits(Arc<Mutex<VecDeque<OwnedSemaphorePermit>>>);

impl RequestPermits {
    fn push(&self, permit: OwnedSemaphorePermit) {
        self.0.lock().push_back(permit);
    }

    fn release(&self) {
        self.0.lock().pop_front();
    }
}

/// Reads append requests from a stream as fast as the memory limit allows.
struct AppendRequests {
    id: NodeId,
    requests: BoxStream<'static, Result<RaftRequest, WireError>>,
    budget: Arc<Semaphore>,
    permits: RequestPermits,
    contacts: Arc<LeaderContacts>,
    mistaken: Arc<AtomicU64>,
}

impl AppendRequests {
    /// Returns the next request, once the memory limit has space for it. A broken, misdirected or undecodable
    /// request ends the stream, and the leader opens a new one.
    async fn next(&mut self) -> Option<AppendEntriesRequest<TypeConfig>> {
        let request = match self.requests.next().await? {
            Ok(request) => request,
            Err(error) => {
                tracing::debug!(%error, "an append stream failed");
                return None;
            }
        };
        // A request that needed more than all permits would wait forever.
        let bytes = u32::try_from(request.data.len().clamp(1, APPEND_BYTES_MAX)).ok()?;

        if let Err(error) = check_target(self.id, request.target) {
            if self.mistaken.swap(request.target, Ordering::Relaxed) != request.target {
                tracing::warn!(%error, "refused append requests");
            }
            return None;
        }

        let decoded: Result<AppendEntriesRequest<TypeConfig>, _> = decode(&request.data);
        let decoded = decoded
            .inspect_err(|error| tracing::warn!(%error, "refused an append request"))
            .ok()?;

        let permit = Arc::clone(&self.budget).acquire_many_owned(bytes).await.ok()?;
        self.permits.push(permit);
        self.contacts.note(decoded.vote.leader_id.term);
        Some(decoded)
    }
}
