//! Counts the calls of applications, so that `bramble top` can show who loads the filesystem.
//!
//! `fuse` finds the [`CallSource`] of each call when it begins, and adds its counts when it ends. A source is
//! a pair of a *tree* and an application, and becomes one row of `top`. A tree is a volume, or a directory
//! directly below the root. Identifying applications costs time, so it happens only while the daemon asks for
//! it ([`Vfs::identify_applications`]). The daemon takes and resets the counts at intervals, in a *reading*.
//! All tables are bounded, and calls beyond a limit count as "(other)" or without an application. A reading
//! swaps the table of counts under its mutex, so each ended call is in exactly one reading. For the same
//! reason, only one task may take readings: a second one would take counts away from the first.

mod contention;
mod recent;
mod trees;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use raftstore::kv::KvError;
use raftstore::meta::Ino;
use serde::{Deserialize, Serialize};

use self::contention::ForcedCommits;
pub use self::contention::{Contention, ContentionKind};
use self::trees::{Tree, TreeFinder};
use super::Vfs;

/// The name for calls that have no row of their own.
pub const OTHER_TREES: &str = "(other)";
/// Rows between two readings. Further sources count for [`OTHER_TREES`].
const CALL_SOURCES_MAX: usize = 256;
/// Threads that are identified between two readings. The calls of further threads get no application.
const IDENTIFIED_THREADS_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallCounts {
    pub calls: u64,
    /// Includes synchronous writes.
    pub syncs: u64,
    /// Total time of the syncs.
    pub sync_us: u64,
    pub written_bytes: u64,
    pub read_bytes: u64,
    /// Total time of all calls.
    pub wait_us: u64,
}

impl CallCounts {
    pub fn add(&mut self, more: &Self) {
        self.calls = self.calls.saturating_add(more.calls);
        self.syncs = self.syncs.saturating_add(more.syncs);
        self.sync_us = self.sync_us.saturating_add(more.sync_us);
        self.written_bytes = self.written_bytes.saturating_add(more.written_bytes);
        self.read_bytes = self.read_bytes.saturating_add(more.read_bytes);
        self.wait_us = self.wait_us.saturating_add(more.wait_us);
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallingApplication {
    pub name: String,
    pub container_id: Option<String>,
}

/// The row for which a call counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallSource(Tree, Option<Arc<CallingApplication>>);

/// One row of a reading.
#[derive(Debug, Clone)]
pub struct CountedCalls {
    /// A volume, `/DIRECTORY`, `/`, or a word in brackets.
    pub tree: String,
    pub application: Option<Arc<CallingApplication>>,
    pub counts: CallCounts,
}

#[derive(Default)]
pub(super) struct LoadMeter {
    pub(super) trees: TreeFinder,
    pub(super) forced: ForcedCommits,
    counts: Mutex<BTreeMap<CallSource, CallCounts>>,
    wants_applications: AtomicBool,
    threads: Mutex<BTreeMap<u32, Option<Arc<CallingApplication>>>>,
}

impl LoadMeter {
    /// The thread's application, if applications are wanted. Calls `identify` once for each thread and
    /// reading, without the lock.
    fn application(
        &self,
        thread: u32,
        identify: impl FnOnce() -> Option<CallingApplication>,
    ) -> Option<Arc<CallingApplication>> {
        if !self.wants_applications.load(Ordering::Relaxed) {
            return None;
        }

        let threads = self.threads.lock();
        if threads.contains_key(&thread) || threads.len() >= IDENTIFIED_THREADS_MAX {
            return threads.get(&thread)?.clone();
        }
        drop(threads);

        let application = identify().map(Arc::new);
        self.threads.lock().insert(thread, application.clone());
        application
    }
}

impl Vfs {
    /// Finds the row for a call on `ino`. Call this when the call begins: after its end, the file and the
    /// application may be gone.
    pub fn call_source(
        &self,
        ino: Ino,
        thread: u32,
        identify: impl FnOnce() -> Option<CallingApplication>,
    ) -> CallSource {
        CallSource(
            self.load.trees.tree_of(ino, &*self.backend),
            self.load.application(thread, identify),
        )
    }

    pub fn count_call(&self, mut source: CallSource, call: &CallCounts) {
        let mut counts = self.load.counts.lock();
        if counts.len() >= CALL_SOURCES_MAX && !counts.contains_key(&source) {
            source = CallSource(Tree::Other, None);
        }
        counts.entry(source).or_default().add(call);
    }

    /// Switches the counting by application on or off.
    pub fn identify_applications(&self, is_wanted: bool) {
        self.load.wants_applications.store(is_wanted, Ordering::Relaxed);
    }

    /// The calls that have ended since the last reading.
    pub fn take_counted_calls(&self) -> Vec<CountedCalls> {
        // Identify all threads anew: a thread can start another binary, and the kernel reuses its id.
        self.load.threads.lock().clear();
        self.load.trees.expire(self.clock.monotonic());

        let counts = std::mem::take(&mut *self.load.counts.lock());
        let named = |(CallSource(tree, application), counts)| CountedCalls {
            tree: self.load.trees.name(tree, &self.backend.reader()),
            application,
            counts,
        };
        counts.into_iter().map(named).collect()
    }

    /// Finds the top directories of files that are used without a lookup, such as those that were opened
    /// under an earlier daemon. Blocks while it reads directories.
    pub fn locate_counted_files(&self) -> Result<(), KvError> {
        self.load
            .trees
            .search(&self.backend.reader(), self.limits.name_search_entries_max)
    }
}
