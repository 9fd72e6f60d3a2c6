//! Counts how many bytes of each local chunk the files use, and records that in this node's chunk store. The
//! rest is garbage, which `df` offers as free, and which the *cleaner* frees by copying the used bytes
//! elsewhere.
//!
//! The counts are not replicated, and may be out of date. A wrong count can cost a needless copy or a wrong
//! figure in `df`, but no chunk is deleted because of it. This loop only names chunks that look *dead*, which
//! means that no file uses them or ever will, and `reclaim.rs` reads the metadata again before it drops one.
//! The cleaner, too, finds the bytes to copy in the metadata, and not in these counts.
//!
//! # Counting
//!
//! Used bytes are of two kinds. *Expiring* bytes are used only by snapshots that Bramble removes by itself.
//! `df` offers them as free, too. Used bytes and snapshots that do not expire are *lasting*.
//!
//! The *watcher* collects the log's events about each chunk that loses or gains users, so usually only those
//! are counted again. A count reads the *view*, this node's copy of the metadata, and sets the chunk's figure
//! anew. It adds no differences, so a repeated count does no harm, and errors do not pile up. A *walk* over
//! all chunks is needed after a start, after events were lost (a full queue, a failed count, a Raft
//! snapshot), and after the removal of a lasting snapshot. A chunk is counted in up to two steps:
//!
//! 1. Its references say how many bytes each file uses. For one file, that figure is taken as it is. It is
//!    too high if the file uses a range twice, which only hides garbage.
//! 2. If several files or snapshots use parts of it, the parts may overlap, and their sum is only an upper
//!    bound. A *survey* then reads the *extents* of these files, their pointers into chunks, and counts
//!    overlapping parts once. That is expensive, so it runs for many chunks together, with long pauses.
//!
//! A partly used chunk counts as fully used while it is *unsettled*, which means that its writer may still
//! commit changes that refer to more of it. It is counted again after later log entries.
//!
//! The same steps find the expiring bytes (`expiring.rs`). They ask for the *keeper* of each part: the file
//! itself, a lasting snapshot, or a *span* of consecutive expiring snapshots. [`Keepers`] is the list of
//! snapshots that gives the answer. It is a span because all snapshots between two changes of a file show the
//! same bytes, which become free only when the last of them goes.
//!
//! # After a restart
//!
//! The first walk can take minutes, and a restart must not change `df`. So the loop saves the totals of
//! garbage and of expiring bytes in small files, the *notes*. The next daemon *inherits* these totals, and
//! uses them until it has counted for itself. The walk takes the expiring bytes that it finds off the
//! inherited total, so that they do not count twice. That is only approximate, but the error ends with the
//! first complete count, which drops what is left of that total.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bramble_base::task;
use raftstore::kv::KvError;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId, ChunkUse, Keeper, Keepers};
use tokio::time::Instant;

use super::expiring::{EarlierCount, LargestPart};
use super::{Maintainer, SPACE_CHECK_INTERVAL};
use crate::store::Shortage;
use crate::view::Fate;

/// Chunks for each read of the metadata.
const PAGE_CHUNKS: usize = 512;
/// Unsettled chunks that are remembered for another count. The others keep their count until an event or a
/// walk names them.
const UNSETTLED_CHUNKS_MAX: usize = 8192;
/// With so many chunks waiting for a survey, it begins at once.
const SURVEY_CHUNKS_MAX: usize = 32_768;
/// A survey reads all extents of the chunks' files. The next one waits for this many times its duration.
const SURVEY_PAUSE_FACTOR: u32 = 200;
/// The factor during a shortage of free space on the device.
const SHORT_SURVEY_PAUSE_FACTOR: u32 = 20;
/// The same while a write waits for free space, or after a caller has asked for a prompt count
/// (`hurry_survey`).
const URGENT_SURVEY_PAUSE_FACTOR: u32 = 2;
/// A survey has one bit for this many bytes of a chunk.
const SURVEY_UNIT_BYTES: u64 = 4096;

/// The parts of a chunk that some extents show.
#[derive(Default)]
struct UsedParts {
    /// The sum of the extents' lengths. It is too high if they overlap.
    sum_bytes: u64,
    /// One bit for each unit that some extent touches. That is too much if extents cover units in part.
    units: [u64; (CHUNK_BYTES_MAX as u64 / SURVEY_UNIT_BYTES / 64) as usize],
}

impl UsedParts {
    fn add(&mut self, offset: u32, len: u64) {
        self.sum_bytes += len;
        let end = (u64::from(offset) + len).min(CHUNK_BYTES_MAX.into());
        for unit in u64::from(offset) / SURVEY_UNIT_BYTES..end.div_ceil(SURVEY_UNIT_BYTES) {
            self.units[unit as usize / 64] |= 1 << (unit % 64);
        }
    }

    /// The lower of the two upper bounds.
    fn bytes(&self) -> u64 {
        let units: u32 = self.units.iter().map(|bits| bits.count_ones()).sum();
        self.sum_bytes.min(u64::from(units) * SURVEY_UNIT_BYTES)
    }
}

/// What a survey has found in one chunk.
#[derive(Default)]
struct SurveyedChunk {
    used: UsedParts,
    /// The parts that remain when all expiring snapshots are gone.
    lasting: UsedParts,
    /// The snapshots that hold the largest expiring part. The store keeps only one span for each chunk, so it
    /// counts all the chunk's expiring bytes as held by them.
    expiring: LargestPart,
}

/// Chunks whose count is *open*, which means not final.
#[derive(Default)]
struct OpenCounts {
    /// Later ops may still use more of these.
    unsettled: BTreeSet<ChunkId>,
    /// These need a survey. Several files or snapshots use parts of them, and only the extents show whether
    /// the parts overlap, or which of them expire.
    to_survey: BTreeSet<ChunkId>,
    /// All chunks need a count.
    needs_walk: bool,
    /// The applied log index at the last count of the unsettled chunks.
    counted_at: u64,
}

impl Maintainer {
    pub(super) async fn usage_loop(self: Arc<Self>) {
        let mut open = OpenCounts {
            needs_walk: true,
            ..OpenCounts::default()
        };
        // The pause is a multiple of the last survey's duration. That is about zero here, so the first survey
        // does not wait.
        let mut last_survey = Instant::now()..Instant::now();
        let mut earlier_unsettled = BTreeSet::new();
        let mut compared_at = Instant::now();
        let store = &self.replicator.store;
        loop {
            let pause_factor = || match store.free_space().shortage() {
                _ if self.is_survey_urgent.load(Ordering::Relaxed) => URGENT_SURVEY_PAUSE_FACTOR,
                Shortage::None => SURVEY_PAUSE_FACTOR,
                _ => SHORT_SURVEY_PAUSE_FACTOR,
            };
            let counted = async {
                if !self.has_counted.load(Ordering::Relaxed) {
                    // The walk below lists only chunks with references, so first mark those without any.
                    self.count_dead().await?;
                }
                self.count_changes(&mut open).await?;
                if std::mem::take(&mut open.needs_walk) {
                    self.count_all(&mut open).await?;
                }
                if !open.to_survey.is_empty()
                    && last_survey.end.elapsed() >= (last_survey.end - last_survey.start) * pause_factor()
                {
                    let begun = Instant::now();
                    self.is_survey_urgent.store(false, Ordering::Relaxed);
                    self.survey(&mut open).await?;
                    last_survey = begun..Instant::now();
                }
                Ok::<_, KvError>(())
            };
            let counted = counted.await;

            // A failed count has lost the changes that it took from the watcher.
            open.needs_walk |= counted.is_err();
            // The first round has also done any survey that was needed, because the first survey has no
            // pause. So now this daemon's own figure of the expiring bytes replaces the one that the last
            // daemon saved.
            if counted.is_ok() && !self.has_counted.swap(true, Ordering::Relaxed) {
                store.drop_inherited_expiring();
            }
            if let Err(error) = counted {
                tracing::warn!(%error, "cannot count the garbage in chunks");
                tokio::time::sleep(self.options.retry_after).await;
            }

            if compared_at.elapsed() >= self.grace() {
                // A chunk has stayed unsettled for a whole *grace*, the time for which a dead chunk is kept.
                // Its writer may be this node, and may propose nothing more. No event reports such a chunk,
                // so ask this node to commit its *low watermark*: the chunk number below which it will use no
                // further bytes. That settles its chunks (`low_watermark.rs`).
                if !earlier_unsettled.is_disjoint(&open.unsettled) {
                    self.replicator.low_watermark_needed.notify_one();
                }
                earlier_unsettled = open.unsettled.clone();
                compared_at = Instant::now();
            }

            // Save the totals for the next daemon, so that a restart does not change `df`.
            if store.is_garbage_note_outdated() {
                let store = Arc::clone(store);
                let _ = tokio::task::spawn_blocking(move || store.save_garbage_note()).await;
            }
            if store.is_expiring_note_outdated() {
                let store = Arc::clone(store);
                let _ = tokio::task::spawn_blocking(move || store.save_expiring_note()).await;
            }

            tokio::select! {
                () = task::next_round(SPACE_CHECK_INTERVAL) => {}
                () = self.watcher.count_wanted.notified() => {}
            }
        }
    }

    /// Counts the chunks that have arrived or changed since the last call.
    async fn count_changes(self: &Arc<Self>, open: &mut OpenCounts) -> Result<(), KvError> {
        let mut changes = self.watcher.take_uncounted();
        open.needs_walk |= changes.walk;
        if changes.has_new_snapshots || self.keepers.lock().is_none() {
            open.needs_walk |= self.read_keepers().await?;
        }

        // Add the chunks that this node has newly stored.
        changes.chunks.extend(self.replicator.store.take_arrivals());
        let applied = self.replicator.view.applied();
        // Only a new log entry can settle a chunk.
        if std::mem::replace(&mut open.counted_at, applied) != applied {
            changes.chunks.append(&mut open.unsettled);
        }
        self.count(changes.chunks, changes.shared, open).await?;
        // The watcher numbers its changes. Wake those who wait for the counts to include this number.
        self.counted_changes.send_replace(changes.number);
        Ok(())
    }

    /// Reads the snapshots again. Returns whether a lasting one has gone, which needs a walk: the bytes that
    /// it shared with expiring snapshots now expire, and no event names their chunks.
    async fn read_keepers(self: &Arc<Self>) -> Result<bool, KvError> {
        // With the old list taken out, `keepers` reads a new one.
        let earlier = self.keepers.lock().take();
        let keepers = self.blocking(Self::keepers).await?;
        let has_lost_lasting = earlier.is_some_and(|earlier| keepers.has_lost_lasting(&earlier));
        *self.keepers.lock() = Some(keepers);
        Ok(has_lost_lasting)
    }

    /// Brings the counts of all live chunks up to date, as the loop would over time.
    #[cfg(test)]
    pub(crate) async fn count_usage(self: &Arc<Self>) {
        let mut open = OpenCounts::default();
        self.read_keepers().await.expect("snapshots");
        self.count_all(&mut open).await.expect("count");
        self.survey(&mut open).await.expect("survey");
        self.measure_all().await.expect("measure");
    }

    /// Counts all chunks that have references. `reclaim.rs` finds the others, in a walk of its own.
    async fn count_all(self: &Arc<Self>, open: &mut OpenCounts) -> Result<(), KvError> {
        let mut after = None;
        loop {
            let (found, last) = self
                .blocking(move |maintainer| {
                    let page = maintainer.replicator.view.chunk_uses(after, PAGE_CHUNKS)?;
                    let mut found = OpenCounts::default();
                    let keepers = maintainer.keepers()?;
                    // The expiring bytes that this page finds are taken off the inherited total. Otherwise
                    // they would count twice.
                    maintainer.replicator.store.deduct_from_inherited(|| {
                        page.iter().try_for_each(|chunk| {
                            maintainer.count_one(chunk, EarlierCount::Outdated, &keepers, &mut found)
                        })
                    })?;
                    Ok((found, page.last().map(|chunk| chunk.id)))
                })
                .await?;
            self.keep_open(found, open).await?;
            after = last;
            if after.is_none() {
                return Ok(());
            }
            // A walk can take minutes, and `df` must follow deletions meanwhile.
            self.count_changes(open).await?;
        }
    }

    /// Counts those of `chunks` that this node stores. `shared` has those of which a file has begun to use
    /// more, as after a clone. Only that can raise a chunk's lasting bytes. So for these, the earlier count
    /// is `Outdated`. For the others, it is still a `Valid` upper bound.
    async fn count(
        self: &Arc<Self>,
        mut chunks: BTreeSet<ChunkId>,
        shared: BTreeSet<ChunkId>,
        open: &mut OpenCounts,
    ) -> Result<(), KvError> {
        // Leave out payloads, the data of small writes, because no event says when files stop using them.
        // They normally lie in the Raft log, and the store has only repaired copies.
        chunks.retain(|id| id.payload_index().is_none() && self.replicator.store.contains(*id));
        if chunks.is_empty() {
            return Ok(());
        }

        let found = self.blocking(move |maintainer| {
            let mut found = OpenCounts::default();
            let keepers = maintainer.keepers()?;
            for id in chunks {
                let earlier = if shared.contains(&id) {
                    EarlierCount::Outdated
                } else {
                    EarlierCount::Valid
                };
                let chunk = maintainer.replicator.view.chunk_use(id)?;
                maintainer.count_one(&chunk, earlier, &keepers, &mut found)?;
            }
            Ok(found)
        });
        self.keep_open(found.await?, open).await
    }

    /// Adds the chunks that `found` has left open to `open`, within the limits of memory.
    async fn keep_open(self: &Arc<Self>, found: OpenCounts, open: &mut OpenCounts) -> Result<(), KvError> {
        let capacity_left = UNSETTLED_CHUNKS_MAX - open.unsettled.len();
        open.unsettled
            .extend(found.unsettled.into_iter().take(capacity_left));
        open.to_survey.extend(found.to_survey);
        if open.to_survey.len() >= SURVEY_CHUNKS_MAX {
            self.survey(open).await?;
        }
        Ok(())
    }

    /// Counts one chunk by its references. Adds it to `open` if that count is not final. `earlier` says
    /// whether the lasting bytes that the last count found are still an upper bound.
    fn count_one(
        &self,
        chunk: &ChunkUse,
        earlier: EarlierCount,
        keepers: &Keepers,
        open: &mut OpenCounts,
    ) -> Result<(), KvError> {
        let store = &self.replicator.store;
        let view = &self.replicator.view;
        let id = chunk.id;
        let Some(len) = store.len_of(id).map(u64::from) else {
            return Ok(());
        };

        let parts = || chunk.files.iter().map(|(_, bytes)| *bytes);
        let mut used_bytes: u64 = parts().sum();
        if used_bytes == 0 {
            match view.fate(id)? {
                // `set_used_bytes` returns the bytes that have just become garbage. If there are any, the
                // store did not count the chunk as dead yet, and `reclaim.rs` may not know of it. Naming it
                // twice does no harm.
                Fate::Dead if store.set_used_bytes(id, 0) > 0 => self.watcher.add_dead(id),
                Fate::Dead => {}
                // The chunk has just got its first reference, or may still get one. Count it again later.
                Fate::Live | Fate::Undecided => open.unsettled.extend([id]),
            }
            return Ok(());
        }

        let earlier_bytes = store.used_bytes(id).unwrap_or(len);
        // A chunk is *whole* if one file uses all of it, or if the parts add up to exactly its length. Such a
        // sum could hide overlapping parts. But small files that fill a chunk exactly are too common to
        // survey them all, so the sum is trusted unless the chunk had garbage before.
        let is_whole = (used_bytes == len && earlier_bytes == len) || parts().any(|bytes| bytes >= len);
        if !is_whole && !view.is_settled(id)? {
            open.unsettled.insert(id);
            used_bytes = len;
        } else if !is_whole && chunk.files.len() > 1 {
            open.to_survey.insert(id);
            // The sum may count shared bytes twice. Keep a lower figure of an earlier survey until the next
            // one.
            used_bytes = used_bytes.min(earlier_bytes);
        }
        store.set_used_bytes(id, used_bytes);

        // This stores an estimate of the expiring bytes, and returns whether a survey could improve it.
        if self.count_expiring(chunk, len, earlier, keepers)? {
            if view.is_settled(id)? {
                open.to_survey.insert(id);
            } else {
                open.unsettled.insert(id);
            }
        }
        Ok(())
    }

    /// Counts each byte of the chunks in `to_survey` once, however many snapshots and clones show it.
    async fn survey(self: &Arc<Self>, open: &mut OpenCounts) -> Result<(), KvError> {
        let to_survey = std::mem::take(&mut open.to_survey);
        self.blocking(move |maintainer| {
            let store = &maintainer.replicator.store;
            let view = &maintainer.replicator.view;
            let keepers = maintainer.keepers()?;

            let mut chunks = BTreeMap::<_, SurveyedChunk>::new();
            view.visit_extents(&to_survey, &mut |ino, extent, id, offset| {
                let chunk = chunks.entry(id).or_default();
                chunk.used.add(offset, extent.len);
                match keepers.of_extent(ino, &extent)? {
                    Keeper::File | Keeper::LastingSnapshot => chunk.lasting.add(offset, extent.len),
                    Keeper::Expiring(span) => chunk.expiring.add(extent.len, span),
                }
                Ok(())
            })?;

            // Skip a chunk that has died meanwhile, and so counts as garbage already. The store returns
            // `None` for a chunk that no file uses.
            chunks.retain(|id, _| store.used_bytes(*id).is_some());
            for (id, chunk) in chunks {
                store.set_used_bytes(id, chunk.used.bytes());
                match chunk.expiring.span() {
                    Some(span) => store.set_expiring(id, chunk.lasting.bytes(), span),
                    None => store.clear_expiring(id),
                }
            }
            Ok(())
        })
        .await
    }
}
