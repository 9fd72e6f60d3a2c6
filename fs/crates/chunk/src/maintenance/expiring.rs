//! Estimates how many bytes of a chunk only expiring snapshots use.
//!
//! An *expiring* snapshot is one that Bramble removes by itself, early if a write needs its space. So `df`
//! offers its bytes as free. The bytes that live files or other snapshots use are *lasting*. The count of
//! used bytes (`usage.rs`) calls this module for each chunk that has changed.
//!
//! A chunk has a *reference* for each file that uses it, and for each snapshot that has saved an old version
//! of that file. A reference says how many bytes it uses, but not which. Their sum over the lasting files is
//! at least the lasting bytes, and more if the files overlap. So the references give an estimate at once, and
//! one that never makes `df` offer too much. Later, a *survey* reads the files' extents (their pointers into
//! chunks), and counts overlapping bytes once.
//!
//! A chunk's lasting bytes grow only when a file begins to use more of it, as after a clone. Until then, a
//! new count keeps the lower figure of an earlier survey.
//!
//! [`Keepers`] has the list of snapshots, and tells for each reference what keeps it: a live file, a lasting
//! snapshot, or only expiring ones. The estimate is a figure of free space, and no chunk is dropped because
//! of it.

use std::cmp::Reverse;

use raftstore::kv::KvError;
use raftstore::meta::{ChunkUse, Keeper, Keepers, SnapshotSpan, snapshot_number};

use super::Maintainer;

/// Whether a count may keep the lasting bytes that an earlier one has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EarlierCount {
    /// No file has begun to share the chunk since then, so its lasting bytes cannot have grown.
    Valid,
    /// The lasting bytes may have grown.
    Outdated,
}

/// Finds the *span*, a run of consecutive snapshots, that holds the largest expiring part of a chunk. Of
/// equal parts, the oldest one wins. The store attributes all expiring bytes of the chunk to these snapshots.
#[derive(Default)]
pub(super) struct LargestPart(Option<(u64, Reverse<SnapshotSpan>)>);

impl LargestPart {
    pub(super) fn add(&mut self, bytes: u64, span: SnapshotSpan) {
        self.0 = self.0.max(Some((bytes, Reverse(span))));
    }

    pub(super) fn span(&self) -> Option<SnapshotSpan> {
        self.0.map(|(_, Reverse(span))| span)
    }
}

impl Maintainer {
    /// Estimates the lasting bytes of a chunk of `len` bytes from its references, and tells the store.
    /// Returns whether a survey may find more expiring bytes, or that fewer snapshots hold them.
    pub(super) fn count_expiring(
        &self,
        chunk: &ChunkUse,
        len: u64,
        earlier: EarlierCount,
        keepers: &Keepers,
    ) -> Result<bool, KvError> {
        let mut lasting_bytes = 0_u64;
        let mut largest = LargestPart::default();
        let mut may_expire = false;
        let mut lasts_whole = false;
        for (ino, bytes) in &chunk.files {
            let keeper = keepers.of_file(*ino)?;
            if let Keeper::Expiring(span) = keeper {
                largest.add(*bytes, span);
                may_expire = true;
                continue;
            }

            lasting_bytes = lasting_bytes.saturating_add(*bytes);
            // The reference is certain to last if it is that of a live file or of a lasting snapshot.
            // Otherwise it counts as lasting only because an older, lasting snapshot has the same file. That
            // snapshot may show other bytes of the file, which only a survey can tell.
            let is_certain = snapshot_number(*ino).is_none_or(|snapshot| keepers.is_lasting(snapshot));
            may_expire |= !is_certain;
            lasts_whole |= is_certain && *bytes >= len;
        }

        let store = &self.replicator.store;
        // If one lasting reference covers the whole chunk, nothing in it can expire.
        let needs_survey = may_expire && !lasts_whole;
        let earlier_bytes = match earlier {
            EarlierCount::Valid => store.lasting_bytes(chunk.id),
            EarlierCount::Outdated => None,
        };
        match largest.span() {
            Some(span) if needs_survey => {
                let lasting_bytes = earlier_bytes.map_or(lasting_bytes, |bytes| bytes.min(lasting_bytes));
                store.set_expiring(chunk.id, lasting_bytes, span);
            }
            // The references show no expiring part, but an earlier survey has found one. Keep its figure.
            None if needs_survey && earlier_bytes.is_some() => {}
            _ => store.clear_expiring(chunk.id),
        }
        Ok(needs_survey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_the_largest_parts_the_oldest_counts() {
        let mut largest = LargestPart::default();
        for (bytes, snapshot) in [(1, 1), (2, 3), (2, 2), (2, 4)] {
            largest.add(bytes, SnapshotSpan::of_one(snapshot));
        }
        assert_eq!(largest.span(), Some(SnapshotSpan::of_one(2)));
    }
}
