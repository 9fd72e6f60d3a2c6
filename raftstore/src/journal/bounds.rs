//! Where Raft's log begins and ends, and how its three changes move these bounds: an append extends the end,
//! a truncation removes the newest entries, and a purge removes the oldest ones.
//!
//! The running journal and its recovery both use these rules, so replaying the same records gives the same
//! bounds. The log never has a gap: an append must follow the last entry, and the other two changes remove
//! entries only from an end. Repeating a truncation or a purge at once changes nothing. Raft decides which
//! entries may go, and this file does not check that.

use serde::{Deserialize, Serialize};

use super::JournalError;
use crate::raft::LogId;

/// The log contains the indexes `first..next`. The journal keeps these bounds twice: as callers see the log,
/// with the changes that are still queued, and as the device has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Bounds {
    /// Index of the first entry that was not purged.
    pub(super) first: u64,
    /// One past the last entry.
    pub(super) next: u64,
    /// Whether the index of the next entry is fixed. False if the log has never had an entry, or if a
    /// truncation has removed all entries and there has been no purge. Then the next entry may have any
    /// index.
    pub(super) anchored: bool,
    /// The last purged entry.
    pub(super) purged: Option<LogId>,
}

impl Bounds {
    pub(super) fn is_empty(&self) -> bool {
        self.next == self.first
    }

    /// Adds an appended entry. Fails unless it directly follows the last one.
    pub(super) fn push(&mut self, index: u64) -> Result<(), JournalError> {
        if !self.anchored {
            self.first = index;
            self.next = index;
            self.anchored = true;
        }

        if index != self.next {
            return Err(JournalError::NotConsecutive {
                expected: self.next,
                got: index,
            });
        }
        self.next += 1;
        Ok(())
    }

    /// Removes entries after `last`, or all entries if it is `None`. Purged entries stay purged.
    pub(super) fn truncate_after(&mut self, last: Option<u64>) {
        let next = last.map_or(0, |last| last.saturating_add(1)).max(self.first);
        self.next = self.next.min(next);

        // No entry and no purge fixes the position of the log any more, so it is as good as new.
        if self.is_empty() && self.purged.is_none() {
            *self = Self::default();
        }
    }

    /// Removes entries up to `upto`. That may be beyond the log's end, as after a Raft snapshot, the leader's
    /// copy of the whole state, which replaces those entries. The log is then empty, and continues after
    /// `upto`.
    pub(super) fn purge(&mut self, upto: LogId) {
        // An earlier purge has gone at least as far. Moving `first` back would name entries that are gone.
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }

        self.purged = Some(upto);
        self.first = upto.index + 1;
        self.next = self.next.max(self.first);
        self.anchored = true;
    }
}
