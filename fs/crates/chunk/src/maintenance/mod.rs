//! The background work that keeps one node's chunks complete, intact and free of garbage.
//!
//! Each node does this work for itself, by comparing its store with its copy of the metadata.
//! [`ChunkMaintenance`] starts six loops, which share one `Maintainer`, and reports their progress:
//!
//! - `repair.rs` fetches the chunks that this node should store, and that are missing or damaged here.
//! - `reclaim.rs` drops the chunks that no file uses, and those that belong on other nodes.
//! - `scrub.rs` reads all chunks every few days, to find damage.
//! - `usage.rs` counts how many bytes of each chunk the files use, for `df` and for the cleaner, which frees
//!   the rest.
//! - `measuring.rs` refines these counts for compressed chunks.
//! - `compaction.rs` frees the space of dropped chunks in the pack files.
//!
//! Repair, reclaiming and counting follow the events of the log, which [`ChunkWatcher`] collects. After a
//! start, and whenever events cannot tell what has changed, they make a *walk*: a pass over all chunks. So no
//! queue has to survive a crash. Repair, scrubbing and compaction have limited rates, and give way to the
//! reads and writes of applications. Only on a device that is short of space does compaction drop these
//! limits.
//!
//! The loops run concurrently, and this node's metadata can lag behind the log. That is safe, because only
//! reclaiming deletes chunks, and it needs evidence that lag cannot fake: either no file refers to the chunk
//! and none ever can, or enough other nodes have just promised to keep their copies. A mistake of any other
//! loop costs a needless copy, a delay, or a wrong figure of free space.

mod compaction;
mod expiring;
mod measuring;
mod reclaim;
mod repair;
mod scrub;
mod usage;

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, Keepers};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::repair::RepairProgress;
pub use self::scrub::{ScrubPass, ScrubProgress};

use super::rate_limit::Budget;
use super::replicator::{ChunkReplicator, permits_for};
use super::watcher::ChunkWatcher;
use bramble_base::device::DeviceSpeed;
use bramble_base::task::SpawnBoxed as _;

/// Time between two checks whether the device is short of free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Limits and intervals of [`ChunkMaintenance`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MaintenanceOptions {
    /// Bytes that repair fetches per second.
    pub repair_bytes_per_s_max: u64,
    /// Bytes that scrubbing reads per second.
    pub scrub_bytes_per_s_max: u64,
    /// Bytes that compaction copies per second while the device has free space.
    pub compact_bytes_per_s_max: u64,
    /// How long after its first reference a chunk may be missing here, since its copy may still be on its
    /// way.
    pub missing_grace: Duration,
    /// How long a chunk is kept after it has lost its last reference, for readers that have just read its
    /// name.
    pub dead_grace: Duration,
    /// Time until a failed repair is tried again.
    pub retry_after: Duration,
    /// Time between two walks over all chunks. They find missing chunks and garbage that no event reported.
    pub walk_every: Duration,
    /// Time between two passes that read all chunks. Only time in which the daemon runs counts.
    pub scrub_every: Duration,
    /// Time between two searches for packs to compact while the device has free space.
    pub compact_every: Duration,
}

impl Default for MaintenanceOptions {
    fn default() -> Self {
        Self {
            repair_bytes_per_s_max: 8 << 20,
            scrub_bytes_per_s_max: 1 << 20,
            compact_bytes_per_s_max: 2 << 20,
            missing_grace: Duration::from_secs(10),
            dead_grace: Duration::from_secs(30),
            retry_after: Duration::from_secs(30),
            walk_every: Duration::from_hours(1),
            scrub_every: Duration::from_hours(3 * 24),
            compact_every: Duration::from_secs(30),
        }
    }
}

/// Bounds of the repair rate. The lower one lets repair finish on any device. The upper one leaves the
/// processor to other work.
const REPAIR_BYTES_PER_S: RangeInclusive<u64> = 1 << 20..=32 << 20;
/// Bounds of the compaction rate. They are lower, since compaction only frees space.
const COMPACT_BYTES_PER_S: RangeInclusive<u64> = 256 << 10..=8 << 20;
/// Bounds of the scrub rate. At the upper one, a pass over 1 TiB takes a day and a half.
const SCRUB_BYTES_PER_S: RangeInclusive<u64> = 1 << 20..=8 << 20;

impl MaintenanceOptions {
    /// Repairs at half of the device's write rate, so that applications have the other half. Compacts at an
    /// eighth, since compaction is not urgent, and scrubs at a sixteenth.
    #[must_use]
    pub fn for_device(device: &DeviceSpeed) -> Self {
        Self {
            repair_bytes_per_s_max: device.share(2, REPAIR_BYTES_PER_S),
            compact_bytes_per_s_max: device.share(8, COMPACT_BYTES_PER_S),
            scrub_bytes_per_s_max: device.share(16, SCRUB_BYTES_PER_S),
            ..Self::default()
        }
    }
}

/// Does the background work. All loops share it.
pub(super) struct Maintainer {
    pub(super) replicator: Arc<ChunkReplicator>,
    pub(super) watcher: Arc<ChunkWatcher>,
    pub(super) options: MaintenanceOptions,
    repair_budget: Budget,
    scrub_budget: Budget,
    compact_budget: Budget,
    /// Limits the bytes that are fetched at a time.
    fetching: Semaphore,
    progress: Mutex<RepairProgress>,
    scrub: Mutex<ScrubProgress>,
    /// Notified when an administrator starts a scrub.
    scrub_wanted: Notify,
    /// New chunks whose copies have not arrived here yet.
    awaited: Mutex<DelayedChunks>,
    /// Whether this daemon has counted the used bytes of all chunks once.
    has_counted: AtomicBool,
    /// The counts include the changes up to this value of [`ChunkWatcher::use_changes`].
    counted_changes: watch::Sender<u64>,
    /// An application waits for free space that only a survey can find. A survey reads the metadata of all
    /// files that share a chunk, to learn which bytes they use (`usage.rs`).
    is_survey_urgent: AtomicBool,
    /// The snapshots, and which of them Bramble will remove by itself, as the last count has read them.
    /// `None` before the first count.
    keepers: Mutex<Option<Arc<Keepers>>>,
}

impl Maintainer {
    pub(super) fn new(
        replicator: Arc<ChunkReplicator>,
        watcher: Arc<ChunkWatcher>,
        options: MaintenanceOptions,
    ) -> Self {
        watcher.set_store(&replicator.store);
        Self {
            repair_budget: Budget::new(options.repair_bytes_per_s_max),
            scrub_budget: Budget::new(options.scrub_bytes_per_s_max),
            compact_budget: Budget::new(options.compact_bytes_per_s_max),
            fetching: Semaphore::new(permits_for(repair::FETCHING_BYTES_MAX) as usize),
            progress: Mutex::default(),
            scrub: Mutex::default(),
            scrub_wanted: Notify::new(),
            awaited: Mutex::default(),
            has_counted: AtomicBool::new(false),
            counted_changes: watch::Sender::new(0),
            is_survey_urgent: AtomicBool::new(false),
            keepers: Mutex::default(),
            replicator,
            watcher,
            options,
        }
    }

    /// The snapshots as the last count has seen them. Blocks.
    fn keepers(&self) -> Result<Arc<Keepers>, KvError> {
        let known = self.keepers.lock().clone();
        known.map_or_else(|| self.replicator.view.keepers().map(Arc::new), Ok)
    }
}

/// What a node knows about its copies at this moment. The status asks for this, because the figures in the
/// node's keep-alive messages are seconds old.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopiesReport {
    /// The report covers the chunks of all log entries up to this one.
    pub applied_index: u64,
    /// The last of these entries that has added a chunk; 0 if there was none since the daemon started.
    pub last_chunk_index: u64,
    /// Copies of new chunks are still on their way to the node.
    pub awaits_chunks: bool,
    /// Older chunks are missing or damaged on the node, or it has not checked that yet.
    pub lacks_chunks: bool,
    /// Some missing chunk is on none of the nodes that it can reach.
    pub lacks_source: bool,
    /// Its device takes no new data.
    #[serde(rename = "lacks_room")]
    pub lacks_free_space: bool,
}

/// Repairs, reclaims, scrubs and compacts until it is dropped.
pub struct ChunkMaintenance {
    maintainer: Arc<Maintainer>,
    _loops: JoinSet<()>,
}

impl ChunkMaintenance {
    /// Starts the background work. Must be called within a tokio runtime. `watcher` must be registered with
    /// the metadata store.
    #[must_use]
    pub fn start(
        replicator: Arc<ChunkReplicator>,
        watcher: Arc<ChunkWatcher>,
        options: MaintenanceOptions,
    ) -> Self {
        let repair_requests = replicator.take_repair_requests();
        let maintainer = Arc::new(Maintainer::new(replicator, watcher, options));
        let mut loops = JoinSet::new();
        loops.spawn_boxed(Arc::clone(&maintainer).repair_loop(repair_requests));
        loops.spawn_boxed(Arc::clone(&maintainer).reclaim_loop());
        loops.spawn_boxed(Arc::clone(&maintainer).usage_loop());
        loops.spawn_boxed(Arc::clone(&maintainer).measuring_loop());
        loops.spawn_boxed(Arc::clone(&maintainer).scrub_loop());
        loops.spawn_boxed(Arc::clone(&maintainer).compact_loop());
        Self {
            maintainer,
            _loops: loops,
        }
    }

    #[must_use]
    pub fn repair_progress(&self) -> RepairProgress {
        let mut progress = self.maintainer.progress();
        progress.late = self.maintainer.late();
        progress
    }

    #[must_use]
    pub fn scrub_progress(&self) -> ScrubProgress {
        self.maintainer.scrub_progress()
    }

    /// Starts the next scrub now. Returns false if one is running already.
    #[must_use]
    pub fn scrub_now(&self) -> bool {
        self.maintainer.scrub_now()
    }

    /// Whether this node has all chunks that it should store, and none is known to be damaged. A new chunk
    /// counts as missing only once its copy is overdue.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        // The order matters. A repair walk first shows in the progress, and then resets `is_outdated`. So
        // this order cannot miss a walk that begins between the two checks.
        !self.maintainer.watcher.is_outdated()
            && self.repair_progress().is_clean()
            && !self.maintainer.has_damage()
    }

    #[must_use]
    pub fn copies_report(&self) -> CopiesReport {
        let maintainer = &self.maintainer;
        // The fields are read in the order in which a chunk passes through them: it is first applied, then
        // awaited, and then counted as missing. So a chunk that moves on meanwhile shows in a later field.
        CopiesReport {
            applied_index: maintainer.replicator.view.applied(),
            last_chunk_index: maintainer.watcher.added_at(),
            awaits_chunks: maintainer.awaits_chunks(),
            lacks_chunks: !self.is_clean(),
            lacks_source: maintainer.progress().has_lost(),
            lacks_free_space: maintainer.replicator.store.is_full(),
        }
    }

    /// Whether the store's count of garbage includes all that became garbage before this daemon started.
    #[must_use]
    pub fn has_counted_garbage(&self) -> bool {
        self.maintainer.has_counted.load(Ordering::Relaxed)
    }

    /// Returns when the store's counts of garbage include all changes that this node has applied. It waits
    /// for a survey that is running, but not for one that these changes need.
    pub async fn count_now(&self) {
        let changes = self.maintainer.watcher.use_changes();
        let mut counted = self.maintainer.counted_changes.subscribe();
        if *counted.borrow() < changes {
            self.maintainer.watcher.count_wanted.notify_one();
            let _ = counted.wait_for(|counted| *counted >= changes).await;
        }
    }

    /// Lets the next survey begin with hardly a pause. A survey finds the exact garbage in chunks that
    /// several files or snapshots share.
    pub fn hurry_survey(&self) {
        self.maintainer.is_survey_urgent.store(true, Ordering::Relaxed);
    }

    /// The number of chunks that belong on other nodes, and that this node keeps until all of those have
    /// them.
    #[must_use]
    pub fn handoff_copies(&self) -> u64 {
        self.maintainer.replicator.handoff.count()
    }

    /// When a chunk has last lost a part of its bytes. The counts of garbage show that a little later.
    #[must_use]
    pub fn shrunk_at(&self) -> Option<Instant> {
        self.maintainer.watcher.shrunk_at()
    }

    /// Index of the last log entry that changed the contents of a file.
    #[must_use]
    pub fn written_at(&self) -> u64 {
        self.maintainer.watcher.written_at()
    }

    /// Index of the last log entry that changed the placement of chunks on nodes. A node that has not applied
    /// it does not know yet which chunks it should store.
    #[must_use]
    pub fn placed_at(&self) -> u64 {
        self.maintainer.watcher.placed_at()
    }
}

/// Chunks that are checked after a delay.
#[derive(Debug, Default)]
struct DelayedChunks {
    queue: VecDeque<(Instant, ChunkId)>,
}

/// Most chunks that [`DelayedChunks`] holds.
const DELAYED_CHUNKS_MAX: usize = 65_536;

impl DelayedChunks {
    /// Adds chunks that are due after `wait`. All calls must use the same `wait`, since the queue is not
    /// sorted. Returns false if there was no capacity.
    fn add(&mut self, chunks: impl IntoIterator<Item = ChunkId>, wait: Duration) -> bool {
        let due = Instant::now() + wait;
        for id in chunks {
            if self.queue.len() >= DELAYED_CHUNKS_MAX {
                return false;
            }
            self.queue.push_back((due, id));
        }
        true
    }

    /// When the next chunk is due.
    fn next_due(&self) -> Option<Instant> {
        self.queue.front().map(|(due, _)| *due)
    }

    /// Removes and returns up to `max` chunks that are due.
    fn take_due(&mut self, max: usize) -> Vec<ChunkId> {
        self.take_due_at(Instant::now(), max)
    }

    /// As [`DelayedChunks::take_due`], as if the time were `now`. A later time shortens the delay of all
    /// chunks.
    fn take_due_at(&mut self, now: Instant, max: usize) -> Vec<ChunkId> {
        let due = self
            .queue
            .iter()
            .take(max)
            .take_while(|(due, _)| *due <= now)
            .count();
        self.queue.drain(..due).map(|(_, id)| id).collect()
    }
}

/// Sleeps until `due`, or forever if it is `None`.
async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}
