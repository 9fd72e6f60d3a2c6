//! The replicated state of one Bramble node: Raft's log on the device, and the filesystem's metadata that
//! results from applying that log. Raft itself is the library openraft, whose two storage traits this crate
//! implements. It knows nothing of FUSE, the network or the chunk store, which has the data of large writes.
//!
//! # The path of a change
//!
//! 1. A change of the filesystem is a [`meta::Op`]. A node wraps it in a [`meta::Proposal`], which Raft
//!    replicates as one log entry. The entry can also carry *payload*, the data of small writes.
//! 2. Each node appends the entry to its [`journal::Journal`], the write-ahead log, and syncs it. The entry's
//!    commit waits for the sync of no other file.
//! 3. Once a majority has the entry, the [`StateMachine`] passes it to the [`meta::MetaStore`], which turns
//!    it into changed rows. That depends only on the state and the entry, so all nodes get the same rows.
//! 4. The rows go into a key-value [`kv::Engine`], which flushes them in the background. A [`meta::Reader`]
//!    reads them. After a crash, the node applies the entries since the last flush again.
//!
//! So the journal is the durable record, and Raft may purge an entry only after the engine has flushed its
//! changes. A node that needs purged entries gets all rows from another node, as a Raft [`snapshot`].
//!
//! # Reading order
//!
//! 1. `raft.rs`: the types that Bramble gives to openraft.
//! 2. `disk/mod.rs`: what the code may assume about a device.
//! 3. `journal/mod.rs`: the write-ahead log.
//! 4. `kv/mod.rs`: the engines.
//! 5. `meta/mod.rs`: the ops, the rows, and the rules of `apply`. This is the largest part.
//! 6. `state_machine/mod.rs` and `snapshot/mod.rs`: how Raft drives the metadata, and copies it.
//!
//! The other modules are small tools that the crates above this one share: [`clock`], [`blocking`],
//! [`compression`], [`latency`], [`invariants`] and [`testing`].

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
