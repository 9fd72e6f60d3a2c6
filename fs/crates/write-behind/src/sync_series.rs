//! Lets an application that syncs its files one after the other pay for few commits.
//!
//! A database does that at a checkpoint, and each fsync would wait for a commit of its own. A *series* is a
//! sequence of fsyncs that each need a commit, without any change on this node between them. From its third
//! call on, the commit also takes other files with uncommitted bytes that applications have synced before.
//! Their own fsyncs then find nothing to commit.
//!
//! The call still waits only for its own file. The others join its entry of Raft's log if they fit. They are
//! never stored as a *chunk*, the form for larger data, for its sake, because a chunk can wait many seconds
//! for a silent or full node.
//!
//! Committing bytes early is always correct: an application must expect that its writes reach the device at
//! any time, and each fsync still checks that its own file has committed. But it can wear the devices: their
//! application might have overwritten them before its next fsync. So the rule is narrow. An application that
//! appends to one file and syncs it never makes a series, because it writes before each call. And an fsync
//! that arrives while another call waits for a commit (a *flush*) ends the series: it comes from a concurrent
//! thread, not from one that goes through its files.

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
    /// Notes an fsync that needs a commit.
    pub(super) fn note_waiting_sync(&mut self) {
        if self.flush_requests.iter().next().is_some() {
            self.sync_series.end();
        } else {
            self.sync_series.calls = self.sync_series.calls.saturating_add(1);
        }
    }

    /// The files that a series adds to a batch, the changes that commit as one log entry. The batch already
    /// carries `batch_bytes` of the files `taken`.
    pub(super) fn files_of_series(&self, taken: &BTreeSet<Ino>, batch_bytes: usize) -> Vec<Ino> {
        if self.sync_series.calls < SERIES_CALLS_MIN {
            return Vec::new();
        }

        let mut free_bytes = self.options.inline_bytes_max.saturating_sub(batch_bytes);
        let mut files = Vec::new();
        let (dirty_files, _) = self.pending.files_to_flush(&Files::All, u64::MAX);
        for (ino, bytes) in dirty_files {
            let is_candidate = self.leases.is_synced(ino) && !taken.contains(&ino);
            // The estimate of the compression reads the bytes, so first skip what cannot fit anyway.
            if !is_candidate || self.inline_cost_min_bytes(bytes) > free_bytes {
                continue;
            }

            let cost_bytes = self.compressed_cost_bytes(bytes, self.pending.shrinking_bytes_of(ino));
            if cost_bytes <= free_bytes {
                free_bytes -= cost_bytes;
                files.push(ino);
            }
        }
        files
    }
}
