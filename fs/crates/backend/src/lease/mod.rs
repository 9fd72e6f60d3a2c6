//! The protocol of leases: permissions to read and change inodes without asking the cluster.
//!
//! Without leases, each read would have to ask the leader whether this node's copy of the metadata is
//! current, and each change would wait for a commit. A lease is the leader's promise that no other node
//! changes an inode meanwhile. It covers the inode's attributes, its contents, and the names in it. Leases
//! belong to a node's *session*, its connection to the cluster. Many sessions can hold a lease as
//! [`LeaseMode::Shared`], and answer reads from their own state. Only one can hold it as
//! [`LeaseMode::Exclusive`], and that one may also make changes and commit them later. [`LeaseSubject`] lists
//! the few other things that have leases.
//!
//! # Messages
//!
//! A holder sends [`ToLeader`], and receives the leader's messages as calls of [`LeaseHolder`].
//!
//! 1. On each new link to a leader, the holder reports all its leases. The leader keeps leases only in
//!    memory, so a new leader grants nothing until each session has reported, has ended, or has been silent
//!    for so long that its leases have expired.
//! 2. The holder requests leases. If another session holds a conflicting one, the leader *recalls* it. That
//!    session commits its changes, and releases the lease.
//! 3. The leader grants the request, with a log index. Once the new holder has applied the log up to that
//!    index, it has all changes of earlier holders, and may use the lease.
//!
//! A node that creates an inode has its exclusive lease without a request. It *claims* the lease from the
//! leader before another node can find the inode.
//!
//! All leases of a session end with it, and the leader gives away those of a session that has been silent for
//! a while. So a node may use its leases only until [`LeaseHolder::valid_until`], which moves on each time
//! that the leader confirms one of the node's periodic keep-alive messages. The leases end 4 s after the node
//! has sent that message. The leader waits at least 5 s before it gives them away, which allows for the drift
//! of the two monotonic clocks. It first *suspends* the session through the log, so that the cluster refuses
//! the silent node's late changes.
//!
//! `table.rs` is the leader's side, `cache.rs` the holder's, and `link.rs` the queue from one to the other.

pub mod cache;
mod contended;
mod kernel_answers;
mod key;
mod link;
pub(crate) mod range_requests;
pub mod table;

use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::meta::{Ino, SessionId};

pub use key::{LeaseKey, LeaseSubject};
pub use link::{GrantCount, LINK_MESSAGES_MAX, LeaseLink, LinkReceiver};

/// A short name for tests.
#[cfg(test)]
pub(crate) const fn inode_key(ino: Ino) -> LeaseKey {
    LeaseKey::of_inode(ino)
}

/// Leases that one session may hold. The leader recalls the oldest ones beyond that.
pub const SESSION_LEASES_MAX: usize = 65_536;
/// Leases in one [`ToLeader::Acquire`].
pub const REQUEST_LEASES_MAX: usize = 1024;
/// Requests of one session that may wait at a time.
pub const SESSION_REQUESTS_MAX: usize = 4096;
/// A daemon that continues the mount of an earlier one must wait until the kernel's cached names and
/// attributes have expired. This is a margin for that wait: the kernel may store an answer this late, and so
/// keep it this much longer than its TTL.
pub const CACHE_DELAY_MAX: Duration = Duration::from_millis(250);

/// What a lease permits. The order matters: the greater mode includes the lesser one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LeaseMode {
    /// The node may read from its own state.
    Shared,
    /// The node may also make changes, and commit them later.
    Exclusive,
}

impl LeaseMode {
    /// Whether two sessions may hold these modes on the same inode.
    #[must_use]
    pub const fn is_compatible(self, other: Self) -> bool {
        matches!((self, other), (Self::Shared, Self::Shared))
    }
}

/// A permission to use what `key` names. An exclusive lease includes a shared one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lease {
    pub key: LeaseKey,
    pub mode: LeaseMode,
}

impl Lease {
    #[must_use]
    pub const fn of_inode(ino: Ino, mode: LeaseMode) -> Self {
        let key = LeaseKey::of_inode(ino);
        Self { key, mode }
    }

    /// Converts an entry of the map in which the mount log keeps the leases for the next daemon.
    #[must_use]
    pub fn logged((key, is_exclusive): (&LeaseKey, &bool)) -> Self {
        let mode = if *is_exclusive {
            LeaseMode::Exclusive
        } else {
            LeaseMode::Shared
        };
        Self { key: *key, mode }
    }
}

/// One lease of a recall or a release: its key, and the mode that its holder keeps. `None` ends the lease.
/// Nothing changes if the holder has this mode or less.
pub type KeptLease = (LeaseKey, Option<LeaseMode>);

/// Messages from a lease holder to the leader. Their order matters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToLeader {
    /// Requests all of these leases at once, at most [`REQUEST_LEASES_MAX`]. The leader may answer late, but
    /// grants each request within the limits above while the session lives. [`LeaseHolder::granted`] gets the
    /// answer.
    Acquire {
        /// Chosen by the holder. A session never uses an id twice.
        id: u64,
        /// The leases that the holder needs. It keeps those that it has.
        leases: Vec<Lease>,
    },
    /// Requests one shared lease for the attributes of a *range* of 4,096 inodes. The leader grants it at
    /// once if it knows that no other session holds or wants an exclusive lease in the range. Otherwise it
    /// does not answer.
    TryRange {
        /// Chosen by the holder, from the same sequence as for `Acquire`.
        id: u64,
        /// The [range](LeaseKey::range).
        range: LeaseKey,
    },
    /// Releases leases, or reduces them to `Shared`. The changes that were made under them are committed, and
    /// this node has applied them.
    ///
    /// A lease ends when this message is sent. A grant that arrives later is a new lease.
    Release { leases: Vec<KeptLease> },
    /// Reports inodes that this node has created. No other node can know them yet, so this node has exclusive
    /// leases of them.
    Claim { inodes: Vec<Ino> },
}

/// The leases of a node, and its uncommitted changes. For `bramble status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HolderStatus {
    /// Number of shared leases.
    pub shared: usize,
    /// Number of exclusive leases.
    pub exclusive: usize,
    /// Requests for leases since the daemon started.
    pub requests: u64,
    /// Written bytes that are not committed.
    pub pending_bytes: usize,
    /// Changes of names and attributes that are not committed.
    pub pending_changes: usize,
    /// Age of the oldest uncommitted change.
    pub oldest: Option<Duration>,
    /// For how long the oldest unanswered recall has waited.
    pub oldest_recall: Option<Duration>,
    /// From this number of pending bytes on, they are committed although nobody waits.
    pub batch_bytes: usize,
    /// If a batch has more bytes than this, they are stored as chunks.
    pub inline_bytes_max: usize,
}

/// Receives the leader's messages, in the order in which the leader sent them. The methods must not block.
pub trait LeaseHolder: Send + Sync + 'static {
    /// A link to a leader is up for `session`. Returns all leases that this node holds, including those of
    /// inodes that it has created. The holder must repeat unanswered requests through `link`. Earlier links
    /// are dead.
    fn connected(&self, session: SessionId, link: LeaseLink) -> Vec<Lease>;
    /// The leader has found that another session holds conflicting leases with these keys. That is a defence
    /// against a bug: the protocol does not lead there. The holder must drop these leases.
    fn refused(&self, keys: Vec<LeaseKey>);
    /// The leader has refused the report of [`LeaseHolder::connected`], because it has given some of these
    /// leases to others while this node was silent. The holder must give up each lease that it can do
    /// without. If its next report still has one that another session has got as an exclusive lease, the
    /// session ends.
    fn bypassed(&self) {}
    /// The leader has granted a request. The leases can be used once this node has applied `log_index`: then
    /// its state contains all changes of earlier holders.
    fn granted(&self, id: u64, log_index: u64);
    /// Another session needs these leases. The holder must return or reduce them with [`ToLeader::Release`],
    /// even if it does not hold them any more, and without waiting for its own requests. It must stop new
    /// uses of a range at once, because another node may just have created an inode in it.
    fn recalled(&self, leases: Vec<KeptLease>);
    /// The leases of `session` may be used until `at`, unless this is extended.
    fn valid_until(&self, session: SessionId, at: Moment);
    /// The session has ended. All its leases and uncommitted changes are lost.
    fn session_over(&self, session: SessionId);
    /// For `bramble status`. May be called at any time and from any task.
    fn status(&self) -> HolderStatus {
        HolderStatus::default()
    }
}
