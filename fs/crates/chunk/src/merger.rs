//! Moves payloads of small writes out of old journal segments, so that the segments can be deleted.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bramble_backend::{BackendError, Propose};
use bramble_base::device::DeviceSpeed;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use parking_lot::Mutex;
use raftstore::kv::KvError;
use raftstore::meta::{
    CHUNK_BYTES_MAX, ChunkId, Extent, FileMerge, Ino, Merge, MetaError, Op, SHARED_CHUNKS_LEVEL, Source,
};

use super::ids::ChunkNamer;
use super::rate_limit::Budget;
use super::replicator::ChunkReplicator;
use super::view::PAGE_EXTENTS;

/// Live payloads for each read of the metadata.
const PAGE_ITEMS: usize = 4096;
/// Most extents that go into one chunk.
const RUN_EXTENTS_MAX: usize = 2048;
/// The rate limit counts at least this many bytes for a chunk, since even a small one costs a sync on three
/// nodes and a log entry.
pub(super) const CHUNK_COST_BYTES: u64 = 64 << 10;
/// Files that are merged at the same time, so that their chunks share the replicas' syncs.
const FILES_AT_A_TIME: usize = 8;

/// Limits and intervals of a [`Merger`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergerOptions {
    /// Bytes that are merged per second.
    pub merge_bytes_per_s_max: u64,
    /// Bytes that are merged before [`Merger::run`] checks its target again.
    pub round_bytes_max: u64,
    /// Time between two checks for work.
    pub every: Duration,
}

impl Default for MergerOptions {
    fn default() -> Self {
        Self {
            merge_bytes_per_s_max: 8 << 20,
            round_bytes_max: 4 << 20,
            every: Duration::from_secs(2),
        }
    }
}

/// Bounds of the merge rate. The lower one makes the journal shrink on any device. The upper one leaves the
/// processor to other work.
const MERGE_BYTES_PER_S: RangeInclusive<u64> = 1 << 20..=32 << 20;

impl MergerOptions {
    /// Merges at half of the device's write rate. So merging keeps up with a log that uses the other half,
    /// and never takes more than the log does.
    #[must_use]
    pub fn for_device(device: &DeviceSpeed) -> Self {
        Self {
            merge_bytes_per_s_max: device.share(2, MERGE_BYTES_PER_S),
            ..Self::default()
        }
    }
}

/// What [`Merger::merge_once`] did.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MergeProgress {
    /// Files that were processed.
    pub files: u64,
    /// Bytes that were moved into chunks.
    pub merged_bytes: u64,
    /// Payloads of which no reachable node has a good copy. Their journal segments cannot be deleted.
    pub lost: Vec<ChunkId>,
    /// The files that the lost payloads belong to.
    pub damaged_files: BTreeSet<Ino>,
    /// Index of the oldest payload that is still in use; `None` if none is.
    pub oldest: Option<u64>,
}

/// Returns the namer of the node's current session.
pub type NamerSource = Arc<dyn Fn() -> Arc<ChunkNamer> + Send + Sync>;

/// Moves live payloads into chunks. Only the leader needs to run it, but it does no harm on other nodes.
pub struct Merger {
    pub(super) replicator: Arc<ChunkReplicator>,
    pub(super) propose: Arc<dyn Propose>,
    pub(super) namer: NamerSource,
    pub(super) options: MergerOptions,
    budget: Budget,
}

impl Merger {
    /// `namer` must return the namer of the session that `propose` uses.
    #[must_use]
    pub fn new(
        replicator: Arc<ChunkReplicator>,
        propose: Arc<dyn Propose>,
        namer: NamerSource,
        options: MergerOptions,
    ) -> Self {
        let budget = Budget::new(options.merge_bytes_per_s_max);
        Self {
            replicator,
            propose,
            namer,
            options,
            budget,
        }
    }

    /// Merges until it is dropped. `target` returns the log index below which no payload should be in use. It
    /// returns `None` if there is nothing to do: this node does not lead, or the journal is small.
    pub async fn run(&self, target: impl Fn() -> Option<u64> + Send + Sync) {
        loop {
            let mut idle = true;
            if let Some(target) = target() {
                match self.merge_once(target, self.options.round_bytes_max).await {
                    Ok(progress) => {
                        idle = progress.merged_bytes == 0;
                        for id in progress.lost {
                            tracing::error!(chunk = %id, "no reachable node has a good copy of this payload");
                        }
                        self.replicator.set_damaged_files(progress.damaged_files);
                    }
                    Err(error) => tracing::warn!(%error, "cannot move payloads into chunks"),
                }
            }
            if idle {
                tokio::time::sleep(self.options.every).await;
            }
        }
    }

    /// Moves payloads below `target` into chunks, oldest first, file by file, until about `bytes_max` bytes
    /// were moved. If a file changes meanwhile, the later write wins.
    ///
    /// # Errors
    /// If the metadata cannot be read, or a chunk cannot be written or proposed. What was merged before stays
    /// merged.
    pub async fn merge_once(&self, target: u64, bytes_max: u64) -> Result<MergeProgress, BackendError> {
        let view = Arc::clone(&self.replicator.view);
        let files = blocking(move || {
            let mut files: Vec<Ino> = Vec::new();
            for item in view.live_payloads(0, PAGE_ITEMS)? {
                if item.log_index < target && !files.contains(&item.ino) {
                    files.push(item.ino);
                }
            }
            Ok(files)
        })
        .await?;
        let mut progress = self.merge_files(files, target, bytes_max).await?;
        let view = Arc::clone(&self.replicator.view);
        let oldest = blocking(move || view.live_payloads(0, 1)).await?;
        progress.oldest = oldest.first().map(|item| item.log_index);
        Ok(progress)
    }

    /// Moves the payloads below `target` into full chunks, until about `bytes_max` bytes were moved.
    async fn merge_files(
        &self,
        files: impl IntoIterator<Item = Ino>,
        target: u64,
        bytes_max: u64,
    ) -> Result<MergeProgress, BackendError> {
        let round = Round {
            target,
            bytes_max,
            merged_bytes: AtomicU64::new(0),
            shares: self.replicator.view.feature_level()? >= SHARED_CHUNKS_LEVEL,
            shared: Mutex::default(),
        };
        let mut progress = MergeProgress::default();
        let mut merges = futures::stream::iter(files)
            .take_while(|_| std::future::ready(!round.is_over()))
            .map(async |ino| (ino, self.merge_file(ino, &round).await))
            .buffer_unordered(FILES_AT_A_TIME);
        while let Some((ino, lost)) = merges.next().await {
            let lost = lost?;
            progress.files += 1;
            if !lost.is_empty() {
                progress.damaged_files.insert(ino);
            }
            progress.lost.extend(lost);
        }
        drop(merges);
        self.commit_shared(round.take_shared(), &round).await?;
        progress.merged_bytes = round.merged_bytes.into_inner();
        Ok(progress)
    }

    /// Merges the selected extents of one file. Returns the chunks of which no good copy can be reached.
    async fn merge_file(&self, ino: Ino, round: &Round) -> Result<Vec<ChunkId>, BackendError> {
        let mut run = ExtentRun::default();
        let mut lost = Vec::new();
        let mut offset = 0;
        while !round.is_over() {
            let view = Arc::clone(&self.replicator.view);
            let page = blocking(move || view.extents(ino, offset, PAGE_EXTENTS)).await?;
            let Some(last) = page.last() else { break };
            offset = last.end();
            for extent in page {
                let Some(id) = round.payload_of(&extent) else {
                    continue;
                };
                if !run.has_room_for(&extent) {
                    self.commit(ino, std::mem::take(&mut run), round).await?;
                    if round.is_over() {
                        return Ok(lost);
                    }
                }
                match self.read(&extent).await {
                    Ok(bytes) => run.push(extent, &bytes),
                    // The extent was overwritten or truncated meanwhile.
                    Err(BackendError::ChunkGone(_)) => {}
                    Err(BackendError::ChunkLost(_)) => lost.push(id),
                    Err(error) => return Err(error),
                }
            }
        }
        if round.shares {
            self.commit_shared(round.share(ino, run), round).await?;
        } else {
            self.commit(ino, run, round).await?;
        }
        Ok(lost)
    }

    async fn read(&self, extent: &Extent) -> Result<Bytes, BackendError> {
        match extent.source {
            Source::Chunk { id, offset } => self.replicator.read(id, offset, extent.len as u32).await,
            Source::Zero => Ok(Bytes::new()),
        }
    }

    /// Writes a run as one chunk, and makes the file refer to it.
    async fn commit(&self, ino: Ino, run: ExtentRun, round: &Round) -> Result<(), BackendError> {
        let (expected, bytes) = (run.extents, run.bytes.freeze());
        let op = |chunk| Op::Merge {
            ino,
            runs: vec![Merge { expected, chunk }],
        };
        self.write(bytes, op, round).await
    }

    /// As [`Merger::commit`], for the runs of several files.
    async fn commit_shared(&self, run: SharedRun, round: &Round) -> Result<(), BackendError> {
        let (files, bytes) = (run.files, run.bytes.freeze());
        let op = |chunk| Op::MergeFiles { chunk, files };
        self.write(bytes, op, round).await
    }

    async fn write(
        &self,
        bytes: Bytes,
        op: impl FnOnce(ChunkId) -> Op,
        round: &Round,
    ) -> Result<(), BackendError> {
        let len = bytes.len() as u64;
        if len == 0 {
            return Ok(());
        }
        self.budget.take(len.max(CHUNK_COST_BYTES)).await;
        let guard = self.replicator.write(&(self.namer)(), bytes).await?;
        let op = op(guard.id);
        match self.propose.submit(op, Bytes::new()).await {
            Ok(_) => {
                round.merged_bytes.fetch_add(len, Ordering::Relaxed);
                Ok(())
            }
            // The session has changed. This chunk becomes garbage, and the next round uses the new session.
            Err(BackendError::Meta(MetaError::SessionExpired(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// The task and the progress of one [`Merger::merge_files`].
struct Round {
    target: u64,
    bytes_max: u64,
    merged_bytes: AtomicU64,
    /// Whether files may share a chunk. All nodes must support that.
    shares: bool,
    /// The ends of files that do not fill a chunk of their own.
    shared: Mutex<SharedRun>,
}

impl Round {
    /// The payload behind an extent, if it should move. An extent that is too long for a chunk stays: it is contiguous
    /// and large already.
    fn payload_of(&self, extent: &Extent) -> Option<ChunkId> {
        let Source::Chunk { id, .. } = extent.source else {
            return None;
        };
        (id.payload_index()? < self.target && extent.len <= u64::from(CHUNK_BYTES_MAX)).then_some(id)
    }

    /// Adds the end of a file to the shared chunk. If it does not fit, it starts a new shared chunk and
    /// returns the previous one.
    fn share(&self, ino: Ino, run: ExtentRun) -> SharedRun {
        if run.extents.is_empty() {
            return SharedRun::default();
        }
        let mut shared = self.shared.lock();
        let fits = shared.extents + run.extents.len() <= RUN_EXTENTS_MAX
            && shared.bytes.len() + run.bytes.len() <= CHUNK_BYTES_MAX as usize;
        let full = if fits {
            SharedRun::default()
        } else {
            std::mem::take(&mut *shared)
        };
        shared.extents += run.extents.len();
        shared.bytes.extend_from_slice(&run.bytes);
        shared.files.push(FileMerge {
            ino,
            expected: run.extents,
        });
        full
    }

    fn take_shared(&self) -> SharedRun {
        std::mem::take(&mut *self.shared.lock())
    }

    fn is_over(&self) -> bool {
        self.merged_bytes.load(Ordering::Relaxed) >= self.bytes_max
    }
}

/// Extents of one file that become one chunk.
#[derive(Default)]
struct ExtentRun {
    extents: Vec<Extent>,
    bytes: BytesMut,
}

impl ExtentRun {
    fn has_room_for(&self, extent: &Extent) -> bool {
        self.extents.len() < RUN_EXTENTS_MAX
            && self.bytes.len() as u64 + extent.len <= u64::from(CHUNK_BYTES_MAX)
    }

    fn push(&mut self, extent: Extent, bytes: &Bytes) {
        self.bytes.extend_from_slice(bytes);
        self.extents.push(extent);
    }
}

/// Extents of several files that become one chunk.
#[derive(Default)]
struct SharedRun {
    files: Vec<FileMerge>,
    extents: usize,
    bytes: BytesMut,
}

/// Reads the metadata on a blocking thread, since that may read the device.
pub(super) async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, KvError> + Send + 'static,
) -> Result<T, KvError> {
    let done = tokio::task::spawn_blocking(read).await;
    done.unwrap_or_else(|error| Err(KvError::Io(error.to_string())))
}
