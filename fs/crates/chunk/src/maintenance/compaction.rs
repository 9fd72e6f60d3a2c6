//! Decides when and how fast this node compacts its packs.
//!
//! A pack is a large file of chunks, and frees its space only as a whole. Compaction copies the remaining
//! chunks of a pack that is mostly garbage into the newest one. It is local to this node, and
//! `store/compact.rs` does the copying. This loop only paces it:
//!
//! - With enough free space, it searches for work every `compact_every`, gives way to applications, and keeps
//!   to its rate.
//! - On a device that is short of space, it searches each second and does not give way. Its rate rises with
//!   the *urgency*, a measure of that shortage from 0 to 1, and has no limit at 1.
//!
//! The loop can stop, fail or crash at any point. Each step verifies the chunks that it reads, and the store
//! uses a new copy only once that is durable. It removes a pack only when no chunk is left in it. So an
//! interrupted step at worst leaves a chunk twice.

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
        let mut searched_at = Instant::now();
        let mut has_failed = false;
        loop {
            task::next_round(SPACE_CHECK_INTERVAL).await;
            let store = Arc::clone(&self.replicator.store);
            if searched_at.elapsed() < self.options.compact_every
                && store.free_space().shortage() == Shortage::None
            {
                continue;
            }

            // The list of damaged chunks has no loop of its own, and is saved from this one.
            let _ = tokio::task::spawn_blocking(move || store.save_damage()).await;

            let result = self.compact().await;
            if let Err(error) = &result {
                if !has_failed {
                    tracing::warn!(%error, "cannot compact the chunk store");
                }
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            }
            searched_at = Instant::now();
            has_failed = result.is_err();
        }
    }

    /// Compacts step by step, until a step copies nothing. Damaged chunks that it meets go to repair.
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
            // Also after a step that has met only damaged chunks. The next search goes on.
            if step.copied_bytes == 0 {
                return Ok(());
            }

            self.compact_budget
                .take_urgently(StoredSize(step.copied_bytes), free_space.urgency())
                .await;
        }
    }
}
