//! Decides when and how fast the store measures the garbage of chunks that hold both text and photos, for example.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_base::task;
use raftstore::compression::Encoder;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, Keeper};
use tokio::time::Instant;

use super::{Maintainer, SPACE_CHECK_INTERVAL};
use crate::store::{MeasuredUses, UnmeasuredChunk};

/// One read of the files' extents serves this many chunks.
const MEASURED_CHUNKS_MAX: usize = 2048;
/// Measuring reads the device, so it pauses after this time.
const MEASURING_TIME_MAX: Duration = Duration::from_millis(250);
/// A pause lasts this many times as long as the work before it.
const MEASURING_PAUSE_FACTOR: u32 = 200;
const URGENT_PAUSE_FACTOR: u32 = 3;
/// Measuring is urgent if it may add one part in this many to the free space.
const URGENT_FREE_PARTS: u64 = 32;

impl Maintainer {
    pub(super) async fn measuring_loop(self: Arc<Self>) {
        loop {
            task::next_round(SPACE_CHECK_INTERVAL).await;
            if !self.has_counted.load(Ordering::Relaxed) {
                continue;
            }
            if let Err(error) = self.measure_all().await {
                tracing::warn!(%error, "cannot measure the garbage in compressed chunks");
                tokio::time::sleep(self.options.retry_after).await;
            }
            self.replicator.store.drop_inherited_garbage();
        }
    }

    pub(super) async fn measure_all(self: &Arc<Self>) -> Result<(), KvError> {
        self.measure(MeasuredUses::All).await?;
        self.measure(MeasuredUses::Lasting).await
    }

    fn unmeasured_bytes(&self, uses: MeasuredUses) -> u64 {
        match uses {
            MeasuredUses::All => self.replicator.store.unmeasured_bytes(),
            MeasuredUses::Lasting => self.replicator.store.unmeasured_expiring_bytes(),
        }
    }

    async fn measure(self: &Arc<Self>, uses: MeasuredUses) -> Result<(), KvError> {
        let (mut chunks, mut after) = (Vec::new(), None);
        while self.unmeasured_bytes(uses) > 0 {
            let begun = Instant::now();
            if chunks.is_empty() {
                chunks = self
                    .blocking(move |maintainer| maintainer.find_uses(after, uses))
                    .await?;
                let Some(last) = chunks.last() else { break };
                after = Some(last.id);
            }
            chunks = self
                .blocking(move |maintainer| Ok(maintainer.measure_some(chunks)))
                .await?;
            let work = begun.elapsed();
            while begun.elapsed() < work * (1 + self.measuring_pause_factor()) {
                tokio::time::sleep(MEASURING_TIME_MAX).await;
            }
        }
        Ok(())
    }

    fn measuring_pause_factor(&self) -> u32 {
        let store = &self.replicator.store;
        // `df` offers the garbage that the last daemon knew, so the cleaner must be able to find it.
        if store.inherited_garbage_bytes() > store.found_garbage_bytes() {
            return URGENT_PAUSE_FACTOR;
        }
        store.drop_inherited_garbage();
        let free_space = store.free_space();
        if store.unmeasured_bytes() > free_space.free_bytes() / URGENT_FREE_PARTS
            || store.unmeasured_expiring_bytes() > free_space.offered_bytes() / URGENT_FREE_PARTS
        {
            URGENT_PAUSE_FACTOR
        } else {
            MEASURING_PAUSE_FACTOR
        }
    }

    fn find_uses(&self, after: Option<ChunkId>, uses: MeasuredUses) -> Result<Vec<UnmeasuredChunk>, KvError> {
        let store = &self.replicator.store;
        let chunks = match uses {
            MeasuredUses::All => store.unmeasured_chunks(after, MEASURED_CHUNKS_MAX),
            MeasuredUses::Lasting => store.unmeasured_shadows(after, MEASURED_CHUNKS_MAX),
        };
        let mut chunks: BTreeMap<_, _> = chunks.into_iter().map(|chunk| (chunk.id, chunk)).collect();

        let ids = chunks.keys().copied().collect();
        let keepers = self.keepers()?;
        self.replicator
            .view
            .visit_extents(&ids, &mut |ino, extent, id, offset| {
                if uses == MeasuredUses::All
                    || !matches!(keepers.of_extent(ino, &extent)?, Keeper::Expiring(_))
                {
                    chunks
                        .entry(id)
                        .and_modify(|chunk| chunk.add_use(offset, extent.len));
                }
                Ok(())
            })?;
        Ok(chunks.into_values().collect())
    }

    /// Returns the chunks for which the time has not lasted.
    fn measure_some(&self, mut chunks: Vec<UnmeasuredChunk>) -> Vec<UnmeasuredChunk> {
        let (begun, mut encoder) = (Instant::now(), Encoder::default());
        while begun.elapsed() < MEASURING_TIME_MAX
            && let Some(chunk) = chunks.pop()
        {
            self.replicator.store.measure(&chunk, &mut encoder);
        }
        chunks
    }
}
