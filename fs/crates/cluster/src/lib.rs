//! Connects this node with the others: proposals, sessions, addresses, and the leader's work.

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

/// What most services of the cluster use.
#[derive(Clone)]
pub struct ClusterParts {
    pub id: NodeId,
    pub raft: Raft,
    pub meta: Arc<MetaStore>,
    pub directory: Arc<Directory>,
    pub peers: Arc<Peers>,
    pub leadership: Arc<Leadership>,
    pub clock: Arc<dyn Clock>,
}
