//! The one thread that changes the packs, the large append-only files that hold the chunks.
//!
//! A sync is expensive on a slow device, and on ext4 each sync of a growing file also commits ext4's own
//! journal. So the thread commits chunks in groups. For each `Batch`, it takes these steps:
//!
//! 1. It compresses each waiting chunk if that is on and pays, and appends it as a *record* to the *active*
//!    pack. A full pack is *sealed*: it gets a directory of its records and a sync, and a new pack begins.
//! 2. It waits until the device has taken the bytes. Chunks that have arrived meanwhile join the batch.
//! 3. It calls `fdatasync` once.
//! 4. It *publishes* the records in the index, so that readers find them, and answers the callers.
//!
//! The thread also removes the sealed packs in which the index has no chunk any more. The index points to a
//! moved chunk's new record only after the sync of that record, so the old pack never goes before the new
//! copy is durable.
//!
//! Besides new chunks, it writes copies of old ones: for *repair*, which fetches missing and damaged chunks
//! from other nodes, and for *compaction*, which moves chunks out of a pack that is mostly garbage.
//!
//! # Invariants
//!
//! - A chunk is published and acknowledged only after its sync.
//! - Only the newest pack can have bytes that are not durable, because the thread syncs a pack before it
//!   begins the next. Each record's header says up to which block the last successful sync has made its pack
//!   durable (`durable_to`). By these two facts, recovery tells a torn write from damage.
//! - A write that finds the device full fails only its chunk, and leaves no partial record. Any other error
//!   of a write, and each error of a sync, *poisons* the store: it writes nothing more. A failed sync is
//!   never repeated, because Linux may then report success without having written the bytes.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use raftstore::compression::Encoder;
use raftstore::disk::DiskFile;
use raftstore::meta::ChunkId;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::cache_budget::{CacheBudget, ChunkCaching};
use super::error::{ChunkStoreError, is_full};
use super::files::{at_block, bytes_of_blocks};
use super::format::{
    BLOCK_BYTES, DirectoryEntry, PACK_CHUNKS_MAX, RecordPosition, RecordSize, body_blocks,
    encode_chunk_header, encode_directory, encode_pack_header, record_blocks,
};
use super::frames::{self, FrameTable};
use super::index::Location;
use super::recover::ActivePack;
use super::sync_priority::SLICE_BYTES_MAX;
use super::{ChunkOrigin, StoreInner};

/// Why a chunk is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The store should have it. Nothing is written if there is a good copy already.
    Store(ChunkOrigin),
    /// As `Store`, for a chunk that other nodes have already.
    Repair,
    /// Compaction moves it away from this location. Has no effect if the chunk has another location by now.
    Move(Location),
}

impl Purpose {
    /// The origin that decides how much space the device must keep free. `None` for compaction, which may use
    /// all space.
    fn origin(self) -> Option<ChunkOrigin> {
        match self {
            Self::Store(origin) => Some(origin),
            Self::Repair => Some(ChunkOrigin::Application),
            Self::Move(_) => None,
        }
    }
}

/// A batch of this size takes no more chunks, since its callers have waited long enough.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// A pack's space is preallocated if the device has this many times as much free.
const PREALLOCATION_FREE_FACTOR: u64 = 16;

/// A chunk that waits to be written.
pub(super) struct Job {
    pub(super) id: ChunkId,
    pub(super) data: Bytes,
    pub(super) purpose: Purpose,
    pub(super) caching: ChunkCaching,
    pub(super) done: oneshot::Sender<Result<(), ChunkStoreError>>,
    /// Its share of `pending_bytes_max`.
    pub(super) permit: OwnedSemaphorePermit,
}

/// Work for the writer thread.
#[derive(Default)]
pub(super) struct WriterQueue {
    state: Mutex<QueueState>,
    wake: Condvar,
}

#[derive(Default)]
struct QueueState {
    jobs: Vec<Job>,
    dead_packs: Vec<u32>,
    /// A pack that should take no more chunks.
    to_seal: Option<u32>,
    closed: bool,
}

impl WriterQueue {
    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock()
    }

    /// Adds a job. Fails if the store was closed.
    pub(super) fn push(&self, job: Job) -> Result<(), ChunkStoreError> {
        let mut state = self.state();
        if state.closed {
            return Err(ChunkStoreError::Closed);
        }
        state.jobs.push(job);
        self.wake.notify_one();
        Ok(())
    }

    /// Tells the writer thread to remove pack files.
    pub(super) fn remove_packs(&self, packs: Vec<u32>) {
        if !packs.is_empty() {
            let mut state = self.state();
            state.dead_packs.extend(packs);
            self.wake.notify_one();
        }
    }

    /// Tells the writer thread to seal a pack early, so that its garbage can be freed.
    pub(super) fn seal(&self, pack: u32) {
        self.state().to_seal = Some(pack);
        self.wake.notify_one();
    }

    pub(super) fn close(&self) {
        self.state().closed = true;
        self.wake.notify_one();
    }

    /// Takes the chunks that have arrived meanwhile.
    fn jobs(&self) -> Vec<Job> {
        std::mem::take(&mut self.state().jobs)
    }

    /// How many chunks are pending.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.state().jobs.len()
    }

    /// Waits for work, and takes all of it: the jobs, the packs to remove, and the pack to seal. `None` once
    /// the queue is closed and empty.
    fn next(&self) -> Option<(Vec<Job>, Vec<u32>, Option<u32>)> {
        let mut state = self.state();
        loop {
            if !state.jobs.is_empty() || !state.dead_packs.is_empty() || state.to_seal.is_some() {
                return Some((
                    std::mem::take(&mut state.jobs),
                    std::mem::take(&mut state.dead_packs),
                    state.to_seal.take(),
                ));
            }
            if state.closed {
                return None;
            }
            self.wake.wait(&mut state);
        }
    }
}

/// Why a chunk could not be appended.
enum AppendError {
    /// There is no space. The pack is unchanged.
    Full,
    /// The device failed.
    Broken(io::Error),
}

impl From<io::Error> for AppendError {
    fn from(error: io::Error) -> Self {
        if is_full(&error) {
            Self::Full
        } else {
            Self::Broken(error)
        }
    }
}

/// The state of the writer thread.
pub(super) struct Writer {
    shared: Arc<StoreInner>,
    /// `None` until the next chunk begins a new pack.
    active: Option<ActivePack>,
    next_pack: u32,
    /// The size at which a pack is sealed.
    pack_bytes: u64,
    /// Packs that the current batch has sealed.
    sealed: Vec<Sealed>,
    cache_budget: CacheBudget,
    encoder: Encoder,
}

/// Chunks that become durable with the same sync.
#[derive(Default)]
struct Batch {
    written: Vec<(ChunkId, Location, Purpose)>,
    /// The written records that stay in the page cache only within its budget.
    budgeted: Vec<Location>,
    /// The decoded size of the written chunks.
    bytes: usize,
    /// All jobs of the batch, written or not, in their order.
    answers: Vec<(Job, JobOutcome)>,
    /// For each chunk, the index in `answers` of the first job that stores it. Later jobs for the same chunk
    /// write nothing, and get the same answer.
    slots: HashMap<ChunkId, usize>,
}

/// The final size of a pack that has been sealed, until `publish` tells the index.
struct Sealed {
    pack: u32,
    blocks: u32,
    record_blocks: u32,
}

impl Writer {
    pub(super) fn new(shared: Arc<StoreInner>, active: Option<ActivePack>, next_pack: u32) -> Self {
        Self {
            pack_bytes: shared.options.pack_bytes_on(shared.space()),
            shared,
            active,
            next_pack,
            sealed: Vec::new(),
            cache_budget: CacheBudget::default(),
            encoder: Encoder::default(),
        }
    }

    /// The body of the thread. Returns once the store is closed and all work is done.
    pub(super) fn run(mut self) {
        self.note_preallocation();
        while let Some((jobs, dead_packs, to_seal)) = self.shared.queue.next() {
            if self
                .active
                .as_ref()
                .is_some_and(|active| Some(active.pack) == to_seal)
                && !self.shared.is_poisoned()
                && let Err(AppendError::Broken(error)) = self.seal()
            {
                self.shared.poison(&error);
            }

            // Also without jobs, because only `commit` tells the index that a pack has been sealed.
            self.commit(jobs);

            for pack in dead_packs {
                let active = self.active.as_ref().map(|active| active.pack);
                assert_ne!(Some(pack), active, "the active pack would be deleted");
                if let Err(error) = self.shared.files.remove(pack) {
                    tracing::warn!(pack, %error, "cannot remove a pack that has no chunk in use");
                }
            }
        }
    }

    /// Writes a batch, makes it durable, publishes it, and answers the callers. Chunks that arrive while the
    /// device writes join the batch and share its sync.
    fn commit(&mut self, jobs: Vec<Job>) {
        let mut batch = Batch::default();
        let mut more = jobs;
        while !more.is_empty() {
            let before = batch.bytes;
            self.write_all(more, &mut batch);
            // While the device takes the bytes, more chunks can arrive. The batch ends if this round has
            // written nothing, if it is large enough, or if the device has failed.
            let goes_on = batch.bytes > before && batch.bytes < BATCH_BYTES_MAX && self.write_back();
            more = if goes_on {
                self.shared.queue.jobs()
            } else {
                Vec::new()
            };
        }

        if !batch.written.is_empty() && !self.shared.is_poisoned() {
            self.sync();
        }
        let poisoned = self.shared.is_poisoned();
        if !poisoned {
            self.publish(&batch.written);
        }

        let mut results: Vec<Result<(), ChunkStoreError>> = Vec::with_capacity(batch.answers.len());
        for (job, outcome) in batch.answers {
            let result = match outcome {
                JobOutcome::Written if poisoned => Err(self.shared.poison_error()),
                JobOutcome::Written | JobOutcome::Done => Ok(()),
                JobOutcome::Failed(error) => Err(error),
                JobOutcome::SameAs(slot) => results[slot].clone(),
            };
            results.push(result.clone());
            let Job {
                data, done, permit, ..
            } = job;
            drop(data);
            drop(permit);
            let _ = done.send(result);
        }

        // The records are durable now, so the kernel can drop the pages of those that exceed the budget.
        let now = Instant::now();
        for location in batch.budgeted {
            if !self
                .cache_budget
                .take(bytes_of_blocks(location.size().blocks() - 1), now)
            {
                self.shared.drop_cached(location);
            }
        }
    }

    /// Writes these chunks, unless the store has them already. They are not durable yet.
    fn write_all(&mut self, jobs: Vec<Job>, batch: &mut Batch) {
        for job in jobs {
            // A move of compaction must write although the store has a good copy.
            let stores = job.purpose.origin().is_some();
            let outcome = if stores && let Some(slot) = batch.slots.get(&job.id) {
                JobOutcome::SameAs(*slot)
            } else if self.shared.is_poisoned() {
                JobOutcome::Failed(self.shared.poison_error())
            } else if stores && self.shared.index().is_good(job.id) {
                JobOutcome::Done
            } else {
                self.write(&job, batch)
            };
            if stores {
                batch.slots.entry(job.id).or_insert(batch.answers.len());
            }
            batch.answers.push((job, outcome));
        }
    }

    /// Sends everything to the device that is not durable yet, and waits for that, so that the sync is short.
    /// Returns false if the device failed. That poisons the store, because the sync would not report the same
    /// error again.
    fn write_back(&mut self) -> bool {
        let Some(active) = &self.active else {
            return true;
        };
        let from = at_block(active.durable_to);
        let to = at_block(active.end);
        let done = active.file.write_back(from, to.saturating_sub(from));
        if let Err(error) = &done {
            self.shared.poison(error);
        }
        done.is_ok()
    }

    /// While applications sync, sends the last record, which has `blocks` blocks, to the device in slices
    /// with pauses. So a sync of Raft's log on the same device waits for at most one slice of the record
    /// (`sync_priority.rs`).
    fn write_back_slices(&self, blocks: u32) {
        let len = (blocks as usize - 1) * BLOCK_BYTES;
        // A small chunk needs no slice. It goes to the device in one request with the rest of its batch.
        if len <= SLICE_BYTES_MAX / 2 {
            return;
        }
        let Some(active) = &self.active else {
            return;
        };

        let slice_blocks = blocks.div_ceil(len.div_ceil(SLICE_BYTES_MAX) as u32);
        for block in (active.end - blocks..active.end).step_by(slice_blocks as usize) {
            let bytes = bytes_of_blocks(slice_blocks.min(active.end - block));
            let Some(pause) = self.shared.sync_priority.lock().admit(bytes, Instant::now()) else {
                return;
            };
            std::thread::sleep(pause);
            let begun = Instant::now();
            if let Err(error) = active.file.write_back(at_block(block), bytes) {
                return self.shared.poison(&error);
            }
            self.shared
                .sync_priority
                .lock()
                .note_slice(bytes, begun.elapsed(), Instant::now());
        }
    }

    /// The compressed body of the chunk and its table of frames; `None` if the chunk is stored raw.
    fn compress(&mut self, job: &Job) -> Option<(Vec<u8>, FrameTable)> {
        // Repair, compaction, and the tasks that may use the reserve to free space write old bytes, which may
        // fit only because they shrink. So they compress while the store has compressed chunks, even if
        // compression is off for new ones.
        let is_move = job.purpose != Purpose::Store(ChunkOrigin::Application);
        let is_on = self.shared.compresses.load(Ordering::Relaxed);
        let compresses = is_on || (is_move && self.shared.index().saved_bytes() > 0);
        if compresses {
            frames::compress(&mut self.encoder, &job.data)
        } else {
            None
        }
    }

    /// Tells the store how much preallocated space the active pack has left, which still counts as free.
    fn note_preallocation(&self) {
        let bytes = self
            .active
            .as_ref()
            .map_or(0, |active| active.file.bytes_reserved_ahead());
        self.shared.preallocated_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Compresses one chunk, checks the free space, and appends the chunk to the active pack.
    fn write(&mut self, job: &Job, batch: &mut Batch) -> JobOutcome {
        let compressed = self.compress(job);
        let (body, frames) = match &compressed {
            Some((body, frames)) => (body.as_slice(), Some(frames)),
            None => (&job.data[..], None),
        };
        let blocks = record_blocks(body.len() as u32);
        if matches!(job.purpose, Purpose::Store(_)) {
            // The estimate of the cluster's free space must count the chunk even if this device is full,
            // because the other devices still store it.
            self.shared
                .intake
                .lock()
                .add(job.id, RecordSize::of_body(body.len() as u32, frames));
        }

        if let Some(origin) = job.purpose.origin()
            && !self.shared.has_space_for(bytes_of_blocks(blocks), origin)
        {
            return JobOutcome::Failed(ChunkStoreError::NoSpace);
        }

        match self.append(job.id, body, frames) {
            Ok(location) => {
                tracing::trace!(chunk = %job.id, origin = ?job.purpose.origin(), len = job.data.len(), blocks, "wrote a chunk");
                batch.written.push((job.id, location, job.purpose));
                if job.caching == ChunkCaching::WithinBudget {
                    batch.budgeted.push(location);
                }
                batch.bytes += job.data.len();
                self.note_preallocation();
                if job.purpose.origin() == Some(ChunkOrigin::Application) {
                    self.write_back_slices(blocks);
                }
                JobOutcome::Written
            }
            Err(AppendError::Full) => JobOutcome::Failed(ChunkStoreError::NoSpace),
            Err(AppendError::Broken(error)) => {
                self.shared.poison(&error);
                JobOutcome::Failed(self.shared.poison_error())
            }
        }
    }

    /// Writes one record, which is not durable yet. Begins a new pack if the active one is full. `data` is
    /// the record's body.
    fn append(
        &mut self,
        id: ChunkId,
        data: &[u8],
        frames: Option<&FrameTable>,
    ) -> Result<Location, AppendError> {
        let len = data.len() as u32;
        let size = RecordSize::of_body(len, frames);
        let blocks = size.blocks();
        // Block 0 is the pack's header. A pack without a record takes any chunk, because a new one would be
        // no larger.
        if let Some(active) = &self.active
            && active.end > 1
            && (at_block(active.end + blocks) > self.pack_bytes || active.entries.len() >= PACK_CHUNKS_MAX)
        {
            self.seal()?;
        }

        let identity = self.shared.identity;
        let mut active = match self.active.take() {
            Some(active) => active,
            None => self.create()?,
        };

        let position = RecordPosition {
            identity,
            pack: active.pack,
            block: active.end,
        };
        let mut result = active
            .file
            .write_all_at(
                &encode_chunk_header(&position, id, data, frames, active.durable_to),
                at_block(position.block),
            )
            .and_then(|()| active.file.write_all_at(data, at_block(position.block + 1)));
        let padding = body_blocks(len) as usize * BLOCK_BYTES - data.len();
        if padding > 0 {
            let at = at_block(position.block + 1) + u64::from(len);
            result = result.and_then(|()| active.file.write_all_at(&vec![0; padding], at));
        }

        if let Err(error) = result {
            // No partial record may be left after the pack's last record.
            active
                .file
                .set_len(at_block(active.end))
                .map_err(AppendError::Broken)?;
            self.active = Some(active);
            return Err(error.into());
        }

        active.end += blocks;
        active.entries.push(DirectoryEntry {
            id,
            block: position.block,
            size,
        });
        self.active = Some(active);
        self.shared.count_written(bytes_of_blocks(blocks));
        Ok(Location::new(position.pack, position.block, size))
    }

    /// Creates the next pack, with its header.
    fn create(&mut self) -> Result<ActivePack, AppendError> {
        let pack = self.next_pack;
        self.next_pack = pack.saturating_add(1);
        let file = match self.shared.files.create(pack) {
            Ok(file) => file,
            Err(error) if is_full(&error) => {
                let _ = self.shared.files.remove(pack);
                return Err(AppendError::Full);
            }
            Err(error) => return Err(AppendError::Broken(error)),
        };
        if let Err(error) = file.write_all_at(&encode_pack_header(&self.shared.identity, pack), 0) {
            let _ = self.shared.files.remove(pack);
            return Err(error.into());
        }

        self.shared.count_written(BLOCK_BYTES as u64);
        self.preallocate(file.as_ref());
        self.shared.index().change().pack_mut(pack).blocks = 1;
        Ok(ActivePack {
            pack,
            file,
            end: 1,
            durable_to: 0,
            entries: Vec::new(),
        })
    }

    /// Preallocates the pack's space. On ext4, that halves the blocks that each sync writes to the
    /// filesystem's own journal.
    fn preallocate(&self, file: &dyn DiskFile) {
        let bytes = self.pack_bytes;
        let available = self.shared.files.available_bytes().unwrap_or(0);
        if available / PREALLOCATION_FREE_FACTOR >= bytes {
            file.reserve(bytes);
        }
    }

    /// Ends the active pack with its directory, and makes all of it durable. So only the newest pack can have
    /// data that is not durable.
    fn seal(&mut self) -> Result<(), AppendError> {
        let Some(active) = self.active.take() else {
            return Ok(());
        };
        let directory = encode_directory(
            self.shared.identity,
            active.pack,
            active.end,
            &active.entries,
            active.durable_to,
        );

        let mut blocks = active.end;
        match active.file.write_all_at(&directory, at_block(active.end)) {
            Ok(()) => {
                blocks += (directory.len() / BLOCK_BYTES) as u32;
                self.shared.count_written(directory.len() as u64);
            }
            // The records can be found without a directory.
            Err(error) if is_full(&error) => {
                active
                    .file
                    .set_len(at_block(active.end))
                    .map_err(AppendError::Broken)?;
            }
            Err(error) => return Err(AppendError::Broken(error)),
        }
        // This frees the preallocated space after the directory.
        active
            .file
            .set_len(at_block(blocks))
            .map_err(AppendError::Broken)?;
        self.note_preallocation();
        active.file.sync_data().map_err(AppendError::Broken)?;

        self.sealed.push(Sealed {
            pack: active.pack,
            blocks,
            record_blocks: active.end - 1,
        });
        Ok(())
    }

    fn sync(&mut self) {
        if let Some(active) = &mut self.active {
            match active.file.sync_data() {
                Ok(()) => active.durable_to = active.end,
                Err(error) => self.shared.poison(&error),
            }
        }
    }

    /// Makes a durable batch visible to readers.
    fn publish(&mut self, written: &[(ChunkId, Location, Purpose)]) {
        let mut news = self.shared.news.lock();
        let mut locked = self.shared.index();
        let mut index = locked.change();
        for &(id, location, purpose) in written {
            // `seal` has synced all other packs.
            if let Some(active) = self.active.as_ref().filter(|active| active.pack == location.pack) {
                assert!(location.block() < active.durable_to, "chunk {id} is not synced");
            }
            // The index may have changed since the job began. A move must not bring back a dropped chunk, nor
            // replace a newer record. A record that is not wanted stays in the pack as garbage.
            let wanted = match purpose {
                Purpose::Store(_) | Purpose::Repair => {
                    news.add_arrival(id);
                    !index.is_good(id)
                }
                Purpose::Move(from) => index.get(id).is_some_and(|now| now.same_record(from)),
            };
            if wanted {
                index.insert(id, location);
            }
        }

        // Seal packs only after their last chunks are in the index: a sealed pack without live chunks is
        // removed.
        for sealed in self.sealed.drain(..) {
            let pack = index.pack_mut(sealed.pack);
            pack.blocks = sealed.blocks;
            pack.record_blocks = sealed.record_blocks;
            pack.sealed = true;
        }
        if let Some(active) = &self.active {
            let pack = index.pack_mut(active.pack);
            pack.blocks = active.end;
            pack.record_blocks = active.end - 1;
        }

        let dead = index.take_dead_packs();
        drop(index);
        drop(locked);
        self.shared.queue.remove_packs(dead);
    }
}

/// Result of a job before the sync.
enum JobOutcome {
    /// Succeeds if the sync does.
    Written,
    /// The store has a good copy already.
    Done,
    /// The same as for this earlier job of the batch.
    SameAs(usize),
    Failed(ChunkStoreError),
}
