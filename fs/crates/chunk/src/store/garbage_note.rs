//! Keeps the amount of garbage over a restart. Otherwise `df` would fall until the next daemon has counted it.

use super::ChunkStore;
use super::files::PackFiles;

const NOTE_NAME: &str = "garbage";
/// A note that is wrong by less than this is not worth a write.
pub(super) const NOTED_CHANGE_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GarbageNote {
    garbage_bytes: u64,
    pack_bytes: u64,
    /// An earlier daemon has written it, and this one still counts.
    is_inherited: bool,
}

impl GarbageNote {
    /// `None` if the note is missing or damaged.
    pub(super) fn load(files: &PackFiles) -> Option<Self> {
        let [garbage_bytes, pack_bytes] = files.load_numbers(NOTE_NAME)?;
        Some(Self {
            garbage_bytes,
            pack_bytes,
            is_inherited: true,
        })
    }

    /// Packs shrink only by their garbage.
    fn bytes_left(self, pack_bytes: u64) -> u64 {
        self.garbage_bytes
            .saturating_sub(self.pack_bytes.saturating_sub(pack_bytes))
    }
}

impl ChunkStore {
    fn pack_bytes(&self) -> u64 {
        let totals = self.shared.index().totals();
        totals.live_bytes + totals.dead_bytes
    }

    /// The garbage that the last daemon knew. 0 once this daemon has its own figure.
    pub(crate) fn inherited_garbage_bytes(&self) -> u64 {
        let note = Some(*self.shared.garbage_note.lock()).filter(|note| note.is_inherited);
        note.map_or(0, |note| note.bytes_left(self.pack_bytes()))
    }

    pub(crate) fn drop_inherited_garbage(&self) {
        self.shared.garbage_note.lock().is_inherited = false;
    }

    pub(crate) fn is_garbage_note_outdated(&self) -> bool {
        let note = *self.shared.garbage_note.lock();
        let noted_bytes = note.bytes_left(self.pack_bytes());
        !note.is_inherited && noted_bytes.abs_diff(self.counted_garbage_bytes()) >= NOTED_CHANGE_BYTES_MIN
    }

    /// Blocks.
    pub(crate) fn save_garbage_note(&self) {
        let note = GarbageNote {
            garbage_bytes: self.counted_garbage_bytes(),
            pack_bytes: self.pack_bytes(),
            is_inherited: false,
        };
        *self.shared.garbage_note.lock() = note;
        // The figure changes every second under load, and no data depends on it. So it is not worth a sync.
        if let Err(error) = self
            .shared
            .files
            .save_numbers(NOTE_NAME, &[note.garbage_bytes, note.pack_bytes])
        {
            tracing::debug!(%error, "cannot save the amount of garbage");
        }
    }
}
