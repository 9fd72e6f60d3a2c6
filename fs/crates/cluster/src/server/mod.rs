//! The answering side of the network between nodes. `client/` has the side that calls.
//!
//! A node has one TLS port. Read `listen` first, which starts all servers behind it. Then follow a request:
//!
//! 1. `accept` does the handshake, and sorts the connection by its kind. It uses `connection_slots` and
//!    `buffered_socket`.
//! 2. `auth` finds the calling node from its certificate.
//! 3. One of four gRPC services answers. Log entries and batches of changes use a cheaper protocol, which
//!    `frame_callers` passes to the first two services.
//!
//! The services are:
//!
//! - `raft`: votes, entries and snapshots, with `append_pipeline`.
//! - `meta`: proposals, keep-alives, leases and questions about open files, with `impersonation`.
//! - `chunk`: file data.
//! - `cluster`: joins and removals, with the rules in `removal`, `rejoins` and `spare_cards`. It reaches the
//!   rest of the daemon through the traits in `binary` and `local_docker`.

pub(crate) mod accept;
mod append_pipeline;
pub mod auth;
pub mod binary;
mod buffered_socket;
pub mod chunk;
pub mod cluster;
mod connection_slots;
mod frame_callers;
mod impersonation;
pub mod listen;
pub mod local_docker;
pub mod meta;
pub mod raft;
mod rejoins;
mod removal;
pub mod spare_cards;
