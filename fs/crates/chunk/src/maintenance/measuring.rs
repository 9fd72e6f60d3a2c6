//! Paces the measuring of garbage in compressed chunks whose parts shrink differently.
//!
//! Garbage is stored bytes that no file uses. `df` offers it as free, because the *cleaner* can free it. The
//! store knows how many bytes of a chunk are unused, but not which. In a chunk with both text and photos, a
//! deleted photo frees far more of the device than deleted text. The store assumes the worse case, so `df`
//! can offer too little. This loop finds the used ranges of such chunks in the files' extents (their pointers
//! into chunks), and lets the store measure what they take (`store/measurement.rs`). It does the same for the
//! bytes that outlast the *expiring* snapshots, which Bramble removes by itself, because `df` offers the
//! space of those snapshots too.
//!
//! Measuring reads the device and compresses, so it works in short turns with long pauses. The pauses are
//! short only while the result may change the free space noticeably. A late measurement only hides garbage
//! from `df` and the cleaner for longer.
//!
//! Files go on changing during the pauses, so the ranges can be stale. The store ignores a measurement of
//! garbage if the chunk has been rewritten, or if files use more of it by now. No chunk is dropped because of
//! a measurement.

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
/// The same while measuring is urgent.
const URGENT_PAUSE_FACTOR: u32 = 3;
/// Measuring is urgent if it may add one part in this many to the free space.
const URGENT_FREE_PARTS: u64 = 32;

impl Maintainer {
    pub(super) async fn measuring_loop(self: Arc<Self>) {
        loop {
            task::next_round(SPACE_CHECK_INTERVAL).await;
            // Only the first count of used bytes shows which chunks need measuring.
            if !self.has_counted.load(Ordering::Relaxed) {
                continue;
            }

            if let Err(error) = self.measure_all().await {
                tracing::warn!(%error, "cannot measure the garbage in compressed chunks");
                tokio::time::sleep(self.options.retry_after).await;
            }

            // This daemon now has its own figure of the garbage, in place of the one that the last daemon
            // saved.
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

    /// One pass over the chunks that need a measurement of these `uses`, with its pauses.
    async fn measure(self: &Arc<Self>, uses: MeasuredUses) -> Result<(), KvError> {
        let mut chunks = Vec::new();
        let mut after = None;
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

            // Sleep in short steps, so that the pause ends early if measuring becomes urgent. The `1 +`
            // stands for the work itself, which `begun` includes.
            let work = begun.elapsed();
            while begun.elapsed() < work * (1 + self.measuring_pause_factor()) {
                tokio::time::sleep(MEASURING_TIME_MAX).await;
            }
        }
        Ok(())
    }

    /// How many times as long as the work the next pause lasts. Also drops the last daemon's total of
    /// garbage, once this daemon has found as much.
    fn measuring_pause_factor(&self) -> u32 {
        let store = &self.replicator.store;
        // After a restart, `df` offers the garbage that the last daemon knew. The cleaner can free only the
        // garbage that this daemon has found, so hurry until the two agree.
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

    /// The next chunks after `after` that need a measurement, each with the ranges that files use. Blocks.
    fn find_uses(&self, after: Option<ChunkId>, uses: MeasuredUses) -> Result<Vec<UnmeasuredChunk>, KvError> {
        let store = &self.replicator.store;
        let chunks = match uses {
            MeasuredUses::All => store.unmeasured_chunks(after, MEASURED_CHUNKS_MAX),
            // A chunk's *shadow* has the counts that it would have without the expiring snapshots.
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

    /// Measures chunks for up to [`MEASURING_TIME_MAX`], and returns the remaining ones. Blocks.
    fn measure_some(&self, mut chunks: Vec<UnmeasuredChunk>) -> Vec<UnmeasuredChunk> {
        let begun = Instant::now();
        let mut encoder = Encoder::default();
        while begun.elapsed() < MEASURING_TIME_MAX
            && let Some(chunk) = chunks.pop()
        {
            self.replicator.store.measure(&chunk, &mut encoder);
        }
        chunks
    }
}
