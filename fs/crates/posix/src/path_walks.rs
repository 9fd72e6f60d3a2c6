//! What each calling thread has just looked up.
//!
//! The kernel splits a rename into several requests, and another node can change names between them. After ESTALE,
//! the kernel repeats the call once, and looks all its names up again. That second attempt must succeed.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::meta::Ino;
use tokio::time::Instant;

/// Threads that are remembered. Those with the latest requests stay.
const THREADS_MAX: u64 = 2048;
/// The kernel does not report the end of a call. A second attempt counts as ended after this time.
const REPEAT_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LookupOutcome {
    Found(Ino),
    Missing,
    /// The node answered ESTALE, so that the kernel repeats a rename.
    Refused,
    /// The node called the target of a rename missing, so that the kernel sends the rename.
    Hidden,
}

#[derive(Debug, Clone)]
pub(super) struct AnsweredLookup {
    pub(super) parent: Ino,
    pub(super) name: Bytes,
    pub(super) outcome: LookupOutcome,
}

impl AnsweredLookup {
    pub(super) fn is_of(&self, parent: Ino, name: &[u8]) -> bool {
        self.parent == parent && self.name == name
    }
}

#[derive(Default)]
struct PathWalk {
    /// Set if the thread's last request for a name or for attributes was a lookup.
    last: Option<AnsweredLookup>,
    /// When the second attempt of its call began.
    repeated: Option<Instant>,
    /// Value of [`PathWalkTable::uses`] at its last request.
    used: u64,
}

#[derive(Default)]
struct PathWalkTable {
    threads: HashMap<u32, PathWalk>,
    uses: u64,
}

impl PathWalkTable {
    fn of(&mut self, thread: u32) -> &mut PathWalk {
        self.uses += 1;
        if self.threads.len() as u64 >= THREADS_MAX {
            let oldest = self.uses - THREADS_MAX / 2;
            self.threads.retain(|_, walk| walk.used > oldest);
        }
        let walk = self.threads.entry(thread).or_default();
        walk.used = self.uses;
        walk
    }
}

#[derive(Default)]
pub(super) struct PathWalks(Mutex<PathWalkTable>);

impl PathWalks {
    /// The thread asks for this name, or for attributes. Returns its lookup directly before, and whether its call
    /// is in the second attempt.
    pub(super) fn next_request(
        &self,
        thread: u32,
        name: Option<(Ino, &[u8])>,
    ) -> (Option<AnsweredLookup>, bool) {
        let mut table = self.0.lock();
        let walk = table.of(thread);
        let last = walk.last.take();
        // A missing name ends a walk. But the kernel asks twice for a name that it knew.
        if let Some(last) = &last
            && last.outcome == LookupOutcome::Missing
            && !name.is_some_and(|(parent, name)| last.is_of(parent, name))
        {
            walk.repeated = None;
        }
        (
            last,
            walk.repeated
                .is_some_and(|began| began.elapsed() < REPEAT_TIME_MAX),
        )
    }

    pub(super) fn answered(&self, thread: u32, lookup: AnsweredLookup) {
        self.0.lock().of(thread).last = Some(lookup);
    }

    /// The thread gets ESTALE.
    pub(super) fn begin_repeat(&self, thread: u32) {
        let mut table = self.0.lock();
        let walk = table.of(thread);
        walk.last.take_if(|last| last.outcome != LookupOutcome::Refused);
        walk.repeated = Some(Instant::now());
    }

    pub(super) fn end(&self, thread: u32) {
        self.0.lock().threads.remove(&thread);
    }
}
