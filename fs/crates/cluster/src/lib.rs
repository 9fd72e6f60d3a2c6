//! Makes one replicated filesystem out of several nodes.
//!
//! The crates below this one have the parts of a single node: the Raft log and the state machine
//! (`raftstore`), and the file data (`chunk`). This crate connects those parts with the other nodes. It has
//! three jobs:
//!
//! - It offers the layers above a backend that commits each change through Raft.
//! - It carries all requests between nodes.
//! - It does the work of the leader: it grants leases, watches sessions, and decides who votes and who stores
//!   which chunks.
//!
//! # Terms
//!
//! An *op* is a change of the replicated state, and a *proposal* is an op on its way into the log. A *lease*
//! lets a node use an inode without asking the leader. A node's proposals, leases and file locks belong to
//! its *session*, which the node renews with a *keep-alive* each second. The leader *suspends* the session of
//! a silent node: the state machine then refuses its proposals, but its locks stay. If other nodes wait for
//! its leases, the leader also *bypasses* the session: it grants those leases without a recall. Later, the
//! session resumes or ends. ARCHITECTURE.md draws these states, and has the glossary.
//!
//! # Main types
//!
//! - [`backend::NodeBackend`] is the cluster as the filesystem sees it.
//! - [`proposer::Proposer`] commits each proposal exactly once.
//! - [`session::SessionKeeper`] keeps this node's session open, and knows until when its leases are valid.
//! - [`leader::leadership::Leadership`] answers the requests to the leader. Each node has one, which refers
//!   callers to the leader while another node leads.
//! - [`ClusterParts`] bundles the handles that most tasks need. The crate `daemon` builds all of these, and
//!   starts the tasks.
//!
//! # Reading order
//!
//! 1. The way of a change: `backend.rs`, `proposer.rs`, `sequence.rs`, and then `leader/leadership.rs`.
//!    `raft.rs` configures openraft, and `coalesce.rs` lets reads share a read index.
//! 2. Sessions and leases on each node: `session.rs`, `lease_client.rs`, `view.rs`, `open_record.rs` and
//!    `early_keep_alive.rs`.
//! 3. The leader's side of them, and its periodic work: `leader/mod.rs` gives the order.
//! 4. The network: `client/` sends requests, and `server/` answers them. Most use gRPC. The two most frequent
//!    ones, proposals and Raft's append requests, use the lighter format of `frames.rs`. `silent_peers.rs`
//!    detects dead connections.
//! 5. Free space: `space.rs`, `write_limiter.rs` and `forecast.rs`.
//! 6. Changes outside of any session: `system_changes.rs` and `shared_records.rs`.
//! 7. Checks that find a node in a bad state: `fail_slow/` (it is slow), `journal_check/` (it runs on an old
//!    copy of its store), `checksums.rs` (its metadata differs), `former_members.rs` (it runs a second
//!    cluster), and `minimum_level.rs` (the cluster is too old for its binary).

pub mod backend;
pub mod checksums;
pub mod client;
mod coalesce;
pub mod early_keep_alive;
pub mod fail_slow;
pub mod forecast;
pub mod former_members;
pub mod frames;
#[cfg(test)]
mod fuzz;
pub mod journal_check;
pub mod leader;
pub mod lease_client;
pub mod minimum_level;
pub mod open_record;
pub mod proposer;
pub mod raft;
mod sequence;
pub mod server;
pub mod session;
pub mod shared_records;
mod silent_peers;
pub mod space;
pub mod system_changes;
mod view;
mod write_limiter;

use std::sync::Arc;

use raftstore::clock::Clock;
use raftstore::meta::{MetaStore, NodeId};

use self::client::directory::Directory;
use self::client::peers::Peers;
use self::leader::leadership::Leadership;
use self::raft::Raft;

/// The handles that most tasks of this crate need. A clone shares them.
#[derive(Clone)]
pub struct ClusterParts {
    /// The id of this node.
    pub id: NodeId,
    pub raft: Raft,
    /// This node's copy of the replicated state.
    pub meta: Arc<MetaStore>,
    /// The names and addresses of the members.
    pub directory: Arc<Directory>,
    /// The connections to the other nodes.
    pub peers: Arc<Peers>,
    pub leadership: Arc<Leadership>,
    pub clock: Arc<dyn Clock>,
}
