//! The gRPC messages and services of Bramble. This crate has no logic, and imports no other crate of Bramble.
//!
//! Read `proto/bramble.proto`, which documents each call. It has five services:
//!
//! - `Raft`: votes, heartbeats and snapshots.
//! - `Meta`: proposals, keep-alives and leases, and questions about the files that a node has open.
//! - `Chunk`: stores and reads file data.
//! - `Cluster`: joins and removals of nodes, and questions about a node's machine.
//! - `Admin`: requests of the command line to its own node, through a Unix socket.
//!
//! Log entries and batches of changes do not use gRPC: see "Frames between nodes" in docs/FORMAT.md.
//!
//! `bramble.v1.rs` is generated from the `.proto` file, and encodes its messages with `codec.rs`. After a
//! change of the `.proto` file, run `BRAMBLE_GENERATE=1 cargo test -p bramble-proto`.
#![allow(clippy::all)]

mod codec;

// Included, not a module: rustfmt leaves it as the generator wrote it.
include!("bramble.v1.rs");
