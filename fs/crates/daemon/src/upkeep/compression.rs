//! Starts the compression of the store, once the node can no longer go back to a release without it.
//!
//! An older binary would take compressed records for damage, or for data. So a store in the old format stays
//! uncompressed during an upgrade, while the node may still be downgraded. That ends when the cluster has
//! reached this binary's minimum feature level.
//!
//! The node then raises the format version in its identity file, durably, and compresses only after that.
//! Every release checks this version first, and refuses a newer store. So no binary reads records that it
//! does not know.

use std::sync::Arc;
use std::time::Duration;

use bramble_chunk::store::ChunkStore;
use bramble_data_dir::layout::{COMPRESSED_FORMAT_VERSION, Identity, Layout};
use raftstore::blocking;
use raftstore::journal::Journal;
use raftstore::meta::MetaStore;

const PAUSE_AFTER_FAILURE: Duration = Duration::from_mins(1);

/// A background task, which each start of the node runs.
pub struct CompressionStart {
    pub layout: Layout,
    pub identity: Identity,
    pub meta: Arc<MetaStore>,
    pub journal: Arc<Journal>,
    /// `None` if the administrator has switched compression off. That affects only chunks.
    pub chunks: Option<Arc<ChunkStore>>,
}

impl CompressionStart {
    /// Ends when the journal and the chunk store compress.
    pub async fn run(self) {
        if self.identity.format_version < COMPRESSED_FORMAT_VERSION {
            bramble_cluster::minimum_level::reached(&self.meta).await;

            let identity = Identity {
                format_version: COMPRESSED_FORMAT_VERSION,
                ..self.identity
            };
            while let Err(error) = blocking::in_place(|| identity.save(&self.layout)) {
                tracing::warn!(%error, "cannot begin to compress the store; trying again later");
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            }
        }

        // Every node compresses its journal, whatever its setting. The leader decides by the size of its own
        // journal when data moves out of all journals, so the others must not be larger.
        self.journal.start_compression();
        if let Some(chunks) = self.chunks {
            chunks.start_compression();
        }
    }
}
