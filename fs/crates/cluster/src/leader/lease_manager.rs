//! Owns the leader's table of leases, and connects it with the nodes that hold them.
//!
//! A lease lets a node use an inode without asking: a shared one to read, an exclusive one to change it.
//! Leases belong to the node's *session*, and the leader *recalls* one that another node needs.
//!
//! The rules for granting and recalling are in [`LeaseTable`], which does no I/O. This module feeds the table
//! with each node's messages, and sends the table's *orders* (grants and recalls) back. `lease_server.rs`
//! calls it for each node's stream, the *link*. The table is only in memory. So each link begins with a
//! *hello*, in which the node reports the leases that it holds.
//!
//! # Bypassed sessions
//!
//! A silent node can neither report nor return its leases. Once they have run out and its session is
//! suspended, so that it can commit nothing, `sessions.rs` *bypasses* the session: the table grants leases
//! without asking it, and records them. If the node returns, its hello is checked against that record:
//!
//! - If another node has got one of the leases as an exclusive one, the hello is refused. The node then gives
//!   up all leases that it can. If the conflict remains, the session must end.
//! - If other nodes have only read under it, the returning node *reclaims* the lease: the table recalls it
//!   from the readers, before the node may commit its late changes.
//!
//! # Invariants
//!
//! - A new leader grants nothing until each session has reported its leases, is bypassed, or has ended.
//! - Each grant carries a log index that covers all changes made under earlier leases. The new holder applies
//!   the log that far before it uses the lease.
//! - A session has at most one link, and messages from its earlier links are ignored.
//! - A broken link frees no lease, because the node may still use it.
//!
//! A leader that has been replaced may not know that yet, and go on granting. Such a grant cannot conflict
//! with those of its successor. The successor grants nothing before the holder has reported to it, or the
//! holder's leases have run out. A holder that the successor has welcomed takes no more orders from an
//! earlier term (`lease_client.rs`). And the old leader cannot extend any lease, because a majority must
//! confirm that (`leadership.rs`).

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

/// A session must end once this many of its hellos have listed a lease that another session has taken. The
/// first refusal makes its node give up all leases that it can, and the second allows for a lost answer.
const REFUSED_REPORTS_MAX: u32 = 3;

/// Sends orders to a lease holder.
pub type Orders = mpsc::Sender<Result<ToHolder, WireError>>;

/// The report with which a node opens its link, put together from all its parts.
#[derive(Debug)]
pub struct Hello {
    pub session: SessionId,
    /// The leases that it holds.
    pub held: Vec<Lease>,
    /// The log index that the node has applied. [`REPORT_ONLY`] if the node is starting: it then only reports
    /// its leases, and gets no link.
    pub log_index: u64,
}

/// The sender of a hello, as its last keep-alive has shown it.
#[derive(Debug, Clone, Copy)]
pub struct HelloSender {
    pub node: NodeId,
    /// Its daemon continues the session of an earlier one, and has not taken over the leases yet.
    pub is_starting: bool,
    /// It is not silent, and its daemon has opened its store.
    pub can_commit: bool,
}

/// The handle with which the task of a stream refers to its link.
#[derive(Debug)]
pub struct HolderLink {
    session: SessionId,
    /// Tells this link from earlier and later ones of the same session.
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
    /// The oldest request that waits for it. If this struct is equal at two checks, that request has made no
    /// progress.
    oldest_request: QueuePosition,
}

/// What this leader knows about the leases of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseKnowledge {
    /// The leader grants nothing until the session reports its leases.
    Awaited,
    /// The leader grants leases without that report.
    Bypassed,
    /// The session cannot do without this lease, which another session has got meanwhile. So it must end.
    Taken(LeaseKey),
    /// The session has reported its leases, and the table has them.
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
    /// The term of `table`.
    term: u64,
    /// The last table that has ended, with its term. The next leader asks for its records of bypassed
    /// sessions.
    ended: Option<(u64, LeaseTable)>,
    links: BTreeMap<SessionId, Outgoing>,
    /// For each bypassed session whose hello was refused: a lease in conflict, and how many hellos have
    /// listed a lease that another session has taken. The count is 0 if other sessions have only read.
    taken_from: BTreeMap<SessionId, (LeaseKey, u32)>,
    /// The number of the next link.
    next_number: u64,
    /// The least log index that a grant may carry: it covers all changes made under released leases. This
    /// node may not have applied it yet, if a newer leader committed them.
    log_low_watermark: u64,
}

impl LeaseState {
    /// Stops granting, and closes all links.
    fn end_table(&mut self) {
        self.links.clear();
        if let Some(table) = self.table.take() {
            self.ended = Some((self.term, table.into_inner().without_leases()));
        }
    }

    /// Checks the hello of a session against the leases that others have got while it was bypassed. Any other
    /// session passes.
    fn admit(
        &mut self,
        sender: HelloSender,
        hello: &Hello,
        suspension: Option<Suspension>,
    ) -> Result<(), WireError> {
        let session = hello.session;
        let table = self.table.as_mut().ok_or_else(not_leading)?;

        // The log says that the session is bypassed, but this table has not bypassed it. The record of the
        // earlier leader is missing, so there is nothing to check against yet.
        if suspension.is_some_and(Suspension::is_bypassed) && table.awaited().contains(&session) {
            return Err(WireError::NotNow(
                "an earlier leader has bypassed the session".into(),
            ));
        }

        let refusal = || WireError::Refused("another node has got a lease of this session".into());
        // `looked_at` has the exclusive leases of the hello under which others have only read.
        let looked_at = table.looked_at(session, &hello.held);

        // Another session may have changed a file that this one still has a lease of.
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
            // The first hello is refused, so that the node gives up its leases without changes. The readers
            // of those files are then not disturbed.
            first_report.insert((lease, 0));
            return Err(refusal());
        }

        // Takes the remaining leases back from the readers. From here on they wait for this node, so it must
        // be able to commit. The node repeats its hello until all readers have returned their leases.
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

/// The lease manager's end of a link. Dropping it closes the link.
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

    /// The sessions whose leases, or whose report of them, other sessions wait for.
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

    /// What this leader knows about the leases of `session`.
    pub(super) fn knowledge(&self, session: SessionId) -> LeaseKnowledge {
        let state = self.state();
        // The pattern matches a count of at least `REFUSED_REPORTS_MAX`.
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

    /// Answers a later leader: what has this node granted, as the leader of `term`, without asking `session`?
    /// `None` if it does not remember that. A later term must have begun.
    pub(crate) fn taken_leases(&self, session: SessionId, term: u64) -> Option<TakenLeases> {
        let mut state = self.state();
        if state.term == term {
            // No grant may follow the answer.
            state.end_table();
        }
        let (_, table) = state.ended.as_ref().filter(|(of, _)| *of == term)?;
        table.taken_leases(session)
    }

    /// False if the table has neither a report of the session's leases nor a record of what it has granted
    /// without one. The record is only in memory, so a restart of the daemon loses it.
    pub(super) fn knows(&self, session: SessionId) -> bool {
        self.state()
            .table
            .as_ref()
            .is_none_or(|table| table.knows(session))
    }

    /// Continues an earlier leader's record of what others have got while `session` was bypassed, if this
    /// node still leads in `term`.
    pub(super) fn inherit(&self, session: SessionId, term: u64, earlier: TakenLeases) {
        let state = &mut *self.state();
        if state.term == term
            && let Some(table) = state.table.as_mut()
        {
            table.change().inherit(session, earlier);
        }
    }

    /// The files whose leases `session` has taken back from readers. It has uncommitted changes or locks of
    /// them.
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
        if state.term == term
            && let Some(table) = state.table.as_mut()
        {
            // Its node must report its leases again.
            state.links.remove(&session);
            table.change().bypass(session);
            self.dispatch(state);
        }
    }

    /// Accepts the report of a session's leases. Opens a link to the session, and closes its earlier one.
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
        let is_report_only = hello.log_index == REPORT_ONLY;
        let expects_report = table.awaited().contains(&hello.session)
            || (sender.is_starting && !state.links.contains_key(&hello.session));
        if is_report_only && !expects_report {
            // A report of a starting node may arrive late, and would then lack leases that the session has
            // got since.
            return Err(WireError::NotNow("the session has reported its leases".into()));
        }

        let admitted = state.admit(sender, &hello, self.meta.reader().suspension(hello.session)?);
        // Even a refused hello may have caused recalls. The session has no link yet, so it gets no order
        // about the leases that it reclaims.
        self.dispatch(state);
        admitted?;

        let table = state.table.as_mut().ok_or_else(not_leading)?;
        let number = state.next_number;
        state.next_number += 1;
        state.log_low_watermark = state.log_low_watermark.max(hello.log_index);
        let ended = CancellationToken::new();
        // The queue is still empty, so this fails only if the stream has ended.
        let _ = orders.try_send(Ok(ToHolder::Welcome { term: state.term }));
        let outgoing = Outgoing {
            number,
            orders,
            _ended: ended.clone().drop_guard(),
        };
        // The insertion drops the session's earlier link, which closes it. After a mere report, `outgoing` is
        // dropped instead, which ends this stream.
        if !is_report_only {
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

    /// Passes a message of a lease holder to the table. `log_index` is what the holder's node had applied
    /// when it sent the message, and `grants_seen` how many grants of this link it had received.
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

    /// Frees the leases of a session that the log entry at `index` has ended. Later grants cover that entry,
    /// and so all changes of the session.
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
        // A holder may have applied more than this node, and reports that with its release. Changes that this
        // node has applied count too, such as those of a bypassed session.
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
                // An order must not get lost on a link that stays open. So a full queue closes the link.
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
                // A Raft snapshot has replaced the state. A leader never receives one, so this node does not
                // lead any more.
                Event::Reset => lease_manager.end(),
                _ => {}
            }
        }
    }
}
