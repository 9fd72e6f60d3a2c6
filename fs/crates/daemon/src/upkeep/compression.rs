//! Starts the compression of the store, once the node can no longer go back to a release without it.

use std::sync::Arc;
use std::time::Duration;

use bramble_chunk::store::ChunkStore;
use bramble_data_dir::layout::{COMPRESSED_FORMAT_VERSION, Identity, Layout};
use raftstore::blocking;
use raftstore::journal::Journal;
use raftstore::meta::MetaStore;

const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(60);

pub struct CompressionStart {
    pub layout: Layout,
    pub identity: Identity,
    pub meta: Arc<MetaStore>,
    pub journal: Arc<Journal>,
    /// `None` if the administrator wants raw chunks.
    pub chunks: Option<Arc<ChunkStore>>,
}

impl CompressionStart {
    /// Ends when the journal and the chunk store compress.
    pub async fn run(self) {
        if self.identity.format_version < COMPRESSED_FORMAT_VERSION {
            bramble_cluster::minimum_level::reached(&self.meta).await;
            // Each release checks this version first. Without it, one would take compressed records for damage or for data.
            let identity = Identity {
                format_version: COMPRESSED_FORMAT_VERSION,
                ..self.identity
            };
            while let Err(error) = blocking::in_place(|| identity.save(&self.layout)) {
                tracing::warn!(%error, "cannot begin to compress the store; trying again later");
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
        // The leader limits all journals by the size of its own, so they must shrink alike.
        self.journal.start_compression();
        if let Some(chunks) = self.chunks {
            chunks.start_compression();
        }
    }
}
