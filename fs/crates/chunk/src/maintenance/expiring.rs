//! Finds the bytes of each chunk that only expiring snapshots use.
//!
//! The references of a chunk give a figure at once, which is never too high. A survey of its extents then gives the exact
//! one. The lasting bytes of a chunk grow only when a file shares it again, so a count keeps a lower figure of a survey.

use std::cmp::Reverse;

use raftstore::kv::KvError;
use raftstore::meta::{ChunkUse, Keeper, Keepers, SnapshotSpan, snapshot_number};

use super::Maintainer;

/// Whether a count may keep the lasting bytes that an earlier one has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EarlierCount {
    Valid,
    Outdated,
}

/// The snapshots that hold the largest of the expiring parts of a chunk. Of equal parts, the oldest one counts.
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
    /// Counts a chunk of `len` bytes by its references. Returns whether a survey may find more, or fewer snapshots.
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
            // An older, lasting snapshot has the file, but may show other bytes of it.
            let is_certain = snapshot_number(*ino).is_none_or(|snapshot| keepers.is_lasting(snapshot));
            may_expire |= !is_certain;
            lasts_whole |= is_certain && *bytes >= len;
        }

        let store = &self.replicator.store;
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
