//! The store's index: where each chunk is on the device, and how much of it is garbage.
//!
//! A chunk is a piece of file data of at most 1 MiB, or 256 blocks of 4 KiB. It is stored as a *record*, a
//! header block and a body, in a *pack*, a large append-only file. The index maps each chunk to the
//! [`Location`] of its record (always named `at` here), and has sums for each [`Pack`]. It is only in memory.
//! A start rebuilds the locations from the packs, and the background work then counts the garbage again. One
//! mutex guards the index, and nobody holds it while reading a record. So the methods that record the result
//! of such a read, a measurement or damage, first check that the result still fits the chunk's present
//! record.
//!
//! # What the data depends on
//!
//! A record is *live* while the index points to it, whether files use its bytes or not. A pack is deleted
//! only if it is *sealed* (it takes no more records) and has no live record. The index counts a pack's live
//! blocks and its live chunks separately, and asserts that both are 0. Such a pack cannot come to life again,
//! because the store's writer marks a pack as sealed only after its last records are in the index. The
//! figures below never delete anything. They only steer `df` and the *cleaner*, which frees garbage by
//! copying the used bytes of a chunk into a new one.
//!
//! # The garbage of a chunk
//!
//! A body may be compressed, so there are two units: *decoded* blocks of the chunk, and *stored* blocks of
//! the record. The index learns how many decoded blocks the files use, but not which, and parts of a chunk
//! shrink differently. So it can only bound the stored blocks. For example, take 256 decoded blocks in a body
//! of 128, of which files use 64. Any part takes at most its share of the body plus the record's
//! `uneven_blocks` (`RecordSize::blocks_of_part`). Let those be 20.
//!
//! - *Unused* blocks (decoded) are those that no file uses: 192.
//! - *Garbage* blocks (stored) are what the cleaner frees at least. The used part takes at most 32 + 20
//!   blocks, so they are 128 - 52 = 76.
//! - *Unmeasured* blocks (stored) are the further garbage that there may be. The unused part takes at most
//!   96 + 20 blocks, so they are 116 - 76 = 40. A *measurement* (`measurement.rs`) finds out what the used
//!   part really takes, and so replaces that doubt with a figure.
//!
//! The bounds hold apart from rounding, and from differences within one of the 16 KiB *frames* in which a
//! chunk is compressed. Each figure counts as 0 if it is below 1/32 of the record. A chunk to which no file
//! refers is garbage as a whole, with its header.
//!
//! *Expiring* snapshots are those that Bramble removes by itself when space is needed. If only they use a
//! part of a chunk, the chunk also has a *shadow*: the same figures as they would be without those snapshots
//! (`expiring.rs`).
//!
//! Each change takes a chunk's old figures out of the sums, and puts the new ones in. [`Index`] lists the
//! invariants, and `index/invariants.rs` checks them in tests and in the simulation.

mod invariants;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId, SnapshotSpan};

use super::chunk_map::ChunkMap;
use super::expiring::Shadow;
use super::format::{BLOCK_BYTES, DirectoryEntry, PACK_BLOCKS_MAX, RecordSize, body_blocks, record_blocks};
use super::garbage::NEGLIGIBLE_GARBAGE_DIVISOR;

/// Set in `Location::len_and_marks` once a read found damage.
const DAMAGED: u32 = 1 << 31;
/// The bits of `Location::len_and_marks` that hold the number of unused blocks. The length is below them. The
/// fields cannot overlap: a length of up to 1 MiB needs 21 bits, at most 257 unused blocks fit into the next
/// 10, and [`DAMAGED`] is the last.
const UNUSED: u32 = 0x3ff << UNUSED_SHIFT;
const UNUSED_SHIFT: u32 = CHUNK_BYTES_MAX.ilog2() + 1;

/// A search holds the lock of the index for this many chunks.
pub(super) const SEARCHED_CHUNKS_MAX: usize = 4096;

/// Where a chunk's record is, and the counts of its garbage. It has only 14 bytes, since a store can have a
/// million chunks. The struct is packed, so code copies `pack` with `{ at.pack }` before it borrows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C, packed(2))]
pub struct Location {
    pub pack: u32,
    /// Three values: the decoded length in the low bits, the number of unused blocks in [`UNUSED`], and the
    /// flag [`DAMAGED`].
    len_and_marks: u32,
    block: u16,
    /// This and `uneven_blocks` are those of [`RecordSize`].
    saved_blocks: u8,
    uneven_blocks: u8,
    measured: MeasuredGarbage,
}

/// The last [measurement](super::measurement) of a chunk, or zeros if there is none. It remains a lower bound
/// of the garbage while files use no more of the chunk than they did then. Otherwise it is discarded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct MeasuredGarbage {
    /// The chunk's unused blocks when it was measured.
    unused_blocks: u8,
    /// The stored blocks that the measurement has found to be garbage. They are never more than the body has.
    garbage_blocks: u8,
}

impl Location {
    /// `block` is below [`PACK_BLOCKS_MAX`].
    #[must_use]
    pub fn new(pack: u32, block: u32, size: RecordSize) -> Self {
        assert!(block < PACK_BLOCKS_MAX, "pack {pack} is too long");
        Self {
            pack,
            len_and_marks: size.len,
            block: block as u16,
            saved_blocks: size.saved_blocks,
            uneven_blocks: size.uneven_blocks,
            measured: MeasuredGarbage::default(),
        }
    }

    /// The record header's block in the pack.
    #[must_use]
    pub fn block(self) -> u32 {
        self.block.into()
    }

    #[must_use]
    pub fn size(self) -> RecordSize {
        RecordSize {
            len: self.len(),
            saved_blocks: self.saved_blocks,
            uneven_blocks: self.uneven_blocks,
        }
    }

    /// Decoded length of the chunk in bytes.
    #[must_use]
    pub fn len(self) -> u32 {
        self.len_and_marks & !(DAMAGED | UNUSED)
    }

    /// What a rate limit counts for a copy of the chunk: its stored size, but at least a quarter of its
    /// decoded size.
    #[must_use]
    pub fn weighted_size(self) -> StoredSize {
        let len = u64::from(self.len());
        StoredSize(len - u64::from(self.saved_blocks) * BLOCK_BYTES as u64).weighted(DecodedSize(len))
    }

    /// Decoded blocks that no file uses. One more than the chunk has is a special value: it means that no
    /// file refers to the chunk at all.
    #[must_use]
    pub fn unused_blocks(self) -> u32 {
        (self.len_and_marks & UNUSED) >> UNUSED_SHIFT
    }

    /// The value of [`Location::unused_blocks`] if files use this many bytes.
    pub(super) fn unused_blocks_for(self, used_bytes: u64) -> u32 {
        if used_bytes == 0 {
            // The special value for a chunk without references: its decoded blocks plus one.
            return record_blocks(self.len());
        }
        let unused_bytes = u64::from(self.len()).saturating_sub(used_bytes);
        self.zero_if_negligible((unused_bytes / BLOCK_BYTES as u64) as u32)
    }

    fn set_unused_blocks(&mut self, blocks: u32) {
        debug_assert!(
            blocks <= body_blocks(self.len()) + 1,
            "a chunk has more unused blocks than blocks"
        );
        self.len_and_marks = (self.len_and_marks & !UNUSED) | (blocks << UNUSED_SHIFT);
        // Files use more of the chunk than at the measurement, so its result no longer holds.
        if blocks < self.measured.unused_blocks.into() {
            self.measured = MeasuredGarbage::default();
        }
    }

    /// Records the result of a measurement. `at_start` is this location at its start. The result is ignored
    /// if files use more of the chunk by now.
    fn set_measured(&mut self, at_start: Self, garbage_blocks: u32) {
        if self.unused_blocks() >= at_start.unused_blocks() {
            // The search for the used ranges can miss extents that move into a snapshot meanwhile. Their
            // bytes would then look like garbage. So accept no more than the unused blocks can take, plus one
            // block, because `unused_blocks` is rounded down.
            let garbage_blocks = garbage_blocks.min(self.size().blocks_of_part(self.unused_blocks()) + 1);
            // The casts lose nothing. Only compressed chunks that are in use get measured, so of their at
            // most 256 blocks, less than all are unused, and the body is shorter too. The earlier result
            // stays if it is higher, because it is still a lower bound.
            self.measured = MeasuredGarbage {
                unused_blocks: at_start.unused_blocks() as u8,
                garbage_blocks: (garbage_blocks as u8).max(self.measured.garbage_blocks),
            };
        }
    }

    /// Decoded blocks of the chunk that files use; `None` if no file refers to it.
    fn used_blocks(self) -> Option<u32> {
        body_blocks(self.len()).checked_sub(self.unused_blocks())
    }

    /// An upper bound of the body's blocks that files use: the lower of the bound for any such part, and of
    /// what the last measurement has left. `None` if no file refers to the chunk.
    pub(super) fn stored_blocks_in_use(self) -> Option<u32> {
        let size = self.size();
        // The `- 1` leaves out the header. A measurement finds no more garbage than the body has, so this
        // cannot overflow.
        let measured = size.blocks() - 1 - u32::from(self.measured.garbage_blocks);
        Some(size.blocks_of_part(self.used_blocks()?).min(measured))
    }

    /// `blocks` of this record, or 0 if they are not worth any work.
    pub(super) fn zero_if_negligible(self, blocks: u32) -> u32 {
        if blocks < self.size().blocks() / NEGLIGIBLE_GARBAGE_DIVISOR {
            0
        } else {
            blocks
        }
    }

    /// The stored blocks that the cleaner frees at least: the body less the most that the used part can take,
    /// or the whole record if no file refers to it.
    #[must_use]
    pub fn garbage_blocks(self) -> u32 {
        let all = self.size().blocks();
        self.stored_blocks_in_use()
            .map_or(all, |used| self.zero_if_negligible(all - 1 - used))
    }

    /// The garbage that a measurement may find beyond [`Location::garbage_blocks`]. The most garbage that
    /// there can be is what the last measurement has found, plus the most that the blocks which have become
    /// unused since then can take.
    pub(super) fn unmeasured_blocks(self) -> u32 {
        let newly_unused = self
            .unused_blocks()
            .saturating_sub(self.measured.unused_blocks.into());
        // There is no doubt if nothing has changed since the measurement, if the whole chunk has shrunk
        // evenly, or if no file refers to it.
        if newly_unused == 0 || self.uneven_blocks == 0 || self.used_blocks().is_none() {
            return 0;
        }
        let most = u32::from(self.measured.garbage_blocks) + self.size().blocks_of_part(newly_unused);
        self.zero_if_negligible(most.saturating_sub(self.garbage_blocks()))
    }

    /// Blocks that compression saves for the part that files use.
    fn saved_blocks_in_use(self) -> u64 {
        let sizes = self.used_blocks().zip(self.stored_blocks_in_use());
        sizes.map_or(0, |(decoded, stored)| decoded - stored).into()
    }

    /// An upper bound of the decoded bytes that files use, because the unused blocks are rounded down, and
    /// count as 0 if they are negligible. `None` if no file refers to the chunk.
    #[must_use]
    pub fn used_bytes(self) -> Option<u64> {
        self.len()
            .checked_sub(self.unused_blocks() * BLOCK_BYTES as u32)
            .map(u64::from)
    }

    /// Whether a read found this copy damaged.
    #[must_use]
    pub fn is_damaged(self) -> bool {
        self.len_and_marks & DAMAGED != 0
    }

    /// Whether the two are the same record.
    #[must_use]
    pub fn same_record(self, other: Self) -> bool {
        (self.pack, self.block) == (other.pack, other.block)
    }
}

/// What the index knows about a pack file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Pack {
    /// Length of the file in blocks.
    pub blocks: u32,
    /// Blocks of records that were written to it.
    pub record_blocks: u32,
    /// Blocks of records that the index points to.
    pub live_blocks: u32,
    /// The number of these records. It checks `live_blocks` before the file is deleted.
    live_chunks: u32,
    /// The [garbage](Location::garbage_blocks) in these records.
    pub inner_garbage_blocks: u32,
    /// The further blocks in these records that only [expiring snapshots](super::expiring) use.
    pub expiring_blocks: u32,
    /// Nothing more will be appended.
    pub sealed: bool,
}

/// The in-memory index.
///
/// # Invariants
/// - Each chunk has blocks of its own among the records of a known pack.
/// - Each pack counts its live chunks, and their live, garbage and expiring blocks.
/// - Each total is the sum of the chunks or of their shadows.
/// - A shadow has the size of its chunk, and more unused blocks.
/// - The list of damaged chunks has exactly those that are marked as damaged.
/// - Each pack without a live chunk is listed as empty.
#[derive(Debug, Default)]
pub struct Index {
    chunks: ChunkMap,
    packs: BTreeMap<u32, Pack>,
    damaged: BTreeSet<ChunkId>,
    /// Packs that may have no live chunk. There are few, so each batch and each removal can check all of
    /// them.
    empty: BTreeSet<u32>,
    /// Blocks that compression saves for the bytes that files use.
    saved_blocks: u64,
    /// The sum of [`Location::unmeasured_blocks`].
    unmeasured_blocks: u64,
    shadows: BTreeMap<ChunkId, Shadow>,
    /// The sum of [`Pack::expiring_blocks`].
    expiring_blocks: u64,
    /// The sum of [`Location::unmeasured_blocks`] for the shadows.
    unmeasured_shadow_blocks: u64,
    /// Number of chunks and packs that searches have visited.
    #[cfg(test)]
    pub visited: std::cell::Cell<usize>,
}

/// Totals of an [`Index`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Totals {
    pub chunks: u64,
    /// Chunks whose copy is known to be damaged.
    pub damaged_chunks: u64,
    /// Bytes of live records, headers included.
    pub live_bytes: u64,
    /// Bytes of packs that no live record takes.
    pub dead_bytes: u64,
    pub packs: u64,
}

impl Index {
    /// Where the chunk is, damaged or not.
    #[must_use]
    pub fn get(&self, id: ChunkId) -> Option<Location> {
        self.chunks.get(&id).copied()
    }

    /// Whether there is a copy that is not known to be damaged.
    #[must_use]
    pub fn is_good(&self, id: ChunkId) -> bool {
        self.get(id).is_some_and(|location| !location.is_damaged())
    }

    /// Up to `max` chunks after `after`, in order, with their lengths.
    #[must_use]
    pub fn after(&self, after: Option<ChunkId>, max: usize) -> Vec<(ChunkId, u32)> {
        self.chunks
            .after(after)
            .take(max)
            .map(|(id, location)| (id, location.len()))
            .collect()
    }

    /// The chunks after `after`, in order.
    pub fn located_after(&self, after: Option<ChunkId>) -> impl Iterator<Item = (ChunkId, Location)> {
        self.chunks.after(after)
    }

    /// The chunks whose live records are in `pack`, found through its directory: the list of records at the
    /// end of a sealed pack.
    #[must_use]
    pub fn in_directory(&self, pack: u32, directory: &[DirectoryEntry]) -> Vec<(ChunkId, Location)> {
        self.count_visits(directory.len());
        let in_use = |entry: &DirectoryEntry| {
            let at = self.get(entry.id)?;
            ((at.pack, at.block()) == (pack, entry.block)).then_some((entry.id, at))
        };
        directory.iter().filter_map(in_use).collect()
    }

    /// The chunks whose records are in `pack`. Searches all chunks of the store.
    #[must_use]
    pub fn in_pack(&self, pack: u32) -> Vec<(ChunkId, Location)> {
        self.count_visits(self.chunks.len());
        let mut found: Vec<_> = self
            .chunks
            .after(None)
            .filter(|(_, at)| at.pack == pack)
            .collect();
        found.sort_unstable_by_key(|(_, at)| at.block);
        found
    }

    /// Points a chunk to a new record. An old record stops being live. The new one inherits its counts,
    /// because moving or repairing a chunk does not change what the files use. `location` must come fresh
    /// from [`Location::new`]: it is added to the sums as a record without garbage or damage.
    pub fn insert(&mut self, id: ChunkId, location: Location) {
        let old = self.get(id).filter(|old| old.len() == location.len());
        let shadow = self.shadow(id);
        self.remove(id);

        self.chunks.insert(id, location);
        let pack = self.packs.entry(location.pack).or_default();
        pack.live_blocks += location.size().blocks();
        pack.live_chunks += 1;
        self.saved_blocks += location.saved_blocks_in_use();

        if let Some(old) = old {
            self.set_unused_blocks(id, old.unused_blocks());
            // A measurement holds only for a record that is compressed in the same way. That of a damaged
            // record is not kept either: a record that cannot be read is measured as fully used.
            if old.size() == location.size() && !old.is_damaged() {
                self.recount(id, |at| at.measured = old.measured);
            }
        }

        // The same for the shadow. If the new record is compressed in the same way, the shadow stays as it
        // is, with its measurement. Otherwise only its unused blocks still hold, and the rest is computed
        // again.
        if let Some(shadow) = shadow {
            if shadow.counts.size() == location.size() {
                self.put_shadow(id, shadow);
            } else if shadow.counts.len() == location.len() {
                self.set_shadow(id, shadow.counts.unused_blocks(), shadow.span);
            }
        }
    }

    pub fn set_unused_blocks(&mut self, id: ChunkId, blocks: u32) {
        self.recount(id, |at| at.set_unused_blocks(blocks));
    }

    /// Records the result of a measurement, unless the chunk has another record by now. `at_start` is the
    /// chunk's location at the start of the measurement.
    pub fn set_measured(&mut self, id: ChunkId, at_start: Location, garbage_blocks: u32) {
        self.recount(id, |at| {
            if at.same_record(at_start) {
                at.set_measured(at_start, garbage_blocks);
            }
        });
    }

    pub(super) fn shadow(&self, id: ChunkId) -> Option<Shadow> {
        self.shadows.get(&id).copied()
    }

    /// The next shadows after `after`, in order, each with its chunk and that chunk's location.
    pub(super) fn shadow_page(&self, after: Option<ChunkId>) -> Vec<(ChunkId, Location, Shadow)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.shadows
            .range((start, Bound::Unbounded))
            .filter_map(|(id, shadow)| Some((*id, self.get(*id)?, *shadow)))
            .take(SEARCHED_CHUNKS_MAX)
            .collect()
    }

    /// Gives the chunk a shadow: without the expiring snapshots, it would have `unused_blocks`. `span` is the
    /// run of snapshots that holds most of the difference.
    pub(super) fn set_shadow(&mut self, id: ChunkId, unused_blocks: u32, span: SnapshotSpan) {
        let earlier = self.remove_shadow(id).map(|shadow| shadow.counts);
        // An earlier shadow keeps its measurement. A new one begins with that of the chunk.
        if let Some(mut counts) = earlier.or_else(|| self.get(id)) {
            counts.set_unused_blocks(unused_blocks);
            self.put_shadow(id, Shadow { counts, span });
        }
    }

    /// As [`Index::set_measured`], for the chunk's shadow.
    pub(super) fn set_shadow_measured(&mut self, id: ChunkId, at_start: Location, garbage_blocks: u32) {
        if let Some(mut shadow) = self.remove_shadow(id) {
            if shadow.counts.size() == at_start.size() {
                shadow.counts.set_measured(at_start, garbage_blocks);
            }
            self.put_shadow(id, shadow);
        }
    }

    /// Adds a shadow and its share of the sums. The chunk must have none yet. A shadow with no more unused
    /// blocks than the chunk itself is dropped, because removing the snapshots would free nothing.
    fn put_shadow(&mut self, id: ChunkId, shadow: Shadow) {
        if let Some(at) = self.get(id)
            && shadow.counts.unused_blocks() > at.unused_blocks()
            && let Some(pack) = self.packs.get_mut(&{ at.pack })
        {
            pack.expiring_blocks += shadow.expiring_blocks(at);
            self.expiring_blocks += u64::from(shadow.expiring_blocks(at));
            self.unmeasured_shadow_blocks += u64::from(shadow.counts.unmeasured_blocks());
            self.shadows.insert(id, shadow);
        }
    }

    pub(super) fn remove_shadow(&mut self, id: ChunkId) -> Option<Shadow> {
        let shadow = self.shadows.remove(&id)?;
        let at = self.get(id)?;
        if let Some(pack) = self.packs.get_mut(&{ at.pack }) {
            pack.expiring_blocks -= shadow.expiring_blocks(at);
        }
        self.expiring_blocks -= u64::from(shadow.expiring_blocks(at));
        self.unmeasured_shadow_blocks -= u64::from(shadow.counts.unmeasured_blocks());
        Some(shadow)
    }

    pub(super) fn expiring_blocks(&self) -> u64 {
        self.expiring_blocks
    }

    /// Changes the counts of a chunk, and their sums.
    fn recount(&mut self, id: ChunkId, change: impl FnOnce(&mut Location)) {
        // A shadow's share of the sums depends on the chunk's counts, so take it out during the change.
        let shadow = self.remove_shadow(id);
        if let Some(at) = self.chunks.get_mut(&id)
            && let Some(pack) = self.packs.get_mut(&{ at.pack })
        {
            let old = *at;
            change(at);
            pack.inner_garbage_blocks =
                pack.inner_garbage_blocks - old.garbage_blocks() + at.garbage_blocks();
            self.saved_blocks = self.saved_blocks - old.saved_blocks_in_use() + at.saved_blocks_in_use();
            self.unmeasured_blocks -= u64::from(old.unmeasured_blocks());
            self.unmeasured_blocks += u64::from(at.unmeasured_blocks());
        }
        if let Some(shadow) = shadow {
            self.put_shadow(id, shadow);
        }
    }

    /// Removes a chunk. Returns whether there was one.
    pub fn remove(&mut self, id: ChunkId) -> bool {
        self.remove_shadow(id);
        let Some(old) = self.chunks.remove(&id) else {
            return false;
        };

        self.saved_blocks -= old.saved_blocks_in_use();
        self.unmeasured_blocks -= u64::from(old.unmeasured_blocks());
        if old.is_damaged() {
            self.damaged.remove(&id);
        }

        if let Some(pack) = self.packs.get_mut(&{ old.pack }) {
            let blocks = old.size().blocks();
            assert!(
                pack.live_blocks >= blocks,
                "pack {} has not counted chunk {id}",
                { old.pack }
            );
            pack.live_blocks -= blocks;
            pack.inner_garbage_blocks -= old.garbage_blocks();
            pack.live_chunks -= 1;
            if pack.live_blocks == 0 {
                self.empty.insert(old.pack);
            }
        }
        true
    }

    /// Marks a record as damaged, unless the chunk has another record by now. Returns whether this is new.
    pub fn mark_damaged(&mut self, id: ChunkId, location: Location) -> bool {
        match self.chunks.get_mut(&id) {
            Some(at) if at.same_record(location) && !at.is_damaged() => {
                at.len_and_marks |= DAMAGED;
                self.damaged.insert(id);
                true
            }
            _ => false,
        }
    }

    /// The chunks whose copies are known to be damaged, with their records.
    #[must_use]
    pub fn damaged(&self) -> Vec<(ChunkId, Location)> {
        let located = |id: &ChunkId| Some((*id, self.get(*id)?));
        self.damaged.iter().filter_map(located).collect()
    }

    /// Returns a pack, and adds it if there is none.
    pub fn pack_mut(&mut self, pack: u32) -> &mut Pack {
        self.packs.entry(pack).or_insert_with(|| {
            self.empty.insert(pack);
            Pack::default()
        })
    }

    /// Blocks of a pack's live records; `None` if there is no such pack.
    #[must_use]
    pub fn live_blocks(&self, pack: u32) -> Option<u32> {
        self.packs.get(&pack).map(|pack| pack.live_blocks)
    }

    /// Removes and returns the sealed packs without live chunks.
    pub fn take_dead_packs(&mut self) -> Vec<u32> {
        self.count_visits(self.empty.len());
        let packs = &mut self.packs;
        let mut dead = Vec::new();
        self.empty.retain(|number| match packs.get(number) {
            Some(pack) if pack.live_blocks == 0 && pack.sealed => {
                assert_eq!(pack.live_chunks, 0, "pack {number} still has chunks");
                packs.remove(number);
                dead.push(*number);
                false
            }
            // A pack that is not sealed may still grow.
            Some(pack) => pack.live_blocks == 0,
            None => false,
        });
        dead
    }

    /// In tests, counts the chunks or packs that a search visits.
    fn count_visits(&self, entries: usize) {
        #[cfg(test)]
        self.visited.set(self.visited.get() + entries);
        let _ = entries;
    }

    /// Bytes that the data in use would take in addition without compression.
    #[must_use]
    pub fn saved_bytes(&self) -> u64 {
        self.saved_blocks * BLOCK_BYTES as u64
    }

    #[must_use]
    pub fn unmeasured_bytes(&self) -> u64 {
        self.unmeasured_blocks * BLOCK_BYTES as u64
    }

    pub(super) fn unmeasured_shadow_bytes(&self) -> u64 {
        self.unmeasured_shadow_blocks * BLOCK_BYTES as u64
    }

    /// All packs with their numbers, oldest first.
    pub fn packs(&self) -> impl DoubleEndedIterator<Item = (u32, Pack)> {
        self.packs.iter().map(|(number, pack)| (*number, *pack))
    }

    #[must_use]
    pub fn totals(&self) -> Totals {
        let bytes = |blocks: u64| blocks * BLOCK_BYTES as u64;
        let all: u64 = self.packs.values().map(|pack| u64::from(pack.blocks)).sum();
        let live: u64 = self.packs.values().map(|pack| u64::from(pack.live_blocks)).sum();
        Totals {
            chunks: self.chunks.len() as u64,
            damaged_chunks: self.damaged.len() as u64,
            live_bytes: bytes(live),
            dead_bytes: bytes(all.saturating_sub(live)),
            packs: self.packs.len() as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(seq: u64) -> ChunkId {
        ChunkId { session: 1, seq }
    }

    #[test]
    fn a_location_is_small() {
        assert_eq!(size_of::<Location>(), 14);
    }

    #[test]
    #[should_panic(expected = "pack 1 still has chunks")]
    fn a_miscounted_pack_is_not_deleted() {
        let mut index = Index::default();
        index.insert(id(1), Location::new(1, 1, RecordSize::of_body(10, None)));
        index.insert(id(2), Location::new(1, 3, RecordSize::of_body(10, None)));
        index.pack_mut(1).sealed = true;
        index.pack_mut(1).live_blocks /= 2;
        index.remove(id(1));
        index.take_dead_packs();
    }

    #[test]
    fn counts_follow_moves_damage_and_removal() {
        let mut index = Index::default();
        index.pack_mut(1).blocks = 10;
        index.pack_mut(2).blocks = 10;
        index.insert(id(1), Location::new(1, 1, RecordSize::of_body(5000, None)));
        index.insert(id(2), Location::new(1, 4, RecordSize::of_body(10, None)));
        assert_eq!(index.totals().live_bytes, 5 * 4096);
        assert!(index.mark_damaged(id(1), Location::new(1, 1, RecordSize::of_body(5000, None))));
        assert!(!index.mark_damaged(id(1), Location::new(1, 1, RecordSize::of_body(5000, None))));
        assert!(!index.is_good(id(1)));
        assert_eq!(index.get(id(1)).map(Location::len), Some(5000));
        assert_eq!(index.totals().damaged_chunks, 1);
        index.insert(id(1), Location::new(2, 1, RecordSize::of_body(5000, None)));
        assert!(index.is_good(id(1)));
        assert_eq!(index.totals().damaged_chunks, 0);
        assert!(index.remove(id(2)));
        assert!(index.take_dead_packs().is_empty(), "pack 1 may still grow");
        index.pack_mut(1).sealed = true;
        assert_eq!(index.take_dead_packs(), [1]);
        assert_eq!(index.after(None, 9), [(id(1), 5000)]);
        assert_eq!(index.after(Some(id(1)), 9), []);
    }
}
