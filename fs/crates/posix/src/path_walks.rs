//! Remembers what each calling thread has just looked up, so that `answers.rs` can see which requests belong
//! to one system call. FUSE does not say so.
//!
//! The kernel splits a rename into lookups of both names and the rename itself, and another node can change
//! the names in between. If both lookups then find the same inode, the kernel reports success without sending
//! the rename. `answers.rs` detects that when a lookup finds the same inode as the thread's previous one,
//! whose name is gone by now. It answers ESTALE. The kernel then makes a *second attempt* of the call, in
//! which it looks all names up again, and it makes no third. So this table keeps two facts for each thread:
//! its previous lookup, and whether it is in a second attempt. A thread makes one call at a time, so its id
//! is enough as a key.
//!
//! A second attempt begins with [`PathWalks::begin_second_attempt`]. It ends when the call's rename or open
//! shows that all names are found ([`PathWalks::end`]), after a missing name, or after a timeout.
//!
//! **The kernel asks twice for a cached name.** If it checks a name from its cache and gets an error or
//! "missing", it only drops the name, and looks it up afresh within the same attempt.
//!
//! The table is bounded. If it forgets a thread too early, that thread counts as in its first attempt, so
//! another race could give its application ESTALE. Nothing here changes a file.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::meta::Ino;
use tokio::time::Instant;

/// Threads that are remembered. Those with the latest requests stay.
const THREADS_MAX: u64 = 2048;
/// Many calls end without a request that says so. So a second attempt counts as ended after this time.
const SECOND_ATTEMPT_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LookupOutcome {
    Found(Ino),
    Missing,
    /// The node answered ESTALE, so that the kernel makes a second attempt of a rename.
    Refused,
    /// In a second attempt, the node answered "missing" for the target of a rename, although it exists. The
    /// kernel then sends the rename, which is decided on the true names.
    Hidden,
}

/// Which attempt of its system call a thread is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    First,
    Second,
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
    second_attempt_began: Option<Instant>,
    /// Value of [`PathWalkTable::uses`] at its last request.
    used: u64,
}

#[derive(Default)]
struct PathWalkTable {
    threads: HashMap<u32, PathWalk>,
    /// Counts the accesses to the table. It serves as a clock, to find the threads that were idle longest.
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
    /// was a lookup, and the attempt that its call is in.
    pub(super) fn next_request(
        &self,
        thread: u32,
        name: Option<(Ino, &[u8])>,
    ) -> (Option<AnsweredLookup>, Attempt) {
        let mut table = self.0.lock();
        let walk = table.of(thread);
        let last = walk.last.take();

        // A missing name ends the path walk, and so the second attempt. The exception is a request for the
        // same name: that is the kernel asking twice for a cached name.
        if let Some(last) = &last
            && last.outcome == LookupOutcome::Missing
            && !name.is_some_and(|(parent, name)| last.is_of(parent, name))
        {
            walk.second_attempt_began = None;
        }

        let attempt = match walk.second_attempt_began {
            Some(began) if began.elapsed() < SECOND_ATTEMPT_TIME_MAX => Attempt::Second,
            _ => Attempt::First,
        };
        (last, attempt)
    }

    pub(super) fn answered(&self, thread: u32, lookup: AnsweredLookup) {
        self.0.lock().of(thread).last = Some(lookup);
    }

    /// The thread gets ESTALE, so its second attempt begins. The lookups of the first attempt are forgotten,
    /// except for a refused one: if the kernel asks twice for that name, both answers must be ESTALE.
    pub(super) fn begin_second_attempt(&self, thread: u32) {
        let mut table = self.0.lock();
        let walk = table.of(thread);
        walk.last.take_if(|last| last.outcome != LookupOutcome::Refused);
        walk.second_attempt_began = Some(Instant::now());
    }

    /// The thread's call has found all its names.
    pub(super) fn end(&self, thread: u32) {
        self.0.lock().threads.remove(&thread);
    }
}
