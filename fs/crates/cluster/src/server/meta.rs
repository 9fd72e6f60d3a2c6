//! The gRPC service `Meta`: the calls about metadata, sessions and open files. An interceptor in front of it
//! admits only members (`auth.rs`), so a handler looks at the caller only if it needs the id.
//!
//! **Each node calls the leader** to commit a change (`propose`), to learn how far it must apply the log
//! before a read (`read_index`), to renew the *session* to which its locks and leases belong (`keep_alive`),
//! and for permissions to use inodes without asking (`leases`). [`Leadership`] does that work, and refuses it
//! on another node. This file adds two things:
//!
//! - A caller may act only for itself, and may not propose the ops that are reserved for the leader.
//! - The leader usually tells followers of commits in groups. A node whose application waits for a commit
//!   must learn of it at once, so these handlers record such callers in [`CommitWaiters`].
//!
//! **The other calls ask one node** for what only it knows. The log has neither opens and closes, nor the
//! changes that are still in a node's memory.
//!
//! - Before the leader frees files without a name: `open_inodes`.
//! - For inotify watchers on another node: `uncommitted_inodes` and `unfinished_files`.
//! - For snapshots of volumes: `commit_changes` and `make_room`.
//! - Before the leader lets the session of a node go on that has been silent: `written_files` and
//!   `guard_files`.
//! - For a new leader, about what this node has granted as an earlier one: `taken_leases`.
//! - To measure a link: `probe`.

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

/// `open_inodes` waits at most this long for this node to apply the log up to the caller's index.
const OPEN_INODES_TIMEOUT: Duration = Duration::from_secs(2);
/// The most inodes in a request of `open_inodes` or `unfinished_files`, and in an answer of
/// `uncommitted_inodes`.
pub const CALL_INODES_MAX: usize = 4096;
/// `uncommitted_inodes` checks for changes at this interval, and also waits before its first check. The
/// caller can react to an answer by recalling leases, which makes this node commit. So this also limits how
/// often a watcher causes a commit.
const UNCOMMITTED_INTERVAL: Duration = Duration::from_millis(500);
/// If this node has no uncommitted changes for this long, `uncommitted_inodes` gives an empty answer.
pub const UNCOMMITTED_WAIT: Duration = Duration::from_secs(10);

/// What the mount knows about the files in use on this node. The crate `daemon` implements it.
pub trait OpenFiles: Send + Sync + 'static {
    /// Returns those of `inodes` that the leader must not free: they are open, or an application can still
    /// open them. In doubt, an inode is included.
    fn open_of(&self, inodes: &[Ino]) -> Vec<Ino>;

    /// Returns those of `inodes` that are open now, without those that a call in progress may be about to
    /// open.
    fn surely_open_of(&self, inodes: &[Ino]) -> Vec<Ino>;

    /// Returns those of `inodes` whose writers may not be done: they may be open for writing, or have
    /// uncommitted changes.
    fn unfinished_of(&self, inodes: &[Ino]) -> Vec<Ino>;

    /// All inodes that applications have open for writing, in ascending order. An inode comes once for each
    /// handle.
    fn written(&self) -> Vec<Ino>;

    /// All inodes with changes that are still only in this node's memory, each with whether an application
    /// has it open for writing.
    fn uncommitted(&self) -> Vec<(Ino, bool)>;
}

/// The changes that applications have made through this node's mount.
#[tonic::async_trait]
pub trait MountChanges: Send + Sync + 'static {
    /// Commits all changes that were made before this call, so that a snapshot contains them. The request can
    /// also pause further changes by applications for a limited time, or end such a pause.
    async fn commit(&self, request: CommitChangesRequest) -> Result<(), WireError>;

    /// A write on another node lacks `lacking_bytes` of free space. Removes snapshots early that would expire
    /// anyway. Returns whether the write may fit soon.
    async fn free_up_space(&self, lacking_bytes: u64) -> bool;
}

pub struct MetaService {
    pub leadership: Arc<Leadership>,
    pub meta: Arc<MetaStore>,
    pub open_files: Arc<dyn OpenFiles>,
    pub changes: Arc<dyn MountChanges>,
    /// The nodes that must learn of each commit at once.
    pub waiters: Arc<CommitWaiters>,
    /// This node's own session.
    pub session: Arc<SessionKeeper>,
    /// Which files this node's applications have recently locked or opened for writing.
    pub opens: Arc<OpenRecord>,
}

impl MetaService {
    /// Commits a proposal of the node `caller`. Returns its log index, and the answer of `apply`. Proposals
    /// that arrive without gRPC come here too (`frame_callers.rs`).
    pub(super) async fn propose_for(&self, caller: NodeId, proposal: Proposal) -> Result<Decided, WireError> {
        self.waiters.note(caller);
        if is_reserved(&proposal.op) {
            return Err(WireError::Malformed("only the leader may propose this op".into()));
        }

        if impersonation::refusal(&self.meta, caller, &proposal)?.is_some() {
            // The refusal may rest on old state: this node may not have applied the caller's session yet, or
            // may not lead at all. So catch up, which fails on a follower, and check again.
            let index = self.leadership.catch_up().await?;
            if let Some(refusal) = impersonation::refusal(&self.meta, caller, &proposal)? {
                tracing::warn!(caller, "refused a proposal in the name of another node");
                return Ok((index, Err(refusal)));
            }
        }

        let decided = self.leadership.propose(proposal).await?;
        match decided {
            // A lock was refused. The application now waits for the entry that frees it.
            (_, Ok(Reply::Blocked(_))) => self.waiters.note_blocked(caller),
            // The caller still has to apply the entry. A caller counts as waiting for only a second, so the
            // call of `note` above may have expired during a slow commit.
            _ => self.waiters.note(caller),
        }
        Ok(decided)
    }

    /// Makes the leader report commits to the caller without delay, for the next second.
    fn note_waiter<T>(&self, request: &Request<T>) {
        if let Some(caller) = caller_of(request) {
            self.waiters.note(caller);
        }
    }
}

/// The node that sent the request, as the interceptor has found it in the certificate.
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

    /// Opens the caller's lease connection. It carries requests and releases to the leader, and grants and
    /// recalls back.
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
        let responses = lease_server::serve(&self.leadership, caller, messages.boxed())?;

        let waiters = Arc::clone(&self.waiters);
        let responses = responses.map(move |response| {
            // The holder must apply the log up to a grant's index before it uses the lease. The grant can
            // come long after its request, when the caller no longer counts as waiting.
            waiters.note(caller);
            response.map(LeaseResponse::from).map_err(Status::from)
        });
        Ok(Response::new(responses.boxed()))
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

    /// Returns the index up to which the caller must apply the log to see each change that was acknowledged
    /// before.
    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        self.note_waiter(&request);
        let log_index = self.leadership.read_index().await?;
        Ok(Response::new(ReadIndexResponse { log_index }))
    }

    /// Renews the caller's session. A node can send a keep-alive only for itself.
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

    /// Waits until this node has uncommitted changes, and returns their inodes. A node with inotify watchers
    /// keeps such a call open, because the log gets these changes only seconds later.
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

        // The rest need not be reported: with that many changes, this node commits without being asked.
        inodes.truncate(CALL_INODES_MAX);
        Ok(Response::new(UncommittedInodesResponse {
            closed: inodes
                .iter()
                .filter(|(_, is_open)| !is_open)
                .map(|(ino, _)| *ino)
                .collect(),
            inodes: inodes.iter().map(|(ino, _)| *ino).collect(),
        }))
    }

    /// Tells a node with inotify watchers which of these files may still be written here. The others are
    /// closed, and the log has all their changes up to the returned index.
    async fn unfinished_files(
        &self,
        request: Request<UnfinishedFilesRequest>,
    ) -> Result<Response<UnfinishedFilesResponse>, Status> {
        check_inode_count(&request.get_ref().inodes)?;
        // In this order, so that the index covers the commit of each file that was found finished.
        let inodes = self.open_files.unfinished_of(&request.get_ref().inodes);
        let log_index = self.meta.applied_state().index();
        Ok(Response::new(UnfinishedFilesResponse { inodes, log_index }))
    }

    /// Before a snapshot: commits the changes that this node's applications have made so far.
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

    /// Frees space for a write on a node that keeps no chunks itself.
    async fn make_room(
        &self,
        request: Request<MakeRoomRequest>,
    ) -> Result<Response<MakeRoomResponse>, Status> {
        let may_fit = self.changes.free_up_space(request.get_ref().lacking_bytes).await;
        Ok(Response::new(MakeRoomResponse { may_fit }))
    }

    /// Returns the files that are open for writing here, and the time since this node last renewed its
    /// leases. The leader asks when this node returns from a silence, and then calls `guard_files` on the
    /// others.
    async fn written_files(
        &self,
        _request: Request<WrittenFilesRequest>,
    ) -> Result<Response<WrittenFilesResponse>, Status> {
        let mut inodes = self.open_files.written();
        inodes.dedup();
        let absent_ms = self.session.absence().as_millis() as u64;
        Ok(Response::new(WrittenFilesResponse { inodes, absent_ms }))
    }

    /// Answers whether an application here may have locked one of the returning writer's files, or opened it
    /// for writing, during the writer's absence. If none has, this node *guards* the files: for some seconds,
    /// an open here waits while the writer has the file open.
    async fn guard_files(
        &self,
        request: Request<GuardFilesRequest>,
    ) -> Result<Response<GuardFilesResponse>, Status> {
        let was_opened = self.opens.guard(request.into_inner());
        Ok(Response::new(GuardFilesResponse { was_opened }))
    }

    /// Tells a new leader which leases this node, as the leader of `term`, has granted to others without
    /// recalling them from the silent `session`.
    async fn taken_leases(
        &self,
        request: Request<TakenLeasesRequest>,
    ) -> Result<Response<TakenLeasesResponse>, Status> {
        let TakenLeasesRequest { session, term } = request.into_inner();
        // While this node is still in that term, it could grant more, and the answer would be incomplete.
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

    /// Sends the request back, so that the caller can time the link.
    async fn probe(&self, request: Request<LinkProbe>) -> Result<Response<LinkProbe>, Status> {
        Ok(Response::new(request.into_inner()))
    }

    /// Returns which of these inodes are in use here. The leader asks all nodes before it frees files without
    /// a name. With `surely_open`, the call serves the checks of volumes instead.
    async fn open_inodes(
        &self,
        request: Request<OpenInodesRequest>,
    ) -> Result<Response<OpenInodesResponse>, Status> {
        let request = request.into_inner();
        check_inode_count(&request.inodes)?;

        // Until this node has applied the removal of a file's last name, an application could still open the
        // file by that name. So the answer must wait for the caller's log index.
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
    if inodes.len() > CALL_INODES_MAX {
        return Err(WireError::Malformed("too many inodes in one request".into()));
    }
    Ok(())
}
