//! Measures what uses this node's device, for the node report and `bramble df`.
//!
//! Other nodes wait less than a second for a node report, and a slow device needs far longer to walk the
//! store. So `SpaceMeter::device` combines two sources. Counters in memory give the parts that change fast:
//! the packs with the chunks, their garbage, and the journal. Background tasks measure the rest
//! (`reading.rs`):
//!
//! - The size of everything else in the store, and the deleted files that are still open.
//! - The bytes that only snapshots use, which needs a pass over all chunks.
//!
//! The sources have different ages. So each part is limited by the whole that contains it, and none becomes
//! negative. A third task records the sizes of the volumes once a day (`growth.rs`).

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bramble_chunk::ChunkReplicator;
use bramble_data_dir::files::{read_json, replace_json};
use bramble_data_dir::layout::Layout;
use bramble_posix::Vfs;
use futures::FutureExt as _;
use parking_lot::Mutex;
use raftstore::blocking;
use raftstore::compression::DecodedSize;
use raftstore::journal::Journal;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, ChunkUse, MetaStore};
use tokio::task::{JoinError, spawn_blocking};

use super::files::{self, DeletedFile, FilesUse};
use super::growth::GrowthHistory;
use super::parts::DeviceParts;
use super::reading::{Reading, ReadingSchedule};
use crate::outlook::WRITE_BYTES_MAX;
use crate::wear::WearRecorder;

const STORE_SCHEDULE: ReadingSchedule = ReadingSchedule {
    first_after: Duration::ZERO,
    interval: Duration::from_mins(10),
    pause_factor: 20,
};
const SNAPSHOTS_SCHEDULE: ReadingSchedule = ReadingSchedule {
    // Leave the device to the chunk store at first, which counts its garbage after a start.
    first_after: Duration::from_mins(5),
    interval: Duration::from_hours(1),
    pause_factor: 100,
};
const MOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Chunks for each read of the metadata.
const PAGE_CHUNKS: usize = 128;

#[derive(Debug, thiserror::Error)]
enum MeterError {
    #[error(transparent)]
    Device(#[from] io::Error),
    #[error(transparent)]
    Metadata(#[from] KvError),
    #[error(transparent)]
    Stopped(#[from] JoinError),
}

pub struct SpaceSources {
    pub layout: Layout,
    pub meta: Arc<MetaStore>,
    pub journal: Arc<Journal>,
    pub chunks: Arc<ChunkReplicator>,
    pub wear: Arc<WearRecorder>,
    /// Empty until the node mounts the filesystem.
    pub vfs: Arc<Mutex<Weak<Vfs>>>,
}

struct StoreReading {
    /// The store without its packs and its journal.
    rest_bytes: u64,
    /// An upper bound for the data that only snapshots use, from the metadata's totals.
    snapshots_bytes_max: u64,
    deleted: Vec<DeletedFile>,
}

pub struct SpaceMeter {
    sources: SpaceSources,
    store: Reading<StoreReading>,
    /// The result of `count_snapshots`.
    snapshots_bytes: Reading<u64>,
    history: Mutex<GrowthHistory>,
}

impl SpaceMeter {
    #[must_use]
    pub fn open(sources: SpaceSources) -> Self {
        let history = blocking::in_place(|| read_json(&**sources.layout.disk(), &sources.layout.growth()));
        Self {
            sources,
            store: Reading::new(),
            snapshots_bytes: Reading::new(),
            history: Mutex::new(history.unwrap_or_default()),
        }
    }

    /// Runs until the node stops.
    pub async fn keep_measured(self: Arc<Self>) {
        tokio::join!(
            self.store
                .keep_measured(STORE_SCHEDULE, || self.on_thread(Self::read_store)),
            self.snapshots_bytes
                .keep_measured(SNAPSHOTS_SCHEDULE, || self.count_snapshots()),
            self.keep_history()
        );
    }

    /// Asks for new measurements, and waits briefly for them.
    pub(crate) async fn refresh(&self) {
        tokio::join!(self.store.refresh(), self.snapshots_bytes.refresh());
    }

    /// Divides the device into its parts, without reading from it. `None` before the store has been measured.
    pub(crate) fn device(&self) -> Option<DeviceParts> {
        let SpaceSources {
            layout,
            journal,
            chunks,
            ..
        } = &self.sources;
        let (rest_bytes, snapshots_bytes_max) = self
            .store
            .get(|read| (read.rest_bytes, read.snapshots_bytes_max))?;
        let space = layout.disk().space(layout.root()).ok()?;
        let used_bytes = layout.disk().used_bytes(layout.root()).ok()?;

        // The store is a part of the used bytes. Its packs hold garbage, data of expiring snapshots, and the
        // data that stays.
        let pack_bytes = self.pack_bytes();
        let store_bytes = (pack_bytes + journal.stats().total_bytes + rest_bytes).min(used_bytes);
        let used_pack_bytes = pack_bytes.saturating_sub(chunks.store().counted_garbage_bytes());
        let expiring_bytes = chunks.store().expiring_bytes().min(used_pack_bytes);
        let data_bytes = used_pack_bytes - expiring_bytes;

        // This is only the garbage that the cleaner can free at present. The rest counts as internal.
        let garbage_bytes = chunks.store().garbage_bytes();
        let snapshots_bytes = match snapshots_bytes_max.min(data_bytes) {
            0 => Some(0),
            bytes_max => self.snapshots_bytes.get(|bytes| bytes_max.min(*bytes)),
        };

        Some(DeviceParts {
            capacity_bytes: space.capacity_bytes,
            files_bytes: data_bytes - snapshots_bytes.unwrap_or(0),
            snapshots_bytes,
            internal_bytes: store_bytes.saturating_sub(used_pack_bytes + garbage_bytes),
            garbage_bytes,
            expiring_bytes,
            other_processes_bytes: used_bytes - store_bytes,
            reserved_bytes: space
                .capacity_bytes
                .saturating_sub(used_bytes + space.available_bytes),
            free_bytes: space.available_bytes,
            saved_bytes: chunks.store().stats().saved_bytes,
        })
    }

    pub(crate) fn deleted_files(&self) -> Option<Vec<DeletedFile>> {
        self.store.get(|read| read.deleted.clone())
    }

    /// The free space of the mount. `None` without a mount, and until a leader has reported the devices.
    ///
    /// Like the next two methods, it polls once and never waits. `unconstrained` keeps tokio from answering
    /// "not ready" only because the task has used up its budget.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        tokio::task::unconstrained(self.vfs()?.free_bytes())
            .now_or_never()?
            .ok()
    }

    /// Whether a large write would need the space of a snapshot.
    pub(crate) fn is_full_beside_snapshots(&self) -> bool {
        let Some(vfs) = self.vfs() else { return false };
        let measured = tokio::task::unconstrained(vfs.bytes_beside_snapshots()).now_or_never();
        matches!(measured, Some(Ok(bytes)) if bytes < WRITE_BYTES_MAX)
    }

    pub(crate) fn overwrite_limit_bytes_per_s(&self) -> Option<u64> {
        tokio::task::unconstrained(self.vfs()?.overwrite_limit_bytes_per_s())
            .now_or_never()?
            .ok()?
    }

    /// The sizes of the volumes now and up to a week ago. Reads the metadata.
    pub(crate) fn files(&self) -> Result<FilesUse, KvError> {
        let running_s = self.sources.wear.running_s();
        let (growth_s, earlier) = self.history.lock().oldest(running_s).unzip();
        blocking::in_place(|| {
            let reader = self.sources.meta.snapshot()?;
            Ok(FilesUse {
                now: files::sizes(&reader)?,
                earlier,
                growth_s,
                snapshots_bytes_max: files::saved_bytes_by_volume(&reader)?,
            })
        })
    }

    fn vfs(&self) -> Option<Arc<Vfs>> {
        self.sources.vfs.lock().upgrade()
    }

    fn pack_bytes(&self) -> u64 {
        let stats = self.sources.chunks.store().stats();
        stats.live_bytes + stats.dead_bytes
    }

    fn snapshots_bytes_max(&self) -> Result<u64, MeterError> {
        let saved = files::saved_bytes_by_volume(&self.sources.meta.reader())?;
        Ok(saved.into_values().fold(0, u64::saturating_add))
    }

    /// Runs `work` on a blocking thread, because it waits for the device.
    async fn on_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, MeterError> + Send + 'static,
    ) -> Result<T, MeterError> {
        let meter = Arc::clone(self);
        spawn_blocking(move || work(&meter)).await?
    }

    fn read_store(&self) -> Result<StoreReading, MeterError> {
        let SpaceSources {
            layout,
            journal,
            meta,
            ..
        } = &self.sources;
        let store_bytes = layout.disk().tree_bytes(layout.root())?;
        let open = self.vfs().map(|vfs| vfs.held_inodes());
        Ok(StoreReading {
            rest_bytes: store_bytes.saturating_sub(self.pack_bytes() + journal.stats().total_bytes),
            snapshots_bytes_max: self.snapshots_bytes_max()?,
            deleted: files::deleted_among(&meta.reader(), &open.unwrap_or_default())?,
        })
    }

    async fn keep_history(self: &Arc<Self>) {
        // Before the mount, the metadata may be far behind.
        while self.vfs().is_none() {
            tokio::time::sleep(MOUNT_CHECK_INTERVAL).await;
        }
        loop {
            if let Err(error) = self.on_thread(Self::add_sample).await {
                tracing::warn!(%error, "cannot save the sizes of the volumes");
            }
            tokio::time::sleep(STORE_SCHEDULE.interval).await;
        }
    }

    fn add_sample(&self) -> Result<(), MeterError> {
        let SpaceSources {
            layout, meta, wear, ..
        } = &self.sources;
        let running_s = wear.running_s();
        let mut history = self.history.lock().clone();
        if history.is_due(running_s) {
            history.add(running_s, files::sizes(&meta.snapshot()?)?);
            self.history.lock().clone_from(&history);
            replace_json(&**layout.disk(), &layout.growth(), &history)?;
        }
        Ok(())
    }

    /// Counts the bytes on this device that only snapshots use, chunk by chunk. Adding up the sizes of the
    /// snapshots would also count data that a clone or a partly overwritten file still uses.
    async fn count_snapshots(self: &Arc<Self>) -> Result<u64, MeterError> {
        if self.on_thread(Self::snapshots_bytes_max).await? == 0 {
            return Ok(0);
        }
        let mut total = 0_u64;
        let mut after = None;
        while let Some((bytes, last)) = self.on_thread(move |meter| meter.count_page(after)).await? {
            total += bytes;
            after = Some(last);
        }
        Ok(total)
    }

    /// Counts the next chunks after `after`. Returns their bytes and the last of them, or `None` at the end.
    fn count_page(&self, after: Option<ChunkId>) -> Result<Option<(u64, ChunkId)>, MeterError> {
        let page = self.sources.meta.reader().chunk_uses(after, PAGE_CHUNKS)?;
        let store = self.sources.chunks.store();
        let only_in_snapshots = |chunk: &ChunkUse| {
            // Leave out what only expiring snapshots use, because that is a part of its own.
            let lasting_bytes = store
                .lasting_bytes(chunk.id)
                .or_else(|| store.used_bytes(chunk.id))?;
            let part = DecodedSize(chunk.only_in_snapshots(lasting_bytes));

            // The metadata counts bytes before compression.
            Some(store.stored_size(chunk.id, part)?.0)
        };
        let bytes = page.iter().filter_map(only_in_snapshots).sum();
        Ok(page.last().map(|last| (bytes, last.id)))
    }
}
