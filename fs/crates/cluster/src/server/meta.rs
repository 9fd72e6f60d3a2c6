//! Answers the requests that nodes send to the leader, and those that the leader sends to each node.

use std::sync::Arc;
use std::time::Duration;

use bramble_backend::lease::LeaseKey;
use bramble_base::task;
use bramble_proto::meta_server::Meta;
use bramble_proto::{
    CommitChangesRequest, CommitChangesResponse, GuardFilesRequest, GuardFilesResponse, KeepAliveRequest,
    KeepAliveResponse, LeaseRequest, LeaseResponse, LinkProbe, MakeRoomRequest, MakeRoomResponse,
    OpenInodesRequest, OpenInodesResponse, ProposeRequest, ProposeResponse, ReadIndexRequest,
    ReadIndexResponse, TakenLeasesRequest, TakenLeasesResponse, UncommittedInodesRequest,
    UncommittedInodesResponse, UnfinishedFilesRequest, UnfinishedFilesResponse, WrittenFilesRequest,
    WrittenFilesResponse,
};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use raftstore::meta::{Ino, MetaStore, NodeId, Op, Proposal, Reply, SessionId};
use tonic::{Request, Response, Status, Streaming};

use super::auth::CallingNode;
use super::impersonation;
use crate::client::commit_reports::CommitWaiters;
use crate::client::lease_wire::FromHolder;
use crate::client::wire::{WireError, decode, encode};
use crate::leader::leadership::{Decided, Leadership};
use crate::leader::lease_server;
use crate::open_record::OpenRecord;
use crate::session::SessionKeeper;

/// A request waits no longer than this until this node has applied the log far enough.
const OPEN_INODES_TIMEOUT: Duration = Duration::from_secs(2);
/// Inodes in one request.
pub const OPEN_INODES_MAX: usize = 4096;
/// A watcher on another node makes this node commit at most once in this time.
const UNCOMMITTED_INTERVAL: Duration = Duration::from_millis(500);
/// A request for uncommitted inodes gets an empty answer after this time.
pub const UNCOMMITTED_WAIT: Duration = Duration::from_secs(10);

/// Knows which inodes are open on this node.
pub trait OpenFiles: Send + Sync + 'static {
    /// Returns those of `inodes` that the leader must not free: they are open, or an application can still open them.
    fn open_of(&self, inodes: &[Ino]) -> Vec<Ino>;

    /// Returns those of `inodes` that are open.
    fn surely_open_of(&self, inodes: &[Ino]) -> Vec<Ino>;

    /// Returns those of `inodes` that may be open for writing, or have uncommitted changes.
    fn unfinished_of(&self, inodes: &[Ino]) -> Vec<Ino>;

    /// The inodes that applications have open for writing, in ascending order.
    fn written(&self) -> Vec<Ino>;

    /// The inodes with changes that this node could commit.
    /// With each comes whether an application has it open for writing.
    fn uncommitted(&self) -> Vec<(Ino, bool)>;
}

/// The changes that applications have made through this node's mount.
#[tonic::async_trait]
pub trait MountChanges: Send + Sync + 'static {
    /// Commits all that were made before this call, and begins or ends a pause.
    async fn commit(&self, request: CommitChangesRequest) -> Result<(), WireError>;

    /// Lets expiring snapshots give way to a write. Returns whether it may fit soon.
    async fn free_up_space(&self, lacking_bytes: u64) -> bool;
}

pub struct MetaService {
    pub leadership: Arc<Leadership>,
    pub meta: Arc<MetaStore>,
    pub open_files: Arc<dyn OpenFiles>,
    pub changes: Arc<dyn MountChanges>,
    pub waiters: Arc<CommitWaiters>,
    pub session: Arc<SessionKeeper>,
    pub opens: Arc<OpenRecord>,
}

impl MetaService {
    pub(super) async fn propose_for(&self, caller: NodeId, proposal: Proposal) -> Result<Decided, WireError> {
        self.waiters.note(caller);
        if is_reserved(&proposal.op) {
            return Err(WireError::Malformed("only the leader may propose this op".into()));
        }
        if impersonation::refusal(&self.meta, caller, &proposal)?.is_some() {
            // This node may not lead, or may not have applied the caller's session yet.
            let index = self.leadership.catch_up().await?;
            if let Some(refusal) = impersonation::refusal(&self.meta, caller, &proposal)? {
                tracing::warn!(caller, "refused a proposal in the name of another node");
                return Ok((index, Err(refusal)));
            }
        }
        let decided = self.leadership.propose(proposal).await?;
        match decided {
            (_, Ok(Reply::Blocked(_))) => self.waiters.note_blocked(caller),
            // A slow commit outlasts the first note.
            _ => self.waiters.note(caller),
        }
        Ok(decided)
    }

    /// Notes that the caller waits for a commit.
    fn note_waiter<T>(&self, request: &Request<T>) {
        if let Some(caller) = caller_of(request) {
            self.waiters.note(caller);
        }
    }
}

/// The node that sent the request. `None` if it is not a member.
fn caller_of<T>(request: &Request<T>) -> Option<NodeId> {
    request.extensions().get::<CallingNode>().map(|caller| caller.0)
}

/// Ops that only the leader may propose. Other nodes request them through calls that check the request.
fn is_reserved(op: &Op) -> bool {
    matches!(
        op,
        Op::InitCluster(_)
            | Op::AddNode { .. }
            | Op::Join(_)
            | Op::RemoveNode { .. }
            | Op::SetPlacement { .. }
            | Op::SetFeatureLevel { .. }
            | Op::SetSuspension { .. }
            | Op::AddTemporaryNode { .. }
            | Op::RemoveTemporaryNode { .. }
    )
}

#[tonic::async_trait]
impl Meta for MetaService {
    type LeasesStream = BoxStream<'static, Result<LeaseResponse, Status>>;

    async fn leases(
        &self,
        request: Request<Streaming<LeaseRequest>>,
    ) -> Result<Response<Self::LeasesStream>, Status> {
        let caller = caller_of(&request).ok_or(WireError::NotMember)?;
        let waiters = Arc::clone(&self.waiters);
        let messages = request.into_inner().map(move |request| {
            waiters.note(caller);
            FromHolder::try_from(request?)
        });
        let orders = lease_server::serve(&self.leadership, caller, messages.boxed())?;
        let waiters = Arc::clone(&self.waiters);
        let orders = orders.map(move |order| {
            // A grant can come long after its request.
            waiters.note(caller);
            order.map(LeaseResponse::from).map_err(Status::from)
        });
        Ok(Response::new(orders.boxed()))
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeResponse>, Status> {
        let caller = caller_of(&request).ok_or(WireError::NotMember)?;
        let request = request.into_inner();
        let head: Proposal = decode(&request.proposal)?;
        let (log_index, answer) = self
            .propose_for(
                caller,
                Proposal {
                    // Copied, because the received bytes are part of a larger buffer, which the journal's cache
                    // would keep in memory.
                    payload: Bytes::copy_from_slice(&request.payload),
                    ..head
                },
            )
            .await?;
        // The proposal is committed. If this fails, the caller repeats the proposal and gets the same answer.
        let reply = encode(&answer).map_err(|error| WireError::Unknown(error.to_string()))?;
        Ok(Response::new(ProposeResponse { log_index, reply }))
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        self.note_waiter(&request);
        let log_index = self.leadership.read_index().await?;
        Ok(Response::new(ReadIndexResponse { log_index }))
    }

    async fn keep_alive(
        &self,
        request: Request<KeepAliveRequest>,
    ) -> Result<Response<KeepAliveResponse>, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        if caller != Some(request.node_id) {
            return Err(WireError::NotMember.into());
        }
        Ok(Response::new(self.leadership.keep_alive(&request).await?))
    }

    async fn uncommitted_inodes(
        &self,
        _request: Request<UncommittedInodesRequest>,
    ) -> Result<Response<UncommittedInodesResponse>, Status> {
        let mut inodes = Vec::new();
        let found = async {
            while inodes.is_empty() {
                task::next_round(UNCOMMITTED_INTERVAL).await;
                inodes = self.open_files.uncommitted();
            }
        };
        let _ = tokio::time::timeout(UNCOMMITTED_WAIT, found).await;
        // With more changes, this node commits without being asked.
        inodes.truncate(OPEN_INODES_MAX);
        Ok(Response::new(UncommittedInodesResponse {
            closed: inodes
                .iter()
                .filter(|(_, is_open)| !is_open)
                .map(|(ino, _)| *ino)
                .collect(),
            inodes: inodes.iter().map(|(ino, _)| *ino).collect(),
        }))
    }

    async fn unfinished_files(
        &self,
        request: Request<UnfinishedFilesRequest>,
    ) -> Result<Response<UnfinishedFilesResponse>, Status> {
        check_inode_count(&request.get_ref().inodes)?;
        let inodes = self.open_files.unfinished_of(&request.get_ref().inodes);
        let log_index = self.meta.applied_state().index();
        Ok(Response::new(UnfinishedFilesResponse { inodes, log_index }))
    }

    async fn commit_changes(
        &self,
        request: Request<CommitChangesRequest>,
    ) -> Result<Response<CommitChangesResponse>, Status> {
        if self.session.is_starting() {
            let why = "this daemon has not taken over the changes of the last one yet";
            return Err(WireError::NotNow(why.into()).into());
        }
        self.changes.commit(request.into_inner()).await?;
        Ok(Response::new(CommitChangesResponse {}))
    }

    async fn make_room(
        &self,
        request: Request<MakeRoomRequest>,
    ) -> Result<Response<MakeRoomResponse>, Status> {
        let may_fit = self.changes.free_up_space(request.get_ref().lacking_bytes).await;
        Ok(Response::new(MakeRoomResponse { may_fit }))
    }

    async fn written_files(
        &self,
        _request: Request<WrittenFilesRequest>,
    ) -> Result<Response<WrittenFilesResponse>, Status> {
        let mut inodes = self.open_files.written();
        inodes.dedup();
        let absent_ms = self.session.absence().as_millis() as u64;
        Ok(Response::new(WrittenFilesResponse { inodes, absent_ms }))
    }

    async fn guard_files(
        &self,
        request: Request<GuardFilesRequest>,
    ) -> Result<Response<GuardFilesResponse>, Status> {
        let was_opened = self.opens.guard(request.into_inner());
        Ok(Response::new(GuardFilesResponse { was_opened }))
    }

    async fn taken_leases(
        &self,
        request: Request<TakenLeasesRequest>,
    ) -> Result<Response<TakenLeasesResponse>, Status> {
        let TakenLeasesRequest { session, term } = request.into_inner();
        if self.leadership.term() <= term {
            return Err(WireError::NotNow("this node knows no later term yet".into()).into());
        }
        let taken = self.leadership.leases().taken_leases(SessionId(session), term);
        let taken = taken.ok_or_else(|| WireError::Refused("this node has no record of that term".into()))?;
        Ok(Response::new(TakenLeasesResponse {
            shared: taken.shared.into_iter().map(LeaseKey::number).collect(),
            exclusive: taken.exclusive.into_iter().map(LeaseKey::number).collect(),
        }))
    }

    async fn probe(&self, request: Request<LinkProbe>) -> Result<Response<LinkProbe>, Status> {
        Ok(Response::new(request.into_inner()))
    }

    async fn open_inodes(
        &self,
        request: Request<OpenInodesRequest>,
    ) -> Result<Response<OpenInodesResponse>, Status> {
        let request = request.into_inner();
        check_inode_count(&request.inodes)?;
        let mut applied = self.meta.applied();
        let reached = applied.wait_for(|applied| *applied >= request.log_index);
        match tokio::time::timeout(OPEN_INODES_TIMEOUT, reached).await {
            Ok(Ok(_)) => {}
            _ => {
                return Err(
                    WireError::NotNow("this node has not applied the log far enough yet".into()).into(),
                );
            }
        }
        Ok(Response::new(OpenInodesResponse {
            open: if request.surely_open {
                self.open_files.surely_open_of(&request.inodes)
            } else {
                self.open_files.open_of(&request.inodes)
            },
        }))
    }
}

fn check_inode_count(inodes: &[Ino]) -> Result<(), WireError> {
    if inodes.len() > OPEN_INODES_MAX {
        return Err(WireError::Malformed("too many inodes in one request".into()));
    }
    Ok(())
}
