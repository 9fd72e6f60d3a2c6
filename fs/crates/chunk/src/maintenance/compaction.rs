//! Decides when and how fast this node compacts its packs.

use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use raftstore::compression::StoredSize;
use tokio::time::Instant;

use super::{Maintainer, SPACE_CHECK_INTERVAL};
use crate::store::{ChunkStoreError, Shortage};

/// Bytes that compaction copies before it waits for its rate limit.
const STEP_BYTES: u64 = 1 << 20;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);

impl Maintainer {
    pub(super) async fn compact_loop(self: Arc<Self>) {
        let (mut searched_at, mut has_failed) = (Instant::now(), false);
        loop {
            task::next_round(SPACE_CHECK_INTERVAL).await;
            let store = Arc::clone(&self.replicator.store);
            if searched_at.elapsed() < self.options.compact_every
                && store.free_space().shortage() == Shortage::None
            {
                continue;
            }
            let _ = tokio::task::spawn_blocking(move || store.save_damage()).await;
            let result = self.compact().await;
            if let Err(error) = &result {
                if !has_failed {
                    tracing::warn!(%error, "cannot compact the chunk store");
                }
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            }
            (searched_at, has_failed) = (Instant::now(), result.is_err());
        }
    }

    pub(crate) async fn compact(&self) -> Result<(), ChunkStoreError> {
        let store = &self.replicator.store;
        loop {
            let free_space = store.free_space();
            if free_space.shortage() == Shortage::None {
                self.yield_to_applications().await;
            }
            let step = store.compact_step(STEP_BYTES).await?;
            for id in &step.damaged {
                self.replicator.request_repair(*id);
            }
            if step.copied_bytes == 0 {
                return Ok(());
            }
            self.compact_budget
                .take_urgently(StoredSize(step.copied_bytes), free_space.urgency())
                .await;
        }
    }
}
