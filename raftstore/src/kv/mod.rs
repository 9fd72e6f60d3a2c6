//! The key-value engines that hold a node's metadata as sorted rows, and the traits that they share. The
//! state machine is the only writer: it writes the changes of Raft's log entries as a [`Batch`]. Any thread
//! may [`Read`]. A *snapshot* here is a view of the rows that later batches do not change.
//!
//! The journal (the write-ahead log) already has each change, so the engine is only a copy that a node can
//! rebuild. It *flushes*, which makes its batches durable, in the background. An application's fsync waits
//! for that only if the flushes have fallen so far behind that the engine's memory is full. That needs these
//! rules:
//!
//! - A power cut may remove an engine's newest batches, which the state machine then applies again from the
//!   journal. It never removes a batch in the middle, or a part of one.
//! - A full device changes nothing, and the same call succeeds later. (Only `sled` cannot go on.)
//! - After any other error, except for an expired snapshot, the engine refuses all calls, and the daemon
//!   ends.
//!
//! [`open`] stacks three layers: `guarded.rs` enforces the last rule, `row_cache.rs` caches rows, and below
//! them is one of the engines. `fjall/` is the default, an LSM tree. `sled.rs` keeps the traits independent
//! of one library, and `memory.rs` serves tests. All three pass the tests in `conformance.rs`. `store_dir.rs`
//! manages the engine's directory, and replaces a whole engine when another node sends its state.

use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

#[cfg(test)]
mod conformance;
mod contain;
mod current;
mod fjall;
mod guarded;
mod kind;
mod memory;
mod old_values;
mod row_cache;
mod scan;
mod sled;
mod store_dir;
mod written;

pub use contain::{abort_on_other_panics, panic_is_contained};
pub use guarded::OnFailure;
pub use kind::{EngineKind, EngineOptions, UnknownEngine};
pub use memory::MemoryEngine;
pub use scan::is_empty_range;
pub(crate) use scan::rest_after;
pub(crate) use store_dir::{Generation, StoreDir};
pub use store_dir::{STORE_PREFIX, StoreOptions};
pub use written::written_bytes;

use crate::disk::{self, Disk};

/// An error of an engine.
#[derive(Debug, Clone, thiserror::Error)]
pub enum KvError {
    /// The store's files are damaged or unreadable. The node rebuilds the state.
    #[error("the key-value store is damaged: {0}")]
    Damaged(String),
    /// The device is full. The state has not changed, and the same call succeeds once there is space.
    #[error("the device has no space left for the metadata: {0}")]
    Full(String),
    /// The device cannot be used at all.
    #[error("the key-value store cannot use its device: {0}")]
    Io(String),
    /// This binary does not know the store's version. The store is intact, so the node must not change it.
    #[error("the key-value store was written by another version of this program ({0}): run that version")]
    Unsupported(String),
    /// Too much has changed since this snapshot was taken. Take another one. Only `sled` returns this.
    #[error("the snapshot has expired, because too much was changed while it was read")]
    SnapshotExpired,
}

impl KvError {
    /// Whether the daemon must end after this error. An engine that has returned it refuses all later calls.
    /// The error can also come from a reader that cannot decode a row, which the engine does not notice.
    #[must_use]
    pub const fn is_final(&self) -> bool {
        !matches!(self, Self::SnapshotExpired | Self::Full(_))
    }
}

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// Pairs in key order, or reverse key order.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<Pair, KvError>> + Send + 'a>;

/// A range of keys.
pub type KeyRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Read access to an engine's newest state, or to a snapshot of it.
pub trait Read: Send + Sync {
    /// Returns the value of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError>;
    /// Returns the pairs in `range`, ascending, or descending if `reverse`. A scan needs a bounded amount of
    /// memory. It shows the state at the time of the call, even if there are writes while it runs.
    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_>;
    /// Like [`Read::scan`], but the scan owns its source. The default reads in pages, which show one state
    /// only if the source is a snapshot. So a source that can change must override it.
    fn scan_owned(self: Arc<Self>, range: KeyRange, reverse: bool) -> Scan<'static>
    where
        Self: 'static,
    {
        Box::new(scan::PagedScan::new(self, range, reverse))
    }
    /// Takes a snapshot of the rows that Raft has committed, for several reads that must fit together. The
    /// sources of `meta` that any thread reads override this. The default is `None`, for a source that needs
    /// none: it is a snapshot itself, or the caller is its only writer.
    fn pin_committed(&self) -> Result<Option<Arc<dyn Read>>, KvError> {
        Ok(None)
    }
}

/// Changes that become visible together, and survive a crash together or not at all. If a key occurs twice,
/// the later change counts.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    /// Keys with their new values, or `None` to delete the key.
    pub changes: Vec<(Bytes, Option<Bytes>)>,
}

/// A key-value engine. Only one thread writes.
pub trait Engine: Read + 'static {
    /// Applies a batch. Readers see it when this returns. It is durable after the next [`Engine::flush`].
    /// After [`KvError::Full`], nothing of it is applied.
    fn write(&self, batch: Batch) -> Result<(), KvError>;
    /// Returns a consistent view of the newest state, which later writes do not change.
    fn snapshot(&self) -> Result<Arc<dyn Read>, KvError>;
    /// Makes all earlier writes durable. After [`KvError::Full`], they are still in memory.
    fn flush(&self) -> Result<(), KvError>;
    /// Whether the engine keeps changes in memory because its device has no free space for them.
    fn lacks_space(&self) -> bool {
        false
    }
    /// Whether the next write would wait for the device.
    fn must_wait(&self) -> bool {
        false
    }
    /// Estimated memory of caches and write buffers, in bytes.
    fn memory_bytes(&self) -> u64;
}

/// Opens the engine in `dir`, or creates one there. After its first failure, it calls `on_failure` and then
/// refuses all calls. A full device is not a failure. `fjall` and `sled` always use the machine's filesystem,
/// not `disk`.
pub fn open(
    kind: EngineKind,
    disk: &Arc<dyn Disk>,
    dir: &Path,
    options: &EngineOptions,
    on_failure: OnFailure,
) -> Result<Arc<dyn Engine>, KvError> {
    let engine: Arc<dyn Engine> = match kind {
        EngineKind::Fjall => Arc::new(fjall::FjallEngine::open(dir, options)?),
        EngineKind::Sled => Arc::new(sled::SledEngine::open(dir, options)?),
        EngineKind::Memory => Arc::new(MemoryEngine::open(disk, dir)?),
    };
    let cached = row_cache::RowCache::new(engine, options.row_cache_bytes_max);
    Ok(Arc::new(guarded::Guarded::new(Arc::new(cached), on_failure)))
}

/// Classifies an error of an engine's files. Missing, truncated, malformed and unreadable files are damage,
/// which another node's state can repair. A full device is neither damage nor a failure.
fn io_error(error: &io::Error) -> KvError {
    if disk::is_full(error) {
        return KvError::Full(error.to_string());
    }
    if disk::is_unreadable(error) {
        return KvError::Damaged(format!("the device cannot read it: {error}"));
    }
    match error.kind() {
        io::ErrorKind::NotFound
        | io::ErrorKind::UnexpectedEof
        | io::ErrorKind::InvalidData
        | io::ErrorKind::InvalidInput
        | io::ErrorKind::AlreadyExists => KvError::Damaged(error.to_string()),
        _ => KvError::Io(error.to_string()),
    }
}

/// The range of all keys that start with `prefix`.
#[must_use]
pub fn prefix_range(prefix: &[u8]) -> KeyRange {
    // The range ends at the prefix with its last byte raised by one. Trailing bytes of 0xff cannot be raised
    // and are dropped. If nothing is left, the range has no end.
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return (Bound::Included(prefix.to_vec()), Bound::Excluded(end));
        }
    }
    (Bound::Included(prefix.to_vec()), Bound::Unbounded)
}

/// Creates a directory for a test. It is in memory if possible, because the device's speed does not matter.
#[cfg(test)]
pub(crate) fn test_dir() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).unwrap()
    } else {
        tempfile::tempdir().unwrap()
    }
}
