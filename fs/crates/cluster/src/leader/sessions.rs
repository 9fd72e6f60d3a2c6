//! The leader's task that suspends, resumes and ends the sessions of silent nodes.
//!
//! A node's leases (permissions to use an inode without asking) and file locks belong to its *session*, which
//! it renews with a *keep-alive* to the leader each second. If the node falls silent, the others must go on
//! without it, but it should lose only what they want. [`SessionWatch`] checks all sessions at least twice a
//! second. `session_timer.rs` gives the verdicts, and this module commits them through the log:
//!
//! - It *suspends* a silent session. The state machine then refuses its proposals, but its locks stay.
//! - It also *bypasses* the session if others wait for its leases. The leader then grants them without asking
//!   for them back, and keeps a *record* of those grants in memory.
//! - It *resumes* the session once the node is back, has reported its leases, and no other node has locked
//!   the files that it writes, or opened them for writing (`resumption.rs`).
//! - It *ends* the session if another node needs its locks, has taken a lease that it cannot do without, or
//!   may write its files. It also does so after 3 minutes of silence.
//!
//! The invariants:
//!
//! - A verdict comes only after the node's leases have run out by its own clock. From the verdict until the
//!   session resumes, the leader extends none of them. So the silent node uses no lease that another one
//!   gets.
//! - A bypass is in the log before the leader grants any of the session's leases. So the silent node's late
//!   changes are refused.
//! - A bypassed session resumes only with a complete record. The log names the leader that has the record,
//!   and the next leader fetches it from there. If the record is lost, the session ends.
//! - A leader without a majority judges no session, because healthy nodes could not reach it either.
//!   Afterwards, all timeouts start again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::lease::LeaseKey;
use bramble_backend::lease::table::TakenLeases;
use bramble_base::task;
use bramble_base::timing::{MAJORITY_TIMEOUT, SILENT_AFTER};
use bramble_proto::{LastContactRequest, MembersRequest, TakenLeasesRequest};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{NodeId, Op, Session, SessionId, Suspension};
use tokio_util::task::AbortOnDropHandle;

use super::error::RoundError;
use super::lease_manager::{BlockingSession, LeaseKnowledge};
use super::resumption::ResumptionCheck;
use super::session_timer::{JudgedSession, ProbeOutcome, SessionVerdict};
use crate::ClusterParts;
use crate::client::calls::CallError;
use crate::client::peers::Lane;
use crate::client::wire::WireError;

/// Time between two checks of the sessions.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The shorter time between two checks while a session is silent, or keeps another node waiting. Also the
/// pause before a failed request is repeated.
const ALERT_INTERVAL: Duration = Duration::from_millis(100);
/// A voter that does not report its last contact within this time is ignored.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(500);
/// A node that does not answer within this time counts as failed.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);

/// The reason for the end of a bypassed session whose record no leader has any more.
const RECORD_LOST: &str = "an earlier leader may have granted its leases";

/// Watches the sessions while this node leads.
pub struct SessionWatch {
    parts: ClusterParts,
}

/// What one check leaves for the next.
#[derive(Default)]
struct WatchState {
    checked_at: Moment,
    /// The term, if the last check found that no majority follows this leader.
    cut_off_in: Option<u64>,
    /// Whether a session may soon get a verdict or resume, so that the next check must come early.
    is_alert: bool,
    /// The sessions whose leases others waited for at the last check.
    blocking: Vec<BlockingSession>,
    /// The running calls that test whether the node of a silent session answers.
    probes: BTreeMap<SessionId, AbortOnDropHandle<()>>,
    /// The running checks of whether a session may resume, by term and session.
    resumptions: BTreeMap<(u64, SessionId), AbortOnDropHandle<Option<bool>>>,
}

impl SessionWatch {
    #[must_use]
    pub fn new(parts: ClusterParts) -> Self {
        Self { parts }
    }

    /// Called when this node is elected in `term`. Starts the timers of the open sessions from the last
    /// contact with an earlier leader, so that a node that died before the election does not cost the full
    /// timeout again. Without that moment, the timers start at the first check.
    ///
    /// # Errors
    /// If this node's state cannot be read.
    pub async fn inherit(&self, term: u64) -> Result<(), KvError> {
        if let Some(last_contact) = self.last_contact(term).await {
            let sessions = self.parts.meta.reader().sessions()?.into_iter();
            let liveness = self.parts.leadership.liveness();
            liveness.inherit(sessions.map(|session| session.id), last_contact);
        }
        Ok(())
    }

    /// Returns the last moment at which a leader before `term` can have confirmed a keep-alive: the latest
    /// contact that a majority of the voters reports. `contacts.rs` has the proof, which needs any two
    /// majorities to share a voter.
    ///
    /// So this returns `None` in a joint configuration, as it does if no majority reports. A change of the
    /// voters that needs no joint configuration is harmless, because each old majority shares a voter with
    /// each new one.
    async fn last_contact(&self, term: u64) -> Option<Moment> {
        let stored = crate::raft::membership(&self.parts.raft);
        let [voters] = &stored.membership().get_joint_config()[..] else {
            return None;
        };

        let reports = voters.iter().map(|voter| self.contact_of(*voter, term));
        let mut reports: FuturesUnordered<_> = reports.collect();

        let mut last_contact = Moment::START;
        let mut reported = 0;
        while reported <= voters.len() / 2 {
            if let Some(contact) = reports.next().await? {
                last_contact = last_contact.max(contact);
                reported += 1;
            }
        }
        Some(last_contact)
    }

    /// Returns when `voter` last had contact with a leader before `term`, on this node's clock.
    async fn contact_of(&self, voter: NodeId, term: u64) -> Option<Moment> {
        let age = if voter == self.parts.id {
            self.parts.leadership.contacts().age_before(term)
        } else {
            let request = LastContactRequest { target: voter, term };
            let answer = self.parts.call(voter, CONTACT_TIMEOUT, request).await;
            Duration::from_millis(answer.ok()?.age_ms)
        };
        // The answer took a moment to arrive, so this is never too early.
        Some(self.parts.clock.monotonic().minus(age))
    }

    /// Runs until the node stops. This is a task of its own, because the leader's other periodic work can
    /// wait for a dead node.
    pub async fn run(self) {
        let idle = || WatchState {
            checked_at: self.parts.clock.monotonic(),
            ..WatchState::default()
        };
        let mut state = idle();
        loop {
            task::next_round(if state.is_alert {
                ALERT_INTERVAL
            } else {
                CHECK_INTERVAL
            })
            .await;
            if self.parts.leadership.check_leader().is_err() {
                state = idle();
            } else if let Err(error) = self.check(&mut state).await {
                tracing::debug!(%error, "cannot check the sessions now");
            }
        }
    }

    /// Checks all sessions once, and commits what is due.
    async fn check(&self, state: &mut WatchState) -> Result<(), RoundError> {
        let liveness = self.parts.leadership.liveness();
        let term = self.parts.leadership.term();
        let mut sessions = Vec::new();
        for session in self.parts.meta.reader().sessions()? {
            let suspension = self.parts.meta.reader().suspension(session.id)?;
            sessions.push((session, suspension));
        }

        // A check for resumption is void after an election, and once its session is no longer suspended.
        let is_current = |(of, id): &(u64, SessionId)| {
            *of == term
                && sessions
                    .iter()
                    .any(|(open, suspension)| open.id == *id && suspension.is_some())
        };
        state.resumptions.retain(|key, _| is_current(key));

        // Decides whether the next check must come early, and probes the nodes that have missed a keep-alive.
        let was_cut_off = state.cut_off_in == Some(term);
        let blocking = self.parts.leadership.leases().blocking();
        state.is_alert = was_cut_off || blocking.iter().any(|holder| !holder.has_link);
        state.probes.retain(|_, probe| !probe.is_finished());
        for (session, suspension) in &sessions {
            if suspension.is_some() {
                // Its node is back and may resume, or a lease request may soon need a bypass.
                state.is_alert |= !liveness.is_suspect(session.id) || !blocking.is_empty();
            } else if liveness.is_suspect(session.id) {
                state.is_alert = true;
                state
                    .probes
                    .entry(session.id)
                    .or_insert_with(|| self.probe(session));
            }
        }

        // Silence counts only while the nodes could have reached this leader. The test costs a round of
        // heartbeats, so it runs only while a session is in doubt.
        let is_cut_off = state.is_alert && !self.has_majority().await;
        state.cut_off_in = is_cut_off.then_some(term);
        if is_cut_off && !was_cut_off {
            tracing::warn!("no majority follows this leader; sessions do not expire until one does");
        }

        let now = self.parts.clock.monotonic();
        let before = std::mem::replace(&mut state.checked_at, now);
        if self.parts.leadership.term() != term {
            return Ok(());
        }
        if is_cut_off || was_cut_off || now.since(before) >= SILENT_AFTER {
            // This leader had no majority, or its process has stood still since the last check.
            liveness.restart_timeouts();
            return Ok(());
        }

        let verdicts = liveness.verdicts(&self.judged(state, &sessions));
        // Whether an earlier leader has the record of a bypassed session, and may just not have called this
        // leader yet. Waiting for it costs nothing. This leader has no report of that node's own leases
        // either, and so grants none until that node's session is suspended.
        let record_may_still_come = |suspension: Option<Suspension>| {
            let Some(Suspension::LeasesBypassedBy { leader, .. }) = suspension else {
                return false;
            };
            let is_running =
                |(of, suspension): &(Session, Option<Suspension>)| of.node == leader && suspension.is_none();
            !liveness.is_live(leader) && sessions.iter().any(is_running)
        };

        for (session, suspension) in sessions.iter().cloned() {
            let id = session.id;
            let leases = self.parts.leadership.leases().knowledge(id);
            match (verdicts.get(&id), leases) {
                (Some(SessionVerdict::End(reason)), _) => self.end(&session, reason).await?,
                (_, LeaseKnowledge::Taken(lease)) => {
                    let reason = format!("another node has used {lease}, which the silent node was changing");
                    self.end(&session, &reason).await?;
                }
                // Older releases wrote this form of the bypass. It names no leader to ask for the record.
                _ if suspension == Some(Suspension::LeasesBypassed) => {
                    self.end(&session, RECORD_LOST).await?
                }
                (_, LeaseKnowledge::Awaited) if record_may_still_come(suspension) => {}
                // The verdict is to suspend or to bypass.
                (Some(verdict), _) => {
                    state.resumptions.remove(&(term, id));
                    if self.inherit_record(term, id, suspension).await {
                        self.suspend(term, id, suspension, *verdict).await?;
                    } else {
                        self.end(&session, RECORD_LOST).await?;
                    }
                }
                // The node sends keep-alives again, and the leader has accepted its report of leases.
                (None, LeaseKnowledge::Reported) if suspension.is_some() && !liveness.is_suspect(id) => {
                    self.resume(state, term, &session).await?;
                }
                (None, _) => {}
            }
        }
        Ok(())
    }

    async fn end(&self, session: &Session, reason: &str) -> Result<(), RoundError> {
        let nodes = self.parts.meta.reader().nodes()?;
        let node = nodes
            .iter()
            .find(|node| node.id == session.node)
            .map(|node| node.name.as_str());
        let session = session.id;
        tracing::warn!(
            session = session.0,
            node,
            reason,
            "expiring the session of a silent node"
        );
        self.parts
            .leadership
            .propose_system(Op::ExpireSession { session })
            .await?;
        Ok(())
    }

    /// Commits the suspension of a session, or its resumption for `None`. The change relies on what this node
    /// has learned as the leader of `term`, so it fails in any other term.
    async fn set_suspension(
        &self,
        term: u64,
        session: SessionId,
        suspension: Option<Suspension>,
    ) -> Result<(), RoundError> {
        if self.parts.leadership.term() != term {
            return Err(WireError::unconfirmed_leader().into());
        }

        let op = Op::SetSuspension { session, suspension };
        self.parts.leadership.propose_system(op).await?;
        Ok(())
    }

    /// If an earlier leader has bypassed the session, fetches that leader's record of the leases that others
    /// have got, and continues it. Returns false if the record is lost.
    async fn inherit_record(&self, term: u64, session: SessionId, suspension: Option<Suspension>) -> bool {
        let Some(Suspension::LeasesBypassedBy {
            leader,
            term: earlier,
        }) = suspension
        else {
            return true;
        };

        let leases = self.parts.leadership.leases();
        if earlier >= term {
            // With a later term in the log, this node leads no more, and commits nothing. With the same term,
            // the record is this node's own, unless its daemon has restarted since.
            return earlier > term || leases.knows(session);
        }

        let taken = if leader == self.parts.id {
            leases.taken_leases(session, earlier)
        } else if !self.parts.leadership.liveness().is_live(leader) {
            None
        } else {
            let answer = tokio::time::timeout(ANSWER_TIMEOUT, self.ask_for_record(leader, earlier, session));
            answer.await.ok().flatten()
        };
        taken.map(|taken| leases.inherit(session, term, taken)).is_some()
    }

    /// Asks the earlier `leader` of `term` until it answers. `None` if it has no record.
    async fn ask_for_record(
        &self,
        leader: NodeId,
        term: u64,
        SessionId(session): SessionId,
    ) -> Option<TakenLeases> {
        loop {
            match self
                .parts
                .call(leader, ANSWER_TIMEOUT, TakenLeasesRequest { session, term })
                .await
            {
                Ok(taken) => {
                    return Some(TakenLeases {
                        shared: taken.shared.into_iter().map(LeaseKey::from_number).collect(),
                        exclusive: taken.exclusive.into_iter().map(LeaseKey::from_number).collect(),
                    });
                }
                Err(CallError::Failed(WireError::Refused(_))) => return None,
                Err(_) => tokio::time::sleep(ALERT_INTERVAL).await,
            }
        }
    }

    /// Commits a verdict to suspend or to bypass, and then acts on it. `before` is the session's present
    /// suspension.
    async fn suspend(
        &self,
        term: u64,
        session: SessionId,
        before: Option<Suspension>,
        verdict: SessionVerdict,
    ) -> Result<(), RoundError> {
        let leases = self.parts.leadership.leases();
        if before.is_none() {
            tracing::trace!(rule = "suspending");
            leases.forget_reclaimed(session);
        }

        if verdict == SessionVerdict::Bypass {
            let leader = self.parts.id;
            let bypassed = Suspension::LeasesBypassedBy { leader, term };
            self.set_suspension(term, session, Some(bypassed)).await?;
            leases.bypass(session, term);
        } else if before.is_none() {
            self.set_suspension(term, session, Some(Suspension::LeasesKept))
                .await?;
        }

        if before.is_none() {
            tracing::warn!(session = session.0, "suspended the session of a silent node");
        }
        // Only now that the suspension is applied may the verdict be dropped. At each moment, one of the two
        // keeps the leader from extending the session's leases.
        self.parts.leadership.liveness().note_suspended(session);
        Ok(())
    }

    /// Starts the check of whether the session may resume, or acts on its result. The check asks other nodes,
    /// so it runs as a task, and the other sessions do not wait for it.
    async fn resume(&self, state: &mut WatchState, term: u64, session: &Session) -> Result<(), RoundError> {
        let key = (term, session.id);
        let answers = state.resumptions.entry(key).or_insert_with(|| {
            let check = ResumptionCheck {
                parts: self.parts.clone(),
            };
            let reclaimed = self.parts.leadership.leases().reclaimed(session.id);
            AbortOnDropHandle::new(task::spawn(check.may_resume(session.node, reclaimed)))
        });
        if !answers.is_finished() {
            return Ok(());
        }

        let may_resume = answers.await.ok().flatten();
        state.resumptions.remove(&key);
        match may_resume {
            Some(true) => {
                tracing::info!(
                    session = session.id.0,
                    "resuming the session of a node that is back"
                );
                self.set_suspension(term, session.id, None).await
            }
            Some(false) => {
                self.end(
                    session,
                    "another node may have locked a file that it writes, or opened it for writing",
                )
                .await
            }
            // The returning node has not answered. The next check asks again.
            None => Ok(()),
        }
    }

    /// Gathers the facts about each session that its timer needs for a verdict.
    fn judged(
        &self,
        state: &mut WatchState,
        sessions: &[(Session, Option<Suspension>)],
    ) -> Vec<JudgedSession> {
        let before = std::mem::replace(&mut state.blocking, self.parts.leadership.leases().blocking());
        let judge = |(session, suspension): &(Session, Option<Suspension>)| {
            let id = session.id;
            let is_suspended = suspension.is_some();

            // Without a link to the leader, a session cannot return leases. With one, it is stuck only if it
            // is silent, and the same request has waited since the last check. A node whose device hangs may
            // still return one lease after the other, and then another request waits at each check.
            let is_stuck = |holder: &BlockingSession| {
                !holder.has_link
                    || ((is_suspended || self.parts.leadership.liveness().is_suspect(id))
                        && before.contains(holder))
            };
            JudgedSession {
                id,
                is_blocking: state
                    .blocking
                    .iter()
                    .any(|holder| holder.session == id && is_stuck(holder)),
                is_awaited: self.parts.leadership.leases().knowledge(id) == LeaseKnowledge::Awaited,
                is_suspended,
            }
        };
        sessions.iter().map(judge).collect()
    }

    /// Whether a majority confirms this leader within [`MAJORITY_TIMEOUT`].
    async fn has_majority(&self) -> bool {
        // One late answer of a busy node must not start all timeouts again.
        let confirmed = async {
            while self.parts.leadership.read_index().await.is_err() {
                tokio::time::sleep(ALERT_INTERVAL).await;
            }
        };
        tokio::time::timeout(MAJORITY_TIMEOUT, confirmed).await.is_ok()
    }

    /// Starts a task that tests whether the session's node answers, and tells the session's timer.
    fn probe(&self, session: &Session) -> AbortOnDropHandle<()> {
        let listen = self.parts.directory.listen(session.node);
        let peers = Arc::clone(&self.parts.peers);
        let leadership = Arc::clone(&self.parts.leadership);
        let session = session.id;

        AbortOnDropHandle::new(task::spawn(async move {
            let Some(listen) = listen else { return };
            // A connection from before an outage may hang for longer than the outage.
            peers.renew(&listen, Lane::Urgent);
            let answer = peers.call(&listen, ANSWER_TIMEOUT, MembersRequest {}).await;
            let outcome = if answer.is_ok() {
                ProbeOutcome::Answered
            } else {
                ProbeOutcome::Failed
            };
            leadership.liveness().record_probe(session, outcome);
            if outcome == ProbeOutcome::Answered {
                // No new probe starts while this task runs. One would cost another handshake, and learn
                // nothing new.
                tokio::time::sleep(ANSWER_TIMEOUT).await;
            }
        }))
    }
}
