//! Lets an application that syncs its files one after the other pay for few commits.
//!
//! A database does that at a checkpoint, and each fsync would wait for a commit of its own. A *series* is a
//! sequence of fsyncs that each need a commit, without any change on this node between them. From its third
//! call on, the commit also takes other files with uncommitted bytes that applications have synced before.
//! Their own fsyncs then find nothing to commit.
//!
//! Committing bytes early is always correct, but can wear the devices: their application might have
//! overwritten them before its next fsync. So the rule is narrow. The writer of a log never makes a series,
//! because it writes before each call. And an fsync that arrives while another call waits for a commit (a
//! *flush*) ends the series: it comes from a concurrent thread, not from one that goes through its files.

use std::collections::BTreeSet;

use raftstore::meta::Ino;

use super::pending::Files;
use super::state::WriteBehindState;

/// Calls that make a series. Two are common without a third: a database syncs its log, and then its table.
const SERIES_CALLS_MIN: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct SyncSeries {
    /// The fsyncs of the present series so far.
    calls: u32,
}

impl SyncSeries {
    /// Ends the series, because of a change or a concurrent flush.
    pub(super) fn end(&mut self) {
        self.calls = 0;
    }
}

impl WriteBehindState {
    /// Notes an fsync that needs a commit. Returns the files whose bytes that commit takes.
    pub(super) fn files_for_sync(&mut self, ino: Ino) -> Files {
        let mut files = BTreeSet::from([ino]);
        if self.flush_requests.iter().next().is_some() {
            self.sync_series.end();
            return Files::These(files);
        }

        self.sync_series.calls = self.sync_series.calls.saturating_add(1);
        if self.sync_series.calls < SERIES_CALLS_MIN {
            return Files::These(files);
        }

        // The caller waits for these other files, too. So they are limited to one batch of the usual size.
        let mut budget_bytes = self.options.background_bytes;
        let (dirty_files, _) = self.pending.files_to_flush(&Files::All, u64::MAX);
        for (other, bytes) in dirty_files {
            if bytes <= budget_bytes && self.leases.is_synced(other) {
                budget_bytes -= bytes;
                files.insert(other);
            }
        }
        Files::These(files)
    }
}
