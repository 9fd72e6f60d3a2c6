//! Commits each of this node's proposals exactly once, even if the leader changes meanwhile.
//!
//! A *proposal* is a change of the replicated state (an *op*) on its way into Raft's log. If a connection
//! breaks or a leader dies, the node cannot know whether its proposal is in the log. So each proposal carries
//! a sequence number, and the node's *session*: its registration in the cluster, which expires if the node
//! stays silent. The [`Proposer`] sends it again and again with the same number, until a leader answers. The
//! state machine remembers its answers for each session, and answers a repeat with the first answer. The
//! backend calls [`Proposer::submit`] for each change.
//!
//! - A caller gets its answer only after this node has applied the entry. So its next read sees the change.
//! - If the session has expired, the op moves to the next session only if it certainly was not applied, and
//!   relies on nothing of the old session. Otherwise the caller gets `SessionExpired`. The answers have ended
//!   with the session, so that error does not say whether an earlier attempt was applied.
//! - Before the leader ends the session of a silent node, it may *suspend* it. The state machine then refuses
//!   the proposal, and does not remember that refusal as its answer. So the proposer waits until the session
//!   resumes or ends, and sends the same number again.
//! - A restarted daemon can continue the mount of the last one, with the help of the *mount log*: records in
//!   memory that outlive a daemon. The mount log notes the proposals that carry changes of applications. If
//!   this daemon ends before the answer, the next one asks the cluster for the outcome (`session.rs`).
//! - The proposals in flight are limited in number and bytes. A caller that gives up before its proposal is
//!   admitted leaves nothing behind. After that, the proposal runs to its end.

use std::future::Future;
use std::sync::Arc;

use bramble_backend::BackendError;
use bramble_backend::mount_log::MountLog;
use bramble_base::task;
use bramble_data_dir::config::ResourceLimits;
use bytes::Bytes;
use raftstore::clock::Clock;
use raftstore::meta::{Data, MetaError, MetaStore, Op, Proposal, Reply, SessionId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::client::leader_client::LeaderClient;
use super::client::wire::WireError;
use super::leader::leadership::Decided;
use super::session::SessionKeeper;

/// Bytes of payload (the file data that travels in a proposal) for one permit.
const BYTES_PER_PERMIT: u64 = 1024;

/// Commits proposals under this node's session.
pub struct Proposer {
    leader: Arc<LeaderClient>,
    session: Arc<SessionKeeper>,
    meta: Arc<MetaStore>,
    clock: Arc<dyn Clock>,
    log: Arc<MountLog>,
    in_flight: InFlightLimit,
}

impl Proposer {
    #[must_use]
    pub fn new(
        leader: Arc<LeaderClient>,
        session: Arc<SessionKeeper>,
        meta: Arc<MetaStore>,
        clock: Arc<dyn Clock>,
        log: Arc<MountLog>,
        limits: &ResourceLimits,
    ) -> Self {
        Self {
            leader,
            session,
            meta,
            clock,
            log,
            in_flight: InFlightLimit::new(limits),
        }
    }

    /// Commits `op`, and returns its answer once this node has applied it. With a `required_session`, the op
    /// commits under that session or not at all.
    ///
    /// If the caller goes away after its proposal was admitted (an interrupted system call), the proposal is
    /// committed anyway. If the caller goes away earlier, nothing is proposed.
    pub async fn submit(
        self: &Arc<Self>,
        required_session: Option<SessionId>,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, BackendError> {
        let this = Arc::clone(self);
        self.in_flight
            .run(payload.len(), move || async move {
                this.drive(required_session, op, payload).await
            })
            .await
    }

    /// Takes one op to its answer. Each pass of the loop proposes it under one session.
    async fn drive(
        &self,
        required_session: Option<SessionId>,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, BackendError> {
        loop {
            let session = self.session.open_session().await.map_err(BackendError::stopped)?;
            if let Some(gone) = required_session.filter(|required| *required != session) {
                return Err(BackendError::Meta(MetaError::SessionExpired(gone)));
            }

            let Some(proposal) = self.numbered_proposal(session, op.clone(), payload.clone()) else {
                // The session has changed meanwhile.
                continue;
            };

            let seq = proposal.seq;
            let is_logged = self.log.proposed(seq, &op);
            let (decided, attempt) = self.until_decided(&proposal).await;
            if let Err(error @ BackendError::Stopped(_)) = decided {
                // The cluster may still commit the proposal. The next daemon asks for the outcome, so it must
                // stay undecided.
                return Err(error);
            }

            // The mount log gets the outcome before `proposal_done`. After that call, the next proposal lets
            // the state machine forget the answer, and the next daemon could not ask for it.
            if is_logged {
                let reply = decided.as_ref().ok().and_then(|(_, answer)| answer.as_ref().ok());
                self.log.decided(seq, reply);
            }
            self.session.numbers().proposal_done(session, seq);

            let (index, answer) = decided?;
            if answer == Err(MetaError::SessionExpired(session)) {
                self.session.session_lost(session);
                if required_session.is_none() && may_repropose(attempt, &op, session) {
                    continue;
                }
            }

            self.wait_applied(index).await?;

            // Refusals such as ENOENT are ordinary answers, and so is the end of a required session. Other
            // errors deserve a warning.
            if let Err(error) = &answer
                && !matches!(error, MetaError::Refused(_) | MetaError::Volume(_))
                && !(required_session.is_some() && matches!(error, MetaError::SessionExpired(_)))
            {
                tracing::warn!(%error, ?attempt, %op, "the cluster rejected a change");
            }
            return answer.map_err(BackendError::Meta);
        }
    }

    /// Gives the op the next number of `session`. `None` if another session has replaced that one.
    fn numbered_proposal(&self, session: SessionId, op: Op, payload: Bytes) -> Option<Proposal> {
        let mut numbers = self.session.numbers();
        if numbers.session() != session {
            return None;
        }

        let (seq, ack_low_watermark, chunk_low_watermark) = numbers.next_proposal();
        Some(Proposal {
            session,
            seq,
            ack_low_watermark,
            chunk_low_watermark,
            time: self.clock.wall(),
            op,
            payload,
        })
    }

    /// Sends one proposal, always with the same number, until it is decided. The state machine answers a
    /// repeated proposal with the first answer.
    async fn until_decided(&self, proposal: &Proposal) -> (Result<Decided, BackendError>, ProposalAttempt) {
        let mut attempt = ProposalAttempt::First;
        loop {
            match self.leader.propose(proposal).await {
                // The session is moving to another node id, so it may not have ended at all. This process
                // ends within seconds, and the next daemon asks for the outcome.
                Ok((_, Err(MetaError::SessionExpired(_)))) if self.session.is_left_to_successor() => {
                    std::future::pending().await
                }
                Ok((_, Err(MetaError::SessionSuspended))) => {
                    self.session.until_resumed(proposal.session).await
                }
                Ok(decided) => return (Ok(decided), attempt),
                Err(WireError::Stopped(why)) => return (Err(BackendError::stopped(why)), attempt),
                Err(WireError::Removed) => return (Err(BackendError::stopped(WireError::Removed)), attempt),
                Err(WireError::Malformed(why)) => {
                    return (Err(BackendError::Meta(MetaError::Malformed(why))), attempt);
                }
                Err(error) => {
                    tracing::debug!(%error, seq = proposal.seq, "retrying a proposal");
                    if !error.nothing_done() {
                        attempt = ProposalAttempt::AfterUnknown;
                    }
                    self.leader.pause().await;
                }
            }
        }
    }

    /// Waits until this node has applied the log entry at `index`.
    ///
    /// # Errors
    /// If the node is shutting down.
    pub async fn wait_applied(&self, index: u64) -> Result<(), BackendError> {
        let mut applied = self.meta.applied();
        let reached = applied.wait_for(|applied| *applied >= index).await.map(drop);
        reached.map_err(|_| BackendError::stopped("the daemon is shutting down"))
    }
}

/// Limits the number and the payload of the proposals in flight.
struct InFlightLimit {
    /// One permit for each proposal.
    count: Arc<Semaphore>,
    /// One permit for each [`BYTES_PER_PERMIT`] of payload.
    bytes: Arc<Semaphore>,
    /// All permits of `bytes`.
    bytes_permits: u32,
}

impl InFlightLimit {
    fn new(limits: &ResourceLimits) -> Self {
        let bytes_permits =
            u32::try_from(limits.inflight_bytes_max / BYTES_PER_PERMIT).unwrap_or(u32::MAX >> 4);
        Self {
            count: Arc::new(Semaphore::new(limits.inflight_proposals_max as usize)),
            bytes: Arc::new(Semaphore::new(bytes_permits as usize)),
            bytes_permits,
        }
    }

    /// Runs `work` to its end once the limits admit it. Until then, dropping this call cancels it. While nothing
    /// can be committed, abandoned calls must neither pile up nor be committed hours later.
    async fn run<F>(&self, payload_bytes: usize, work: impl FnOnce() -> F) -> Result<Reply, BackendError>
    where
        F: Future<Output = Result<Reply, BackendError>> + Send + 'static,
    {
        let permits = self.admit(payload_bytes).await?;
        let work = work();
        task::outlive_caller(async move {
            let _permits = permits;
            work.await
        })
        .await
    }

    async fn admit(&self, payload_bytes: usize) -> Result<[OwnedSemaphorePermit; 2], BackendError> {
        let stopped = |_| BackendError::stopped("the daemon is shutting down");
        // The `+ 1` covers the remainder of the division.
        let permits = u64::try_from(payload_bytes).unwrap_or(u64::MAX) / BYTES_PER_PERMIT + 1;
        // A payload above the limit takes all permits. Otherwise it would wait for ever.
        let permits = u32::try_from(permits).unwrap_or(u32::MAX).min(self.bytes_permits);

        let count = Arc::clone(&self.count).acquire_owned().await.map_err(stopped)?;
        let bytes = Arc::clone(&self.bytes)
            .acquire_many_owned(permits)
            .await
            .map_err(stopped)?;
        Ok([count, bytes])
    }
}

/// Whether the proposal may have been committed before the attempt that was answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProposalAttempt {
    /// No earlier attempt can have committed it.
    First,
    /// The outcome of an earlier attempt is unknown.
    AfterUnknown,
}

/// Whether an op that was refused because its session had expired may be proposed under another session. That
/// is wrong if an earlier attempt may have been committed before the session expired: the op would be applied
/// twice. It is also wrong if the op refers to the old session, which no longer exists.
fn may_repropose(attempt: ProposalAttempt, op: &Op, session: SessionId) -> bool {
    let refers_to_session = match op {
        Op::Lock { lock, .. } => lock.owner.session == session,
        Op::Unlock { owner, .. } => owner.session == session,
        Op::Write {
            data: Data::Chunk { id, .. },
            ..
        } => id.session == session.0,
        // These ops rely on leases, which ended with the session.
        Op::Batch { .. } | Op::Flush { .. } | Op::Create { ino: Some(_), .. } => true,
        Op::Merge { runs, .. } => runs.iter().any(|run| run.chunk.session == session.0),
        Op::MergeFiles { chunk, .. } | Op::Relocate { chunk, .. } => chunk.session == session.0,
        _ => false,
    };
    attempt == ProposalAttempt::First && !refers_to_session
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftstore::meta::{ChunkId, Lock, LockKind, LockOwner, WriteAt};

    /// Runs the other tasks until all of them wait.
    async fn settle() {
        for _ in 0..50 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_caller_that_goes_away_before_there_is_room_leaves_nothing_behind() {
        use std::sync::atomic::{AtomicU32, Ordering};
        let limits = ResourceLimits {
            inflight_proposals_max: 1,
            ..ResourceLimits::default()
        };
        let in_flight = Arc::new(InFlightLimit::new(&limits));
        let begun = Arc::new(AtomicU32::new(0));
        let (finish, finished) = tokio::sync::watch::channel(false);
        let call = || {
            let (in_flight, begun, mut finished) = (in_flight.clone(), begun.clone(), finished.clone());
            tokio::spawn(async move {
                let work = move || async move {
                    begun.fetch_add(1, Ordering::SeqCst);
                    let _ = finished.wait_for(|finished| *finished).await;
                    Ok(Reply::Done)
                };
                in_flight.run(1, work).await
            })
        };
        let first = call();
        settle().await;
        let killed = call();
        settle().await;
        killed.abort();
        settle().await;
        // The caller of the first call goes away too, but its work was admitted, so it continues.
        first.abort();
        settle().await;
        finish.send_replace(true);
        settle().await;
        assert_eq!(
            begun.load(Ordering::SeqCst),
            1,
            "what was given up was done all the same"
        );
        call().await.unwrap().unwrap();
        assert_eq!(begun.load(Ordering::SeqCst), 2);
    }

    #[test]
    fn only_what_certainly_was_not_done_is_proposed_again() {
        let session = SessionId(5);
        let op = Op::Reap { inodes: vec![] };
        assert!(may_repropose(ProposalAttempt::First, &op, session));
        assert!(!may_repropose(ProposalAttempt::AfterUnknown, &op, session));
    }

    #[test]
    fn what_belongs_to_the_old_session_is_not_proposed_under_another() {
        let session = SessionId(5);
        let owner = LockOwner {
            session,
            token: 1,
            kind: LockKind::Flock,
        };
        let lock = Lock {
            owner,
            pid: 1,
            exclusive: true,
            start: 0,
            end: u64::MAX,
        };
        assert!(!may_repropose(
            ProposalAttempt::First,
            &Op::Lock { ino: 1, lock },
            session
        ));
        assert!(!may_repropose(
            ProposalAttempt::First,
            &Op::Unlock {
                ino: 1,
                owner,
                start: 0,
                end: 1
            },
            session
        ));
        let write = |data| Op::Write {
            ino: 1,
            at: WriteAt::Append,
            data,
            kill_suid_sgid: false,
        };
        let id = ChunkId { session: 5, seq: 1 };
        assert!(!may_repropose(
            ProposalAttempt::First,
            &write(Data::Chunk {
                id,
                offset: 0,
                len: 1
            }),
            session
        ));
        assert!(may_repropose(
            ProposalAttempt::First,
            &write(Data::Inline),
            session
        ));
    }
}
