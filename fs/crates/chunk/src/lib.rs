//! Chunks: the local store, replication, repair, reclaiming and merging.
//!
//! [`store`] keeps this node's chunks. [`ChunkReplicator`] writes a chunk to enough nodes for an fsync,
//! reads it from the nearest good copy, and serves the other nodes. [`ChunkMaintenance`]
//! fetches missing and damaged chunks and drops unneeded ones. [`Merger`] moves payloads out of old journal
//! segments. [`Cleaner`] moves live bytes out of sparse chunks.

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
mod scans;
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
