//! Answers the command line.
//!
//! A command such as `bramble status` talks gRPC to the daemon of its own machine, through a Unix socket in
//! the store (`socket.rs`). `admin.rs` receives all requests. It passes those for tokens and nodes to
//! `commands.rs`, and those for volumes to `volumes.rs`. `changes.rs` describes what they have changed, for
//! `bramble events`.

pub(crate) mod admin;
mod changes;
pub(crate) mod commands;
pub mod socket;
pub(crate) mod volumes;
