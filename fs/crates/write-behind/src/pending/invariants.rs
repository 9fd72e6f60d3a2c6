//! Checks the invariants of [`Pending`], which has a node's uncommitted changes: a queue of them, the written
//! bytes of each dirty file, and an overlay that shows their effect to reads. Each change and each entry of
//! the queue gets the next *number*. `Pending::number` is the newest one, and `Pending::committed` the one up
//! to which the queue is committed.
//!
//! `Pending` updates its counters and totals step by step. These checks compute them again from the queue and
//! the files, so that a mistake shows at the change that makes it. They are too slow for a daemon, and run
//! only in the simulation and in unit tests. Each constant below is the text of one rule, which a failure
//! reports.

use std::collections::BTreeMap;

use raftstore::invariants::{BrokenInvariant, Invariants, require};
use raftstore::meta::{Ino, NO_PROJECT, ProjectId};

use super::usage::PendingUsage;
use super::{Pending, batch};
use crate::dirty_file::{QueuedParts, Sizes};

const ORDER: &str = "The numbers in the queue rise, and none counts as committed.";
const ENTRIES: &str = "The queue and its batch have one entry for each part that a file has given them.";
const TOTALS: &str = "The totals of the node and of each project are the sums of the queue and of the files.";
const OVERLAY: &str = "The overlay has the record of each dirty file, and lists no committed change.";

impl Invariants for Pending {
    fn check(&self) -> Result<(), BrokenInvariant> {
        for (ino, file) in &self.dirty {
            file.check(*ino)?;
        }

        self.check_order()?;
        self.check_entries()?;
        self.check_totals()?;
        self.check_overlay()
    }

    /// The size of the structure, from which the caller derives how often it can afford a check. It has
    /// nothing to do with the parts of a file's bytes below.
    fn parts(&self) -> usize {
        self.queue.len() + self.dirty.values().map(|file| file.ranges()).sum::<usize>()
    }
}

impl Pending {
    /// The numbers rise from `committed` through the queue's entries, up to at most the newest number. An
    /// fsync relies on that: it looks only at the first entry to tell whether the queue has committed up to
    /// its own number.
    fn check_order(&self) -> Result<(), BrokenInvariant> {
        let mut last = self.committed;
        for queued in &self.queue {
            require(queued.number > last, ORDER, (last, queued.number))?;
            last = queued.number;
        }
        require(last <= self.number, ORDER, (last, self.number))
    }

    /// A file's bytes enter the queue in *parts*, each with one entry. The queue and the file must agree on
    /// how many are queued, and how many of those are in the batch that is being committed. An entry names
    /// only its file, so with other counts a batch would take the wrong part.
    fn check_entries(&self) -> Result<(), BrokenInvariant> {
        require(self.batched <= self.queue.len(), ENTRIES, self.batched)?;

        let mut entries = BTreeMap::<Ino, QueuedParts>::new();
        for (position, queued) in self.queue.iter().enumerate() {
            if let Some(ino) = queued.file() {
                let parts = entries.entry(ino).or_default();
                parts.queued += 1;
                parts.batched += usize::from(position < self.batched);
            }
        }

        for (ino, file) in &self.dirty {
            let found = entries.remove(ino).unwrap_or_default();
            require(
                found == file.queued_parts(),
                ENTRIES,
                (ino, found, file.queued_parts()),
            )?;
        }
        require(entries.is_empty(), ENTRIES, &entries)
    }

    /// The totals decide when writers wait, and whether a quota allows a change. A *project* is the directory
    /// tree that a quota limits.
    fn check_totals(&self) -> Result<(), BrokenInvariant> {
        let mut projects = BTreeMap::<ProjectId, PendingUsage>::new();
        // The written bytes of the dirty files, and their memory.
        let mut sizes = Sizes::default();
        for file in self.dirty.values() {
            sizes = sizes.plus(file.sizes());
            if file.project() != NO_PROJECT {
                let usage = projects.entry(file.project()).or_default();
                usage.files = usage.files.plus(file.sizes());
            }
        }
        require(self.sizes == sizes, TOTALS, (self.sizes, sizes))?;

        // The bytes of the names and values in all queued changes (0 skips none). A change's `effect` is its
        // project, and the most that it adds to that project's usage.
        let mut value_bytes = 0;
        for change in self.changes(0) {
            value_bytes += batch::value_bytes_of(&change.item.op);
            if let Some((project, added)) = change.effect {
                projects.entry(project).or_default().enqueue(added);
            }
        }
        require(
            self.value_bytes == value_bytes,
            TOTALS,
            (self.value_bytes, value_bytes),
        )?;

        // A project without changes keeps its entry until the next commit.
        let counted = self
            .projects
            .iter()
            .filter(|(_, usage)| **usage != PendingUsage::default());
        require(counted.eq(&projects), TOTALS, (&self.projects, &projects))
    }

    /// The overlay must have the *record* of each dirty file, which is the row of its inode, and must keep no
    /// committed change. The rows of such a change would hide what other nodes change later.
    fn check_overlay(&self) -> Result<(), BrokenInvariant> {
        // Without the record, the file would show its committed size beside its new bytes.
        let unshown = self.dirty.keys().find(|ino| !self.overlay.has_record(**ino));
        require(unshown.is_none(), OVERLAY, unshown)?;

        let oldest = self.overlay.oldest_change();
        let is_uncommitted = oldest.is_none_or(|number| number > self.committed);
        require(is_uncommitted, OVERLAY, (oldest, self.committed))
    }
}

#[cfg(test)]
mod tests;
