//! Answers the other nodes.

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
