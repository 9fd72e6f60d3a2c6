//! Estimates the bytes of this device that only expiring snapshots hold.
//!
//! An *expiring* snapshot is one that Bramble removes by itself, early if a write needs its space. So `df`
//! offers that space as free, as it does with *garbage*: bytes that no file or snapshot uses, and that the
//! *cleaner* frees by copying the rest of their chunk. The sizes of the snapshots cannot tell how much space
//! it is, because chunks are compressed and shared.
//!
//! So the store's index has a *shadow* for each chunk of which only such snapshots use a part: a second set
//! of the chunk's counts, as they would be without these snapshots. `maintenance/usage.rs` supplies the
//! *lasting* bytes of each chunk, those that would remain in use. The *expiring* bytes are the shadow's
//! garbage less the chunk's own.
//!
//! One formula computes the garbage of both. So when the snapshots have gone and the chunk is counted again,
//! it gets the counts of its shadow: the garbage grows by what the expiring bytes lose, and `df`, which
//! offers their sum, stays the same.
//!
//! The shadows are only in memory, and a new daemon needs time to find them again. Until then it adds the
//! total that the last daemon has saved in a small file, the *note*. Its first pass over all chunks takes
//! what it finds off this *inherited* total, and the end of the first count drops the rest.
//!
//! Nothing deletes a chunk because of these figures. So an error in them can mislead about free space, but
//! cannot lose the data of a chunk.

use std::collections::BTreeMap;

use raftstore::meta::{ChunkId, SnapshotSpan};

use super::ChunkStore;
use super::files::{PackFiles, bytes_of_blocks};
use super::format::BLOCK_BYTES;
use super::garbage_note::NOTED_CHANGE_BYTES_MIN;
use super::index::Location;

const NOTE_NAME: &str = "expiring";

/// The counts that a chunk would have without the expiring snapshots.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shadow {
    /// The index keeps a chunk's counts in its [`Location`], so this is a copy of that. Its position means
    /// nothing, because it is not updated when the chunk moves on the device.
    pub(super) counts: Location,
    /// The run of snapshots, from the oldest to the newest, that holds the largest expiring part of the
    /// chunk. Other snapshots may hold smaller parts, but all are attributed to this run.
    pub(super) span: SnapshotSpan,
}

impl Shadow {
    /// The stored blocks that the removal of all expiring snapshots turns into garbage. `chunk` has the
    /// chunk's real counts.
    pub(super) fn expiring_blocks(self, chunk: Location) -> u32 {
        self.counts
            .garbage_blocks()
            .saturating_sub(chunk.garbage_blocks())
    }
}

/// Keeps the total over a restart. Otherwise `df` would fall until the next daemon has counted all chunks.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ExpiringNote {
    /// The total that was last loaded or saved. It is set even if the save fails, so the next attempt comes
    /// only once the total has changed again.
    saved_bytes: u64,
    /// The part of the last daemon's total that this one has not found yet.
    inherited_bytes: u64,
}

impl ExpiringNote {
    /// `None` if the note is missing or damaged.
    pub(super) fn load(files: &PackFiles) -> Option<Self> {
        let [bytes] = files.load_numbers(NOTE_NAME)?;
        Some(Self {
            saved_bytes: bytes,
            inherited_bytes: bytes,
        })
    }
}

impl ChunkStore {
    /// Records that only expiring snapshots use the bytes of a chunk beyond `lasting_bytes`. Those of `span`
    /// hold the largest part.
    pub(crate) fn set_expiring(&self, id: ChunkId, lasting_bytes: u64, span: SnapshotSpan) {
        let mut index = self.shared.index();
        if let Some(at) = index.get(id) {
            index
                .change()
                .set_shadow(id, at.unused_blocks_for(lasting_bytes), span);
        }
    }

    /// Records that no expiring snapshot holds a part of the chunk.
    pub(crate) fn clear_expiring(&self, id: ChunkId) {
        self.shared.index().change().remove_shadow(id);
    }

    /// The bytes of the chunk that stay in use when the expiring snapshots are gone. `None` if these
    /// snapshots hold no part of the chunk.
    #[must_use]
    pub fn lasting_bytes(&self, id: ChunkId) -> Option<u64> {
        let shadow = self.shared.index().shadow(id)?;
        // `used_bytes` is `None` if nothing would refer to the chunk any more.
        Some(shadow.counts.used_bytes().unwrap_or(0))
    }

    /// Bytes that the cleaner can free in addition once all expiring snapshots are gone.
    #[must_use]
    pub fn expiring_bytes(&self) -> u64 {
        let inherited_bytes = self.shared.expiring_note.lock().inherited_bytes;
        let index = self.shared.index();
        if index.expiring_blocks() == 0 {
            return inherited_bytes;
        }

        // Sum by packs, the files that hold the chunks. The cleaner ignores a pack with less than 1/32 of
        // garbage, so only the *notable* blocks count: those by which the garbage that it would free grows.
        let found_bytes: u64 = index
            .packs()
            .map(|(_, pack)| bytes_of_blocks(pack.notable_expiring_blocks()))
            .sum();
        found_bytes + inherited_bytes
    }

    /// The expiring bytes for each run of snapshots. Their sum can differ from
    /// [`ChunkStore::expiring_bytes`]: it lacks the inherited total, and includes packs with too little
    /// garbage.
    #[must_use]
    pub fn expiring_spans(&self) -> BTreeMap<SnapshotSpan, u64> {
        let mut spans = BTreeMap::new();
        for (_, at, shadow) in self.shadows_after(None) {
            *spans.entry(shadow.span).or_default() += bytes_of_blocks(shadow.expiring_blocks(at));
        }
        spans
    }

    /// All shadows after `after`, in order. It locks the index for one page at a time, because readers need it meanwhile.
    pub(super) fn shadows_after(
        &self,
        mut after: Option<ChunkId>,
    ) -> impl Iterator<Item = (ChunkId, Location, Shadow)> {
        let pages = std::iter::from_fn(move || {
            let page = self.shared.index().shadow_page(after);
            after = Some(page.last()?.0);
            Some(page)
        });
        pages.flatten()
    }

    /// Runs `count`, a part of a pass over all chunks, and takes the expiring bytes that it finds off the
    /// inherited total. Otherwise they would count twice.
    ///
    /// The deduction is approximate. It is the growth of the index's plain sum during `count`, which includes
    /// concurrent changes and blocks that are not notable. Bytes that are found outside of this function are
    /// not deducted. [`ChunkStore::drop_inherited_expiring`] ends any such error.
    pub(crate) fn deduct_from_inherited<T>(&self, count: impl FnOnce() -> T) -> T {
        let blocks_before = self.shared.index().expiring_blocks();
        let result = count();
        let found_blocks = self
            .shared
            .index()
            .expiring_blocks()
            .saturating_sub(blocks_before);

        let mut note = self.shared.expiring_note.lock();
        note.inherited_bytes = note
            .inherited_bytes
            .saturating_sub(found_blocks * BLOCK_BYTES as u64);
        result
    }

    /// Call this once this daemon has counted all chunks.
    pub(crate) fn drop_inherited_expiring(&self) {
        self.shared.expiring_note.lock().inherited_bytes = 0;
    }

    pub(crate) fn is_expiring_note_outdated(&self) -> bool {
        let saved_bytes = self.shared.expiring_note.lock().saved_bytes;
        saved_bytes.abs_diff(self.expiring_bytes()) >= NOTED_CHANGE_BYTES_MIN
    }

    /// Saves the present total for the next daemon. Blocks.
    pub(crate) fn save_expiring_note(&self) {
        let bytes = self.expiring_bytes();
        self.shared.expiring_note.lock().saved_bytes = bytes;
        // No data depends on the figure, so it is not worth a sync.
        if let Err(error) = self.shared.files.save_numbers(NOTE_NAME, &[bytes]) {
            tracing::debug!(%error, "cannot save the amount that expiring snapshots hold");
        }
    }
}
