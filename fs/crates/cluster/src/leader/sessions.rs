//! Suspends the sessions of silent nodes. Ends such a session if another node needs its locks or its changed files,
//! and resumes it otherwise.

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
use super::session_timer::{JudgedSession, SessionVerdict};
use crate::ClusterParts;
use crate::client::calls::CallError;
use crate::client::peers::Lane;
use crate::client::wire::WireError;

/// Time between two checks of the sessions.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The same, while a session is silent or keeps another node waiting.
const ALERT_INTERVAL: Duration = Duration::from_millis(100);
/// A voter that does not report its last contact within this time is ignored.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(500);
/// A node that does not answer within this time counts as failed.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);

const RECORD_LOST: &str = "an earlier leader may have granted its leases";

/// Watches the sessions while this node leads.
pub struct SessionWatch {
    parts: ClusterParts,
}

/// What one check leaves for the next.
#[derive(Default)]
struct WatchState {
    checked_at: Moment,
    /// The term in which no majority followed this leader.
    cut_off_in: Option<u64>,
    /// Whether a session may expire soon.
    is_alert: bool,
    blocking: Vec<BlockingSession>,
    probes: BTreeMap<SessionId, AbortOnDropHandle<()>>,
    /// By term and session.
    resumptions: BTreeMap<(u64, SessionId), AbortOnDropHandle<Option<bool>>>,
}

impl SessionWatch {
    #[must_use]
    pub fn new(parts: ClusterParts) -> Self {
        Self { parts }
    }

    /// Takes over the sessions that are open when this node is elected in `term`.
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
    /// contact that a majority of the voters reports. Returns `None` if no majority does, or in a joint
    /// configuration. A change without one is harmless, because each old majority shares a voter with each new one.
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

    /// Runs until the node stops. It is no part of the leader's other periodic work, which can wait for a dead node.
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

    async fn check(&self, state: &mut WatchState) -> Result<(), RoundError> {
        let (liveness, term) = (self.parts.leadership.liveness(), self.parts.leadership.term());
        let mut sessions = Vec::new();
        for session in self.parts.meta.reader().sessions()? {
            let suspension = self.parts.meta.reader().suspension(session.id)?;
            sessions.push((session, suspension));
        }
        let is_current = |(of, id): &(u64, SessionId)| {
            *of == term
                && sessions
                    .iter()
                    .any(|(open, suspension)| open.id == *id && suspension.is_some())
        };
        state.resumptions.retain(|key, _| is_current(key));
        let was_cut_off = state.cut_off_in == Some(term);
        let blocking = self.parts.leadership.leases().blocking();
        state.is_alert = was_cut_off || blocking.iter().any(|holder| !holder.has_link);
        state.probes.retain(|_, probe| !probe.is_finished());
        for (session, suspension) in &sessions {
            if suspension.is_some() {
                state.is_alert |= !liveness.is_suspect(session.id) || !blocking.is_empty();
            } else if liveness.is_suspect(session.id) {
                state.is_alert = true;
                state
                    .probes
                    .entry(session.id)
                    .or_insert_with(|| self.probe(session));
            }
        }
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
            // This leader was cut off or suspended. Healthy nodes could not reach it either.
            liveness.restart();
            return Ok(());
        }
        let verdicts = liveness.verdicts(&self.judged(state, &sessions));
        // An earlier leader that has not called this one yet. Until its own session is suspended, nobody gets a lease anyway.
        let may_yet_tell = |leader: NodeId| {
            let is_running =
                |(of, suspension): &(Session, Option<Suspension>)| of.node == leader && suspension.is_none();
            !liveness.is_live(leader) && sessions.iter().any(is_running)
        };
        for (session, suspension) in sessions.iter().cloned() {
            let (id, leases) = (session.id, self.parts.leadership.leases().knowledge(session.id));
            match (verdicts.get(&id), leases) {
                (Some(SessionVerdict::End(reason)), _) => self.end(&session, reason).await?,
                (_, LeaseKnowledge::Taken(lease)) => {
                    let reason = format!("another node has used {lease}, which the silent node was changing");
                    self.end(&session, &reason).await?;
                }
                // A store from below the minimum level can have this mark, which names no leader to ask.
                _ if suspension == Some(Suspension::LeasesBypassed) => {
                    self.end(&session, RECORD_LOST).await?
                }
                (_, LeaseKnowledge::Awaited) if matches!(suspension, Some(Suspension::LeasesBypassedBy { leader, .. }) if may_yet_tell(leader)) =>
                    {}
                (Some(verdict), _) => {
                    state.resumptions.remove(&(term, id));
                    if self.inherit_record(term, id, suspension).await {
                        self.suspend(term, id, suspension, *verdict).await?;
                    } else {
                        self.end(&session, RECORD_LOST).await?;
                    }
                }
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

    /// Commits a change that relies on what this node has learned as the leader of `term`.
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

    /// If an earlier leader has bypassed the session, continues its record of what others have got. Returns false if that
    /// leader cannot tell.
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
            // With a later term, this node leads no more, and commits nothing.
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
        self.parts.leadership.liveness().note_suspended(session);
        Ok(())
    }

    /// Starts the questions to the nodes, or acts on their answers. Other sessions must not wait for them.
    async fn resume(&self, state: &mut WatchState, term: u64, session: &Session) -> Result<(), RoundError> {
        let key = (term, session.id);
        let answers = state.resumptions.entry(key).or_insert_with(|| {
            let check = ResumptionCheck(self.parts.clone());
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
            None => Ok(()),
        }
    }

    fn judged(
        &self,
        state: &mut WatchState,
        sessions: &[(Session, Option<Suspension>)],
    ) -> Vec<JudgedSession> {
        let before = std::mem::replace(&mut state.blocking, self.parts.leadership.leases().blocking());
        let judge = |(session, suspension): &(Session, Option<Suspension>)| {
            let (id, is_suspended) = (session.id, suspension.is_some());
            // A node whose device hangs may return one lease after the other. Then another request waits at each check.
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

    async fn has_majority(&self) -> bool {
        // One late answer of a busy node must not start all timeouts again.
        let confirmed = async {
            while self.parts.leadership.read_index().await.is_err() {
                tokio::time::sleep(ALERT_INTERVAL).await;
            }
        };
        tokio::time::timeout(MAJORITY_TIMEOUT, confirmed).await.is_ok()
    }

    /// Finds out whether the session's node answers.
    fn probe(&self, session: &Session) -> AbortOnDropHandle<()> {
        let (listen, peers) = (
            self.parts.directory.listen(session.node),
            Arc::clone(&self.parts.peers),
        );
        let (leadership, session) = (Arc::clone(&self.parts.leadership), session.id);
        AbortOnDropHandle::new(task::spawn(async move {
            let Some(listen) = listen else { return };
            // A connection from before an outage may hang for longer than the outage.
            peers.renew(&listen, Lane::Urgent);
            let answer = peers.call(&listen, ANSWER_TIMEOUT, MembersRequest {}).await;
            let has_answered = answer.is_ok();
            leadership.liveness().record_probe(session, has_answered);
            if has_answered {
                // The next probe would cost another handshake, and learn nothing new.
                tokio::time::sleep(ANSWER_TIMEOUT).await;
            }
        }))
    }
}
