//! Keeps this node's session alive, and opens a new one if the cluster has ended it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bramble_backend::mount_log::{EarlierLeases, MountLog};
use bramble_base::task;
use bramble_base::timing::{
    AMPLE_VALIDITY, EARLY_KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, LAGGING_RECALL_MAX,
    LEASE_VALIDITY, OVERDUE_AFTER, SUSPENDED_PAUSE,
};
use bramble_proto::{KeepAliveRequest, NodeStats};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raftstore::clock::{Clock, Moment};
use raftstore::kv::KvError;
use raftstore::meta::{MetaError, MetaStore, NodeId, Op, Proposal, Reply, SessionId};
use tokio::sync::{Notify, watch};

use super::ClusterParts;
use super::client::leader_client::LeaderClient;
use super::client::wire::WireError;
use super::early_keep_alive::leases_to_report;
use super::fail_slow::FailSlowDetector;
use super::leader::leadership::{Decided, system_proposal};
use super::lease_client::{LeaseHolderSlot, report_leases};
use super::minimum_level;
use super::sequence::SequenceNumbers;
use super::view::ClusterView;

/// A call checks for that end at this interval.
const OVERDUE_STEP: Duration = Duration::from_millis(100);
const OVERDUE_STEPS_MAX: u32 = 40;

/// A stopping node waits no longer than this for the end of its session.
const END_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionState {
    /// No session is open. The text says what the node is waiting for.
    Opening(String),
    Open(SessionId),
    /// The cluster has removed this node, so there will be no other session.
    Removed,
}

/// A session that an earlier daemon of this node has used, and that may still be open.
#[derive(Debug, Clone)]
pub struct EarlierSession {
    pub session: SessionId,
    /// How many daemons have used it before this one.
    pub runs: u64,
    /// The proposals whose outcome the last daemon did not learn.
    pub undecided: Vec<u64>,
    pub leases: Arc<EarlierLeases>,
    /// The log that lists these proposals.
    pub log: Arc<MountLog>,
}

/// The outcome of each undecided proposal. `None` if it was not committed, and never will be.
pub type Outcomes = Vec<(u64, Option<Result<Reply, MetaError>>)>;

/// Provides the memory and device statistics for keep-alives.
pub trait StatsSource: Send + Sync + 'static {
    /// May block on the device for a moment.
    fn stats(&self) -> NodeStats;

    /// The highest feature level that this daemon supports.
    fn feature_level(&self) -> u32;

    /// True if the device has not answered for too long. The node then sends no keep-alives, so that other nodes can
    /// end its session.
    fn is_stalled(&self) -> bool {
        false
    }
}

/// The session of this node.
pub struct SessionKeeper {
    node: NodeId,
    listen: String,
    leader: Arc<LeaderClient>,
    meta: Arc<MetaStore>,
    clock: Arc<dyn Clock>,
    stats: Arc<dyn StatsSource>,
    numbers: Mutex<SequenceNumbers>,
    state: watch::Sender<SessionState>,
    view: watch::Sender<Arc<ClusterView>>,
    validity: watch::Sender<Option<Validity>>,
    /// Until when an earlier daemon could use its leases.
    inherited_validity: Moment,
    fail_slow: Arc<FailSlowDetector>,
    holder: OnceLock<Arc<LeaseHolderSlot>>,
    /// At the last keep-alive, another node waited for a lease, and this node was far behind the log.
    is_late: AtomicBool,
    /// Asks for a keep-alive at once.
    wake: Notify,
    /// Open sessions of other nodes that the next keep-alive reports as wanted.
    wanted: Mutex<BTreeSet<u64>>,
    /// This daemon continues a session, and has not taken over its leases yet.
    is_starting: AtomicBool,
    /// See [`SessionKeeper::leave_to_successor`].
    is_left: AtomicBool,
    is_mounted: Arc<AtomicBool>,
    earlier: Mutex<Option<EarlierSession>>,
    continued: OnceLock<Outcomes>,
}

/// The session that a leader last confirmed, and the moment until which its leases are valid, on this node's
/// monotonic clock.
pub type Validity = (SessionId, Moment);

impl SessionKeeper {
    /// For a node that listens on `listen`; [`SessionKeeper::run`] opens the session.
    #[must_use]
    pub fn new(
        parts: ClusterParts,
        listen: String,
        leader: Arc<LeaderClient>,
        stats: Arc<dyn StatsSource>,
        fail_slow: Arc<FailSlowDetector>,
        earlier: Option<EarlierSession>,
    ) -> Self {
        let latest = parts.clock.monotonic() + LEASE_VALIDITY;
        Self {
            node: parts.id,
            listen,
            leader,
            meta: parts.meta,
            clock: parts.clock,
            inherited_validity: earlier
                .as_ref()
                .map_or(latest, |earlier| earlier.leases.valid_until(latest)),
            fail_slow,
            holder: OnceLock::new(),
            is_late: AtomicBool::new(false),
            stats,
            numbers: Mutex::new(SequenceNumbers::new(SessionId::SYSTEM)),
            state: watch::Sender::new(SessionState::Opening("starting".into())),
            view: watch::Sender::new(Arc::default()),
            validity: watch::Sender::new(None),
            wake: Notify::new(),
            wanted: Mutex::default(),
            is_starting: AtomicBool::new(earlier.is_some()),
            is_left: AtomicBool::new(false),
            is_mounted: Arc::default(),
            earlier: Mutex::new(earlier),
            continued: OnceLock::new(),
        }
    }

    /// Once a session is open: the outcomes of the proposals that an earlier daemon has left undecided, if its session
    /// goes on.
    pub fn continued(&self) -> Option<&Outcomes> {
        self.continued.get()
    }

    pub(super) fn is_starting(&self) -> bool {
        self.is_starting.load(Ordering::Acquire)
    }

    /// Called when this node can use and return its leases.
    pub(super) fn end_start(&self) {
        if self.is_starting.swap(false, Ordering::Release) {
            self.wake.notify_one();
        }
    }

    /// The daemon sets this flag while the filesystem is mounted.
    #[must_use]
    pub fn mounted_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_mounted)
    }

    /// The sequence numbers of the current session.
    pub fn numbers(&self) -> MutexGuard<'_, SequenceNumbers> {
        self.numbers.lock()
    }

    #[must_use]
    pub fn state(&self) -> watch::Receiver<SessionState> {
        self.state.subscribe()
    }

    #[must_use]
    pub fn view(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.subscribe()
    }

    /// Until when leases are valid; `None` before a leader has confirmed a session.
    #[must_use]
    pub fn validity(&self) -> watch::Receiver<Option<Validity>> {
        self.validity.subscribe()
    }

    /// The time since this node sent the last keep-alive that has extended its leases.
    pub(super) fn absence(&self) -> Duration {
        let until = self
            .validity
            .borrow()
            .map_or(self.inherited_validity, |(_, until)| until);
        (self.clock.monotonic() + LEASE_VALIDITY).since(until)
    }

    /// Waits until `session` may have resumed or ended.
    pub(super) async fn until_resumed(&self, session: SessionId) {
        let (mut validity, mut state) = (self.validity.subscribe(), self.state.subscribe());
        tokio::select! {
            _ = validity.changed() => {}
            _ = state.wait_for(|state| *state != SessionState::Open(session)) => {}
            () = tokio::time::sleep(SUSPENDED_PAUSE) => {}
        }
    }

    pub(super) fn set_holder(&self, holder: Arc<LeaseHolderSlot>) {
        let _ = self.holder.set(holder);
    }

    /// Whether other nodes may wait for leases that this node cannot return in time.
    fn holds_others_up(&self) -> bool {
        let oldest_recall = || self.holder.get()?.status().oldest_recall;
        let is_late = self.fail_slow.is_far_behind(self.meta.applied_index())
            && oldest_recall() >= Some(LAGGING_RECALL_MAX);
        if !self.is_late.swap(is_late, Ordering::Relaxed) && is_late {
            tracing::warn!(
                "this node stops its heartbeats, so that other nodes get its files: it is far behind the log"
            );
        }
        is_late || self.stats.is_stalled()
    }

    /// Waits for an open session.
    ///
    /// # Errors
    /// If the node was removed, or is shutting down.
    pub async fn open_session(&self) -> Result<SessionId, WireError> {
        let mut state = self.state.subscribe();
        let state = state
            .wait_for(|state| !matches!(state, SessionState::Opening(_)))
            .await;
        match state.as_deref() {
            Ok(SessionState::Open(session)) => Ok(*session),
            Ok(_) => Err(WireError::Removed),
            Err(_) => Err(WireError::Stopped("shutting down".into())),
        }
    }

    /// Called before the session moves to another node id. For this daemon, that looks like the session's end. So only
    /// the next daemon may decide whether it has ended.
    pub(super) fn leave_to_successor(&self) {
        self.is_left.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_left(&self) -> bool {
        self.is_left.load(Ordering::Relaxed)
    }

    /// Called when the cluster has ended `session`.
    pub fn session_lost(&self, session: SessionId) {
        let was_open = self.state.send_if_modified(|state| {
            let lost = *state == SessionState::Open(session) && !self.is_left();
            if lost {
                *state = SessionState::Opening("the cluster has ended the last session".into());
            }
            lost
        });
        if was_open {
            tracing::warn!(
                session = session.0,
                "the session expired; programs on this node have lost their file locks"
            );
            self.wake.notify_one();
        }
    }

    /// See [`bramble_backend::Backend::end_if_silent`].
    pub(super) async fn end_if_silent(&self, other: SessionId) -> Result<bool, KvError> {
        let node = self.meta.reader().session(other)?.map(|session| session.node);
        let Some(node) = node.filter(|node| *node != self.node) else {
            return Ok(false);
        };
        for _ in 0..OVERDUE_STEPS_MAX {
            // Also for a node that seems healthy: its silence may have just begun.
            self.wanted.lock().insert(other.0);
            let view = Arc::clone(&self.view.borrow());
            let silence = view.report_of(node).and_then(|report| view.silence(report));
            if silence < Some(OVERDUE_AFTER) && self.meta.reader().suspension(other)?.is_none() {
                break;
            }
            self.wake.notify_one();
            tokio::time::sleep(OVERDUE_STEP).await;
            if self.meta.reader().session(other)?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Ends the session, so that other nodes need not wait for the leases and locks of this one. Called when
    /// this node is about to stop and serves no application any more. Gives up after [`END_TIMEOUT`].
    pub async fn end(&self) {
        let SessionState::Open(session) = *self.state.borrow() else {
            return;
        };
        let proposal = system_proposal(Op::ExpireSession { session }, &*self.clock);
        match tokio::time::timeout(END_TIMEOUT, self.leader.propose(&proposal)).await {
            Ok(Ok(_)) => tracing::debug!(session = session.0, "session ended"),
            Ok(Err(error)) => tracing::debug!(%error, "cannot end the session"),
            Err(_) => tracing::debug!("ending the session timed out"),
        }
    }

    /// Keeps a session open. Returns only if the node is removed.
    pub async fn run(&self) {
        let earlier = self.earlier.lock().take();
        if let Some(earlier) = earlier {
            self.continue_earlier(&earlier).await;
        }
        loop {
            let state = self.state.borrow().clone();
            let session = match state {
                SessionState::Removed => return,
                SessionState::Open(session) => session,
                SessionState::Opening(_) => SessionId::SYSTEM,
            };
            let confirmed = self.send_keep_alive(session).await;
            if matches!(*self.state.borrow(), SessionState::Opening(_)) {
                if !self.open().await {
                    self.leader.pause().await;
                }
                continue;
            }
            if !confirmed {
                // Retry soon: without a confirmed keep-alive, the leases are valid only for a short time.
                self.leader.long_pause().await;
                continue;
            }
            tokio::select! {
                () = task::next_round(KEEP_ALIVE_INTERVAL) => {}
                () = self.wake.notified() => {}
            }
        }
    }

    /// Fails while the cluster's feature level is too low for this binary.
    pub fn check_minimum_level(&self) -> Result<(), WireError> {
        let view = Arc::clone(&self.view.borrow());
        minimum_level::check(&self.meta.reader(), Some(&view))
    }

    /// Reports this binary's level until all nodes have done so, or until this one is removed. Returns whether it has waited.
    /// The node must have caught up, because each store begins at level 0.
    async fn await_minimum_level(&self) -> bool {
        let mut logged = None;
        while let Err(why) = self.check_minimum_level() {
            self.set_opening_reason(why.to_string());
            if self.send_report(SessionId::SYSTEM, true).await {
                let _ = tokio::time::timeout(KEEP_ALIVE_INTERVAL, minimum_level::reached(&self.meta)).await;
            } else if *self.state.borrow() == SessionState::Removed {
                return true;
            } else {
                self.leader.long_pause().await;
            }
            if logged.as_ref() != Some(&why) {
                tracing::warn!("the filesystem stays unmounted: {why}");
            }
            logged = Some(why);
        }
        logged.is_some()
    }

    /// Continues the session of an earlier daemon, unless it has ended.
    async fn continue_earlier(&self, earlier: &EarlierSession) {
        self.set_opening_reason("continuing the session of the last daemon".into());
        let keep_alive = async {
            loop {
                if self.send_keep_alive(earlier.session).await
                    && let Some(held) = leases_to_report(&earlier.leases, &*self.clock)
                {
                    report_leases(earlier.session, &held, |messages| self.leader.leases(messages)).await;
                }
                tokio::time::sleep(EARLY_KEEP_ALIVE_INTERVAL).await;
            }
        };
        let decided = tokio::select! {
            decided = self.decide(earlier) => decided,
            () = keep_alive => None,
        };
        let session = earlier.session;
        let Some((outcomes, numbers)) = decided else {
            tracing::warn!(
                session = session.0,
                "the session ended while no daemon ran; programs on this node have lost their file locks"
            );
            self.end_start();
            return;
        };
        let _ = self.continued.set(outcomes);
        *self.numbers() = numbers;
        self.state.send_replace(SessionState::Open(session));
        tracing::info!(session = session.0, "session continued");
    }

    /// Learns the outcomes of undecided proposals, and waits until this node has applied them. `None` if the session has
    /// ended.
    async fn decide(&self, earlier: &EarlierSession) -> Option<(Outcomes, SequenceNumbers)> {
        let mut outcomes = Outcomes::new();
        for number in &earlier.undecided {
            let (_, answer) = self.propose_again(earlier.session, *number, 1).await?;
            let outcome = match answer {
                Ok(Reply::Reserved { .. }) => None,
                answer => Some(answer),
            };
            // The proposal below makes the cluster forget its answers, and this daemon may end before its own log counts.
            match &outcome {
                Some(Err(MetaError::Stale)) => {}
                Some(Ok(reply)) => earlier.log.decided(*number, Some(reply)),
                Some(Err(_)) | None => earlier.log.decided(*number, None),
            }
            outcomes.push((*number, outcome));
        }
        // From this proposal on, the cluster refuses all earlier ones.
        let mut numbers = SequenceNumbers::after_runs(earlier.session, earlier.runs);
        loop {
            let (number, ack_low_watermark, _) = numbers.next_proposal();
            let (index, _) = self
                .propose_again(earlier.session, number, ack_low_watermark)
                .await?;
            numbers.proposal_done(earlier.session, number);
            self.meta
                .applied()
                .wait_for(|applied| *applied >= index)
                .await
                .ok()?;
            // The session can end during this wait.
            if !self.await_minimum_level().await {
                return Some((outcomes, numbers));
            }
        }
    }

    /// Proposes a harmless op under a number that another op may have. If the cluster has applied that one, its answer
    /// comes back. If not, it never will. `None` if the session has ended.
    async fn propose_again(&self, session: SessionId, seq: u64, ack_low_watermark: u64) -> Option<Decided> {
        let proposal = Proposal {
            session,
            seq,
            ack_low_watermark,
            chunk_low_watermark: 0,
            time: self.clock.wall(),
            // No application waits for an answer like that of this op.
            op: Op::ReserveInodes { count: 1 },
            payload: Bytes::new(),
        };
        loop {
            match self.leader.propose(&proposal).await {
                Ok((_, Err(MetaError::SessionExpired(_)))) => return None,
                // A starting daemon gets no answer that tells of the resumption.
                Ok((_, Err(MetaError::SessionSuspended))) => {
                    tokio::time::sleep(EARLY_KEEP_ALIVE_INTERVAL).await
                }
                Ok(decided) => return Some(decided),
                Err(WireError::Stopped(_) | WireError::Removed) => return None,
                Err(error) => {
                    tracing::debug!(%error, "cannot continue the session yet");
                    self.leader.pause().await;
                }
            }
        }
    }

    /// Returns true if a leader has answered.
    async fn send_keep_alive(&self, session: SessionId) -> bool {
        self.send_report(session, false).await
    }

    async fn send_report(&self, session: SessionId, awaits_minimum_level: bool) -> bool {
        if self.holds_others_up() {
            // Its leases must run out.
            return false;
        }
        let is_starting = self.is_starting.load(Ordering::Relaxed) && !awaits_minimum_level;
        // Before its mount, the binary may fail, and the old one must be able to come back. Below the minimum level, nobody mounts.
        let reports_level = self.is_mounted.load(Ordering::Relaxed) || awaits_minimum_level;
        let wanted = std::mem::take(&mut *self.wanted.lock());
        let stays_valid = self.validity.borrow().is_some_and(|(confirmed, until)| {
            confirmed == session && until >= self.clock.monotonic() + AMPLE_VALIDITY
        });
        let request = KeepAliveRequest {
            node_id: self.node,
            session: session.0,
            applied_index: self.meta.applied_index(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            stats: (!is_starting).then(|| self.stats.stats()),
            progress: (!is_starting).then(|| self.fail_slow.report(self.meta.applied_index())),
            listen: self.listen.clone(),
            feature_level: if reports_level {
                self.stats.feature_level()
            } else {
                0
            },
            can_wait: stays_valid && wanted.is_empty(),
            wanted_sessions: wanted.into_iter().collect(),
        };
        let sent = self.clock.monotonic();
        tracing::trace!(rule = "keep-alive sent", session = session.0, is_starting);
        let call = self.leader.unless_replaced(self.leader.keep_alive(&request));
        let answer = tokio::time::timeout(KEEP_ALIVE_TIMEOUT, call)
            .await
            .unwrap_or_else(|_| {
                self.leader.renew_connection();
                Err(WireError::NotNow("no answer in time".into()))
            });
        let confirmed = answer.is_ok();
        match answer {
            Ok(response) => {
                tracing::trace!(rule = "keep-alive answered", is_alive = response.alive);
                let view = self.view.borrow().updated(response.nodes, self.clock.monotonic());
                self.fail_slow.note_view(&view);
                self.view.send_replace(Arc::new(view));
                if response.alive && !is_starting {
                    self.validity.send_replace(Some((session, sent + LEASE_VALIDITY)));
                } else if !response.alive && session != SessionId::SYSTEM {
                    self.session_lost(session);
                }
            }
            Err(WireError::Removed) => {
                tracing::error!("{}", WireError::Removed);
                self.state.send_replace(SessionState::Removed);
            }
            Err(error) => {
                tracing::debug!(%error, "keep-alive failed");
                if session == SessionId::SYSTEM {
                    self.set_opening_reason(error.to_string());
                }
            }
        }
        confirmed
    }

    /// Opens a session. Returns true once this node has applied that.
    async fn open(&self) -> bool {
        let proposal = system_proposal(Op::OpenSession { node: self.node }, &*self.clock);
        match self.leader.propose(&proposal).await {
            Ok((index, Ok(Reply::Session(session)))) => {
                // After a wait for the minimum level, this session has been silent.
                if !self.wait_applied(index, session).await || self.await_minimum_level().await {
                    return false;
                }
                *self.numbers() = SequenceNumbers::new(session);
                self.state.send_replace(SessionState::Open(session));
                tracing::info!(session = session.0, "session opened");
                true
            }
            Ok((_, answer)) => {
                self.set_opening_reason(format!("the cluster refuses a session: {answer:?}"));
                false
            }
            Err(error) => {
                self.set_opening_reason(error.to_string());
                false
            }
        }
    }

    /// Waits until this node has applied the opening of its session, and keeps sending keep-alives. A blank
    /// node gets the log only once the leader has heard from it, and may take long to catch up.
    async fn wait_applied(&self, index: u64, session: SessionId) -> bool {
        let mut applied = self.meta.applied();
        loop {
            let reached = async { applied.wait_for(|applied| *applied >= index).await.is_ok() };
            if let Ok(reached) = tokio::time::timeout(KEEP_ALIVE_INTERVAL, reached).await {
                return reached;
            }
            self.set_opening_reason("catching up with the cluster".into());
            if self.send_keep_alive(session).await {
                // A new leader grants nothing until each session has reported its leases.
                report_leases(session, &[], |messages| self.leader.leases(messages)).await;
            }
        }
    }

    fn set_opening_reason(&self, reason: String) {
        // An older leader may be unable to send its log, and the next step is the same in any case.
        let reason = self
            .check_minimum_level()
            .err()
            .map_or(reason, |why| why.to_string());
        self.state.send_if_modified(|state| match state {
            SessionState::Opening(old) if *old != reason => {
                *old = reason;
                true
            }
            _ => false,
        });
    }
}
