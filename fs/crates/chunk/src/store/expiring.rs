//! Counts the bytes of this device that only expiring snapshots hold.
//!
//! An *expiring* snapshot is one that Bramble removes by itself, early if a write needs its space. So `df`
//! offers that space as free. The sizes of the snapshots cannot tell how much it is, because chunks are
//! compressed and shared.
//!
//! So the index has a *shadow* for each chunk that such snapshots use: a second set of the chunk's counts, as
//! they would be without these snapshots. The garbage that the shadow has beyond the chunk's own is what
//! their removal frees. The same rules count and measure both, so `df` does not change when a snapshot goes.
//! `maintenance/usage.rs` supplies the *lasting* bytes of each chunk, those that would remain.
//!
//! Like the counts of garbage, the shadows are only in memory, and never drop a chunk. A new daemon needs
//! time to find them again. Until then it offers the total that the last daemon has saved in a small file,
//! the *note*. It reduces this *inherited* total by what it finds, so that no byte counts twice.

use std::collections::BTreeMap;

use raftstore::meta::{ChunkId, SnapshotSpan};

use super::ChunkStore;
use super::files::{PackFiles, at_block};
use super::garbage_note::NOTED_CHANGE_BYTES_MIN;
use super::index::Location;

const NOTE_NAME: &str = "expiring";

/// The counts that a chunk would have without the expiring snapshots.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shadow {
    /// A copy of the chunk's location, with those counts. Its position means nothing, because it is not
    /// updated when the record moves to another pack.
    pub(super) at: Location,
    /// The snapshots that hold the largest expiring part of the chunk.
    pub(super) span: SnapshotSpan,
}

impl Shadow {
    /// The blocks of the record `at` that the removal of all expiring snapshots turns into garbage.
    pub(super) fn blocks(self, at: Location) -> u32 {
        self.at.garbage_blocks().saturating_sub(at.garbage_blocks())
    }
}

/// Keeps the total over a restart. Otherwise `df` would fall until the next daemon has counted all chunks.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ExpiringNote {
    /// The total that the file on the device has.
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
    /// Records that only the snapshots of `span` use the bytes of a chunk beyond `lasting_bytes`.
    pub(crate) fn set_expiring(&self, id: ChunkId, lasting_bytes: u64, span: SnapshotSpan) {
        let mut index = self.shared.index();
        if let Some(at) = index.get(id) {
            index
                .change()
                .set_shadow(id, at.unused_blocks_beside(lasting_bytes), span);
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
        Some(shadow.at.used_bytes().unwrap_or(0))
    }

    /// Bytes that the cleaner can free in addition once all expiring snapshots are gone.
    #[must_use]
    pub fn expiring_bytes(&self) -> u64 {
        let inherited_bytes = self.shared.expiring_note.lock().inherited_bytes;
        let index = self.shared.index();
        if index.expiring_blocks() == 0 {
            return inherited_bytes;
        }

        let found_bytes: u64 = index
            .packs()
            .map(|(_, pack)| at_block(pack.notable_expiring_blocks()))
            .sum();
        found_bytes + inherited_bytes
    }

    /// About [`ChunkStore::expiring_bytes`], by the snapshots that hold them.
    #[must_use]
    pub fn expiring_spans(&self) -> BTreeMap<SnapshotSpan, u64> {
        let mut spans = BTreeMap::new();
        for (_, at, shadow) in self.shadows_after(None) {
            *spans.entry(shadow.span).or_default() += at_block(shadow.blocks(at));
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

    /// Runs `count`, a part of a pass over all chunks. Subtracts the expiring bytes that it finds from the
    /// inherited total, because they now count as found.
    pub(crate) fn count_inherited<T>(&self, count: impl FnOnce() -> T) -> T {
        let blocks_before = self.shared.index().expiring_blocks();
        let result = count();
        let found_blocks = self
            .shared
            .index()
            .expiring_blocks()
            .saturating_sub(blocks_before);

        let mut note = self.shared.expiring_note.lock();
        note.inherited_bytes = note.inherited_bytes.saturating_sub(found_blocks * at_block(1));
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
