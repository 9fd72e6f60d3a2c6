//! The gRPC services of a node.

pub mod accept;
pub mod auth;
mod caller_places;
pub mod chunk;
pub mod cluster;
mod join_room;
pub mod listen;
pub mod meta;
mod ownership;
pub mod program;
pub mod raft;
mod removal;
pub mod spare_cards;
pub mod swarm;
