//! The calling side of the network between nodes. `server/` has the side that answers.
//!
//! Read these first, because all others use them:
//!
//! - `wire`: the errors of a call, and whether the callee may have done it.
//! - `directory`: the members and their addresses.
//! - `peers`: the connections to those addresses. `names` resolves host names for it.
//! - `calls`: one request with a time limit.
//!
//! The other modules each serve one kind of traffic:
//!
//! - Requests to the leader: `leader_client`, with `batch_connection` and `lease_wire`.
//! - Raft: `raft_network`. It sends entries with `append_stream`, groups them with `commit_reports` and
//!   `entry_groups`, and watches the receivers with `answers` and `followers`. `snapshot_frames` and
//!   `transfers` serve its snapshots. `raft_wire` keeps the bytes of its messages stable.
//! - File data: `chunk_transport`.
//! - A machine that is not a member yet: `joiner`.

pub(crate) mod answers;
mod append_stream;
mod batch_connection;
pub mod calls;
pub mod chunk_transport;
pub mod commit_reports;
pub mod directory;
mod entry_groups;
pub(crate) mod followers;
pub mod joiner;
pub mod leader_client;
pub mod lease_wire;
mod names;
pub mod peers;
#[cfg(test)]
mod raft_bytes;
pub mod raft_network;
pub(crate) mod raft_wire;
pub mod snapshot_frames;
pub mod transfers;
pub mod wire;
