//! Remembers what each calling thread has just looked up, so that `answers.rs` can see which requests belong
//! to one system call. FUSE does not say so.
//!
//! The kernel splits a rename into lookups of both names and the rename itself, and another node can change
//! the names in between. `answers.rs` detects that by comparing a lookup with the thread's previous one, and
//! answers ESTALE. The kernel then repeats the call once, and looks all its names up again. A second ESTALE
//! would reach the application, so this table also knows whether a thread is in that *second attempt*.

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
    /// The thread's entry. A full table first drops the threads that its last `THREADS_MAX / 2` uses have not
    /// touched.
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
    /// The thread asks for `name`, or for attributes if that is `None`. Returns its previous request if that
    /// was a lookup, and whether its call is in the second attempt.
    pub(super) fn next_request(
        &self,
        thread: u32,
        name: Option<(Ino, &[u8])>,
    ) -> (Option<AnsweredLookup>, bool) {
        let mut table = self.0.lock();
        let walk = table.of(thread);
        let last = walk.last.take();

        // A missing name ends the path walk, and so the second attempt. But if the kernel had that name in
        // its cache, it asks for it twice within the same walk.
        if let Some(last) = &last
            && last.outcome == LookupOutcome::Missing
            && !name.is_some_and(|(parent, name)| last.is_of(parent, name))
        {
            walk.repeated = None;
        }

        let is_repeated = walk
            .repeated
            .is_some_and(|began| began.elapsed() < REPEAT_TIME_MAX);
        (last, is_repeated)
    }

    pub(super) fn answered(&self, thread: u32, lookup: AnsweredLookup) {
        self.0.lock().of(thread).last = Some(lookup);
    }

    /// The thread gets ESTALE, so its second attempt begins. A refused lookup stays on record, because the
    /// kernel may first ask for the same name again.
    pub(super) fn begin_repeat(&self, thread: u32) {
        let mut table = self.0.lock();
        let walk = table.of(thread);
        walk.last.take_if(|last| last.outcome != LookupOutcome::Refused);
        walk.repeated = Some(Instant::now());
    }

    /// The thread's call has found all its names.
    pub(super) fn end(&self, thread: u32) {
        self.0.lock().threads.remove(&thread);
    }
}
