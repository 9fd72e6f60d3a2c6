//! Connects this node's lease holder with the leader.
//!
//! A lease lets a node use an inode without asking. The *holder* is the part of this node that uses leases:
//! the crate `write-behind`. Leases belong to the node's *session*, which it renews with a *keep-alive* each
//! second. The leader keeps its table of leases only in memory, so a new leader must learn from each node
//! what it holds.
//!
//! [`LeaseClient::run`] therefore keeps one stream, the *link*, open to the current leader, and opens a new
//! one after each failure or election. Each link begins with a *hello*, which lists all leases that the
//! holder has. Then the holder's requests and releases flow to the leader, and the leader's *orders* (grants
//! and recalls) flow back. The client also tells the holder until when the keep-alives have made its leases
//! valid, and when its session has ended.
//!
//! - Each message on a link carries the log index that this node has applied. The leader passes it on in its
//!   grants, so the next holder of a lease sees all changes that were committed under it.
//! - Messages may get lost when a link breaks. The next hello tells the leader what this node really holds,
//!   and the holder repeats its unanswered requests. The holder may use its leases without a link, because
//!   the leader frees none before it is returned, or the keep-alives have stopped and it has run out.
//! - Once a leader has welcomed this node, the node takes no order from the leader of an earlier term.
//! - A daemon that inherits leases from the last one sends no hello before its holder is set. An empty hello
//!   would let the leader give those leases away. Until then, `report_leases` tells the leader which of them
//!   the node keeps, without opening a link.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bramble_backend::lease::{
    GrantCount, HolderStatus, KeptLease, LINK_MESSAGES_MAX, Lease, LeaseHolder, LeaseKey, LeaseLink,
    LinkReceiver,
};
use bramble_base::timing::LEASE_REPORT_TIMEOUT;
use futures::StreamExt;
use futures::stream::BoxStream;
use raftstore::clock::Moment;
use raftstore::meta::{MetaStore, SessionId};
use tokio::sync::{mpsc, watch};

use super::client::leader_client::LeaderClient;
use super::client::lease_wire::{FromHolder, LeaseMessage, REPORT_ONLY, ToHolder};
use super::client::wire::WireError;
use super::raft::{self, Raft};
use super::session::{SessionKeeper, SessionState};

/// Messages that may wait to be sent to the leader.
const OUTGOING_MAX: usize = 16;
/// Leases in one message of the hello.
const HELLO_PART_LEASES: usize = 4096;

/// The lease holder of this node. It is set just before the filesystem is mounted. Until then this node holds
/// no leases, except those that it inherits from an earlier daemon.
pub struct LeaseHolderSlot {
    holder: watch::Sender<Option<Arc<dyn LeaseHolder>>>,
    /// The holder will inherit the leases of an earlier daemon, so this node must not report that it has
    /// none.
    expects_leases: AtomicBool,
}

impl Default for LeaseHolderSlot {
    fn default() -> Self {
        Self {
            holder: watch::Sender::new(None),
            expects_leases: AtomicBool::new(false),
        }
    }
}

impl LeaseHolderSlot {
    /// Sets the lease holder. All its methods except `status` are called from one task only.
    pub fn set(&self, holder: Arc<dyn LeaseHolder>) {
        self.holder.send_replace(Some(holder));
    }

    /// Announces that the holder will continue the work of an earlier daemon, and have its leases.
    pub fn expect_leases(&self) {
        self.expects_leases.store(true, Ordering::Relaxed);
    }

    /// The leases that this node holds now.
    #[must_use]
    pub fn status(&self) -> HolderStatus {
        let holder = self.holder.borrow().clone();
        holder.map_or_else(HolderStatus::default, |holder| holder.status())
    }
}

/// Stands in for the holder until the filesystem is mounted, and reports no leases. A new leader grants
/// nothing until every session has reported.
struct NoLeases;

impl LeaseHolder for NoLeases {
    fn connected(&self, _: SessionId, _: LeaseLink) -> Vec<Lease> {
        Vec::new()
    }
    fn refused(&self, _: Vec<LeaseKey>) {}
    fn granted(&self, _: u64, _: u64) {}
    fn recalled(&self, _: Vec<KeptLease>) {}
    fn valid_until(&self, _: SessionId, _: Moment) {}
    fn session_over(&self, _: SessionId) {}
}

/// Keeps this node's lease holder connected to the leader.
pub struct LeaseClient {
    leader: Arc<LeaderClient>,
    session: Arc<SessionKeeper>,
    meta: Arc<MetaStore>,
    raft: Raft,
    holder: Arc<LeaseHolderSlot>,
    /// Latest term in which a leader has welcomed this node. The leader of an earlier term may not know yet
    /// that it was replaced. It could grant leases that the later leader has granted to another node.
    term: AtomicU64,
}

impl LeaseClient {
    #[must_use]
    pub fn new(
        leader: Arc<LeaderClient>,
        session: Arc<SessionKeeper>,
        meta: Arc<MetaStore>,
        raft: Raft,
        holder: Arc<LeaseHolderSlot>,
    ) -> Self {
        session.set_holder(Arc::clone(&holder));
        Self {
            leader,
            session,
            meta,
            raft,
            holder,
            term: AtomicU64::new(0),
        }
    }

    /// Runs until the node is removed. All calls of the holder come from here, one at a time.
    pub async fn run(self) {
        while let Ok(session) = self.session.open_session().await {
            let mut state = self.session.state();
            let over = state.wait_for(|state| *state != SessionState::Open(session));
            tokio::select! {
                biased;
                _ = over => {}
                () = self.serve_session(session) => {}
            }

            let holder = self.holder.holder.borrow().clone();
            if let Some(holder) = holder {
                holder.session_over(session);
            }
        }
    }

    /// Keeps the holder linked to the leader, and starts again when the holder is set. Never returns.
    async fn serve_session(&self, session: SessionId) {
        let mut slot = self.holder.holder.subscribe();
        loop {
            let holder = slot.borrow_and_update().clone();
            if holder.is_none() && self.holder.expects_leases.load(Ordering::Relaxed) {
                let _ = slot.changed().await;
                continue;
            }

            // The holder can take orders now, so keep-alives may extend the leases from here on.
            self.session.end_start();
            let holder = holder.unwrap_or_else(|| Arc::new(NoLeases));
            tokio::select! {
                biased;
                _ = slot.changed() => {}
                () = self.forward_validity(session, &*holder) => {}
                () = self.stay_linked(session, &*holder) => {}
            }
        }
    }

    /// Tells the holder of each keep-alive that extends the leases of `session`. Never returns.
    async fn forward_validity(&self, session: SessionId, holder: &dyn LeaseHolder) {
        let mut validity = self.session.validity();
        loop {
            let valid = *validity.borrow_and_update();
            if let Some((of, at)) = valid
                && of == session
            {
                holder.valid_until(session, at);
            }
            if validity.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Opens one link after the other. Never returns.
    async fn stay_linked(&self, session: SessionId, holder: &dyn LeaseHolder) {
        loop {
            if let Err(error) = self.leader.remember_leader(self.link(session, holder).await) {
                tracing::debug!(%error, "cannot open a lease connection");
                // While this node was silent, the leader has *bypassed* its session: it has granted leases
                // without recalling them, and one of them is in the hello. The holder must give up what it
                // can before the next hello.
                if matches!(error, WireError::Refused(_)) {
                    holder.bypassed();
                }
            }
            self.leader.long_pause().await;
        }
    }

    /// Runs one link until it fails, or until another node leads.
    async fn link(&self, session: SessionId, holder: &dyn LeaseHolder) -> Result<(), WireError> {
        let (to_leader, outgoing) = mpsc::channel(OUTGOING_MAX);
        // Read before the stream opens, so that an election in between ends this link too.
        let leader = raft::leader(&self.raft);
        let mut orders = self.leader.leases(outgoing).await?;

        let (link, messages) = LeaseLink::new(LINK_MESSAGES_MAX);
        let grants = messages.grants();
        let held = holder.connected(session, link);
        tokio::select! {
            () = self.send_messages(session, held, messages, to_leader) => Ok(()),
            end = self.receive_orders(&mut orders, holder, &grants) => end,
            () = raft::another_leads(&self.raft, leader) => Ok(()),
        }
    }

    /// Sends the hello with the `held` leases, and then the holder's messages. Returns if one cannot be sent,
    /// or if the link is down.
    async fn send_messages(
        &self,
        session: SessionId,
        held: Vec<Lease>,
        mut messages: LinkReceiver,
        to_leader: mpsc::Sender<FromHolder>,
    ) {
        let applied = self.meta.applied();
        let send = async |message| {
            // Read after the holder has released the leases in this message, so the index covers all changes
            // made under them.
            let log_index = *applied.borrow();
            to_leader.send(FromHolder { log_index, message }).await.is_ok()
        };

        for part in hello_parts(session, &held) {
            if !send(part).await {
                return;
            }
        }
        drop(held);

        while let Some((message, grants_seen)) = messages.recv().await {
            if !send(LeaseMessage::Message { message, grants_seen }).await {
                return;
            }
        }

        if !messages.is_down() {
            // The holder will send nothing more, but it still receives orders.
            std::future::pending().await
        }
    }

    /// Passes the leader's orders to the holder.
    async fn receive_orders(
        &self,
        orders: &mut BoxStream<'static, Result<ToHolder, WireError>>,
        holder: &dyn LeaseHolder,
        grants: &GrantCount,
    ) -> Result<(), WireError> {
        while let Some(order) = orders.next().await {
            match order? {
                ToHolder::Welcome { term } => {
                    // The welcome is the first message of each link, so this one check covers all its orders.
                    if self.term.fetch_max(term, Ordering::SeqCst) > term {
                        return Err(WireError::NotNow(format!(
                            "the leader of term {term} is outdated"
                        )));
                    }
                }
                ToHolder::Granted { id, log_index } => {
                    holder.granted(id, log_index);
                    // The holder's messages carry this count, so the leader can tell which grants a release
                    // has seen.
                    grants.taken_in();
                }
                ToHolder::Recalled(leases) => holder.recalled(leases),
                ToHolder::Refused(inodes) => holder.refused(inodes),
            }
        }
        Ok(())
    }
}

/// Sends only a hello, for a node that is starting and cannot take orders yet. The leader can then grant all
/// leases that are not in `held`. `connect` opens the stream. A failure is only logged, so the caller repeats
/// the report.
pub(super) async fn report_leases<F>(
    session: SessionId,
    held: &[Lease],
    connect: impl FnOnce(mpsc::Receiver<FromHolder>) -> F,
) where
    F: Future<Output = Result<BoxStream<'static, Result<ToHolder, WireError>>, WireError>>,
{
    let (to_leader, outgoing) = mpsc::channel(OUTGOING_MAX);
    let report = async {
        let mut orders = connect(outgoing).await.ok()?;
        for message in hello_parts(session, held) {
            to_leader
                .send(FromHolder {
                    log_index: REPORT_ONLY,
                    message,
                })
                .await
                .ok()?;
        }
        orders.next().await
    };

    let answer = tokio::time::timeout(LEASE_REPORT_TIMEOUT, report).await;
    tracing::debug!(
        ?answer,
        leases = held.len(),
        "reported the leases of a starting node"
    );
}

/// Splits the held leases into hello messages. There is at least one.
fn hello_parts(session: SessionId, held: &[Lease]) -> impl Iterator<Item = LeaseMessage> {
    let count = held.len().div_ceil(HELLO_PART_LEASES).max(1);
    (0..count).map(move |part| {
        let rest = held.iter().skip(part * HELLO_PART_LEASES);
        LeaseMessage::Hello {
            session,
            held: rest.take(HELLO_PART_LEASES).copied().collect(),
            last: part + 1 == count,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bramble_backend::lease::LeaseMode;

    #[test]
    fn a_long_hello_comes_in_parts_that_lose_nothing() {
        for count in [0, 1, HELLO_PART_LEASES, 2 * HELLO_PART_LEASES + 1] {
            let mode = LeaseMode::Shared;
            let held: Vec<Lease> = (0..count as u64).map(|ino| Lease::of_inode(ino, mode)).collect();
            let (mut reported, mut ends) = (Vec::new(), Vec::new());
            for part in hello_parts(SessionId(1), &held) {
                let LeaseMessage::Hello { held, last, .. } = part else {
                    panic!("{part:?}")
                };
                assert!(held.len() <= HELLO_PART_LEASES);
                reported.extend(held);
                ends.push(last);
            }
            assert_eq!(reported, held);
            assert_eq!(ends.iter().position(|last| *last), Some(ends.len() - 1));
        }
    }
}
