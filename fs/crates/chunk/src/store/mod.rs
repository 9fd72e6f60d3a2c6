//! The chunks of one node: immutable, checksummed, and appended to large files, the *packs*.
//!
//! A file for each chunk would cost a slow device its own syncs. So one thread appends all chunks to the
//! *active* pack, and chunks that arrive together share one sync. A full pack is *sealed* with a directory of
//! its chunks. An index in memory leads from a chunk to its *record* in a pack, and a start rebuilds the
//! index from the packs. The store never reads the metadata and never calls another node. Its callers tell it
//! which chunks to drop, and how many bytes of each the files use.
//!
//! Deletions are not recorded, because the replicated metadata says which chunks the files need. If a crash
//! brings a deleted chunk back, the background work drops it again (`maintenance/reclaim.rs`). A pack's file
//! is removed once it is sealed and the index has no chunk in it, and [`ChunkStore::compact_step`] copies the
//! last chunks out of mostly dead packs. The store punches no holes, since an SD card's own flash layer gains
//! nothing from them.
//!
//! # Invariants
//!
//! - A chunk enters the index, and its put returns, only after it is durable. After a crash, the start syncs
//!   the records that it finds, or else marks them as damaged (`recover.rs`). So a put that finds a good copy
//!   in the index may succeed at once. It need not compare the bytes, because no writer uses a chunk's name
//!   for other bytes.
//! - A record never changes once the index points to it, so reads take no lock while they use the device.
//!   Each read verifies the checksums of its blocks. [`ChunkStore::read`] marks a bad copy as damaged, until
//!   a put replaces it.
//! - After a failed write or sync, the store is *poisoned*: it still reads, but writes no further chunk,
//!   because Linux may have dropped the unwritten bytes, and would report the next sync as a success. The
//!   exception is a write that finds the device full, which only fails its chunk.
//!
//! # Files
//!
//! - Writing and starting: `writer.rs`, `recover.rs`, `format.rs`, `frames.rs`, `files.rs`.
//! - Reading: `index.rs`, `record_read.rs`, `page_cache.rs`.
//! - Space: `free_space.rs`, `garbage.rs`, `compact.rs`, and the refinements in `expiring.rs` and
//!   `measurement.rs`.

mod buffers;
mod cache_budget;
mod chunk_map;
mod compact;
mod damage_list;
mod error;
mod expiring;
mod files;
mod format;
mod frames;
mod free_space;
mod garbage;
mod garbage_note;
mod index;
mod intake;
mod measurement;
mod page_cache;
mod record_read;
mod recover;
mod sync_priority;
mod writer;

#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raftstore::disk::{Disk, Space};
use raftstore::invariants::Checked;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId};
use tokio::sync::{Semaphore, oneshot, watch};

use buffers::Buffers;
pub use cache_budget::ChunkCaching;
pub use error::{ChunkStoreError, ReadError};
use expiring::ExpiringNote;
use files::{PackFiles, at_block, bytes_of_blocks};
pub use format::StoreIdentity;
pub use free_space::{ChunkOrigin, DeviceFreeSpace, Shortage};
use garbage_note::GarbageNote;
use index::{Index, Location};
pub(crate) use measurement::{MeasuredUses, UnmeasuredChunk};
use record_read::BadBlocks;
use writer::{Job, Purpose, Writer, WriterQueue};

/// Bytes for each permit of [`ChunkStore::pending`].
const PENDING_UNIT_BYTES: usize = 4096;
/// The file with the progress of scrubbing, the regular read of all chunks.
const SCRUB_NOTE: &str = "scrubbed";
const SCRUB_NOTE_BYTES_MAX: usize = 4096;
/// How often a read follows a chunk that compaction moves to another pack during the read.
const READ_TRIES: usize = 4;

/// Limits of a [`ChunkStore`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreOptions {
    /// A pack is sealed before it grows beyond this. A small device has smaller packs.
    pub pack_bytes: u64,
    /// Memory for chunks that wait to be written. Further puts wait.
    pub pending_bytes_max: usize,
    /// The *reserve* of the device: large writes of applications stop if less than this is free
    /// (`free_space.rs`). The journal, Raft's log on the same device, needs space too, and deleting must stay
    /// possible. Chunks are refused only at three quarters of it.
    pub reserve_bytes: u64,
    /// The same as a percentage of the device. The larger of the two counts. Chunks are refused only at half
    /// of it, since writes that were acknowledged before must still be stored.
    pub reserve_percent: u8,
    /// A sealed pack with at most this percentage in use is compacted.
    pub compact_live_percent_max: u32,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            pack_bytes: 64 << 20,
            pending_bytes_max: 8 << 20,
            reserve_bytes: 64 << 20,
            reserve_percent: 0,
            compact_live_percent_max: 50,
        }
    }
}

/// Contents of a [`ChunkStore`], and its counters since it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreStats {
    pub chunks: u64,
    /// Chunks whose copy here is known to be damaged and not yet repaired.
    pub damaged_chunks: u64,
    /// Bytes in use on the device, headers included.
    pub live_bytes: u64,
    /// Bytes of packs that no chunk in use takes.
    pub dead_bytes: u64,
    /// Bytes that the data in use would take in addition without compression.
    pub saved_bytes: u64,
    /// Number of pack files.
    pub packs: u64,
    /// Bytes written since the store was opened.
    pub written_bytes: u64,
    /// Damaged blocks found since the store was opened, including those found while opening it.
    pub bad_blocks: u64,
}

/// State that the handle, the readers and the writer thread share.
struct StoreInner {
    identity: StoreIdentity,
    options: StoreOptions,
    files: PackFiles,
    buffers: Buffers,
    index: Mutex<Checked<Index>>,
    /// The chunks that have recently arrived, or lost their last reference. Whoever needs both locks takes
    /// this one before `index`.
    news: Mutex<garbage::GarbageNews>,
    garbage_note: Mutex<GarbageNote>,
    expiring_note: Mutex<ExpiringNote>,
    intake: Mutex<intake::Intake>,
    /// The space of the active pack that no record uses yet.
    preallocated_bytes: AtomicU64,
    /// See [`ChunkStore::set_planned_bytes`].
    planned_bytes: AtomicU64,
    queue: WriterQueue,
    /// Why the device has failed; `None` while it works.
    poison: watch::Sender<Option<String>>,
    written_bytes: AtomicU64,
    bad_blocks: AtomicU64,
    /// Damage was found since the list of damaged chunks was last saved.
    damage_changed: AtomicBool,
    /// The last attempt to save that list has failed.
    damage_save_failed: AtomicBool,
    /// Other processes use the device.
    has_neighbours: AtomicBool,
    /// See [`ChunkStore::start_compression`].
    compresses: AtomicBool,
    sync_priority: Mutex<sync_priority::SyncPriority>,
}

impl StoreInner {
    /// Removes a record from the kernel's page cache.
    fn drop_cached(&self, at: Location) {
        if let Ok(file) = self.files.get(at.pack) {
            file.drop_cached(at_block(at.block()), bytes_of_blocks(at.size().blocks()));
        }
    }

    fn index(&self) -> MutexGuard<'_, Checked<Index>> {
        self.index.lock()
    }

    /// Stops all further writes. Only the first error is kept as the reason.
    fn poison(&self, error: &io::Error) {
        tracing::error!(%error, "the chunk store's device failed; the store stops writing");
        self.poison.send_if_modified(|poison| {
            let first = poison.is_none();
            if first {
                *poison = Some(error.to_string());
            }
            first
        });
    }

    fn is_poisoned(&self) -> bool {
        self.poison.borrow().is_some()
    }

    fn poison_error(&self) -> ChunkStoreError {
        ChunkStoreError::Poisoned(self.poison.borrow().clone().unwrap_or_default())
    }

    /// Whether the device can take `bytes` more, and still keep the space that this origin must leave free.
    fn has_space_for(&self, bytes: u64, origin: ChunkOrigin) -> bool {
        let space = self.space();
        space.available_bytes >= bytes + self.options.kept_bytes(space, origin)
    }

    /// A device whose space cannot be read counts as having unlimited space. The next write shows what is
    /// wrong.
    fn space(&self) -> Space {
        self.files.space().unwrap_or(Space {
            capacity_bytes: u64::MAX,
            available_bytes: u64::MAX,
        })
    }

    fn count_written(&self, bytes: u64) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// A node's chunks. Dropping it first finishes pending writes.
pub struct ChunkStore {
    shared: Arc<StoreInner>,
    /// Limits the memory of the chunks that wait for the writer thread.
    pending: Arc<Semaphore>,
    /// Lets only one step of compaction run at a time.
    compacting: tokio::sync::Mutex<compact::Compaction>,
    writer: Option<JoinHandle<()>>,
}

impl ChunkStore {
    /// Opens the store in `dir`, and creates it if there is none. Blocks while it reads the packs'
    /// directories.
    ///
    /// # Errors
    /// [`ChunkStoreError::NewerFormat`], [`ChunkStoreError::OtherCluster`], or [`ChunkStoreError::Io`] if the
    /// device cannot be read.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        identity: StoreIdentity,
        options: StoreOptions,
    ) -> Result<Self, ChunkStoreError> {
        let files = PackFiles::new(Arc::clone(&disk), dir.to_owned());
        let mut recovered = recover::recover(&disk, dir, &files, identity)?;
        damage_list::load(&files, &mut recovered.index);

        // At least two whole chunks, whatever the options say. A put that needs more permits than exist would
        // wait forever.
        let pending = options.pending_bytes_max.max(2 * CHUNK_BYTES_MAX as usize) / PENDING_UNIT_BYTES;
        let shared = Arc::new(StoreInner {
            identity,
            options,
            expiring_note: Mutex::new(ExpiringNote::load(&files).unwrap_or_default()),
            garbage_note: Mutex::new(GarbageNote::load(&files).unwrap_or_default()),
            files,
            buffers: Buffers::default(),
            index: Mutex::new(Checked::new(recovered.index)),
            news: Mutex::default(),
            intake: Mutex::default(),
            preallocated_bytes: AtomicU64::new(0),
            planned_bytes: AtomicU64::new(0),
            queue: WriterQueue::default(),
            poison: watch::Sender::new(None),
            written_bytes: AtomicU64::new(0),
            bad_blocks: AtomicU64::new(recovered.bad_blocks),
            damage_changed: AtomicBool::new(recovered.bad_blocks > 0),
            damage_save_failed: AtomicBool::new(false),
            has_neighbours: AtomicBool::new(false),
            compresses: AtomicBool::new(false),
            sync_priority: Mutex::default(),
        });

        let dead = shared.index().change().take_dead_packs();
        shared.queue.remove_packs(dead);

        let writer = Writer::new(Arc::clone(&shared), recovered.active, recovered.next_pack);
        let thread = std::thread::Builder::new()
            .name("chunk-writer".into())
            .spawn(move || writer.run())
            .map_err(|error| ChunkStoreError::Io(error.to_string()))?;
        Ok(Self {
            shared,
            pending: Arc::new(Semaphore::new(pending)),
            compacting: tokio::sync::Mutex::default(),
            writer: Some(thread),
        })
    }

    /// Compresses the chunks that are written from now on. The caller must first make sure that no release of
    /// Bramble without compression opens this store again.
    pub fn start_compression(&self) {
        self.shared.compresses.store(true, Ordering::Relaxed);
    }

    /// Stores a chunk. It is durable when this returns `Ok`. Does nothing if there is a good copy already,
    /// and replaces a damaged one. Waits while `pending_bytes_max` is used up. If the future is dropped, the
    /// chunk may or may not be stored.
    ///
    /// # Errors
    /// [`ChunkStoreError::NoSpace`], [`ChunkStoreError::Poisoned`], [`ChunkStoreError::BadLength`].
    pub async fn put(&self, id: ChunkId, data: Bytes) -> Result<(), ChunkStoreError> {
        self.put_from(ChunkOrigin::Application, ChunkCaching::WithinBudget, id, data)
            .await
    }

    /// As [`ChunkStore::put`], for a chunk of any origin. The origin decides how much of the device's reserve
    /// the chunk may use.
    pub async fn put_from(
        &self,
        origin: ChunkOrigin,
        caching: ChunkCaching,
        id: ChunkId,
        data: Bytes,
    ) -> Result<(), ChunkStoreError> {
        let len = data.len();
        if !self.is_good(id) {
            self.write(id, data, Purpose::Store(origin), caching).await?;
        }
        // The simulation follows the events with a `promise` field, to check that acknowledged chunks are
        // durable.
        tracing::trace!(promise = "chunk stored", id.session, id.seq, len);
        Ok(())
    }

    /// As [`ChunkStore::put`], for a chunk that other nodes have already. It does not count as newly used
    /// space of the cluster.
    pub async fn put_repaired(&self, id: ChunkId, data: Bytes) -> Result<(), ChunkStoreError> {
        let len = data.len();
        self.write(id, data, Purpose::Repair, ChunkCaching::WithinBudget)
            .await?;
        tracing::trace!(promise = "chunk stored", id.session, id.seq, len);
        Ok(())
    }

    /// Hands a chunk to the writer thread, and waits for its answer.
    async fn write(
        &self,
        id: ChunkId,
        data: Bytes,
        purpose: Purpose,
        caching: ChunkCaching,
    ) -> Result<(), ChunkStoreError> {
        if data.is_empty() || data.len() > CHUNK_BYTES_MAX as usize {
            return Err(ChunkStoreError::BadLength(data.len()));
        }
        if self.shared.is_poisoned() {
            return Err(self.shared.poison_error());
        }

        let units = data.len().div_ceil(PENDING_UNIT_BYTES) as u32;
        let permit = Arc::clone(&self.pending)
            .acquire_many_owned(units)
            .await
            .map_err(|_| ChunkStoreError::Closed)?;

        let (done, answer) = oneshot::channel();
        self.shared.queue.push(Job {
            id,
            data,
            purpose,
            caching,
            done,
            permit,
        })?;
        answer.await.map_err(|_| ChunkStoreError::Closed)?
    }

    /// Verified bytes of a chunk; `len` 0 means to the end. Blocks while it reads the device.
    ///
    /// # Errors
    /// [`ReadError`]; after `Bad` the copy counts as damaged until the chunk is put again.
    pub fn read(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, ReadError> {
        let mut location = self.shared.index().get(id).ok_or(ReadError::Missing(id))?;
        for _ in 0..READ_TRIES {
            let end = if len == 0 {
                u64::from(location.len())
            } else {
                u64::from(offset) + u64::from(len)
            };
            if end > u64::from(location.len()) || u64::from(offset) > end {
                return Err(ReadError::Range {
                    id,
                    len: location.len(),
                    end: end.max(u64::from(offset)),
                });
            }

            let record = self.shared.open_record(id, location);
            let bad_blocks = match record.and_then(|record| record.read(offset..end as u32)) {
                Ok(bytes) => return Ok(bytes),
                Err(BadBlocks(bad_blocks)) => bad_blocks,
            };

            // The read has failed. That is damage only if the chunk is still in the same record. Otherwise
            // compaction may have moved it and removed its pack, so try the new record.
            let now = self.shared.index().get(id).ok_or(ReadError::Missing(id))?;
            if now.same_record(location) {
                let is_new = self.shared.index().change().mark_damaged(id, location);
                if is_new {
                    tracing::warn!(chunk = %id, pack = { location.pack }, bad_blocks, "found damage in a chunk");
                    self.shared.bad_blocks.fetch_add(bad_blocks, Ordering::Relaxed);
                    self.shared.damage_changed.store(true, Ordering::Relaxed);
                }
                return Err(ReadError::Bad(id));
            }
            location = now;
        }
        Err(ReadError::Missing(id))
    }

    /// Reads a whole chunk from the device instead of the kernel's page cache, which hides damage of recently
    /// used chunks. Leaves nothing in the cache. Blocks.
    pub fn read_device(&self, id: ChunkId) -> Result<Bytes, ReadError> {
        self.drop_cached(id);
        let read = self.read(id, 0, 0);
        self.drop_cached(id);
        read
    }

    fn drop_cached(&self, id: ChunkId) {
        let location = self.shared.index().get(id);
        if let Some(location) = location {
            self.shared.drop_cached(location);
        }
    }

    /// Whether there is a copy that is not known to be damaged. Does not read the device.
    #[must_use]
    pub fn is_good(&self, id: ChunkId) -> bool {
        self.shared.index().is_good(id)
    }

    /// Whether the device can take a chunk of any length from an application or from repair. That may use the
    /// upper part of the reserve, so this can be true while [`ChunkStore::is_full`] is, too.
    #[must_use]
    pub fn has_free_space(&self) -> bool {
        self.shared
            .has_space_for(u64::from(CHUNK_BYTES_MAX), ChunkOrigin::Application)
    }

    /// Whether there is a copy, damaged or not.
    #[must_use]
    pub fn contains(&self, id: ChunkId) -> bool {
        self.shared.index().get(id).is_some()
    }

    /// Up to `chunks_max` chunks whose copies here are known to be damaged.
    #[must_use]
    pub fn damaged(&self, chunks_max: usize) -> Vec<ChunkId> {
        let damaged = self.shared.index().damaged();
        damaged.into_iter().map(|(id, _)| id).take(chunks_max).collect()
    }

    /// Saves the list of damaged copies if new damage was found since the last save, so that a restart does
    /// not forget them. Blocks. A repaired chunk has another record, so its entry in the list has no effect
    /// any more.
    pub fn save_damage(&self) {
        if !self.shared.damage_changed.swap(false, Ordering::Relaxed) {
            return;
        }

        let damaged = self.shared.index().damaged();
        let saved = damage_list::save(&self.shared.files, &damaged);
        let failed_before = self
            .shared
            .damage_save_failed
            .swap(saved.is_err(), Ordering::Relaxed);
        if let Err(error) = saved {
            self.shared.damage_changed.store(true, Ordering::Relaxed);
            // On a full device, each call fails. That must not fill the log.
            if !failed_before {
                tracing::warn!(%error, "cannot save the list of damaged chunks");
            }
        }
    }

    /// The saved progress of scrubbing. Blocks.
    #[must_use]
    pub fn scrub_note(&self) -> Option<Vec<u8>> {
        self.shared.files.note(SCRUB_NOTE, SCRUB_NOTE_BYTES_MAX).ok()?
    }

    /// Saves the progress of scrubbing. Blocks.
    pub fn note_scrub(&self, note: &[u8]) -> io::Result<()> {
        self.shared.files.replace_note(SCRUB_NOTE, note)
    }

    /// Length of a chunk, even if its copy is damaged; `None` if there is none.
    #[must_use]
    pub fn len_of(&self, id: ChunkId) -> Option<u32> {
        self.shared.index().get(id).map(Location::len)
    }

    /// Up to `chunks_max` chunks after `after`, in order, with their lengths in bytes.
    #[must_use]
    pub fn chunks(&self, after: Option<ChunkId>, chunks_max: usize) -> Vec<(ChunkId, u32)> {
        self.shared.index().after(after, chunks_max)
    }

    /// Drops a chunk. Returns whether there was one. The store checks nothing, so the caller must know that
    /// this copy is no longer needed. Deletions are not recorded, so a restart may bring the chunk back.
    pub fn remove(&self, id: ChunkId) -> bool {
        let mut locked = self.shared.index();
        let mut index = locked.change();
        let was_here = index.remove(id);
        let dead = index.take_dead_packs();
        drop(index);
        drop(locked);
        self.shared.queue.remove_packs(dead);
        was_here
    }

    /// Becomes `Some(reason)` once the store's device has failed. The node must then stop and report it.
    #[must_use]
    pub fn poisoned(&self) -> watch::Receiver<Option<String>> {
        self.shared.poison.subscribe()
    }

    #[must_use]
    pub fn options(&self) -> &StoreOptions {
        &self.shared.options
    }

    #[must_use]
    pub fn stats(&self) -> StoreStats {
        let index = self.shared.index();
        let totals = index.totals();
        StoreStats {
            chunks: totals.chunks,
            damaged_chunks: totals.damaged_chunks,
            live_bytes: totals.live_bytes,
            dead_bytes: totals.dead_bytes,
            saved_bytes: index.saved_bytes(),
            packs: totals.packs,
            written_bytes: self.shared.written_bytes.load(Ordering::Relaxed),
            bad_blocks: self.shared.bad_blocks.load(Ordering::Relaxed),
        }
    }
}

impl Drop for ChunkStore {
    fn drop(&mut self) {
        self.shared.queue.close();
        if let Some(writer) = self.writer.take() {
            let _ = writer.join();
        }
        self.save_damage();
    }
}
