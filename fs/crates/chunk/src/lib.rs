//! Stores, replicates, repairs and reclaims the data of files.
//!
//! File data lives in *chunks*: immutable, checksummed pieces of at most 1 MiB. Only the replicated metadata
//! says which bytes of which chunk belong to which file. So a repair is a copy, and two nodes never disagree
//! about a chunk's contents. A chunk's name selects a *placement group*, and the leader assigns each group to
//! a few nodes, its *replicas*. The data of a small write travels in a Raft log entry instead. Such a
//! *payload* counts as a chunk too, is named by its log index, and is read from the journal.
//!
//! The crate knows neither file names nor gRPC. It reaches the metadata through [`MetaView`], the journal
//! through [`PayloadSource`], and other nodes through [`ChunkTransport`].
//!
//! # Main types
//!
//! - [`store::ChunkStore`] keeps this node's chunks in large files, the *packs*.
//! - [`ChunkReplicator`] writes a chunk to enough nodes for an fsync, reads it from a good copy, and serves
//!   the other nodes. [`ChunkNamer`] names its new chunks.
//! - [`ChunkMaintenance`] fetches missing and damaged chunks, drops unneeded ones, and counts garbage.
//!   [`ChunkWatcher`] tells it what each log entry has changed.
//! - [`Merger`] moves payloads into chunks, so that old journal segments can be reused.
//! - [`Cleaner`] moves the live bytes out of chunks that are partly overwritten.
//!
//! # Reading order
//!
//! 1. One node's device: `store/mod.rs`, `store/writer.rs`, `store/recover.rs`.
//! 2. A write: `replicator.rs`, `write.rs`, `targets.rs`, `replication.rs`, `serve.rs`.
//! 3. A read: `read.rs`, then `balanced_read.rs` and `balancer.rs`.
//! 4. When a chunk may go: `ids.rs`, `view.rs`, `maintenance/reclaim.rs`.
//! 5. The other background work: `maintenance/mod.rs`, `maintenance/repair.rs`.
//! 6. Freeing space: `mover.rs`, `merger.rs`, `cleaner/mod.rs`, `store/free_space.rs`.
//!
//! `docs/design/chunks.md` shows how the other crates take part.

mod arriving;
mod balanced_read;
mod balancer;
mod cleaner;
mod handoff;
mod ids;
mod local_reads;
mod low_watermark;
mod maintenance;
mod merger;
mod mover;
mod options;
mod payload;
mod promises;
mod rate_limit;
mod read;
mod replication;
mod replicator;
pub mod roles;
mod sequential_reads;
mod serve;
mod silent;
pub mod store;
mod targets;
mod transport;
mod view;
mod watcher;
mod write;

pub use self::cleaner::{Cleaner, CleaningNeed};
pub use self::ids::ChunkNamer;
pub use self::maintenance::{ChunkMaintenance, CopiesReport, MaintenanceOptions, ScrubPass, ScrubProgress};
pub use self::merger::{Merger, MergerOptions};
pub use self::options::ReplicatorOptions;
pub use self::payload::{PayloadError, PayloadSource};
pub use self::replicator::{ChunkReplicator, ReplicatorParts};
pub use self::transport::{ChunkTransport, TransportError};
pub use self::view::MetaView;
pub use self::watcher::ChunkWatcher;

#[cfg(test)]
mod tests;
