//! Checks the invariants of a [`DirtyFile`], in the simulation and in unit tests.
//!
//! A dirty file has its uncommitted bytes in *parts*, oldest first, and the newest bytes in an *active* layer
//! above them. A part may first be stored as chunks. Then it gets an entry in the node's queue, and at last
//! joins the batch that is being committed. If parts passed each other on this way, older bytes would replace
//! newer ones. The file keeps only counts of how far its parts are, so these checks compare the counts with
//! the parts themselves. Each constant below is the text of one rule, which a failure reports.

use raftstore::invariants::{BrokenInvariant, require};
use raftstore::meta::Ino;

use super::{DirtyFile, Sizes};

const STAGES: &str =
    "The batched parts come first, then the other queued ones, then one that is being stored.";
const AGES: &str = "The parts are in the order of their changes, and no closed part follows an open one.";
const BYTES: &str = "The file has uncommitted changes, no layer has a byte twice, and each total is its sum.";

/// How many parts of a file have an entry in the queue, and how many of those are in the batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct QueuedParts {
    pub(crate) queued: usize,
    pub(crate) batched: usize,
}

impl DirtyFile {
    pub(crate) fn queued_parts(&self) -> QueuedParts {
        QueuedParts {
            queued: self.queued,
            batched: self.batched,
        }
    }

    /// The number of written ranges that a check visits.
    pub(crate) fn ranges(&self) -> usize {
        let in_parts: usize = self.parts.iter().map(|part| part.layer.range_count()).sum();
        in_parts + self.active.range_count()
    }

    pub(crate) fn check(&self, ino: Ino) -> Result<(), BrokenInvariant> {
        self.check_stages(ino)?;
        self.check_ages(ino)?;
        self.check_bytes(ino)
    }

    /// Exactly the first `batched` parts are marked as batched. No queued part is being stored, and the first
    /// part after them is: nothing else may keep a part out of the queue.
    fn check_stages(&self, ino: Ino) -> Result<(), BrokenInvariant> {
        let counts = [self.batched, self.queued, self.parts.len()];
        require(counts.is_sorted(), STAGES, (ino, counts))?;

        // The parts after one that is being stored wait for it. They may be stored already, or not, so their
        // route is not checked.
        for (position, part) in self.parts.iter().enumerate() {
            let has_route = position > self.queued || part.is_storing() == (position == self.queued);
            let has_mark = part.is_batched == (position < self.batched);
            require(has_route && has_mark, STAGES, (ino, counts, position))?;
        }
        Ok(())
    }

    /// The node numbers its changes, so the numbers must rise from each part to the next, and to the active
    /// layer. A part is *closed* if a close, a rename or a link of the file has followed its writes. Such a
    /// call covers all earlier bytes, so the closed parts come first.
    fn check_ages(&self, ino: Ino) -> Result<(), BrokenInvariant> {
        let newest = self.is_active().then_some(self.first.number);
        let numbers = self.parts.iter().map(|part| part.first.number).chain(newest);
        require(numbers.is_sorted_by(|a, b| a < b), AGES, ino)?;
        require(
            self.parts.iter().is_sorted_by_key(|part| !part.is_closed),
            AGES,
            ino,
        )
    }

    /// A file without uncommitted changes must have been dropped, and the total of the parts must not have
    /// drifted from their sum.
    fn check_bytes(&self, ino: Ino) -> Result<(), BrokenInvariant> {
        require(!self.is_clean() && self.active.is_consistent(), BYTES, ino)?;

        let mut sum = Sizes::default();
        for part in &self.parts {
            require(part.layer.is_consistent(), BYTES, (ino, part.first))?;
            sum = sum.plus(part.sizes());
        }
        require(self.part_sizes == sum, BYTES, (ino, self.part_sizes, sum))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::tests::{STATE, stamp};
    use super::*;

    /// The file has a queued part, and one that is being stored.
    fn broken_by(damage: impl FnOnce(&mut DirtyFile)) -> &'static str {
        let mut file = DirtyFile::new(stamp(1), 0);
        file.write(stamp(1), 0, Bytes::from_static(b"first"));
        file.route_to_log(STATE, false);
        file.queue_ready_parts(STATE);
        file.write(stamp(2), 0, Bytes::from_static(b"second"));
        file.store_active(1, STATE);
        file.check(7).unwrap();

        damage(&mut file);
        file.check(7).unwrap_err().rule
    }

    #[test]
    fn each_kind_of_damage_is_found() {
        assert_eq!(broken_by(|file| file.queued = 0), STAGES);
        assert_eq!(broken_by(|file| file.queued = 2), STAGES);
        assert_eq!(broken_by(|file| file.batched = 1), STAGES);
        assert_eq!(broken_by(|file| file.parts[0].first = stamp(3)), AGES);
        assert_eq!(broken_by(|file| file.parts[1].is_closed = true), AGES);
        assert_eq!(broken_by(|file| file.part_sizes.written_bytes += 1), BYTES);
        assert_eq!(broken_by(|file| *file = DirtyFile::new(stamp(1), 0)), BYTES);
    }
}
