//! Serves the three basic requests that nodes send to the leader, including those of this node.
//!
//! - A *proposal* is a change for Raft's log. This module checks only its size, and the state machine judges
//!   it.
//! - A *read index* is a log index that covers all changes answered so far. A node that has applied it can
//!   read its own state linearizably.
//! - A *keep-alive* renews a node's session, to which its locks and its leases (permissions to use an inode
//!   without asking) belong. If the leader confirms it, the node may use those leases for some more seconds.
//!
//! The danger is a node that still believes that it leads, while the others have elected a successor. Raft
//! protects proposals against that. For the other two requests, these rules hold:
//!
//! - The leader gives a read index, or confirms a keep-alive, only after a majority has acknowledged a
//!   message that it sent after the request arrived. It does not rely on openraft's leader lease.
//! - A new leader handles no keep-alive until it is *ready*: it has applied all that earlier leaders
//!   committed, and so knows each session that they have suspended or ended.
//! - It extends no leases of a session that is *suspended* (its node was silent, so it cannot commit, and
//!   others can get its leases). The same holds for a session that it has *condemned* (decided to suspend or
//!   end), and for a node that it is about to remove.
//!
//! [`Leadership`] also owns what the leader keeps in memory: the last keep-alives ([`Liveness`]) and the
//! leases ([`LeaseManager`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bramble_base::timing::{CONFIRMATION_WAIT_MAX, HEARTBEAT_WAIT_MAX};
use bramble_data_dir::config::SEGMENT_BYTES_MIN;
use bramble_proto::{KeepAliveRequest, KeepAliveResponse, MemberState};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use raftstore::TypeConfig;
use raftstore::clock::Clock;
use raftstore::meta::{MetaError, MetaStore, NodeId, Op, Proposal, Reply, SessionId};

use super::contacts::LeaderContacts;
use super::lease_manager::LeaseManager;
use super::liveness::Liveness;
use crate::client::directory::Directory;
use crate::client::wire::WireError;
use crate::coalesce::Coalescer;
use crate::raft::{self, Raft};

/// Largest encoded proposal, bytes. It must fit into every node's journal, even one with the smallest
/// segments. The rest of the segment is for the journal's own records.
const PROPOSAL_BYTES_MAX: u64 = SEGMENT_BYTES_MIN - (64 << 10);
/// Up to this number of nodes, each keep-alive causes its own heartbeats to all of them, and gets its answer
/// at once. The number of those heartbeats grows with the square of the nodes. So in larger clusters,
/// keep-alives wait for Raft's periodic heartbeats.
const PROMPT_NODES_MAX: usize = 3;

/// The index of a proposal's log entry, and the answer to the proposal.
pub type Decided = (u64, Result<Reply, MetaError>);

/// Serves requests while this node leads, and refers callers to the leader otherwise.
pub struct Leadership {
    id: NodeId,
    raft: Raft,
    meta: Arc<MetaStore>,
    directory: Arc<Directory>,
    clock: Arc<dyn Clock>,
    liveness: Liveness,
    contacts: Arc<LeaderContacts>,
    leases: Arc<LeaseManager>,
    /// The last term in which this node, as the leader, has caught up with all that earlier leaders
    /// committed.
    ready_term: AtomicU64,
    /// Proposals so far, without those that only move data.
    proposals: AtomicU64,
    /// Lets concurrent requests share one read index.
    reads: Coalescer<Result<u64, WireError>>,
}

impl Leadership {
    #[must_use]
    pub fn new(
        id: NodeId,
        raft: Raft,
        meta: Arc<MetaStore>,
        directory: Arc<Directory>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let reads_raft = raft.clone();
        let reads_directory = Arc::clone(&directory);
        let reads = Coalescer::spawn(move || {
            let raft = reads_raft.clone();
            let directory = Arc::clone(&reads_directory);
            async move { read_index(&raft, &directory, Heartbeats::Own).await }
        });

        let leases = LeaseManager::new(Arc::clone(&meta));
        Self {
            id,
            raft,
            meta,
            directory,
            liveness: Liveness::new(Arc::clone(&clock)),
            contacts: Arc::new(LeaderContacts::new(Arc::clone(&clock))),
            clock,
            leases,
            ready_term: AtomicU64::new(0),
            proposals: AtomicU64::new(0),
            reads,
        }
    }

    /// Whether this node believes that it leads.
    #[must_use]
    pub fn leads(&self) -> bool {
        raft::leader(&self.raft) == Some(self.id)
    }

    #[must_use]
    pub fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    /// Whether [`Leadership::set_ready`] was called in the current term. Before that, this node may not have
    /// applied everything that earlier leaders committed.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.ready_term.load(Ordering::Acquire) == self.term()
    }

    /// Called when this node leads in `term` and has caught up.
    pub fn set_ready(&self, term: u64) {
        self.ready_term.store(term, Ordering::Release);
    }

    /// The number of proposals so far. It omits those that only move data between the journal and chunks, so
    /// it shows whether the cluster is idle.
    #[must_use]
    pub fn proposals(&self) -> u64 {
        self.proposals.load(Ordering::Relaxed)
    }

    #[must_use]
    pub fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    #[must_use]
    pub fn contacts(&self) -> &Arc<LeaderContacts> {
        &self.contacts
    }

    #[must_use]
    pub fn leases(&self) -> &Arc<LeaseManager> {
        &self.leases
    }

    /// Checks that this node leads, and has applied everything that was committed before.
    ///
    /// # Errors
    /// [`WireError::NotLeader`], or [`WireError::NotNow`] if it has yet to catch up.
    pub fn check_leader(&self) -> Result<(), WireError> {
        if !self.leads() {
            return Err(not_leader(&self.raft, &self.directory));
        }
        if !self.is_ready() {
            return Err(WireError::NotNow(
                "the leader is new and still catching up".into(),
            ));
        }
        Ok(())
    }

    /// Puts a proposal into the log, and waits until it is committed and applied on this node.
    ///
    /// # Errors
    /// [`WireError::NotLeader`] and [`WireError::NotNow`] if the proposal is not in the log,
    /// [`WireError::Unknown`] if it may be, [`WireError::Malformed`] if it is too large for any journal.
    pub async fn propose(&self, proposal: Proposal) -> Result<Decided, WireError> {
        check_size(&proposal)?;

        if !matches!(
            proposal.op,
            Op::Merge { .. } | Op::MergeFiles { .. } | Op::Relocate { .. }
        ) {
            self.proposals.fetch_add(1, Ordering::Relaxed);
        }

        match self.raft.client_write(proposal).await {
            Ok(done) => {
                let index = done.log_id.index;
                let answer = done
                    .data
                    .ok_or_else(|| WireError::Unknown("the entry has no answer".into()))?;
                Ok((index, answer))
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                Err(forwarded_error(forward, &self.directory))
            }
            Err(RaftError::APIError(error)) => Err(WireError::Unknown(error.to_string())),
            Err(RaftError::Fatal(error)) => Err(WireError::Stopped(error.to_string())),
        }
    }

    /// Proposes an op (a change of the replicated state) that belongs to no session.
    ///
    /// # Errors
    /// Like [`Leadership::propose`]. If the state machine refuses the op, [`WireError::Refused`].
    pub async fn propose_system(&self, op: Op) -> Result<Reply, WireError> {
        Ok(self.try_propose_system(op).await??)
    }

    /// Like [`Leadership::propose_system`], for a caller that needs to know why the state machine refused.
    pub async fn try_propose_system(&self, op: Op) -> Result<Result<Reply, MetaError>, WireError> {
        // During an unfinished upgrade, an older binary might have to apply the op.
        if !op.is_allowed_below_minimum_level() {
            crate::minimum_level::check(&self.meta.reader(), None)?;
        }
        let (_, answer) = self.propose(system_proposal(op, &*self.clock)).await?;
        Ok(answer)
    }

    /// Returns a log index that covers everything that was answered before this call.
    pub async fn read_index(&self) -> Result<u64, WireError> {
        self.reads
            .ask()
            .await
            .unwrap_or_else(|| Err(WireError::Stopped("shutting down".into())))
    }

    /// Waits until this node has applied everything that was answered before this call.
    pub async fn catch_up(&self) -> Result<u64, WireError> {
        let index = self.read_index().await?;
        self.wait_applied(index).await
    }

    async fn wait_applied(&self, index: u64) -> Result<u64, WireError> {
        let mut applied = self.meta.applied();
        let reached = applied
            .wait_for(|applied| *applied >= index)
            .await
            .map(|applied| *applied);
        reached.map_err(|_| WireError::Stopped("shutting down".into()))
    }

    /// Records a node's keep-alive. Answers whether its session is still open, and with the reports of all
    /// nodes.
    pub async fn keep_alive(&self, request: &KeepAliveRequest) -> Result<KeepAliveResponse, WireError> {
        // Read first: the keep-alive must not count for a later term than the one in which `check_leader`
        // succeeds.
        let term = self.term();
        self.check_leader()?;

        if self.directory.was_removed(request.node_id) {
            return Err(WireError::Removed);
        }

        // Recorded before any waiting, because the caller's leases are valid from when it sent the
        // keep-alive.
        self.contacts.note(term);
        self.liveness.record_keep_alive(request);

        // A node that has no session sends `SYSTEM` in its place.
        let alive = request.session != SessionId::SYSTEM.0 && self.is_alive(request).await?;
        let nodes = self.reports();
        Ok(KeepAliveResponse { alive, nodes })
    }

    /// What the last keep-alive of each member has said.
    pub(super) fn reports(&self) -> Vec<MemberState> {
        self.liveness.report(self.directory.members().keys().copied())
    }

    /// Whether the caller's session is open. True also confirms the keep-alive, which extends the caller's
    /// leases. That is safe because a majority still followed this leader after the call arrived: any later
    /// leader counts the session's silence from a later moment.
    ///
    /// Fails if the session is open, but its leases must not be extended.
    async fn is_alive(&self, request: &KeepAliveRequest) -> Result<bool, WireError> {
        // Restarts the session's timer before the wait too, so that a slow majority does not make the session
        // look silent.
        let is_kept = self.keep_session(request)?;

        // Confirms with a majority. If the caller can wait, its keep-alive shares the next periodic heartbeat
        // with those of other nodes.
        let shares = is_kept && request.can_wait && self.directory.members().len() > PROMPT_NODES_MAX;
        let alive = if shares && self.next_heartbeat_confirms().await {
            // The node may have died during this wait, so the timer does not restart again.
            self.has_session(request)?
        } else {
            let index = self.read_index().await?;
            if !self.has_session(request)? {
                // The entry that opens the session may be committed, but not applied here yet.
                self.wait_applied(index).await?;
            }
            self.keep_session(request)?
        };

        let session = SessionId(request.session);
        // A session is condemned from the leader's decision until its suspension is applied. So if the two
        // are read in this order, at least one of them shows.
        //
        // A starting daemon, which sends no statistics, gets an answer despite a suspension. That answer
        // extends no lease, and the daemon needs it to report its leases, without which the session cannot
        // resume.
        if self.liveness.is_condemned(session)
            || (request.stats.is_some() && self.meta.reader().suspension(session)?.is_some())
        {
            return Err(WireError::NotNow("the session is suspended".into()));
        }

        // A node is banned if it is about to be removed (`renewal_ban.rs`). This check comes after the
        // restart of the timer: a ban that begins later then waits for the leases of this keep-alive too.
        if alive && self.liveness.is_banned(request.node_id) {
            return Err(WireError::NotNow("the node is being removed".into()));
        }
        Ok(alive)
    }

    /// Whether a majority soon acknowledges a message that Raft sends after this call. Causes no message.
    async fn next_heartbeat_confirms(&self) -> bool {
        read_index(&self.raft, &self.directory, Heartbeats::Periodic)
            .await
            .is_ok()
    }

    fn has_session(&self, request: &KeepAliveRequest) -> Result<bool, WireError> {
        let session = self.meta.reader().session(SessionId(request.session))?;
        Ok(session.is_some_and(|session| session.node == request.node_id))
    }

    /// Restarts the timer of the caller's session. Returns false if the caller has no such session.
    fn keep_session(&self, request: &KeepAliveRequest) -> Result<bool, WireError> {
        let is_own = self.has_session(request)?;
        if is_own {
            self.liveness.keep_session(request);
        }
        Ok(is_own)
    }
}

/// Refuses a proposal that does not fit into a journal. It would stop this leader, and then each later one,
/// because the proposer repeats it.
fn check_size(proposal: &Proposal) -> Result<(), WireError> {
    let bytes =
        postcard::serialized_size(proposal).map_err(|error| WireError::Malformed(error.to_string()))?;
    if bytes as u64 > PROPOSAL_BYTES_MAX {
        return Err(WireError::Malformed(format!(
            "a proposal of {bytes} bytes is larger than a log entry may be ({PROPOSAL_BYTES_MAX})"
        )));
    }
    Ok(())
}

/// Creates a proposal that belongs to no session. It has no sequence number, so the state machine cannot
/// recognise a repeat: `op` must be harmless to repeat.
#[must_use]
pub fn system_proposal(op: Op, clock: &dyn Clock) -> Proposal {
    Proposal {
        session: SessionId::SYSTEM,
        seq: 0,
        ack_low_watermark: 0,
        chunk_low_watermark: 0,
        time: clock.wall(),
        op,
        payload: bytes::Bytes::new(),
    }
}

/// Which heartbeats confirm a read index. Acknowledged log entries do so too, if they come earlier.
enum Heartbeats {
    /// Raft sends heartbeats for this request at once.
    Own,
    /// The request waits for the next regular ones.
    Periodic,
}

/// Confirms with a majority that this node leads. openraft's leader lease is not enough: a voter that
/// restarts forgets that it has granted one, so another leader may be elected before the lease ends.
async fn read_index(raft: &Raft, directory: &Directory, heartbeats: Heartbeats) -> Result<u64, WireError> {
    let (sends_heartbeats, wait) = match heartbeats {
        Heartbeats::Own => (true, CONFIRMATION_WAIT_MAX),
        Heartbeats::Periodic => (false, HEARTBEAT_WAIT_MAX),
    };
    // With an age of zero, no earlier acknowledgement counts.
    let option = LinearizerOption::new(Some(Duration::ZERO), sends_heartbeats).with_wait_timeout(wait);
    match raft.get_read_linearizer(option).await {
        Ok(linearizer) => Ok(linearizer.read_log_id().index()),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
            Err(forwarded_error(forward, directory))
        }
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
            Err(WireError::unconfirmed_leader())
        }
        Err(RaftError::Fatal(error)) => Err(WireError::Stopped(error.to_string())),
    }
}

/// Converts openraft's referral to another leader. The directory's address of that leader is preferred to the
/// one in Raft's membership.
fn forwarded_error(forward: ForwardToLeader<TypeConfig>, directory: &Directory) -> WireError {
    let named = forward.leader_id.and_then(|id| Some((id, directory.listen(id)?)));
    let node = forward.leader_node.map(|node| node.listen);
    WireError::NotLeader(named.or_else(|| Some((forward.leader_id?, node?))))
}

/// Refers a caller to the leader.
#[must_use]
pub fn not_leader(raft: &Raft, directory: &Directory) -> WireError {
    WireError::NotLeader(raft::leader(raft).and_then(|id| Some((id, directory.listen(id)?))))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftstore::clock::SystemClock;

    use super::*;

    #[test]
    fn a_proposal_that_no_journal_could_take_is_malformed() {
        let of = |payload_bytes: usize| Proposal {
            payload: Bytes::from(vec![0; payload_bytes]),
            ..system_proposal(Op::Reap { inodes: vec![2] }, &SystemClock)
        };
        assert!(check_size(&of(1 << 20)).is_ok());
        assert!(check_size(&of((4 << 20) - (65 << 10))).is_ok());
        assert!(matches!(check_size(&of(4 << 20)), Err(WireError::Malformed(_))));
    }
}
