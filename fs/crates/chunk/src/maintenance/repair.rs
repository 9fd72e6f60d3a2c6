//! Repair: fetches the chunks that this node should store, and that are missing or damaged here.
//!
//! A write returns once a majority has its chunk, so a slow or absent *replica* (a node that should store the
//! chunk) misses copies. Devices also damage them, and the leader can give a node further chunks by a new
//! *placement*. Nobody pushes such copies. Each node finds out what it lacks, and fetches that from any node
//! that has it. One loop has three sources of work:
//!
//! - A read has found a damaged copy: that of an application, or of other background work.
//! - The log reports a new chunk that is not here. Its copy is probably on its way, so the chunk is *awaited*
//!   for `missing_grace` before it is fetched.
//! - A *walk* compares all live chunks in the metadata with the store. It also checks all live *payloads*,
//!   the data of small writes that each node should have in its journal, the files of the Raft log. A walk
//!   runs after a start, after changes of the nodes or the placement, and each hour.
//!
//! Any node may be the source, because a chunk never changes, and the sender verifies its checksums. Repair
//! saves nothing but the chunks: after a crash, the first walk finds what is still missing. A chunk that
//! appears during a walk, at a position which the walk has passed, comes as an event of the log. If such
//! events do not fit into their queue, another walk follows.
//!
//! # Invariants
//!
//! - Before each fetch, the node checks again that a file still uses the chunk, and that it is a replica. If
//!   that changes during the fetch, the needless copy is dropped later (`reclaim.rs`).
//! - A chunk that could not be fetched is not queued. The next walk comes after `retry_after`, and finds it
//!   again. On a full device, that walk waits until 64 MiB are free.
//! - The node reports itself as *clean*, which means that it has all its chunks, only after a complete walk,
//!   and while no chunk is known to be missing.

use std::sync::Arc;
use std::time::Duration;

use bramble_backend::BackendError;
use futures::StreamExt;
use parking_lot::MutexGuard;
use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::kv::KvError;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{DelayedChunks, Maintainer, sleep_until};
use crate::replicator::permits_for;

/// Chunks or payloads that a walk checks together.
const PAGE_ITEMS: usize = 512;
/// Missing chunks that a walk remembers. If there are more, it fetches these, and then searches for the
/// others again.
const REMEMBERED_MAX: usize = 65_536;
/// Chunks that are fetched at a time. Small ones share the device's syncs.
const FETCHES_MAX: usize = 64;
/// Bytes that are fetched at a time. Only bytes that files use count, since the length of a chunk is not
/// known before it is fetched.
pub(super) const FETCHING_BYTES_MAX: usize = 4 << 20;
/// Free bytes that a full device must have before repair continues.
const RESUME_BYTES: u64 = 64 << 20;
/// How long background work waits for applications' reads and writes before it continues with one chunk anyway.
const YIELD_MAX: Duration = Duration::from_millis(250);
/// Time between two checks whether those reads and writes are done.
const YIELD_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// What repair has found and fetched since its last walk over all chunks began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RepairProgress {
    /// Chunks that were found missing or damaged here since the last walk began.
    pub missing: u64,
    /// Of these, fetched and written, or not needed any more.
    pub fetched: u64,
    /// Bytes of those that were fetched.
    pub fetched_bytes: u64,
    /// Of the missing chunks, those that could not be fetched or stored. They are tried again.
    pub failed: u64,
    /// New chunks whose copies are overdue here.
    pub late: u64,
    /// The device has no free space for the missing chunks.
    pub full: bool,
    /// The number of the last walk during or after which some chunk was on no reachable node. The first walk
    /// has the number 1.
    lost_in_walk: Option<u64>,
    /// A walk is under way, or none has been finished yet.
    pub walking: bool,
    /// Walks that were finished.
    pub walks: u64,
    /// When fetching began.
    since: Option<Instant>,
}

impl RepairProgress {
    /// Chunks that are known to be missing.
    #[must_use]
    pub fn pending(&self) -> u64 {
        self.missing.saturating_sub(self.fetched) + self.late
    }

    /// Whether some chunk was on no reachable node. This stays true until a later walk has ended without such
    /// a chunk.
    pub(super) fn has_lost(&self) -> bool {
        self.lost_in_walk.is_some_and(|walk| walk >= self.walks)
    }

    /// Whether all chunks were checked, and none is missing.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        !self.walking && self.walks > 0 && self.pending() == 0
    }

    /// Bytes per second so far, and how long the rest takes at this rate; `None` if that is not known yet, or
    /// nothing is missing.
    #[must_use]
    pub fn rate(&self) -> Option<(u64, Duration)> {
        let seconds = self.since?.elapsed().as_secs_f64();
        if seconds <= 0.0 || self.fetched == 0 || self.pending() == 0 {
            return None;
        }
        let left = seconds / self.fetched as f64 * self.pending() as f64;
        Some((
            (self.fetched_bytes as f64 / seconds) as u64,
            Duration::from_secs(left as u64),
        ))
    }
}

/// Position of a walk over all chunks, then all payloads.
#[derive(Debug, Clone, Copy)]
enum WalkPosition {
    /// After this chunk.
    Chunks(Option<ChunkId>),
    /// From this log index on.
    Payloads(u64),
}

/// Missing chunks from some position of a walk on.
#[derive(Default)]
struct Missing {
    count: u64,
    /// The first of them, at most [`REMEMBERED_MAX`].
    chunks: Vec<ChunkId>,
    /// Where the others begin.
    next: Option<WalkPosition>,
}

impl Maintainer {
    pub(super) async fn repair_loop(self: Arc<Self>, mut repair_requests: Option<mpsc::Receiver<ChunkId>>) {
        let mut walk_at = Some(Instant::now());
        loop {
            let next_due = self.awaited().next_due();
            tokio::select! {
                biased;
                () = sleep_until(walk_at) => {
                    let wait = if self.is_waiting_for_space() {
                        self.options.retry_after
                    } else {
                        self.walk_and_report().await
                    };
                    walk_at = Some(Instant::now() + wait);
                }
                Some(id) = next_request(&mut repair_requests) => {
                    if self.repair_all(vec![id]).await > 0 {
                        walk_at = soonest(walk_at, self.options.retry_after);
                    }
                }
                () = sleep_until(next_due) => {
                    let due = self.awaited().take_due(PAGE_ITEMS);
                    if self.repair_all(due).await > 0 {
                        walk_at = soonest(walk_at, self.options.retry_after);
                    }
                }
                changed = self.watcher.added() => {
                    let fits = self.expect_soon(changed.chunks).await;
                    if changed.walk || !fits {
                        walk_at = Some(Instant::now());
                    }
                }
            }
        }
    }

    /// Runs a walk. Returns the time until the next one.
    async fn walk_and_report(self: &Arc<Self>) -> Duration {
        match self.repair_walk().await {
            Ok(progress) if progress.failed == 0 => self.options.walk_every,
            Ok(progress) => {
                if progress.full {
                    let missing = progress.pending();
                    tracing::error!(
                        missing,
                        "the device is full: this node cannot store all chunks that it should"
                    );
                }
                self.options.retry_after
            }
            Err(error) => {
                tracing::warn!(%error, "cannot look for missing chunks");
                self.options.retry_after
            }
        }
    }

    /// Whether the device is still full. Another walk could not store anything either.
    fn is_waiting_for_space(&self) -> bool {
        self.progress().full && self.replicator.store.spare_bytes() < RESUME_BYTES
    }

    /// Remembers new chunks that this node should store and does not have yet. Returns false if there are too
    /// many.
    async fn expect_soon(self: &Arc<Self>, mut chunks: Vec<ChunkId>) -> bool {
        chunks.retain(|id| !self.replicator.store.is_good(*id));
        if chunks.is_empty() {
            return true;
        }

        let for_this_node = self.blocking(move |maintainer| {
            // Keep the chunk if the metadata cannot be read. It is checked again before it is fetched.
            chunks.retain(|id| maintainer.replicator.is_replica(*id).unwrap_or(true));
            Ok(chunks)
        });
        let chunks = for_this_node.await.unwrap_or_default();
        self.awaited().add(chunks, self.options.missing_grace)
    }

    /// Number of new chunks that have not arrived within a fifth of `missing_grace`. A node that keeps up has
    /// them by then.
    pub(super) fn late(&self) -> u64 {
        // A chunk is due after the whole grace. So one that is due within four fifths has waited for a fifth.
        let by = Instant::now() + self.options.missing_grace * 4 / 5;
        let mut awaited = self.awaited();
        awaited
            .queue
            .retain(|(_, id)| !self.replicator.store.is_good(*id));
        awaited.queue.iter().take_while(|(due, _)| *due <= by).count() as u64
    }

    /// Whether this node should store a chunk whose copy is known to be damaged.
    pub(super) fn has_damage(&self) -> bool {
        let damaged = self.replicator.store.damaged(PAGE_ITEMS);
        damaged.into_iter().any(|id| self.is_wanted(id).unwrap_or(true))
    }

    /// Whether copies of new chunks may still be on their way to this node.
    pub(super) fn awaits_chunks(&self) -> bool {
        let is_missing = |(_, id): &(Instant, ChunkId)| !self.replicator.store.is_good(*id);
        self.watcher.has_unchecked() || self.awaited().queue.iter().any(is_missing)
    }

    fn awaited(&self) -> MutexGuard<'_, DelayedChunks> {
        self.awaited.lock()
    }

    /// Checks all chunks and payloads that this node should store, and fetches those that are missing.
    pub(crate) async fn repair_walk(self: &Arc<Self>) -> Result<RepairProgress, KvError> {
        self.change_progress(|progress| {
            *progress = RepairProgress {
                walking: true,
                walks: progress.walks,
                lost_in_walk: progress.lost_in_walk,
                ..RepairProgress::default()
            };
        });
        self.watcher.walk_begins();
        // The walk finds the awaited chunks too.
        self.awaited().queue.clear();

        let mut position = Some(WalkPosition::Chunks(None));
        while let Some(from) = position {
            // Count all missing chunks before fetching the first, since `status` shows how many are left.
            let missing = self.missing_from(from).await?;
            self.change_progress(|progress| {
                // Those that earlier rounds of this walk have handled, and those that are left.
                progress.missing = progress.fetched + progress.failed + missing.count;
                progress.since.get_or_insert_with(Instant::now);
            });
            self.fetch_all(missing.chunks).await;
            position = if self.progress().full { None } else { missing.next };
        }

        Ok(self.change_progress(|progress| {
            progress.walking = false;
            progress.walks += 1;
            // This includes the chunks that were not tried because the device is full.
            progress.failed = progress.missing.saturating_sub(progress.fetched);
        }))
    }

    /// Counts the missing chunks from `position` to the end, and remembers the first of them.
    async fn missing_from(self: &Arc<Self>, position: WalkPosition) -> Result<Missing, KvError> {
        let mut found = Missing::default();
        let mut at = Some(position);
        while let Some(position) = at {
            let (chunks, next) = self
                .blocking(move |maintainer| match position {
                    WalkPosition::Chunks(after) => maintainer.missing_chunks(after),
                    WalkPosition::Payloads(from) => maintainer.missing_payloads(from),
                })
                .await?;
            found.count += chunks.len() as u64;
            if found.next.is_none() && found.chunks.len() + chunks.len() > REMEMBERED_MAX {
                found.next = Some(position);
            }
            if found.next.is_none() {
                found.chunks.extend(chunks);
            }
            at = next;
        }
        Ok(found)
    }

    /// Missing chunks of one page, and where the next page starts.
    fn missing_chunks(
        &self,
        after: Option<ChunkId>,
    ) -> Result<(Vec<ChunkId>, Option<WalkPosition>), KvError> {
        let page = self.replicator.view.chunks(after, PAGE_ITEMS)?;
        let next = page.last().map_or(WalkPosition::Payloads(0), |last| {
            WalkPosition::Chunks(Some(*last))
        });
        let mut missing = Vec::new();
        let mut replicas = self.replicator.group_replicas();
        for id in page {
            if !self.replicator.store.is_good(id) && replicas.is_here(id)? {
                missing.push(id);
            }
        }
        Ok((missing, Some(next)))
    }

    /// Payloads of one page that are neither in the journal nor in the chunk store, and where the next page
    /// starts.
    fn missing_payloads(&self, from: u64) -> Result<(Vec<ChunkId>, Option<WalkPosition>), KvError> {
        let page = self.replicator.view.live_payloads(from, PAGE_ITEMS)?;
        // The `+ 1` may skip further files of the last payload, but that payload is checked here.
        let next = page.last().map(|item| WalkPosition::Payloads(item.log_index + 1));
        let mut missing = Vec::new();
        for item in page {
            let id = ChunkId::payload(item.log_index);
            // A payload is listed once for each file that uses it, so it may be in `missing` already. One
            // that the journal cannot check counts as missing.
            let known = missing.last() == Some(&id) || self.replicator.store.is_good(id);
            if !known
                && !self
                    .replicator
                    .payloads
                    .has_payload(item.log_index)
                    .unwrap_or(false)
            {
                missing.push(id);
            }
        }
        Ok((missing, next))
    }

    /// Fetches the chunks that this node still needs. Returns how many could not be fetched.
    async fn repair_all(self: &Arc<Self>, chunks: Vec<ChunkId>) -> u64 {
        let wanted = self.blocking(move |maintainer| {
            // Keep the chunk if the metadata cannot be read. `try_fetch` checks it again.
            let wanted = |id: &ChunkId| maintainer.is_wanted(*id).unwrap_or(true);
            Ok(chunks.into_iter().filter(wanted).collect::<Vec<_>>())
        });
        let wanted = wanted.await.unwrap_or_default();
        if wanted.is_empty() {
            return 0;
        }

        self.change_progress(|progress| progress.missing += wanted.len() as u64);
        self.fetch_all(wanted).await
    }

    /// Fetches chunks that are counted as missing already. Returns how many could not be fetched.
    async fn fetch_all(&self, chunks: Vec<ChunkId>) -> u64 {
        futures::stream::iter(chunks)
            .map(|id| self.fetch_one(id))
            .buffer_unordered(FETCHES_MAX)
            .fold(0, async |failed, is_done| failed + u64::from(!is_done))
            .await
    }

    /// Fetches a chunk if this node needs it. Returns false if it could not be fetched.
    pub(super) async fn repair_one(self: &Arc<Self>, id: ChunkId) -> bool {
        self.repair_all(vec![id]).await == 0
    }

    /// As [`Maintainer::fetch_all`], for one chunk. Returns false if it could not be fetched.
    async fn fetch_one(&self, id: ChunkId) -> bool {
        let fetched = self.try_fetch(id).await;
        self.change_progress(|progress| match fetched {
            Some(bytes) => {
                progress.fetched += 1;
                progress.fetched_bytes += bytes;
            }
            None => progress.failed += 1,
        });
        fetched.is_some()
    }

    /// Returns the number of fetched bytes: 0 if the chunk is not needed any more, `None` if it could not be
    /// fetched.
    async fn try_fetch(&self, id: ChunkId) -> Option<u64> {
        match self.is_wanted(id) {
            Ok(true) => {}
            Ok(false) => return Some(0),
            Err(error) => {
                tracing::warn!(chunk = %id, %error, "cannot check whether this node should store a chunk");
                return None;
            }
        }

        // Do not fetch a chunk that cannot be stored: it would be fetched again and again. Repair may use a
        // part of the reserve that `df` does not offer, so that acknowledged writes get all their copies.
        let full = !self.replicator.store.has_free_space();
        self.change_progress(|progress| progress.full = full);
        if full {
            return None;
        }

        let live_bytes = self.replicator.view.live_bytes(id).unwrap_or(CHUNK_BYTES_MAX);
        let permits = permits_for(live_bytes as usize);
        let _permit = self.fetching.acquire_many(permits).await.ok()?;
        self.yield_to_applications().await;

        // The chunk's size is known only after the fetch. So wait here until the earlier chunks are paid for,
        // and pay for this one afterwards.
        self.repair_budget.take(StoredSize(0)).await;
        // Zero patience: each node is asked once, because the next walk tries again.
        match self.replicator.restore(id, Duration::ZERO).await {
            Ok(bytes) => {
                let len = bytes.len() as u64;
                let size = self.replicator.store.weighted_size(id, DecodedSize(len));
                self.repair_budget.take(size).await;
                // `restore` also returns the bytes if it could not write them.
                self.replicator.store.is_good(id).then_some(len)
            }
            Err(BackendError::ChunkGone(_)) => Some(0),
            Err(error) => {
                if matches!(error, BackendError::ChunkLost(_)) {
                    self.change_progress(|progress| {
                        // The number of the running walk, or else of the last finished one.
                        progress.lost_in_walk = Some(progress.walks + u64::from(progress.walking))
                    });
                }
                tracing::warn!(chunk = %id, %error, "cannot repair a chunk; trying again later");
                None
            }
        }
    }

    /// Whether this node should store the chunk, and has no good copy.
    fn is_wanted(&self, id: ChunkId) -> Result<bool, KvError> {
        Ok(!self.replicator.store.is_good(id)
            && self.replicator.is_replica(id)?
            && self.replicator.view.is_live(id)?)
    }

    /// Waits while applications read or write, but not longer than [`YIELD_MAX`].
    pub(super) async fn yield_to_applications(&self) {
        let start = Instant::now();
        while self.replicator.is_busy() && start.elapsed() < YIELD_MAX {
            tokio::time::sleep(YIELD_CHECK_INTERVAL).await;
        }
    }

    pub(super) fn progress(&self) -> RepairProgress {
        *self.progress.lock()
    }

    /// Changes the progress under its lock, and returns the result.
    fn change_progress(&self, change: impl FnOnce(&mut RepairProgress)) -> RepairProgress {
        let mut progress = self.progress.lock();
        change(&mut progress);
        *progress
    }

    /// Reads the metadata on a blocking thread, since that may read the device.
    pub(super) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Self) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, KvError> {
        let maintainer = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || read(&maintainer)).await;
        done.unwrap_or_else(|error| Err(KvError::Io(error.to_string())))
    }
}

/// The earlier of `at` and the end of `wait`.
fn soonest(at: Option<Instant>, wait: Duration) -> Option<Instant> {
    let due = Instant::now() + wait;
    Some(at.map_or(due, |at| at.min(due)))
}

/// Waits for the next damaged chunk, or forever if there is no queue.
async fn next_request(repair_requests: &mut Option<mpsc::Receiver<ChunkId>>) -> Option<ChunkId> {
    match repair_requests {
        Some(repair_requests) => repair_requests.recv().await,
        None => std::future::pending().await,
    }
}
