//! Ends the sessions of dead nodes, and those of slow nodes whose leases or locks another node wants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::raft_client::RaftClient;
use bramble_proto::{LastContactRequest, MembersRequest};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use raftstore::clock::Clock;
use raftstore::kv::KvError;
use raftstore::meta::{MetaStore, NodeId, Op, SLOW_NODES_LEVEL, Session, SessionId};
use tokio_util::task::AbortOnDropHandle;

use super::error::RoundError;
use super::leadership::Leadership;
use super::lease_manager::BlockingSession;
use super::liveness::SILENT_AFTER;
use crate::ClusterParts;
use crate::client::directory::Directory;
use crate::client::peers::{Lane, Peers};
use crate::raft::Raft;

/// Time between two checks of the sessions.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The same, while a session is silent or keeps another node waiting.
const ALERT_INTERVAL: Duration = Duration::from_millis(100);
/// If no majority confirms this leader within this time, none follows it.
const MAJORITY_TIMEOUT: Duration = Duration::from_millis(1500);
/// A voter that does not report its last contact within this time is ignored.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(500);
/// A node that does not answer within this time counts as failed.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Ends sessions of dead nodes while this node leads.
pub struct SessionWatch {
    id: NodeId,
    raft: Raft,
    leadership: Arc<Leadership>,
    meta: Arc<MetaStore>,
    directory: Arc<Directory>,
    peers: Arc<Peers>,
    clock: Arc<dyn Clock>,
}

/// What one check leaves for the next.
#[derive(Default)]
struct WatchState {
    checked_at: Duration,
    /// The term in which no majority followed this leader.
    cut_off_in: Option<u64>,
    /// Whether a session may expire soon.
    is_alert: bool,
    blocking: Vec<BlockingSession>,
    probes: BTreeMap<SessionId, AbortOnDropHandle<()>>,
}

impl SessionWatch {
    #[must_use]
    pub fn new(parts: ClusterParts) -> Self {
        Self {
            id: parts.id,
            raft: parts.raft,
            leadership: parts.leadership,
            meta: parts.meta,
            directory: parts.directory,
            peers: parts.peers,
            clock: parts.clock,
        }
    }

    /// Takes over the sessions that are open when this node is elected in `term`.
    ///
    /// # Errors
    /// If this node's state cannot be read.
    pub async fn inherit(&self, term: u64) -> Result<(), KvError> {
        if let Some(last_contact) = self.last_contact(term).await {
            let sessions = self.meta.reader().sessions()?.into_iter();
            let liveness = self.leadership.liveness();
            liveness.inherit(sessions.map(|session| session.id), last_contact);
        }
        Ok(())
    }

    /// Returns the last moment at which a leader before `term` can have confirmed a keep-alive: the latest
    /// contact that a majority of the voters reports. Returns `None` if no majority does, or while the voters
    /// change.
    async fn last_contact(&self, term: u64) -> Option<Duration> {
        let voters: Vec<NodeId> = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            if membership.get_joint_config().len() > 1 {
                return None;
            }
            membership.voter_ids().collect()
        };
        let reports = voters.iter().map(|voter| self.contact_of(*voter, term));
        let mut reports: FuturesUnordered<_> = reports.collect();
        let mut last_contact = Duration::ZERO;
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
    async fn contact_of(&self, voter: NodeId, term: u64) -> Option<Duration> {
        let age = if voter == self.id {
            self.leadership.contacts().age_before(term)
        } else {
            let channel = self
                .peers
                .channel(&self.directory.listen(voter)?, Lane::Urgent)
                .ok()?;
            let mut client = RaftClient::new(channel);
            let call = client.last_contact(LastContactRequest { target: voter, term });
            let answer = tokio::time::timeout(CONTACT_TIMEOUT, call).await.ok()?;
            Duration::from_millis(answer.ok()?.into_inner().age_ms)
        };
        // The answer took a moment to arrive, so this is never too early.
        Some(self.clock.monotonic().saturating_sub(age))
    }

    /// Runs until the node stops. It is no part of the leader's other periodic work, which can wait for a dead node.
    pub async fn run(self) {
        let idle = || WatchState {
            checked_at: self.clock.monotonic(),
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
            if self.leadership.check_leader().is_err() {
                state = idle();
            } else if let Err(error) = self.check(&mut state).await {
                tracing::debug!(%error, "cannot check the sessions now");
            }
        }
    }

    async fn check(&self, state: &mut WatchState) -> Result<(), RoundError> {
        let (liveness, term) = (self.leadership.liveness(), self.leadership.term());
        let sessions = self.meta.reader().sessions()?;
        let ids: Vec<_> = sessions.iter().map(|session| session.id).collect();
        let was_cut_off = state.cut_off_in == Some(term);
        state.is_alert = was_cut_off
            || self
                .leadership
                .leases()
                .blocking()
                .iter()
                .any(|holder| !holder.has_link);
        state.probes.retain(|_, probe| !probe.is_finished());
        for session in sessions.iter().filter(|session| liveness.is_suspect(session.id)) {
            state.is_alert = true;
            let may_be_slow = self.meta.reader().feature_level()? >= SLOW_NODES_LEVEL;
            state
                .probes
                .entry(session.id)
                .or_insert_with(|| self.probe(session, may_be_slow));
        }
        let is_cut_off = state.is_alert && !self.has_majority().await;
        state.cut_off_in = is_cut_off.then_some(term);
        if is_cut_off && !was_cut_off {
            tracing::warn!("no majority follows this leader; sessions do not expire until one does");
        }
        let now = self.clock.monotonic();
        let before = std::mem::replace(&mut state.checked_at, now);
        if self.leadership.term() != term {
            return Ok(());
        }
        if is_cut_off || was_cut_off || now.saturating_sub(before) >= SILENT_AFTER {
            // This leader was cut off or suspended. Healthy nodes could not reach it either.
            liveness.restart();
            return Ok(());
        }
        for session in liveness.expired(&ids, &self.stuck_sessions(state)) {
            if liveness.is_suspect(session) {
                tracing::warn!(session = session.0, "expiring the session of a silent node");
            } else {
                tracing::warn!(
                    session = session.0,
                    "expiring the session of a starting node: others wait for its files"
                );
            }
            self.leadership
                .propose_system(Op::ExpireSession { session })
                .await?;
        }
        Ok(())
    }

    /// The sessions that keep another one waiting for a lease, and do not return it.
    fn stuck_sessions(&self, state: &mut WatchState) -> Vec<SessionId> {
        let before = std::mem::replace(&mut state.blocking, self.leadership.leases().blocking());
        // A node whose device hangs may return one lease after the other. Then another request waits at each check.
        let is_stuck = |holder: &&BlockingSession| {
            !holder.has_link
                || (self.leadership.liveness().is_suspect(holder.session) && before.contains(holder))
        };
        state
            .blocking
            .iter()
            .filter(is_stuck)
            .map(|holder| holder.session)
            .collect()
    }

    async fn has_majority(&self) -> bool {
        // One late answer of a busy node must not start all timeouts again.
        let confirmed = async {
            while self.leadership.read_index().await.is_err() {
                tokio::time::sleep(ALERT_INTERVAL).await;
            }
        };
        tokio::time::timeout(MAJORITY_TIMEOUT, confirmed).await.is_ok()
    }

    /// Finds out whether the session's node answers. With `may_be_slow`, also finds out whether its port is open.
    fn probe(&self, session: &Session, may_be_slow: bool) -> AbortOnDropHandle<()> {
        let (listen, peers) = (self.directory.listen(session.node), Arc::clone(&self.peers));
        let (leadership, session) = (Arc::clone(&self.leadership), session.id);
        AbortOnDropHandle::new(task::spawn(async move {
            let Some(listen) = listen else { return };
            // A connection from before an outage may hang for longer than the outage.
            peers.renew(&listen, Lane::Urgent);
            let call = async {
                let channel = peers.channel(&listen, Lane::Urgent).ok()?;
                ClusterClient::new(channel).members(MembersRequest {}).await.ok()
            };
            let check_port = async {
                if may_be_slow && peers.is_port_open(&listen).await {
                    leadership.liveness().record_open_port(session);
                }
            };
            let (answer, ()) = tokio::join!(tokio::time::timeout(ANSWER_TIMEOUT, call), check_port);
            let has_answered = matches!(answer, Ok(Some(_)));
            leadership.liveness().record_probe(session, has_answered);
            if has_answered {
                // The next probe would cost another handshake, and learn nothing new.
                tokio::time::sleep(ANSWER_TIMEOUT).await;
            }
        }))
    }
}
