//! The leader's table of leases: which session holds which ones, and which requests wait.
//!
//! A lease lets a node's *session*, its connection to the cluster, read an inode (shared) or change it
//! (exclusive) without asking the cluster. The table must never let two sessions hold conflicting leases, and
//! must let no request wait for ever. It lives only in memory, and uses neither a clock nor the network. The
//! leader's lease manager in `cluster` passes it each message of a node, and then sends what
//! [`LeaseTable::take_orders`] returns.
//!
//! **Requests.** All requests stand in one queue. A request is granted as a whole, once no other session
//! holds a conflicting lease, and no earlier request of another session waits for one. So the oldest request
//! waits only for holders, and the table *recalls* their leases: it orders them to release these. A change of
//! the table collects the requests that it may have unblocked in a set `to_check`, and ends with
//! `check_requests`.
//!
//! **No deadlock.** A waiting request gets none of its leases ahead of the others, and a holder must answer a
//! recall without waiting for its own requests. So two sessions that want each other's leases both go on. The
//! table has no timeout: if a holder is silent, the caller ends or bypasses its session, once that holder's
//! leases have expired.
//!
//! **A new leader** knows no leases. Each session *reports* its own with [`LeaseTable::hello`], and does so
//! again on each later *link*, its stream of messages to the leader. Nothing is granted while a first report
//! is *awaited*, because that session may hold any lease. A session that ends or is bypassed is not awaited
//! any more.
//!
//! **A release can cross a grant** of the same key on the network. It is then about the earlier lease, and
//! must not end the new one. So the table numbers each session's grants, and a release says how many of them
//! its sender had seen. The table ignores the release of a lease whose grant the sender had not seen.
//!
//! A *key* names what a lease covers, usually one inode. `table/ranges.rs` adds *ranges*: one shared lease
//! for the attributes of 4,096 neighbouring inodes. `table/bypass.rs` lets others go on while a holder is
//! silent: the table then *bypasses* that session, grants its leases without a recall, and keeps a *record*
//! of them for its return. The invariants stand at [`LeaseTable`], and `table/invariants.rs` checks them.
//!
//! The table only decides who may hold a lease. The caller adds a log index to each grant, and the new holder
//! waits until it has applied that index. So it sees the changes that earlier holders have committed before
//! their release.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::meta::{Ino, SessionId};

use super::{
    KeptLease, Lease, LeaseKey, LeaseMode, REQUEST_LEASES_MAX, SESSION_LEASES_MAX, SESSION_REQUESTS_MAX,
};

mod bypass;
mod invariants;
mod ranges;

pub use bypass::TakenLeases;

/// A message for a session. Messages to the same session must arrive in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseOrder {
    /// The session's request is granted.
    Grant { session: SessionId, id: u64 },
    /// The session must return these leases, or reduce them.
    Recall {
        session: SessionId,
        /// The mode that it may keep of each.
        leases: Vec<KeptLease>,
    },
    /// Another session holds conflicting leases with these keys.
    Refuse { session: SessionId, keys: Vec<LeaseKey> },
}

/// A session requests more than it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Overrun {
    /// Too many leases in one request.
    #[error("a request for more than {REQUEST_LEASES_MAX} leases")]
    Leases,
    /// Too many waiting requests.
    #[error("more than {SESSION_REQUESTS_MAX} lease requests are waiting")]
    Requests,
    /// A range in a request that can wait, or an inode in a request for a range.
    #[error("a lease request names a range instead of an inode, or an inode instead of a range")]
    Range,
}

/// Position in the queue of requests. The oldest request has the lowest one.
pub type QueuePosition = u64;

/// One session's lease of one key.
#[derive(Debug)]
struct SessionLease {
    session: SessionId,
    mode: LeaseMode,
    /// Number of the session's last grant that covered this lease, counted from 1. It is 0 for a lease that
    /// the session has reported, or has claimed for an inode that it created, so that each release of it
    /// counts.
    grant: u64,
    /// The lease's position in [`Session::by_age`].
    age: u64,
    /// The session was told to return or reduce the lease, and has not done so yet. Counted in
    /// [`Session::recalled`].
    recalled: bool,
}

impl SessionLease {
    /// Whether this lease keeps `session` from holding the same key in `mode`.
    fn excludes(&self, session: SessionId, mode: LeaseMode) -> bool {
        self.session != session && !self.mode.is_compatible(mode)
    }

    /// Marks the lease as recalled. Returns false if it was already.
    fn mark_recalled(&mut self, sessions: &mut BTreeMap<SessionId, Session>) -> bool {
        if self.recalled {
            return false;
        }

        self.recalled = true;
        if let Some(state) = sessions.get_mut(&self.session) {
            state.recalled += 1;
        }
        true
    }
}

/// Who holds the lease of one key, and which requests wait for it.
#[derive(Debug, Default)]
struct LeaseEntry {
    holders: Vec<SessionLease>,
    waiting: BTreeSet<QueuePosition>,
}

/// What the table knows of one session.
#[derive(Debug, Default)]
struct Session {
    /// Number of grants since the session's last hello.
    grants: u64,
    /// The next position in `by_age`.
    next_age: u64,
    /// The keys of all its leases, the oldest first. If it holds too many, they are recalled in this order. A
    /// further grant, or such a recall, moves a lease to the end.
    by_age: BTreeMap<u64, LeaseKey>,
    /// How many of its leases are recalled.
    recalled: usize,
    /// Its waiting requests, by id.
    requests: BTreeMap<u64, QueuePosition>,
}

/// A request that waits in the queue.
#[derive(Debug)]
struct QueuedRequest {
    session: SessionId,
    id: u64,
    leases: BTreeMap<LeaseKey, LeaseMode>,
}

/// All leases that one leader has granted or taken over.
///
/// # Invariants
/// - No two sessions hold conflicting leases of one key.
/// - A range is recalled while another session holds an exclusive lease in it.
/// - Each session lists exactly the leases that it holds, and counts the recalled ones.
/// - Each waiting request is listed by its session and by its keys, and no other one is.
/// - Each entry has a holder or a waiting request.
/// - No session has got a grant while a report is awaited.
/// - After all reports, a request waits only for recalled leases and for earlier requests.
/// - The record of a bypassed session has each range that another session holds.
#[derive(Debug)]
pub struct LeaseTable {
    entries: BTreeMap<LeaseKey, LeaseEntry>,
    sessions: BTreeMap<SessionId, Session>,
    requests: BTreeMap<QueuePosition, QueuedRequest>,
    next_position: QueuePosition,
    /// Sessions that have not reported their leases yet. Until then nothing is granted.
    awaited: BTreeSet<SessionId>,
    /// Silent sessions that the table no longer asks, each with the record of what others have got since.
    bypassed: BTreeMap<SessionId, TakenLeases>,
    /// See [`LeaseTable::reclaimed`].
    reclaimed: BTreeMap<SessionId, BTreeSet<LeaseKey>>,
    /// Messages that the caller has not taken yet.
    orders: Vec<LeaseOrder>,
    session_leases_max: usize,
}

impl LeaseTable {
    /// An empty table for a new leader. It grants nothing until each of the `awaited` sessions has reported
    /// its leases or has ended. These must be all sessions that exist.
    #[must_use]
    pub fn begin(awaited: impl IntoIterator<Item = SessionId>) -> Self {
        Self::bounded(awaited, SESSION_LEASES_MAX)
    }

    fn bounded(awaited: impl IntoIterator<Item = SessionId>, session_leases_max: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            sessions: BTreeMap::new(),
            requests: BTreeMap::new(),
            next_position: 0,
            awaited: awaited.into_iter().collect(),
            bypassed: BTreeMap::new(),
            reclaimed: BTreeMap::new(),
            orders: Vec::new(),
            session_leases_max,
        }
    }

    /// Takes the messages that must be sent.
    #[must_use]
    pub fn take_orders(&mut self) -> Vec<LeaseOrder> {
        std::mem::take(&mut self.orders)
    }

    /// The sessions that have not reported their leases yet.
    #[must_use]
    pub fn awaited(&self) -> &BTreeSet<SessionId> {
        &self.awaited
    }

    /// The sessions for which a request of another session waits, each with the oldest such request. A
    /// session whose report is awaited blocks all requests.
    #[must_use]
    pub fn blocking(&self) -> BTreeMap<SessionId, QueuePosition> {
        let mut blocking = BTreeMap::new();
        // The oldest request comes last, and so overwrites the others.
        for (&position, request) in self.requests.iter().rev() {
            blocking.extend(self.awaited.iter().map(|session| (*session, position)));
            blocking.extend(self.in_the_way(request).map(|holder| (holder.session, position)));
        }
        blocking
    }

    /// A session reports its leases on a new link. This replaces what was known of the session, so it must
    /// repeat its requests. The table refuses each reported lease that conflicts with another session's.
    pub fn hello(&mut self, session: SessionId, held: impl IntoIterator<Item = Lease>) {
        let mut to_check = self.remove_session(session);

        let mut entered = Session::default();
        let mut refused = BTreeSet::new();
        for mut lease in held {
            if lease.key.is_range() {
                // A range is never exclusive, whatever the report says.
                lease.mode = LeaseMode::Shared;
                // Another session, which is bypassed, may have created a file in the range. Its record must
                // have the range, so that the range is recalled when that session returns.
                self.note_taken(session, lease);
            }
            if self.has_conflicting_holder(session, lease.key, lease.mode) {
                refused.insert(lease.key);
            } else {
                add_lease(&mut self.entries, &mut entered, session, lease, 0);
            }
        }

        // Requests that wait for the reported leases must recall them.
        for key in entered.by_age.values() {
            to_check.extend(self.waiting(*key));
        }
        let held: Vec<LeaseKey> = entered.by_age.values().copied().collect();
        self.sessions.insert(session, entered);
        self.recall_ranges(&held);

        if !refused.is_empty() {
            let keys = refused.into_iter().collect();
            self.orders.push(LeaseOrder::Refuse { session, keys });
        }

        // After the last report, grants can begin.
        if self.awaited.remove(&session) && self.awaited.is_empty() {
            to_check.extend(self.requests.keys());
        }
        self.recall_excess(session);
        self.check_requests(to_check);
    }

    /// A session requests leases. The table ignores a request whose id is waiting already, and one of a
    /// session that has not reported its leases.
    ///
    /// # Errors
    /// [`Overrun`]. Then nothing has changed.
    pub fn acquire(&mut self, session: SessionId, id: u64, leases: &[Lease]) -> Result<(), Overrun> {
        if leases.len() > REQUEST_LEASES_MAX {
            return Err(Overrun::Leases);
        }
        if leases.iter().any(|lease| lease.key.is_range()) {
            return Err(Overrun::Range);
        }
        let Some(asking) = self.sessions.get_mut(&session) else {
            return Ok(());
        };
        if asking.requests.contains_key(&id) {
            return Ok(());
        }
        if asking.requests.len() >= SESSION_REQUESTS_MAX {
            return Err(Overrun::Requests);
        }

        let position = self.next_position;
        self.next_position += 1;
        asking.requests.insert(id, position);

        // A key that is named twice gets the greater mode.
        let mut wanted = BTreeMap::new();
        for lease in leases {
            let mode = wanted.entry(lease.key).or_insert(lease.mode);
            *mode = lease.mode.max(*mode);
        }
        for key in wanted.keys() {
            self.entries.entry(*key).or_default().waiting.insert(position);
        }
        let leases = wanted;
        self.requests
            .insert(position, QueuedRequest { session, id, leases });

        self.check_requests(BTreeSet::from([position]));
        Ok(())
    }

    /// A session returns or reduces leases. It had seen its first `grants_seen` grants when it sent this.
    /// Leases that it does not hold are ignored.
    pub fn release(&mut self, session: SessionId, leases: &[KeptLease], grants_seen: u64) {
        let mut to_check = BTreeSet::new();
        for (key, kept) in leases {
            let Some(entry) = self.entries.get_mut(key) else {
                continue;
            };
            let Some(at) = entry.holders.iter().position(|h| h.session == session) else {
                continue;
            };
            let Some(holder) = entry.holders.get_mut(at) else {
                continue;
            };

            // The release has crossed a newer grant of this lease, or it gives nothing up.
            if holder.grant > grants_seen || kept.is_some_and(|kept| kept >= holder.mode) {
                continue;
            }

            if let Some(state) = self.sessions.get_mut(&session) {
                state.recalled -= usize::from(holder.recalled);
                if kept.is_none() {
                    state.by_age.remove(&holder.age);
                }
            }
            match kept {
                Some(kept) => {
                    holder.mode = *kept;
                    holder.recalled = false;
                }
                None => drop(entry.holders.swap_remove(at)),
            }
            to_check.extend(self.waiting(*key));
            self.remove_if_unused(*key);
        }
        self.check_requests(to_check);
    }

    /// A session has created these inodes, and so has their exclusive leases without a request. It sends this
    /// *claim* before it releases the directories that have their names. So the table knows these leases
    /// before another session can find the inodes, and request them.
    pub fn claim(&mut self, session: SessionId, inodes: &[Ino]) {
        let Some(mut claiming) = self.sessions.remove(&session) else {
            return;
        };

        let mut to_check = BTreeSet::new();
        let mut refused = Vec::new();
        let keys: Vec<LeaseKey> = inodes.iter().copied().map(LeaseKey::of_inode).collect();
        let mode = LeaseMode::Exclusive;
        for &key in &keys {
            if self.has_conflicting_holder(session, key, mode) {
                refused.push(key);
            } else {
                add_lease(&mut self.entries, &mut claiming, session, Lease { key, mode }, 0);
                // A bypassed session cannot hold the lease of an inode that is new. But it may hold the range
                // around it, so its record gets the range.
                let range = key.range();
                self.note_taken(session, Lease { key: range, mode });
                to_check.extend(self.waiting(key));
            }
        }
        self.sessions.insert(session, claiming);

        self.recall_ranges(&keys);
        if !refused.is_empty() {
            self.orders.push(LeaseOrder::Refuse {
                session,
                keys: refused,
            });
        }

        self.recall_excess(session);
        self.check_requests(to_check);
    }

    /// The link to a session is down. The session keeps its leases. It must repeat its requests on the next
    /// link.
    pub fn link_down(&mut self, session: SessionId) {
        let to_check = self.drop_requests(session);
        self.check_requests(to_check);
    }

    /// The session has ended, and its leases are free.
    pub fn session_over(&mut self, session: SessionId) {
        self.forget_reclaimed(session);
        let mut to_check = self.remove_session(session);
        if self.awaited.remove(&session) && self.awaited.is_empty() {
            to_check.extend(self.requests.keys());
        }
        self.check_requests(to_check);
    }

    /// Grants the requests of `to_check` that can be granted, the oldest first, and recalls leases for the
    /// others. A grant can make further checks necessary.
    fn check_requests(&mut self, mut to_check: BTreeSet<QueuePosition>) {
        if !self.awaited.is_empty() {
            return;
        }

        while let Some(position) = to_check.pop_first() {
            let Some(request) = self.requests.get(&position) else {
                continue;
            };
            if self.may_grant(position, request) {
                to_check.extend(self.grant(position));
            } else {
                self.recall_for(position);
            }
        }

        debug_assert!(
            self.oldest_request_awaits_recalls(),
            "a request waits although no recall is on its way"
        );
    }

    /// Whether the oldest request waits for holders, and each of them has got a recall. Otherwise nothing
    /// would ever grant it.
    fn oldest_request_awaits_recalls(&self) -> bool {
        self.requests.values().next().is_none_or(|oldest| {
            self.in_the_way(oldest).next().is_some() && self.in_the_way(oldest).all(|holder| holder.recalled)
        })
    }

    /// The leases of other sessions that conflict with a request: those of its keys, and of the ranges around
    /// them.
    fn in_the_way(&self, request: &QueuedRequest) -> impl Iterator<Item = &SessionLease> {
        request.leases.iter().flat_map(|(key, mode)| {
            let entries = [*key, key.range()].map(|key| self.entries.get(&key));
            let holders = entries.into_iter().flatten().flat_map(|entry| &entry.holders);
            holders.filter(|holder| holder.excludes(request.session, *mode))
        })
    }

    /// Whether no holder is in the way, and the request would overtake no earlier, conflicting request of
    /// another session. So a stream of readers cannot starve a writer.
    fn may_grant(&self, position: QueuePosition, request: &QueuedRequest) -> bool {
        let overtakes = |(key, mode): (&LeaseKey, &LeaseMode)| {
            let entry = self.entries.get(key).into_iter();
            entry
                .flat_map(|entry| entry.waiting.range(..position))
                .filter_map(|earlier| self.requests.get(earlier))
                .filter(|other| other.session != request.session)
                .filter_map(|other| other.leases.get(key))
                .any(|wanted| !wanted.is_compatible(*mode))
        };

        self.in_the_way(request).next().is_none() && !request.leases.iter().any(overtakes)
    }

    /// Grants a request. Returns the other requests for the same keys, which must be checked again. That
    /// includes earlier ones: the grant voids a pending recall of a lease that the session held already (see
    /// `add_lease`), so a request that waits for this lease must recall it again.
    fn grant(&mut self, position: QueuePosition) -> BTreeSet<QueuePosition> {
        let Some((request, to_check)) = self.remove_request(position) else {
            return BTreeSet::new();
        };
        debug_assert!(self.awaited.is_empty(), "a grant precedes a session's report");

        let QueuedRequest { session, id, .. } = request;
        for (&key, &mode) in &request.leases {
            let is_taken = |key| self.has_conflicting_holder(session, key, mode);
            assert!(
                !is_taken(key) && !is_taken(key.range()),
                "another session holds the lease of {key}"
            );
            self.note_taken(session, Lease { key, mode });
        }

        let Some(granted) = self.sessions.get_mut(&session) else {
            return to_check;
        };
        granted.grants += 1;
        let count = granted.grants;
        for (key, mode) in request.leases {
            add_lease(&mut self.entries, granted, session, Lease { key, mode }, count);
        }

        self.orders.push(LeaseOrder::Grant { session, id });
        self.recall_excess(session);
        to_check
    }

    /// Recalls all leases that are in the way of a request.
    fn recall_for(&mut self, position: QueuePosition) {
        let Some(request) = self.requests.get(&position) else {
            return;
        };

        let mut recalls: BTreeMap<SessionId, Vec<KeptLease>> = BTreeMap::new();
        let leases = request.leases.iter();
        for (key, wanted) in leases.flat_map(|(key, wanted)| [(*key, wanted), (key.range(), wanted)]) {
            let holders = self.entries.get_mut(&key).map(|entry| entry.holders.iter_mut());
            for holder in holders.into_iter().flatten() {
                let conflict = holder.excludes(request.session, *wanted);
                if conflict && holder.mark_recalled(&mut self.sessions) {
                    // For a reader, the holder need only reduce its lease to a shared one.
                    let keep = (*wanted == LeaseMode::Shared).then_some(LeaseMode::Shared);
                    recalls.entry(holder.session).or_default().push((key, keep));
                }
            }
        }

        let recalls = recalls.into_iter();
        self.orders
            .extend(recalls.map(|(session, leases)| LeaseOrder::Recall { session, leases }));
    }

    /// Recalls the oldest leases of a session that holds too many. Those that are recalled already do not
    /// count.
    fn recall_excess(&mut self, session: SessionId) {
        let Some(state) = self.sessions.get_mut(&session) else {
            return;
        };

        let too_many = |state: &Session| state.by_age.len() - state.recalled > self.session_leases_max;
        let mut leases = Vec::new();
        while too_many(state) {
            let Some((_, key)) = state.by_age.pop_first() else {
                break;
            };

            // The lease moves to the end of the order, so that the next check begins with the others.
            let age = state.next_age;
            state.next_age += 1;
            state.by_age.insert(age, key);

            let holders = self.entries.get_mut(&key).map(|entry| entry.holders.iter_mut());
            for holder in holders.into_iter().flatten().filter(|h| h.session == session) {
                holder.age = age;
                if !holder.recalled {
                    holder.recalled = true;
                    state.recalled += 1;
                    leases.push((key, None));
                }
            }
        }

        if !leases.is_empty() {
            self.orders.push(LeaseOrder::Recall { session, leases });
        }
    }

    /// Whether another session holds a conflicting lease of this inode or range.
    fn has_conflicting_holder(&self, session: SessionId, key: LeaseKey, mode: LeaseMode) -> bool {
        let excludes = |holder: &SessionLease| holder.excludes(session, mode);
        self.entries
            .get(&key)
            .is_some_and(|entry| entry.holders.iter().any(excludes))
    }

    /// The requests that wait for this inode, or for any inode of this range.
    fn waiting(&self, key: LeaseKey) -> impl Iterator<Item = QueuePosition> {
        let entries = self.entries.range(key.members());
        entries.flat_map(|(_, entry)| entry.waiting.iter().copied())
    }

    /// Removes a session with its leases and requests. Returns the requests that must be checked again.
    fn remove_session(&mut self, session: SessionId) -> BTreeSet<QueuePosition> {
        self.bypassed.remove(&session);
        let mut to_check = self.drop_requests(session);
        let Some(gone) = self.sessions.remove(&session) else {
            return to_check;
        };

        for key in gone.by_age.into_values() {
            if let Some(entry) = self.entries.get_mut(&key) {
                entry.holders.retain(|holder| holder.session != session);
            }
            to_check.extend(self.waiting(key));
            self.remove_if_unused(key);
        }
        to_check
    }

    /// Removes a session's waiting requests. Returns the requests that must be checked again.
    fn drop_requests(&mut self, session: SessionId) -> BTreeSet<QueuePosition> {
        let waiting = self.sessions.get(&session).map(|s| s.requests.values().copied());
        let waiting: Vec<QueuePosition> = waiting.into_iter().flatten().collect();

        let mut to_check = BTreeSet::new();
        for position in waiting {
            if let Some((_, others)) = self.remove_request(position) {
                to_check.extend(others);
            }
        }
        to_check
    }

    /// Removes a request from the queue. Returns it, and the other requests for the same inodes.
    fn remove_request(
        &mut self,
        position: QueuePosition,
    ) -> Option<(QueuedRequest, BTreeSet<QueuePosition>)> {
        let request = self.requests.remove(&position)?;
        if let Some(session) = self.sessions.get_mut(&request.session) {
            session.requests.remove(&request.id);
        }
        let mut to_check = BTreeSet::new();
        for key in request.leases.keys() {
            if let Some(entry) = self.entries.get_mut(key) {
                entry.waiting.remove(&position);
                to_check.extend(&entry.waiting);
            }
            self.remove_if_unused(*key);
        }
        Some((request, to_check))
    }

    fn remove_if_unused(&mut self, key: LeaseKey) {
        let idle = |entry: &LeaseEntry| entry.holders.is_empty() && entry.waiting.is_empty();
        if self.entries.get(&key).is_some_and(idle) {
            self.entries.remove(&key);
        }
    }
}

/// Adds a lease that the session's grant number `grant` covers. If the session holds the inode in a higher
/// mode, it keeps that.
fn add_lease(
    entries: &mut BTreeMap<LeaseKey, LeaseEntry>,
    state: &mut Session,
    session: SessionId,
    lease: Lease,
    grant: u64,
) {
    let entry = entries.entry(lease.key).or_default();
    debug_assert!(
        !entry
            .holders
            .iter()
            .any(|holder| holder.excludes(session, lease.mode)),
        "two sessions hold conflicting leases"
    );

    let age = state.next_age;
    state.next_age += 1;
    state.by_age.insert(age, lease.key);

    match entry.holders.iter_mut().find(|holder| holder.session == session) {
        Some(holder) => {
            state.by_age.remove(&holder.age);
            let mode = holder.mode.max(lease.mode);

            // If the lease was recalled before this grant, the session's answer to the recall may cross the
            // grant, and is then ignored. So a new grant voids the recall, and `grant` has the waiting
            // requests repeat it. A claim (`grant` is 0) leaves the recall in force.
            let recalled = holder.recalled && grant <= holder.grant;
            state.recalled -= usize::from(holder.recalled && !recalled);

            let grant = grant.max(holder.grant);
            *holder = SessionLease {
                session,
                mode,
                grant,
                age,
                recalled,
            };
        }
        None => entry.holders.push(SessionLease {
            session,
            mode: lease.mode,
            grant,
            age,
            recalled: false,
        }),
    }
}

#[cfg(test)]
mod tests;
