//! Reads the file data that a store lacks from the store of another node, for `bramble export --chunks-from`.
//!
//! The first store supplies all metadata, and so names the data that is needed. A second store only supplies
//! bytes, and these must be the ones that the first store means:
//!
//! - An ordinary chunk is immutable, and its id is never used again. So any copy in the same cluster is
//!   right.
//! - The *payload* of a small write is named by the index of its log entry, and two logs can differ at an
//!   index. So it is taken only if both stores have the same history, and from the second journal only if the
//!   entry is committed there.

use std::sync::Arc;

use bramble_chunk::store::ChunkStore;
use bramble_data_dir::layout::Store;
use bytes::Bytes;
use raftstore::disk::Disk;
use raftstore::journal::Journal;
use raftstore::meta::ChunkId;

use super::overlay::OverlayDisk;
use super::{ClosedStore, RecoveryError, open_chunks, open_journal};

/// The data of another node's store. Its metadata is never opened, so that may be old or damaged.
pub(super) struct SecondStore {
    chunks: ChunkStore,
    journal: Option<Arc<Journal>>,
    /// Whether both stores have the same history. After `bramble recover`, the recovered node and the others
    /// have different entries with the same index.
    shares_log: bool,
    /// Holds the store's lock.
    _locked: Store,
}

impl SecondStore {
    /// The journal, if it has the payload of the entry `index` and may supply it. An entry that is not
    /// committed does not count, because another leader may have replaced it.
    fn journal_with(&self, index: u64) -> Option<&Journal> {
        let journal = self.journal.as_deref()?;
        (self.shares_log && index <= journal.committed()?.index && journal.has_payload(index))
            .then_some(journal)
    }

    /// The chunk store, if it may supply `id`. It can also hold copies of payload, which need the same
    /// history.
    fn chunks_for(&self, id: ChunkId) -> Option<&ChunkStore> {
        (self.shares_log || id.payload_index().is_none()).then_some(&self.chunks)
    }

    pub(super) fn has(&self, id: ChunkId) -> bool {
        id.payload_index()
            .and_then(|index| self.journal_with(index))
            .is_some()
            || self.chunks_for(id).is_some_and(|chunks| chunks.is_good(id))
    }

    pub(super) fn payload(&self, index: u64) -> Option<Bytes> {
        self.journal_with(index)?.payload(index).ok()?
    }

    pub(super) fn read(&self, id: ChunkId, offset: u32, len: u32) -> Option<Bytes> {
        self.chunks_for(id)?.read(id, offset, len).ok()
    }
}

impl ClosedStore {
    /// From here on, the data of `other` fills the gaps of this store. Changes nothing in `other`.
    pub fn add_chunks_from(&mut self, other: Store) -> Result<(), RecoveryError> {
        let own = &self.store.identity;
        let name = &other.config.name;
        if other.identity.cluster_id != own.cluster_id {
            return Err(RecoveryError::OtherCluster(other.layout.root().to_owned()));
        }

        // The histories have parted if this store no longer lists the other node, or if the other one was
        // recovered without this one. A recovered node refuses all ids below `refused_below`.
        let is_member = self
            .reader()
            .nodes()?
            .iter()
            .any(|node| node.id == other.identity.node_id);
        let shares_log = is_member
            && other
                .identity
                .takeover
                .is_none_or(|takeover| own.node_id >= takeover.refused_below);
        if !shares_log {
            self.warnings.push(format!(
                "a recovery or a removal has separated {name} from this node, so its log is not used. Check the files \
                 that have changed since then"
            ));
        }

        let disk: Arc<dyn Disk> = Arc::new(OverlayDisk::new(Arc::clone(other.layout.disk())));
        let journal = open_journal(&disk, &other)
            .inspect_err(|error| {
                self.warnings
                    .push(format!("the log of {name} is not used: {error}"))
            })
            .ok();
        let committed = journal.as_ref().and_then(|journal| journal.committed());
        if shares_log && committed.is_some_and(|id| id.index > self.meta.applied_index()) {
            self.warnings.push(format!(
                "the store of {name} is newer: give that one with --store for the newest files"
            ));
        }

        self.second_stores.push(SecondStore {
            chunks: open_chunks(disk, &other)?,
            journal,
            shares_log,
            _locked: other,
        });
        Ok(())
    }
}
