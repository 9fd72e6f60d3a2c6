//! Sends requests to the other nodes.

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
