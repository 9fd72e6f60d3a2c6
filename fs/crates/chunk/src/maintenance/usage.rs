//! Tells the store how many bytes of each chunk the files use. The work follows the overwrites, so an idle store has none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bramble_base::task;
use raftstore::kv::KvError;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId, ChunkUse};
use tokio::time::Instant;

use super::{Maintainer, ROOM_CHECK_INTERVAL};
use crate::store::Shortage;
use crate::view::Fate;

/// Chunks for each read of the metadata.
const PAGE_CHUNKS: usize = 512;
const UNSETTLED_CHUNKS_MAX: usize = 8192;
/// With so many shared chunks waiting, their survey begins at once.
const SURVEY_CHUNKS_MAX: usize = 32_768;
/// A survey reads all extents of the chunks' files. The next one waits for this many times its duration.
const SURVEY_PAUSE_FACTOR: u32 = 200;
/// The same on a device that is short of room.
const SHORT_SURVEY_PAUSE_FACTOR: u32 = 20;
/// A survey has one bit for this many bytes of a chunk.
const SURVEY_UNIT_BYTES: u64 = 4096;

type UsedUnits = [u64; (CHUNK_BYTES_MAX as u64 / SURVEY_UNIT_BYTES / 64) as usize];

/// Chunks whose count is not final.
#[derive(Default)]
struct OpenCounts {
    /// Later ops may still use more of these.
    unsettled: BTreeSet<ChunkId>,
    /// Several files use parts of these. Only the extents show whether the parts overlap.
    shared: BTreeSet<ChunkId>,
}

impl Maintainer {
    pub(super) async fn usage_loop(self: Arc<Self>) {
        let (mut open, mut needs_walk, mut counted_at) = (OpenCounts::default(), true, 0);
        let mut last_survey = Instant::now()..Instant::now();
        let (mut earlier_unsettled, mut compared_at) = (BTreeSet::new(), Instant::now());
        let store = &self.replicator.store;
        loop {
            let changed = self.watcher.take_uncounted();
            needs_walk |= changed.walk;
            let mut chunks = BTreeSet::from_iter(changed.chunks.into_iter().chain(store.take_arrivals()));
            let applied = self.replicator.view.applied();
            if std::mem::replace(&mut counted_at, applied) != applied {
                chunks.append(&mut open.unsettled);
            }
            let pause_factor = || match store.room().shortage() {
                Shortage::None => SURVEY_PAUSE_FACTOR,
                _ => SHORT_SURVEY_PAUSE_FACTOR,
            };
            let counted = async {
                if !self.has_counted.load(Ordering::Relaxed) {
                    self.count_dead().await?;
                }
                if needs_walk {
                    self.count_all(&mut open).await?;
                }
                self.count(chunks, &mut open).await?;
                if !open.shared.is_empty()
                    && last_survey.end.elapsed() >= (last_survey.end - last_survey.start) * pause_factor()
                {
                    let begun = Instant::now();
                    self.survey(&mut open).await?;
                    last_survey = begun..Instant::now();
                }
                Ok::<_, KvError>(())
            };
            let counted = counted.await;
            needs_walk = counted.is_err();
            // The first survey has no pause before it.
            self.has_counted.fetch_or(counted.is_ok(), Ordering::Relaxed);
            if let Err(error) = counted {
                tracing::warn!(%error, "cannot count the garbage in chunks");
                tokio::time::sleep(self.options.retry_after).await;
            }
            if compared_at.elapsed() >= self.grace() {
                // No event reports a chunk that never got a reference, and its writer may propose nothing more.
                if !earlier_unsettled.is_disjoint(&open.unsettled) {
                    self.replicator.floor_needed.notify_one();
                }
                (earlier_unsettled, compared_at) = (open.unsettled.clone(), Instant::now());
            }
            if store.is_garbage_note_outdated() {
                let store = Arc::clone(store);
                let _ = tokio::task::spawn_blocking(move || store.save_garbage_note()).await;
            }
            task::next_round(ROOM_CHECK_INTERVAL).await;
        }
    }

    /// Brings the counts of all live chunks up to date, as the loop would over time.
    #[cfg(test)]
    pub(crate) async fn count_usage(self: &Arc<Self>) {
        let mut open = OpenCounts::default();
        self.count_all(&mut open).await.expect("count");
        self.survey(&mut open).await.expect("survey");
        self.measure_all().await.expect("measure");
    }

    /// Counts all live chunks. The walk of reclaiming finds the dead ones.
    async fn count_all(self: &Arc<Self>, open: &mut OpenCounts) -> Result<(), KvError> {
        let mut after = None;
        loop {
            let (found, last) = self
                .blocking(move |maintainer| {
                    let page = maintainer.replicator.view.chunk_uses(after, PAGE_CHUNKS)?;
                    let mut found = OpenCounts::default();
                    for chunk in &page {
                        maintainer.count_one(chunk, &mut found)?;
                    }
                    Ok((found, page.last().map(|chunk| chunk.id)))
                })
                .await?;
            self.keep_open(found, open).await?;
            after = last;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    async fn count(
        self: &Arc<Self>,
        mut chunks: BTreeSet<ChunkId>,
        open: &mut OpenCounts,
    ) -> Result<(), KvError> {
        // No event says when files stop using a payload.
        chunks.retain(|id| id.payload_index().is_none() && self.replicator.store.contains(*id));
        if chunks.is_empty() {
            return Ok(());
        }
        let found = self.blocking(move |maintainer| {
            let mut found = OpenCounts::default();
            for id in chunks {
                maintainer.count_one(&maintainer.replicator.view.chunk_use(id)?, &mut found)?;
            }
            Ok(found)
        });
        self.keep_open(found.await?, open).await
    }

    async fn keep_open(self: &Arc<Self>, found: OpenCounts, open: &mut OpenCounts) -> Result<(), KvError> {
        let room = UNSETTLED_CHUNKS_MAX - open.unsettled.len();
        open.unsettled.extend(found.unsettled.into_iter().take(room));
        open.shared.extend(found.shared);
        if open.shared.len() >= SURVEY_CHUNKS_MAX {
            self.survey(open).await?;
        }
        Ok(())
    }

    fn count_one(&self, chunk: &ChunkUse, open: &mut OpenCounts) -> Result<(), KvError> {
        let (store, view, id) = (&self.replicator.store, &self.replicator.view, chunk.id);
        let Some(len) = store.len_of(id).map(u64::from) else {
            return Ok(());
        };
        let parts = || chunk.files.iter().map(|(_, bytes)| *bytes);
        let mut used_bytes: u64 = parts().sum();
        if used_bytes == 0 {
            match view.fate(id)? {
                Fate::Dead if store.set_used_bytes(id, 0) > 0 => self.watcher.add_dead(id),
                Fate::Dead => {}
                Fate::Live | Fate::Undecided => open.unsettled.extend([id]),
            }
            return Ok(());
        }
        let earlier_bytes = store.used_bytes(id).unwrap_or(len);
        // Small files that fill a chunk exactly are too common for a survey.
        let is_whole = (used_bytes == len && earlier_bytes == len) || parts().any(|bytes| bytes >= len);
        if !is_whole && !view.is_settled(id)? {
            open.unsettled.insert(id);
            used_bytes = len;
        } else if !is_whole && chunk.files.len() > 1 {
            open.shared.insert(id);
            used_bytes = used_bytes.min(earlier_bytes);
        }
        store.set_used_bytes(id, used_bytes);
        Ok(())
    }

    /// Counts the bytes of shared chunks once, however many snapshots and clones show them.
    async fn survey(self: &Arc<Self>, open: &mut OpenCounts) -> Result<(), KvError> {
        let shared = std::mem::take(&mut open.shared);
        self.blocking(move |maintainer| {
            let (store, view) = (&maintainer.replicator.store, &maintainer.replicator.view);
            let mut chunks = BTreeMap::<_, (u64, UsedUnits)>::new();
            view.visit_extents(&shared, &mut |_, extent, id, offset| {
                let (sum, units) = chunks.entry(id).or_default();
                *sum += extent.len;
                let end = (u64::from(offset) + extent.len).min(CHUNK_BYTES_MAX.into());
                for unit in u64::from(offset) / SURVEY_UNIT_BYTES..end.div_ceil(SURVEY_UNIT_BYTES) {
                    units[unit as usize / 64] |= 1 << (unit % 64);
                }
            })?;
            for (id, (sum, units)) in chunks {
                let units: u32 = units.iter().map(|bits| bits.count_ones()).sum();
                // A chunk that has died meanwhile is counted already.
                if store.used_bytes(id).is_some() {
                    store.set_used_bytes(id, sum.min(u64::from(units) * SURVEY_UNIT_BYTES));
                }
            }
            Ok(())
        })
        .await
    }
}
