//! The replicated part of Bramble: the journal (Raft's log and votes, and the data of small writes), the
//! key-value engines, and the metadata state machine that applies Raft's log.
//!
//! This crate does not depend on FUSE, the network or the chunk store.

#![warn(missing_docs)]

pub mod blocking;
pub mod clock;
pub mod compression;
pub mod disk;
pub mod invariants;
pub mod journal;
pub mod kv;
pub mod latency;
#[expect(
    missing_docs,
    reason = "the names of most fields of ops and records say everything"
)]
pub mod meta;
pub mod raft;
pub mod snapshot;
pub mod state_machine;
pub mod testing;

pub use raft::TypeConfig;
pub use state_machine::StateMachine;
