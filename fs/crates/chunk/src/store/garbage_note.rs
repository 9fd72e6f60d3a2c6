//! Keeps the total of the store's garbage over a restart.
//!
//! Garbage is stored bytes that no file uses. `df` offers it as free space, but the counts of garbage are
//! only in memory. Without help, `df` would fall at each restart, until the new daemon has counted all
//! chunks. So the daemon saves the total in a small file, the *note*, whenever it has changed enough. The
//! next daemon reports this *inherited* total for as long as its own count is lower and incomplete.
//!
//! The note also has the size of all packs (the files of chunks) at that time. Packs shrink only when garbage
//! is freed, so any shrinking since then is subtracted. No chunk is deleted because of the note. A wrong or
//! lost one only makes the reported free space wrong, until the new daemon has finished its count.

use super::ChunkStore;
use super::files::PackFiles;

const NOTE_NAME: &str = "garbage";
/// A note that is wrong by less than this is not worth a write.
pub(super) const NOTED_CHANGE_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GarbageNote {
    garbage_bytes: u64,
    /// The size of all packs when they had `garbage_bytes`.
    pack_bytes: u64,
    /// An earlier daemon has written the note, and this daemon has not finished its own count.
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

    /// The noted garbage that is left, now that the packs have `pack_bytes`.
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
        let note = *self.shared.garbage_note.lock();
        if note.is_inherited {
            note.bytes_left(self.pack_bytes())
        } else {
            0
        }
    }

    /// Call this once this daemon's own count can replace the inherited total.
    pub(crate) fn drop_inherited_garbage(&self) {
        self.shared.garbage_note.lock().is_inherited = false;
    }

    /// Whether the note should be saved again. An inherited note stays until this daemon knows better.
    pub(crate) fn is_garbage_note_outdated(&self) -> bool {
        let note = *self.shared.garbage_note.lock();
        let noted_bytes = note.bytes_left(self.pack_bytes());
        !note.is_inherited && noted_bytes.abs_diff(self.counted_garbage_bytes()) >= NOTED_CHANGE_BYTES_MIN
    }

    /// Saves the present total for the next daemon. Blocks. A failed save is not repeated until the total has
    /// changed again.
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
