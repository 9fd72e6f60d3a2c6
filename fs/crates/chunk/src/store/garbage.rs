//! Sums up the garbage of the packs, chooses the packs that are worth emptying, and derives the store's free
//! space.
//!
//! A pack is an append-only file of chunks, and has two kinds of garbage. *Dead* blocks belong to chunks that
//! the store has dropped, and *compaction* frees them by moving the other chunks to a new pack. *Inner*
//! garbage is in *live* chunks, those that are still in the store's index, but of which files use only a
//! part, or nothing. The cleaner frees it by copying the used parts of such *sparse* chunks.
//! `maintenance/usage.rs` reports the used bytes of each chunk.
//!
//! Compaction and the cleaner both ask [`ChunkStore::victims`] for the best packs. As in a log-structured
//! filesystem, a pack's merit is the garbage that it frees for each block that must be copied, weighted by
//! its age.
//!
//! The store also remembers the bytes of the chunks that have lost their last reference in the last seconds.
//! `df` is computed from the free space that the nodes report, and these reports are seconds old. A node adds
//! these bytes to them, so that `df` shows a deletion at once.
//!
//! *Expiring* snapshots are those that Bramble removes by itself when space is needed (`expiring.rs`).
//! *Spare* bytes are those that the device has available above its reserve (`free_space.rs`).
//!
//! The counts are only in memory, and may be out of date. They steer the cleaner and `df`, but no chunk is
//! deleted because of them. The background work drops a chunk only after it has read from the replicated
//! metadata that no file needs this copy.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::disk::Space;
use raftstore::meta::ChunkId;
use tokio::time::Instant;

use super::files::bytes_of_blocks;
use super::format::body_blocks;
use super::index::{Location, Pack};
use super::{ChunkOrigin, ChunkStore, DeviceFreeSpace, Shortage};

/// Garbage below 1/32 of a chunk or pack counts as none, because freeing it would copy over 31 times as much.
pub(super) const NEGLIGIBLE_GARBAGE_DIVISOR: u32 = 32;
/// Packs whose merits differ by less than this are emptied in the order of their age.
const SIMILAR_MERIT_FACTOR: f64 = 1.5;
/// Most new chunks that are queued for their first count. If a further one never gets a reference, only the
/// hourly pass over all chunks finds it.
const ARRIVALS_MAX: usize = 8192;
/// After this time, the reports of all working nodes include the space of a chunk that has lost its last
/// reference.
const FREED_AGE_MAX: Duration = Duration::from_secs(5);
const FREED_ENTRIES_MAX: usize = 1024;

/// The chunks that have recently arrived or lost their last reference.
#[derive(Default)]
pub(super) struct GarbageNews {
    /// Stored chunks that wait for the first count of their used bytes.
    arrivals: Vec<ChunkId>,
    freed: VecDeque<FreedChunks>,
}

/// The garbage that one log entry has made by removing the last references of chunks.
struct FreedChunks {
    at: Instant,
    log_index: u64,
    bytes: u64,
}

impl GarbageNews {
    pub(super) fn add_arrival(&mut self, id: ChunkId) {
        if self.arrivals.len() < ARRIVALS_MAX {
            self.arrivals.push(id);
        }
    }
}

impl Pack {
    /// Blocks of records that the store has dropped.
    pub(super) fn dead_blocks(&self) -> u32 {
        self.record_blocks.saturating_sub(self.live_blocks)
    }

    /// Blocks that emptying the pack would have to copy.
    fn used_blocks(&self) -> u32 {
        self.live_blocks - self.inner_garbage_blocks
    }

    fn may_have_sparse_chunks(&self) -> bool {
        self.inner_garbage_blocks > 0 && self.used_blocks() > 0
    }

    /// Both kinds of garbage, or 0 if they are too little to be worth the work.
    fn garbage_blocks(&self) -> u32 {
        self.zero_if_negligible(self.dead_blocks() + self.inner_garbage_blocks)
    }

    /// The garbage that the pack would have in addition without the expiring snapshots. It is *notable*: both
    /// figures count as 0 if they are negligible.
    pub(super) fn notable_expiring_blocks(&self) -> u32 {
        self.zero_if_negligible(self.dead_blocks() + self.inner_garbage_blocks + self.expiring_blocks)
            - self.garbage_blocks()
    }

    /// `blocks` of this pack, or 0 if they are less than one part in [`NEGLIGIBLE_GARBAGE_DIVISOR`].
    fn zero_if_negligible(&self, blocks: u32) -> u32 {
        if blocks < self.record_blocks / NEGLIGIBLE_GARBAGE_DIVISOR {
            0
        } else {
            blocks
        }
    }
}

impl ChunkStore {
    /// Records how many bytes of a chunk the files use. Returns how many bytes have become garbage.
    pub(crate) fn set_used_bytes(&self, id: ChunkId, used_bytes: u64) -> u64 {
        let mut index = self.shared.index();
        let Some(at) = index.get(id) else { return 0 };
        index
            .change()
            .set_unused_blocks(id, at.unused_blocks_for(used_bytes));
        let garbage_blocks = index.get(id).map_or(0, Location::garbage_blocks);
        bytes_of_blocks(garbage_blocks.saturating_sub(at.garbage_blocks()))
    }

    /// The bytes on the device for a part of a chunk, at the chunk's mean ratio of compression. `None` if the
    /// chunk is not here.
    #[must_use]
    pub fn stored_size(&self, id: ChunkId, part: DecodedSize) -> Option<StoredSize> {
        let size = self.shared.index().get(id)?.size();
        Some(StoredSize(
            // The `- 1` leaves out the header block.
            part.0 * u64::from(size.blocks() - 1) / u64::from(body_blocks(size.len)),
        ))
    }

    /// What a rate limit counts for a chunk of this length, which need not be here.
    pub(crate) fn weighted_size(&self, id: ChunkId, len: DecodedSize) -> StoredSize {
        self.shared
            .index()
            .get(id)
            .map_or(len.if_raw(), Location::weighted_size)
    }

    /// The bytes of the chunk that files use, as last counted. `None` if the chunk is not here, or no file
    /// refers to it.
    #[must_use]
    pub fn used_bytes(&self, id: ChunkId) -> Option<u64> {
        self.shared.index().get(id)?.used_bytes()
    }

    /// Counts the chunks that lost their last reference up to `log_index` as garbage.
    pub(crate) fn set_unreferenced(&self, chunks: &[ChunkId], log_index: u64) {
        // The lock of `news` is held until both the counts and the list have changed. So `garbage_log_index`
        // never names an entry whose garbage the counts still lack.
        let freed = &mut self.shared.news.lock().freed;
        let bytes = chunks.iter().map(|id| self.set_used_bytes(*id, 0)).sum();
        if freed.len() >= FREED_ENTRIES_MAX {
            freed.pop_front();
        }
        freed.push_back(FreedChunks {
            at: Instant::now(),
            log_index,
            bytes,
        });
    }

    /// [`ChunkStore::garbage_bytes`] includes the chunks that lost their last reference up to this log entry.
    #[must_use]
    pub fn garbage_log_index(&self) -> u64 {
        self.shared
            .news
            .lock()
            .freed
            .back()
            .map_or(0, |freed| freed.log_index)
    }

    /// Bytes of the chunks that lost their last reference in the last seconds, and after `log_index`. The
    /// caller passes the `garbage_log_index` of a report, and so gets the garbage that the report lacks.
    #[must_use]
    pub fn bytes_freed_after(&self, log_index: u64) -> u64 {
        let is_later =
            |freed: &&FreedChunks| freed.log_index > log_index && freed.at.elapsed() < FREED_AGE_MAX;
        let news = self.shared.news.lock();
        news.freed
            .iter()
            .rev()
            .take_while(is_later)
            .map(|freed| freed.bytes)
            .sum()
    }

    /// The chunks that were stored since the last call.
    pub(crate) fn take_arrivals(&self) -> Vec<ChunkId> {
        std::mem::take(&mut self.shared.news.lock().arrivals)
    }

    /// Bytes that the cleaner can free on the device.
    #[must_use]
    pub fn garbage_bytes(&self) -> u64 {
        let space = self.shared.space();
        // Other processes have taken the space that the cleaner needs to work, so it cannot free the garbage.
        // If that still counted as free, writers would wait for it in vain, and fill the journal meanwhile.
        if space.available_bytes < self.shared.options.kept_bytes(space, ChunkOrigin::Cleaner) / 2 {
            return 0;
        }
        self.counted_garbage_bytes()
    }

    /// As [`ChunkStore::garbage_bytes`], but also if the cleaner has no free space to work.
    #[must_use]
    pub fn counted_garbage_bytes(&self) -> u64 {
        self.found_garbage_bytes().max(self.inherited_garbage_bytes())
    }

    /// The garbage that this daemon has counted itself. After a restart, that is at first less than the
    /// *inherited* total, which the last daemon has saved.
    pub(crate) fn found_garbage_bytes(&self) -> u64 {
        self.shared
            .index()
            .packs()
            .map(|(_, pack)| bytes_of_blocks(pack.garbage_blocks()))
            .sum()
    }

    /// Says how much of the device's free space the node will take for further segments, the files of its
    /// Raft log.
    pub fn set_planned_bytes(&self, bytes: u64) {
        self.shared.planned_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The space of `device` that new chunks can have. The preallocated rest of the pack that is being
    /// written counts as available, and the planned journal segments count as used. So `df` does not jump
    /// when the node creates either file.
    #[must_use]
    pub fn steady_space(&self, device: Space) -> Space {
        let available_bytes = device
            .available_bytes
            .saturating_add(self.shared.preallocated_bytes.load(Ordering::Relaxed))
            .saturating_sub(self.shared.planned_bytes.load(Ordering::Relaxed));
        Space {
            available_bytes,
            ..device
        }
    }

    /// The free space of this store's device, with its garbage and its expiring snapshots.
    #[must_use]
    pub fn free_space(&self) -> DeviceFreeSpace {
        self.shared.options.free_space_beside_snapshots(
            self.steady_space(self.shared.space()),
            self.garbage_bytes(),
            self.expiring_bytes(),
            self.shared.has_neighbours.load(Ordering::Relaxed),
        )
    }

    /// Says whether other processes use the device.
    pub fn set_shared(&self, is_shared: bool) {
        self.shared.has_neighbours.store(is_shared, Ordering::Relaxed);
    }

    /// Bytes that applications can still write on this device before any garbage is freed.
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        // The spare bytes depend neither on the garbage nor on other processes, hence the 0 and the `false`.
        self.shared
            .options
            .free_space_beside_snapshots(
                self.steady_space(self.shared.space()),
                0,
                self.expiring_bytes(),
                false,
            )
            .spare_bytes
    }

    /// Whether the device has no spare bytes. It may still have garbage to free, and a part of its reserve.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.spare_bytes() == 0
    }

    /// The packs that are worth emptying, best first. Without a shortage, these are the sealed (finished)
    /// packs with at most `used_percent_max` in use. A device that is short of space takes the packs with the
    /// cheaper half of the garbage, and an exhausted one all packs with garbage.
    pub(super) fn victims(&self, shortage: Shortage, used_percent_max: u32) -> Vec<(u32, Pack)> {
        let is_cheap = |pack: &Pack| {
            pack.sealed
                && u64::from(pack.used_blocks()) * 100
                    <= u64::from(pack.record_blocks) * u64::from(used_percent_max)
        };

        let index = self.shared.index();
        let newest = index.packs().next_back().map_or(0, |(number, _)| number);
        let mut packs: Vec<_> = index
            .packs()
            .filter(|(_, pack)| pack.garbage_blocks() > 0 && (shortage > Shortage::None || is_cheap(pack)))
            .collect();
        drop(index);

        // The live bytes of a young pack may still die by themselves, and those of an old one will not. So
        // age adds merit. Pack numbers count up, and stand for the age. A pack without used blocks has an
        // infinite merit, and comes first.
        let merit = |(number, pack): &(u32, Pack)| {
            f64::from(pack.garbage_blocks()) / f64::from(pack.used_blocks())
                * f64::from(newest - number + 1).sqrt()
        };
        packs.sort_by(|a, b| merit(b).total_cmp(&merit(a)));

        // Put each run of packs with similar merit in the order of their age. The other nodes got the chunks
        // in about the same order, but their packs begin at other chunks. So their packs become empty only if
        // this node empties neighbouring packs together.
        let mut rest = packs.as_mut_slice();
        while let Some(best) = rest.first().map(merit) {
            let similar = rest.partition_point(|pack| merit(pack) * SIMILAR_MERIT_FACTOR >= best);
            rest[..similar].sort_by_key(|(number, _)| *number);
            rest = &mut rest[similar..];
        }

        if shortage == Shortage::Short {
            // The cheaper half of the garbage is enough. The other half gets cheaper while it waits.
            let blocks = |pack: &Pack| i64::from(pack.garbage_blocks());
            let mut wanted = packs.iter().map(|(_, pack)| blocks(pack)).sum::<i64>() / 2;
            packs.retain(|(_, pack)| {
                let is_wanted = wanted >= 0;
                wanted -= blocks(pack);
                is_wanted
            });
        }
        packs
    }

    /// Whether [`ChunkStore::sparse_chunks`] may find any. Does not read the device.
    pub(crate) fn has_sparse_chunks(&self, shortage: Shortage, used_percent_max: u32) -> bool {
        self.victims(shortage, used_percent_max)
            .iter()
            .any(|(_, pack)| pack.may_have_sparse_chunks())
    }

    /// The partly used chunks of the packs that are worth emptying, pack by pack, each with its used bytes. Blocks.
    pub(crate) fn sparse_chunks(
        &self,
        shortage: Shortage,
        used_percent_max: u32,
    ) -> impl Iterator<Item = Vec<(ChunkId, StoredSize)>> {
        let packs = self.victims(shortage, used_percent_max).into_iter();
        packs
            .filter(|(_, pack)| pack.may_have_sparse_chunks())
            .map(|(number, _)| {
                let chunks = self.live_chunks_in(number).into_iter();
                chunks
                    .filter(|(_, at)| at.garbage_blocks() > 0 && !at.is_damaged())
                    .filter_map(|(id, at)| {
                        Some((id, StoredSize(bytes_of_blocks(at.stored_blocks_in_use()?))))
                    })
                    .collect()
            })
    }
}
