//! Keeps this node's session alive, and opens a new one if the cluster has ended it.
//!
//! A node's leases (permissions to use an inode without asking), its file locks and its proposals (changes
//! for Raft's log) belong to its *session*, a record in the replicated state. If the node dies, the leader
//! must be able to give the leases to others, and the node must have stopped using them by then. So
//! [`SessionKeeper::run`], a task of each daemon, sends the leader a *keep-alive* every second. If the leader
//! confirms it, the leases are valid until [`LEASE_VALIDITY`] after it was sent. The leader waits longer than
//! that before it *suspends* a silent session, which then keeps its locks but cannot commit, or before it
//! ends the session. Keep-alives also carry this node's statistics, and the answers carry those of all nodes.
//!
//! # Continuing a session
//!
//! A restarted daemon can continue the mount and the session of the last one. That daemon may have left
//! proposals *undecided*: sent, but without an answer. Each proposal has a sequence number, which the *mount
//! log* lists: a record in memory that outlives the daemon. The new daemon proposes a harmless placeholder
//! under each of these numbers. The state machine applies a number only once. So either the old proposal's
//! answer comes back, or the placeholder takes the number, and the old proposal can never take effect.
//!
//! # Invariants
//!
//! - Validity counts from when the keep-alive was sent, on this node's monotonic clock. The leader counts
//!   from its arrival, which is later. So a delayed answer cannot make the leases last too long.
//! - The keep-alives of a daemon that has not taken over the last one's leases yet preserve the session, but
//!   extend no lease.
//! - A node that cannot return its leases in time, because its device hangs, or because its log lags while
//!   the leader asks for a lease back (a *recall*), sends no keep-alives. The leader then treats it as
//!   silent, and the other nodes go on.
//! - A session counts as open only after this node has applied its opening, and only if the cluster's feature
//!   level (the version of the rules by which all nodes apply the log) is high enough for this binary
//!   (`minimum_level.rs`).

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

/// A call that waits for the end of a silent node's session checks at this interval, and at most
/// [`OVERDUE_STEPS_MAX`] times.
const OVERDUE_STEP: Duration = Duration::from_millis(100);
const OVERDUE_STEPS_MAX: u32 = 40;

/// A stopping node waits no longer than this for the end of its session.
const END_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether this node has a session under which it can propose.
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
    /// The leases that the last daemon held.
    pub leases: Arc<EarlierLeases>,
    /// The mount log: the records in memory that outlive a daemon. It lists the undecided proposals.
    pub log: Arc<MountLog>,
}

/// The number of each undecided proposal, with its answer. `None` if it was not committed, and never will be.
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
    /// The reports about all nodes, from the last answer to a keep-alive.
    view: watch::Sender<Arc<ClusterView>>,
    validity: watch::Sender<Option<Validity>>,
    /// Until when an earlier daemon could use its leases.
    inherited_validity: Moment,
    fail_slow: Arc<FailSlowDetector>,
    /// The user of this node's leases. It knows for how long a recall has been waiting.
    holder: OnceLock<Arc<LeaseHolderSlot>>,
    /// At the last keep-alive, another node waited for a lease, and this node was far behind the log. Kept
    /// only so that the warning is logged once.
    is_late: AtomicBool,
    /// Asks for a keep-alive at once.
    wake: Notify,
    /// Sessions of other nodes whose locks or open files hold up an application here. The next keep-alive
    /// reports them, and the leader ends those that are silent.
    wanted: Mutex<BTreeSet<u64>>,
    /// This daemon continues a session, and has not taken over its leases yet.
    is_starting: AtomicBool,
    /// See [`SessionKeeper::leave_to_successor`].
    is_left_to_successor: AtomicBool,
    /// See [`SessionKeeper::mounted_flag`].
    is_mounted: Arc<AtomicBool>,
    /// The session to continue, until `run` takes it.
    earlier: Mutex<Option<EarlierSession>>,
    /// Set if the earlier session goes on.
    continued: OnceLock<Outcomes>,
}

/// The session that a leader last confirmed, and the moment until which its leases are valid, on this node's
/// monotonic clock.
pub type Validity = (SessionId, Moment);

/// Why a keep-alive is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeepAlivePurpose {
    Ordinary,
    /// The cluster's feature level is too low for this binary, and the leader must learn the binary's level.
    ReportLevel,
}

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
        // No lease of an earlier daemon can be valid for longer than this.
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
            is_left_to_successor: AtomicBool::new(false),
            is_mounted: Arc::default(),
            earlier: Mutex::new(earlier),
            continued: OnceLock::new(),
        }
    }

    /// The outcomes of the proposals that an earlier daemon has left undecided. `None` unless this daemon has
    /// continued that daemon's session. The result is final once a session is open.
    pub fn continued(&self) -> Option<&Outcomes> {
        self.continued.get()
    }

    /// Whether this daemon continues a session, and has not taken over its leases yet.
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
        // That keep-alive was sent `LEASE_VALIDITY` before `until`.
        (self.clock.monotonic() + LEASE_VALIDITY).since(until)
    }

    /// Waits until the suspended `session` may have resumed or ended, but at most for [`SUSPENDED_PAUSE`].
    pub(super) async fn until_resumed(&self, session: SessionId) {
        let mut validity = self.validity.subscribe();
        let mut state = self.state.subscribe();
        tokio::select! {
            _ = validity.changed() => {}
            _ = state.wait_for(|state| *state != SessionState::Open(session)) => {}
            () = tokio::time::sleep(SUSPENDED_PAUSE) => {}
        }
    }

    pub(super) fn set_holder(&self, holder: Arc<LeaseHolderSlot>) {
        let _ = self.holder.set(holder);
    }

    /// Whether other nodes may wait for leases that this node cannot return in time: its device hangs, or it
    /// is far behind the log while a recall has been waiting. To return a lease with changes, it would have
    /// to commit and apply them.
    fn holds_others_up(&self) -> bool {
        let oldest_recall = || self.holder.get()?.status().oldest_recall;
        let is_late = self.fail_slow.is_far_behind(self.meta.applied_index())
            // `None` means that no recall waits, and compares as less.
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

    /// Called before the session moves to another node id, as when a machine whose device has failed goes on
    /// from memory under a temporary id. For this daemon, the move looks like the session's end. So it
    /// ignores any end from now on, and the next daemon finds out whether the session goes on.
    pub(super) fn leave_to_successor(&self) {
        self.is_left_to_successor.store(true, Ordering::Relaxed);
    }

    /// Whether [`SessionKeeper::leave_to_successor`] was called.
    pub(super) fn is_left_to_successor(&self) -> bool {
        self.is_left_to_successor.load(Ordering::Relaxed)
    }

    /// Called when the cluster has ended `session`. If that is the current one, `run` opens the next.
    pub fn session_lost(&self, session: SessionId) {
        let was_open = self.state.send_if_modified(|state| {
            let lost = *state == SessionState::Open(session) && !self.is_left_to_successor();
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

    /// Called when a lock or an open file of the session `other` holds up an application. Reports that to the
    /// leader, which ends the session if its node is silent. Waits only if the node seems silent. Returns
    /// true if the session has ended meanwhile.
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
            // An unknown silence (`None`) counts as short.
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
    /// this node is about to stop and serves no application any more. Gives up after [`END_TIMEOUT`]. The
    /// leader then treats this node like any other that has fallen silent.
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
                // `SYSTEM` stands for no session. The keep-alive then only tells the leader that this node is
                // alive.
                SessionState::Opening(_) => SessionId::SYSTEM,
            };

            let is_answered = self.send_keep_alive(session).await;
            // There was no session, or the answer has just reported its end.
            if matches!(*self.state.borrow(), SessionState::Opening(_)) {
                if !self.open().await {
                    self.leader.pause().await;
                }
                continue;
            }

            if !is_answered {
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

    /// While the cluster's feature level is too low for this binary, keeps reporting the binary's level. The
    /// leader raises the cluster's level once all nodes have done so. Also returns if this node is removed.
    /// Returns whether it had to wait.
    ///
    /// The node must have caught up with the log, because each store begins at level 0.
    async fn await_minimum_level(&self) -> bool {
        let mut logged = None;
        while let Err(why) = self.check_minimum_level() {
            self.set_opening_reason(why.to_string());
            if self
                .send_keep_alive_for(SessionId::SYSTEM, KeepAlivePurpose::ReportLevel)
                .await
            {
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
        // Until the outcomes are known, this does what `early_keep_alive.rs` has done so far: it keeps the
        // session, and gives up the leases without uncommitted changes.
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
            decided = self.settle_undecided(earlier) => decided,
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
        // The numbers are set before the state, because waiting proposals take theirs as soon as the session
        // is open.
        *self.numbers() = numbers;
        self.state.send_replace(SessionState::Open(session));
        tracing::info!(session = session.0, "session continued");
    }

    /// Learns the outcomes of the undecided proposals, and waits until this node has applied them. Also
    /// returns the sequence numbers with which this daemon goes on. `None` if the session has ended.
    async fn settle_undecided(&self, earlier: &EarlierSession) -> Option<(Outcomes, SequenceNumbers)> {
        let mut outcomes = Outcomes::new();
        for number in &earlier.undecided {
            // Each proposal has a *low watermark*: the number below which the cluster may forget its answers.
            // Numbers begin at 1, so with 1 it forgets none.
            let (_, answer) = self.propose_placeholder(earlier.session, *number, 1).await?;
            let outcome = match answer {
                // This is the placeholder's own answer, so the old op was not committed.
                Ok(Reply::Reserved { .. }) => None,
                answer => Some(answer),
            };

            // The next step makes the cluster forget its answers, and this daemon may end too before its own
            // mount log counts. So the old mount log gets each outcome now. `Stale` tells nothing: the
            // cluster has forgotten that answer already.
            match &outcome {
                Some(Err(MetaError::Stale)) => {}
                Some(Ok(reply)) => earlier.log.decided(*number, Some(reply)),
                Some(Err(_)) | None => earlier.log.decided(*number, None),
            }
            outcomes.push((*number, outcome));
        }

        // One more placeholder, under this daemon's first number, raises the low watermark. Each daemon has a
        // range of numbers of its own, above those of all earlier daemons. From then on, the cluster refuses
        // all proposals of earlier daemons that may still be on their way.
        let mut numbers = SequenceNumbers::after_runs(earlier.session, earlier.runs);
        loop {
            let (number, ack_low_watermark, _) = numbers.next_proposal();
            let (index, _) = self
                .propose_placeholder(earlier.session, number, ack_low_watermark)
                .await?;
            numbers.proposal_done(earlier.session, number);
            self.meta
                .applied()
                .wait_for(|applied| *applied >= index)
                .await
                .ok()?;

            // The session can end during a wait for the minimum level. So after a wait, another placeholder
            // checks it.
            if !self.await_minimum_level().await {
                return Some((outcomes, numbers));
            }
        }
    }

    /// Proposes a harmless op under the number `seq`, which an op of an earlier daemon may have. If the
    /// cluster has applied that op, its answer comes back. If not, the cluster never will apply it. `None` if
    /// the session has ended, or this node stops.
    async fn propose_placeholder(
        &self,
        session: SessionId,
        seq: u64,
        ack_low_watermark: u64,
    ) -> Option<Decided> {
        let proposal = Proposal {
            session,
            seq,
            ack_low_watermark,
            // Below this number, the nodes may drop the session's chunks that no file uses. 0 lets them drop
            // none.
            chunk_low_watermark: 0,
            time: self.clock.wall(),
            // No application waits for an answer like that of this op, so the two cannot be confused.
            op: Op::ReserveInodes { count: 1 },
            payload: Bytes::new(),
        };

        loop {
            match self.leader.propose(&proposal).await {
                Ok((_, Err(MetaError::SessionExpired(_)))) => return None,
                // This polls, because the answers to a starting daemon's keep-alives do not show that its
                // session has resumed.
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
        self.send_keep_alive_for(session, KeepAlivePurpose::Ordinary)
            .await
    }

    /// Sends one keep-alive, and acts on the answer. Returns true if a leader has answered, even if it says
    /// that the session has ended.
    async fn send_keep_alive_for(&self, session: SessionId, purpose: KeepAlivePurpose) -> bool {
        if self.holds_others_up() {
            // Without keep-alives, this node's leases run out, and the leader can grant them to others.
            return false;
        }

        let awaits_minimum_level = purpose == KeepAlivePurpose::ReportLevel;
        let is_starting = self.is_starting.load(Ordering::Relaxed) && !awaits_minimum_level;
        // A binary reports its level only once it has mounted. Until then it may fail, and the old binary
        // must be able to come back, which a raised level would prevent. Below the minimum level, no node
        // mounts, so the report cannot wait for that.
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
            // The leader recognises a starting daemon by the missing statistics.
            stats: (!is_starting).then(|| self.stats.stats()),
            progress: (!is_starting).then(|| self.fail_slow.report(self.meta.applied_index())),
            listen: self.listen.clone(),
            feature_level: if reports_level {
                self.stats.feature_level()
            } else {
                0
            },
            // Allows the leader to delay its answer until its next heartbeat, which saves messages.
            can_wait: stays_valid && wanted.is_empty(),
            wanted_sessions: wanted.into_iter().collect(),
        };

        // Read before the call, because the leases are valid from this moment.
        let sent = self.clock.monotonic();
        tracing::trace!(rule = "keep-alive sent", session = session.0, is_starting);
        let call = self.leader.unless_replaced(self.leader.keep_alive(&request));
        let answer = tokio::time::timeout(KEEP_ALIVE_TIMEOUT, call)
            .await
            .unwrap_or_else(|_| {
                self.leader.renew_connection();
                Err(WireError::NotNow("no answer in time".into()))
            });

        let is_answered = answer.is_ok();
        match answer {
            Ok(response) => {
                tracing::trace!(rule = "keep-alive answered", is_alive = response.alive);
                let view = self.view.borrow().updated(response.nodes, self.clock.monotonic());
                self.fail_slow.note_view(&view);
                self.view.send_replace(Arc::new(view));

                // A starting daemon cannot answer recalls yet, so its leases must run out while its session
                // stays.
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
        is_answered
    }

    /// Opens a session. Returns true once this node has applied that.
    ///
    /// The caller may repeat this after a lost answer. The state machine ends a node's earlier session when
    /// it opens a new one, so the node never has two.
    async fn open(&self) -> bool {
        let proposal = system_proposal(Op::OpenSession { node: self.node }, &*self.clock);
        match self.leader.propose(&proposal).await {
            Ok((index, Ok(Reply::Session(session)))) => {
                // No keep-alive renews the session during a wait for the minimum level. So after such a wait,
                // the caller opens another one.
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

    /// Records what the node is waiting for, if it has no open session.
    fn set_opening_reason(&self, reason: String) {
        // A feature level that is too low replaces any other reason. An older leader may be unable to send
        // its log, and the administrator must upgrade the nodes in any case.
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
