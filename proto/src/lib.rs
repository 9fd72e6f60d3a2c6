//! The wire protocol between Bramble nodes: messages and gRPC services.
//!
//! `bramble.v1.rs` is generated from `proto/bramble.proto`. After a change there, run
//! `BRAMBLE_GENERATE=1 cargo test -p bramble-proto`.
#![allow(clippy::all)]

mod codec;

// Included, not a module: rustfmt leaves it as the generator wrote it.
include!("bramble.v1.rs");
