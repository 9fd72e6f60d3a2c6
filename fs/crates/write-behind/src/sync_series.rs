//! Lets an application that syncs its files one after the other pay for few commits.
//!
//! A database does that at a checkpoint, and each call would wait for a commit of its own. A *series* is a row of such calls without any
//! change on this node between them. Its third call also takes the other files that applications have synced before. Their calls then find
//! nothing to commit.
//!
//! Those files may belong to an application that would have overwritten its bytes before its next sync, so an early commit can wear the
//! devices. But a log's writer never makes a series, because it writes before each call, and concurrent calls do not count.

use std::collections::BTreeSet;

use raftstore::meta::Ino;

use super::pending::Files;
use super::state::WriteBehindState;

/// Two are common without a third: a database syncs its log, and then its table.
const SERIES_CALLS_MIN: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct SyncSeries {
    calls: u32,
}

impl SyncSeries {
    /// An application has changed something.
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

        // The call must not wait longer than for one batch of the background.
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
