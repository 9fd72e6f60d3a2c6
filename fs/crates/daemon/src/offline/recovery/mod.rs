//! Works on a store whose daemon does not run, when its cluster has lost the majority for good.
//!
//! A [`ClosedStore`] opens the journal, the metadata and the chunks without Raft. It applies the log entries
//! that the metadata lacks, so that it shows the newest files. `survey.rs` then reports what the store holds
//! and what is missing. Two commands build on that, and open the store in different ways:
//!
//! - `bramble recover` restarts a cluster from the store (`takeover.rs`). It opens the store in place, and
//!   applies only committed entries. The administrator may still decline, and the node must then be able to
//!   start as usual.
//! - `bramble export` copies the files out (`export.rs`). It saves as much as it can: uncommitted entries
//!   too, the intact entries of a damaged journal, and data from other nodes' stores (`second_store.rs`). It
//!   never writes to the store. The metadata is opened as a copy, and all other writes stay in memory
//!   (`overlay.rs`).
//!
//! File data is either in a chunk or, after a small write, in the *payload* of a log entry. A [`ChunkId`] can
//! name both.

mod export;
mod overlay;
mod second_store;
mod survey;
mod takeover;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::clock::SystemClock;
use raftstore::disk::Disk;
use raftstore::journal::{Journal, JournalError, JournalOptions, Salvage, StoreIdentity};
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, MetaStore, OpenedStore, Reader};

pub use self::export::export;
use self::overlay::OverlayDisk;
use self::second_store::SecondStore;
pub use self::survey::Survey;
pub use self::takeover::{append_takeover, registered_members, running_members, take_over};
use crate::upkeep::storage;
use bramble_chunk::roles;
use bramble_chunk::store::{ChunkStore, StoreIdentity as ChunkStoreIdentity, StoreOptions};
use bramble_data_dir::layout::{Store, StoreError};

/// Log entries are read in pieces of about this size.
const READ_BYTES_MAX: usize = 4 << 20;

/// Why a store cannot be used without its cluster.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{0}")]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error(
        "the metadata is damaged ({0}), and the log does not go back far enough to rebuild it: use the store of another node"
    )]
    MetadataDamaged(String),
    #[error(
        "the metadata ends at entry {applied}, but the log begins at entry {first}: use the store of another node"
    )]
    Gap { applied: u64, first: u64 },
    #[error(
        "nothing was changed, because {0} keeps no data: its store lacks the older files. Do not delete any store. Run \
         this command on a node with data. If this store is newer, first save the newest files: `bramble export --store \
         THIS_STORE --chunks-from STORE_WITH_DATA --to DIR`"
    )]
    WithoutData(String),
    #[error("the store {0} belongs to another cluster")]
    OtherCluster(PathBuf),
    #[error("the chunk store: {0}")]
    Chunks(String),
    #[error("{0}: {1}")]
    Io(PathBuf, std::io::Error),
}

/// How much of the log is applied when a store is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replay {
    /// Only the entries that the node knows to be committed. A damaged journal is an error.
    Committed,
    /// All entries. Of a damaged journal, those that are intact.
    Everything,
}

/// The parts of a store whose daemon does not run.
pub struct ClosedStore {
    store: Store,
    /// `None` if it is damaged.
    journal: Option<Arc<Journal>>,
    /// The intact entries of a damaged journal.
    salvage: Salvage,
    meta: MetaStore,
    chunks: ChunkStore,
    /// Stores of other nodes, which supply data that this one lacks.
    second_stores: Vec<SecondStore>,
    /// Messages about parts that could not be used.
    warnings: Vec<String>,
    /// The last entry that the metadata contained before this process applied more.
    applied_before: u64,
    /// The payload that was read last, with its log index.
    last_payload: Mutex<Option<(u64, Bytes)>>,
}

impl ClosedStore {
    /// Opens a store in place, just as its daemon does at its next start.
    pub async fn open(store: Store) -> Result<Self, RecoveryError> {
        let disk = Arc::clone(store.layout.disk());
        let meta = store.layout.meta();
        // Only committed entries may be applied, because this node may still start as usual.
        Self::open_parts(store, disk, &meta, Replay::Committed).await
    }

    /// Opens a store without changing anything in it. `scratch` is a directory for a copy of its metadata.
    pub async fn open_read_only(store: Store, scratch: &Path) -> Result<Self, RecoveryError> {
        let base = Arc::clone(store.layout.disk());
        let meta = scratch.join("meta");
        export::copy_metadata(&*base, &store.layout.meta(), &meta)?;
        Self::open_parts(store, Arc::new(OverlayDisk::new(base)), &meta, Replay::Everything).await
    }

    /// Opens the journal and the chunks through `disk`, and the metadata in the directory `meta`.
    async fn open_parts(
        store: Store,
        disk: Arc<dyn Disk>,
        meta: &Path,
        replay: Replay,
    ) -> Result<Self, RecoveryError> {
        let layout = &store.layout;
        let mut warnings = Vec::new();
        let mut salvage = Salvage::default();
        let journal = match open_journal(&disk, &store) {
            Err(
                error @ (JournalError::Damaged { .. } | JournalError::Missing(_) | JournalError::Io { .. }),
            ) if replay == Replay::Everything => {
                warnings.push(format!(
                    "the log is damaged, so some of the newest changes and small files may be missing: {error}"
                ));
                let found = Salvage::open(&*disk, &layout.journal(), &store_identity(&store));
                salvage = found.map_err(|error| RecoveryError::Io(layout.journal(), error))?;
                None
            }
            opened => Some(opened?),
        };

        let options = storage::meta_options(&store.config, meta.to_owned());
        let opened = MetaStore::open_or_damaged(Arc::clone(layout.disk()), options)?;
        // The first of the journal's ends is the last purged entry.
        let log_is_whole = journal.as_ref().is_some_and(|journal| journal.ends().0.is_none());
        let meta = match opened {
            OpenedStore::Ready(meta) => meta,
            // The log still has every entry since the first, so its replay rebuilds all metadata.
            OpenedStore::Damaged(_) if log_is_whole => MetaStore::in_memory()?,
            OpenedStore::Damaged(damaged) => {
                return Err(RecoveryError::MetadataDamaged(damaged.why().to_string()));
            }
        };

        // Bring the metadata up to date. The entries of a damaged journal apply only up to the first gap.
        let applied_before = meta.applied_index();
        if let Some(journal) = &journal {
            let (_, last) = journal.ends();
            let end = match replay {
                Replay::Committed => journal.committed(),
                Replay::Everything => last,
            };
            if let Some(end) = end {
                apply_log(journal, &meta, end.index).await?;
                journal.note_committed(end);
            }
        }
        while let Some(entry) = salvage.entry(next_index(&meta)) {
            meta.apply(&[entry])?;
        }

        let chunks = open_chunks(disk, &store)?;
        Ok(Self {
            store,
            journal,
            salvage,
            meta,
            chunks,
            second_stores: Vec::new(),
            warnings,
            applied_before,
            last_payload: Mutex::default(),
        })
    }

    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Messages about parts that could not be used.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The names of the nodes that store no chunks: the cluster's witnesses and workers.
    pub fn members_without_data(&self) -> Result<Vec<String>, KvError> {
        let without_data = roles::names_without_data(&self.reader())?;
        let names = self.reader().nodes()?.into_iter().map(|node| node.name);
        Ok(names.filter(|name| without_data.contains(name)).collect())
    }

    /// Fails if this node stores no chunks. Such a node can have the longest log, and so look like the best
    /// one to recover from. But the recovered cluster would refuse all other nodes, which have the data.
    pub fn check_keeps_data(&self) -> Result<(), RecoveryError> {
        let name = &self.store.config.name;
        if roles::names_without_data(&self.reader())?.contains(name) {
            return Err(RecoveryError::WithoutData(name.clone()));
        }
        Ok(())
    }

    fn reader(&self) -> Reader {
        self.meta.reader()
    }

    /// Whether the store has the bytes of a chunk or log payload, according to its indexes.
    fn has(&self, id: ChunkId) -> bool {
        let in_log =
            |journal: &Arc<Journal>| id.payload_index().is_some_and(|index| journal.has_payload(index));
        let is_salvaged = id
            .payload_index()
            .is_some_and(|index| self.salvage.contains(index));
        self.journal.as_ref().is_some_and(in_log)
            || is_salvaged
            || self.chunks.is_good(id)
            || self.second_stores.iter().any(|store| store.has(id))
    }

    /// Verified bytes of a chunk or log payload; `None` if there is no good copy here.
    fn read(&self, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        if let Some(payload) = id.payload_index().and_then(|index| self.payload(index)) {
            let start = offset as usize;
            let end = offset as usize + len as usize;
            return (end <= payload.len()).then(|| payload.slice(start..end));
        }

        let elsewhere = || {
            self.second_stores
                .iter()
                .find_map(|store| store.read(id, offset, len))
        };
        self.chunks.read(id, offset, len).ok().or_else(elsewhere)
    }

    /// The payload of a log entry. The last one is cached, because it may hold the bytes of many small files.
    fn payload(&self, index: u64) -> Option<Bytes> {
        let mut last = self.last_payload.lock();
        if let Some((_, payload)) = last.as_ref().filter(|(known, _)| *known == index) {
            return Some(payload.clone());
        }

        let payload = match &self.journal {
            Some(journal) => journal.payload(index).ok().flatten(),
            None => self.salvage.payload(index),
        };
        let elsewhere = self.second_stores.iter().filter_map(|store| store.payload(index));
        let payload = payload
            .into_iter()
            .chain(elsewhere)
            .find(|payload| !payload.is_empty())?;
        *last = Some((index, payload.clone()));
        Some(payload)
    }
}

/// Converts the name of a file to a path component.
fn path_of_name(name: &[u8]) -> &OsStr {
    OsStr::from_bytes(name)
}

fn open_chunks(disk: Arc<dyn Disk>, store: &Store) -> Result<ChunkStore, RecoveryError> {
    let identity = ChunkStoreIdentity::of_cluster(&store.identity.cluster_id);
    ChunkStore::open(disk, &store.layout.chunks(), identity, StoreOptions::default())
        .map_err(|error| RecoveryError::Chunks(error.to_string()))
}

fn open_journal(disk: &Arc<dyn Disk>, store: &Store) -> Result<Arc<Journal>, JournalError> {
    let config = &store.config;
    let layout = &store.layout;
    let options = JournalOptions {
        segment_bytes: config.limits.journal_segment_bytes,
        // Keep them all: the daemon decides how many it needs.
        free_segments_max: usize::MAX,
        must_exist: true,
        cache_bytes_max: 2 << 20,
        ..JournalOptions::default()
    };
    let opened = Journal::open(
        Arc::clone(disk),
        Arc::new(SystemClock),
        layout.journal(),
        store_identity(store),
        options,
    );
    opened.map(|(journal, _)| journal)
}

/// The identity that the store's journal must have.
fn store_identity(store: &Store) -> StoreIdentity {
    StoreIdentity {
        cluster_id: store.identity.cluster_id.clone(),
        node_id: store.identity.node_id,
    }
}

/// The entry that `meta` needs next.
fn next_index(meta: &MetaStore) -> u64 {
    meta.applied_state().last.map_or(0, |id| id.index + 1)
}

/// Applies the log up to `end`.
async fn apply_log(journal: &Journal, meta: &MetaStore, end: u64) -> Result<(), RecoveryError> {
    let mut next = next_index(meta);
    while next <= end {
        let entries = journal.read(next..end + 1, READ_BYTES_MAX).await?;
        let first = entries.first().map_or(end + 1, |entry| entry.log_id.index);
        if first != next {
            let applied = next.saturating_sub(1);
            return Err(RecoveryError::Gap { applied, first });
        }
        next += entries.len() as u64;
        meta.apply(&entries)?;
    }
    Ok(())
}
