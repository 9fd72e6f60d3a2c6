//! Keeps the leader's lease table, and its connections to the lease holders.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};

use bramble_backend::lease::table::{LeaseOrder, LeaseTable, QueuePosition, TakenLeases};
use bramble_backend::lease::{Lease, LeaseKey, ToLeader};
use parking_lot::{Mutex, MutexGuard};
use raftstore::invariants::Checked;
use raftstore::kv::KvError;
use raftstore::meta::{Event, Ino, MetaStore, NodeId, Observer, SessionId, Suspension};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::client::lease_wire::{REPORT_ONLY, ToHolder};
use crate::client::wire::WireError;

/// Orders that may wait to be sent to one holder. If there are more, the link is closed, and the holder
/// starts again.
pub const ORDERS_MAX: usize = 4096;

/// A session ends after this many reports with a lease that another session has taken. The first refusal makes its node
/// give up all leases that it can. The second one allows for a lost answer.
const REFUSED_REPORTS_MAX: u32 = 3;

/// Sends orders to a lease holder.
pub type Orders = mpsc::Sender<Result<ToHolder, WireError>>;

/// A holder's complete hello.
#[derive(Debug)]
pub struct Hello {
    pub session: SessionId,
    /// The leases that it holds.
    pub held: Vec<Lease>,
    /// The log index that its node has applied, or [`REPORT_ONLY`].
    pub log_index: u64,
}

/// The sender of a hello, as its last keep-alive has shown it.
#[derive(Debug, Clone, Copy)]
pub struct HelloSender {
    pub node: NodeId,
    pub is_starting: bool,
    /// It is not silent, and its daemon has opened its store.
    pub can_commit: bool,
}

/// A lease connection that the lease manager knows.
#[derive(Debug)]
pub struct HolderLink {
    session: SessionId,
    number: u64,
    /// Cancelled when the lease manager closes the link.
    pub ended: CancellationToken,
}

/// A session whose lease another session waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockingSession {
    pub session: SessionId,
    /// Without a link, the session cannot return leases.
    pub has_link: bool,
    oldest_request: QueuePosition,
}

/// What this leader knows about the leases of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseKnowledge {
    /// The leader grants nothing until the session reports its leases.
    Awaited,
    /// The leader grants leases without that report.
    Bypassed,
    /// The session cannot do without this lease, which another session has got meanwhile.
    Taken(LeaseKey),
    Reported,
}

/// Grants and recalls leases while this node leads.
pub struct LeaseManager {
    meta: Arc<MetaStore>,
    state: Mutex<LeaseState>,
}

#[derive(Default)]
struct LeaseState {
    /// `None` while this node does not lead.
    table: Option<Checked<LeaseTable>>,
    term: u64,
    /// The table of an earlier term. The next leader asks for its records of bypassed sessions.
    ended: Option<(u64, LeaseTable)>,
    links: BTreeMap<SessionId, Outgoing>,
    /// For bypassed sessions: a taken lease of their last report, and the number of such reports.
    taken_from: BTreeMap<SessionId, (LeaseKey, u32)>,
    next_number: u64,
    /// Log index that covers all changes made under released leases. This node may not have applied it yet,
    /// if a newer leader committed them.
    log_low_watermark: u64,
}

impl LeaseState {
    fn end_table(&mut self) {
        self.links.clear();
        if let Some(table) = self.table.take() {
            self.ended = Some((self.term, table.into_inner().without_leases()));
        }
    }

    /// Checks the report of a session against what others have got while it was bypassed.
    fn admit(
        &mut self,
        sender: HelloSender,
        hello: &Hello,
        suspension: Option<Suspension>,
    ) -> Result<(), WireError> {
        let session = hello.session;
        let table = self.table.as_mut().ok_or_else(not_leading)?;
        if suspension.is_some_and(Suspension::is_bypassed) && table.awaited().contains(&session) {
            return Err(WireError::NotNow(
                "an earlier leader has bypassed the session".into(),
            ));
        }
        let refusal = || WireError::Refused("another node has got a lease of this session".into());
        let looked_at = table.looked_at(session, &hello.held);
        if let Some(lease) = table.taken_from(session, &hello.held) {
            let reports = self.taken_from.get(&session).map_or(0, |(_, reports)| *reports);
            self.taken_from
                .insert(session, (lease, reports.saturating_add(1)));
            return Err(refusal());
        }
        let Some(&lease) = looked_at.first() else {
            return Ok(());
        };
        if let Entry::Vacant(first_report) = self.taken_from.entry(session) {
            // The node then gives up the leases without changes, and their readers keep them.
            first_report.insert((lease, 0));
            return Err(refusal());
        }
        // From here on, the readers wait for this node.
        if sender.can_commit && table.change().reclaim(session, &looked_at) {
            return Ok(());
        }
        Err(WireError::NotNow(
            "other nodes still read files of this session".into(),
        ))
    }
}

fn not_leading() -> WireError {
    WireError::NotNow("this node does not lead now".into())
}

struct Outgoing {
    number: u64,
    orders: Orders,
    _ended: DropGuard,
}

impl LeaseManager {
    /// Grants nothing until [`LeaseManager::begin`]. `meta` reports which sessions end.
    #[must_use]
    pub fn new(meta: Arc<MetaStore>) -> Arc<Self> {
        Arc::new_cyclic(|lease_manager| {
            meta.observe(Arc::new(SessionObserver(lease_manager.clone())));
            Self {
                meta,
                state: Mutex::default(),
            }
        })
    }

    fn state(&self) -> MutexGuard<'_, LeaseState> {
        self.state.lock()
    }

    /// Called when this node leads in `term`, and has applied everything that earlier leaders committed. Each
    /// open session must report its leases before any lease is granted.
    ///
    /// # Errors
    /// If this node's state cannot be read.
    pub fn begin(&self, term: u64) -> Result<(), KvError> {
        // The lock is taken first, so that no session can end unnoticed after this.
        let mut state = self.state();
        state.end_table();
        state.taken_from.clear();
        let sessions = self.meta.reader().sessions()?;
        let table = LeaseTable::begin(sessions.into_iter().map(|session| session.id));
        state.table = Some(Checked::new(table));
        state.log_low_watermark = self.meta.applied_index();
        state.term = term;
        Ok(())
    }

    /// Called when this node no longer leads: closes all links.
    pub fn end(&self) {
        self.end_unless(|| false);
    }

    /// Like [`LeaseManager::end`], unless `leads` returns true. [`LeaseManager::begin`] cannot run at the
    /// same time.
    pub fn end_unless(&self, leads: impl FnOnce() -> bool) {
        let mut state = self.state();
        if leads() {
            return;
        }
        state.end_table();
    }

    #[must_use]
    pub fn blocking(&self) -> Vec<BlockingSession> {
        let state = self.state();
        let blocking = state.table.iter().flat_map(|table| table.blocking());
        blocking
            .map(|(session, oldest_request)| BlockingSession {
                session,
                has_link: state.links.contains_key(&session),
                oldest_request,
            })
            .collect()
    }

    pub(super) fn knowledge(&self, session: SessionId) -> LeaseKnowledge {
        let state = self.state();
        if let Some(&(lease, REFUSED_REPORTS_MAX..)) = state.taken_from.get(&session) {
            return LeaseKnowledge::Taken(lease);
        }
        match &state.table {
            Some(table) if table.awaited().contains(&session) => LeaseKnowledge::Awaited,
            Some(table) if table.bypassed().any(|other| other == session) => LeaseKnowledge::Bypassed,
            Some(_) => LeaseKnowledge::Reported,
            None => LeaseKnowledge::Awaited,
        }
    }

    /// What this node has granted as the leader of `term` without asking `session`. `None` if it does not remember that. A
    /// later term must have begun.
    pub(crate) fn taken_leases(&self, session: SessionId, term: u64) -> Option<TakenLeases> {
        let mut state = self.state();
        if state.term == term {
            // No grant may follow the answer.
            state.end_table();
        }
        let (_, table) = state.ended.as_ref().filter(|(of, _)| *of == term)?;
        table.taken_leases(session)
    }

    /// See [`LeaseTable::knows`].
    pub(super) fn knows(&self, session: SessionId) -> bool {
        self.state()
            .table
            .as_ref()
            .is_none_or(|table| table.knows(session))
    }

    /// Continues the record of an earlier leader, if this node still leads in `term`.
    pub(super) fn inherit(&self, session: SessionId, term: u64, earlier: TakenLeases) {
        let state = &mut *self.state();
        if let Some(table) = state.table.as_mut().filter(|_| state.term == term) {
            table.change().inherit(session, earlier);
        }
    }

    /// The files with late changes or locks of `session` of which other nodes have had shared leases.
    pub(super) fn reclaimed(&self, session: SessionId) -> Vec<Ino> {
        let state = self.state();
        state
            .table
            .iter()
            .flat_map(|table| table.reclaimed(session))
            .filter_map(LeaseKey::ino)
            .collect()
    }

    /// Called when a new silence of `session` begins.
    pub(super) fn forget_reclaimed(&self, session: SessionId) {
        if let Some(table) = &mut self.state().table {
            table.change().forget_reclaimed(session);
        }
    }

    /// Stops waiting for a session, if this node still leads in `term`. This node must have applied the
    /// session's suspension.
    pub(super) fn bypass(&self, session: SessionId, term: u64) {
        let mut guard = self.state();
        let state = &mut *guard;
        if let Some(table) = state.table.as_mut().filter(|_| state.term == term) {
            // Its node must report its leases again.
            state.links.remove(&session);
            table.change().bypass(session);
            self.dispatch(state);
        }
    }

    /// Opens a link to a session of the `sender`, and closes the session's earlier one.
    ///
    /// # Errors
    /// [`WireError::NotNow`] if this node does not lead, has no such session, or must first recall leases for it.
    /// [`WireError::Refused`] if another session has got one of the reported leases.
    pub fn hello(&self, sender: HelloSender, hello: Hello, orders: Orders) -> Result<HolderLink, WireError> {
        let mut guard = self.state();
        let state = &mut *guard;
        let session = self.meta.reader().session(hello.session)?;
        if session.is_none_or(|session| session.node != sender.node) {
            return Err(WireError::NotNow("this node has no such session".into()));
        }
        let table = state.table.as_ref().ok_or_else(not_leading)?;
        let is_report = hello.log_index == REPORT_ONLY;
        let expects_report = table.awaited().contains(&hello.session)
            || (sender.is_starting && !state.links.contains_key(&hello.session));
        if is_report && !expects_report {
            // The report may be late, and lack leases that the session got since.
            return Err(WireError::NotNow("the session has reported its leases".into()));
        }
        let admitted = state.admit(sender, &hello, self.meta.reader().suspension(hello.session)?);
        // The session has no link yet, so it gets no order about the leases that it reclaims.
        self.dispatch(state);
        admitted?;
        let table = state.table.as_mut().ok_or_else(not_leading)?;
        let number = state.next_number;
        state.next_number += 1;
        state.log_low_watermark = state.log_low_watermark.max(hello.log_index);
        let ended = CancellationToken::new();
        let _ = orders.try_send(Ok(ToHolder::Welcome { term: state.term }));
        let outgoing = Outgoing {
            number,
            orders,
            _ended: ended.clone().drop_guard(),
        };
        if !is_report {
            state.links.insert(hello.session, outgoing);
        }
        state.taken_from.remove(&hello.session);
        table.change().hello(hello.session, hello.held);
        self.dispatch(state);
        Ok(HolderLink {
            session: hello.session,
            number,
            ended,
        })
    }

    /// Handles a message of a lease holder.
    ///
    /// # Errors
    /// [`WireError::Malformed`] if the holder asks for more than it may. The caller must then close the link.
    pub fn handle_message(
        &self,
        link: &HolderLink,
        log_index: u64,
        message: ToLeader,
        grants_seen: u64,
    ) -> Result<(), WireError> {
        let mut guard = self.state();
        let state = &mut *guard;
        let Some(table) = state.table.as_mut() else {
            return Ok(());
        };
        let outgoing = state.links.get(&link.session);
        if outgoing.is_none_or(|outgoing| outgoing.number != link.number) {
            // The message was sent before a later hello, or to this node as an earlier leader.
            return Ok(());
        }
        state.log_low_watermark = state.log_low_watermark.max(log_index);
        match message {
            ToLeader::Acquire { id, leases } => table
                .change()
                .acquire(link.session, id, &leases)
                .map_err(|error| WireError::Malformed(error.to_string()))?,
            ToLeader::TryRange { id, range } => table
                .change()
                .try_range(link.session, id, range)
                .map_err(|error| WireError::Malformed(error.to_string()))?,
            ToLeader::Release { leases } => table.change().release(link.session, &leases, grants_seen),
            ToLeader::Claim { inodes } => table.change().claim(link.session, &inodes),
        }
        self.dispatch(state);
        Ok(())
    }

    /// Called when a link has closed. The session keeps its leases.
    pub fn closed(&self, link: &HolderLink) {
        let mut guard = self.state();
        let state = &mut *guard;
        let is_current = |outgoing: &Outgoing| outgoing.number == link.number;
        if !state.links.get(&link.session).is_some_and(is_current) {
            return;
        }
        state.links.remove(&link.session);
        if let Some(table) = &mut state.table {
            table.change().link_down(link.session);
        }
        self.dispatch(state);
    }

    fn session_over(&self, session: SessionId, index: u64) {
        let mut guard = self.state();
        let state = &mut *guard;
        state.links.remove(&session);
        state.taken_from.remove(&session);
        let Some(table) = &mut state.table else { return };
        state.log_low_watermark = state.log_low_watermark.max(index);
        table.change().session_over(session);
        self.dispatch(state);
    }

    /// Sends the table's orders to the lease holders.
    fn dispatch(&self, state: &mut LeaseState) {
        let Some(table) = &mut state.table else { return };
        let log_index = state.log_low_watermark.max(self.meta.applied_index());
        loop {
            let orders = table.change().take_orders();
            if orders.is_empty() {
                return;
            }
            for order in orders {
                tracing::debug!(?order, "sending an order about leases");
                let (session, order) = match order {
                    LeaseOrder::Grant { session, id } => (session, ToHolder::Granted { id, log_index }),
                    LeaseOrder::Recall { session, leases } => (session, ToHolder::Recalled(leases)),
                    LeaseOrder::Refuse { session, keys } => {
                        tracing::error!(
                            session = session.0,
                            ?keys,
                            "defect: a node claims leases that another node holds"
                        );
                        (session, ToHolder::Refused(keys))
                    }
                };
                // A holder without a link gets no order: it must first send a hello again.
                let Some(outgoing) = state.links.get(&session) else {
                    continue;
                };
                if outgoing.orders.try_send(Ok(order)).is_err() {
                    state.links.remove(&session);
                    table.change().link_down(session);
                }
            }
        }
    }
}

/// Tells the lease manager which sessions end. The metadata store keeps its observers, and the lease manager
/// keeps the store. So the observer has only a weak reference.
struct SessionObserver(Weak<LeaseManager>);

impl Observer for SessionObserver {
    fn applied(&self, index: u64, events: &[Event]) {
        let Some(lease_manager) = self.0.upgrade() else {
            return;
        };
        for event in events {
            match event {
                Event::SessionExpired { session } => lease_manager.session_over(*session, index),
                // A leader never receives a snapshot, so this node does not lead any more.
                Event::Reset => lease_manager.end(),
                _ => {}
            }
        }
    }
}
