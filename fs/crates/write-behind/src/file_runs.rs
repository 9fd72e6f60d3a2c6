//! Requests leases ahead for an application that reads or changes one file after the other, such as `cp -a`,
//! `chown -R` or `rm -r`. A *lease* is the leader's permission to read an inode (shared) or to change it
//! (exclusive). Without these requests, the application would wait for the leader at each file.
//!
//! A *run* is a series of files that were used in the order in which `find` visits them. When a call other
//! than a write or a lock lacks a lease, `state.rs` calls [`RecentRuns::requests_ahead`]. That checks whether
//! a recent run has expected the file, and otherwise begins a new run. It then walks the tree from that file
//! on, requests the leases of the next entries, and remembers them as the files that the run expects.
//!
//! A wrong guess cannot make an answer wrong: the leader grants these leases like any others, and each call
//! still checks that the node holds those that it needs. No call waits for these requests. But a wrong guess
//! takes leases from other nodes. Three rules keep that cost small:
//! - A run gets leases ahead only from [`RUN_FILES_MIN`] files on, and then in proportion to its length.
//! - Files that the application skips shorten the run, or end it.
//! - The requests stay in the lowest directory that contains the whole run, so that a neighbouring database
//!   keeps its leases.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bramble_backend::lease::cache::LeaseCache;
use bramble_backend::lease::{Lease, LeaseKey, LeaseMode};
use raftstore::kv::KvError;
use raftstore::meta::{FileKind, Ino, Reader};

use super::tree_walk::{RecentEntries, TreeWalk};

/// Runs that the node follows at a time. A new one replaces the least recent one.
const RUNS_MAX: usize = 8;
/// A shorter run gets no leases ahead. The three files of an SQLite database must not count as a run.
const RUN_FILES_MIN: usize = 4;
/// A run gets this many leases for each file that it has used, so a wrong guess takes few from other nodes.
const AHEAD_FACTOR: usize = 4;
/// The most leases that a run gets ahead at a time. It pays to ask for many: taking leases back from another
/// node can take 120 ms, whether for one lease or for many.
const AHEAD_LEASES_MAX: usize = 1024;
/// A skipped file cancels this many used ones. A cleanup of old files must not take the leases of the others.
const SKIP_COST: usize = 4;
/// A run also expects this many entries after those whose leases it has requested. The application's next
/// missing lease will be among them.
const FOLLOWING_ENTRIES: usize = 32;
/// Leases in one request. The leader grants a request only as a whole, and checks all its leases again after
/// each release, so a large request is slow.
const GROUP_LEASES: usize = 64;
/// With more unanswered leases, the leader or a holder is too slow for guesses.
const REQUESTED_LEASES_MAX: usize = 2 * AHEAD_LEASES_MAX;

/// Files that were used in the order of a [`TreeWalk`].
struct FileRun {
    mode: LeaseMode,
    /// The length of the run, up to the last file whose lease was missing.
    files: usize,
    /// The directories that contain all these files, the highest first.
    common_path: Vec<Ino>,
    /// The run has been in more than one directory, so the application probably enters subdirectories.
    is_recursive: bool,
    /// The files that follow the last one whose lease was missing.
    expected: BTreeMap<LeaseKey, ExpectedFile>,
}

struct ExpectedFile {
    /// The file's position among the expected ones.
    distance: usize,
    /// The node had the lease already. Skipping such a file costs the run nothing. An application that
    /// replaces files adds new ones at the end of the listing, whose leases the node has, and does not visit
    /// those.
    was_leased: bool,
    /// A call has needed the lease since.
    is_used: bool,
}

impl FileRun {
    /// The length of the run if it continues with this lease. `None` if the run does not expect the lease, or
    /// if the application has skipped too many files on the way to it.
    fn length_with(&self, lease: Lease) -> Option<usize> {
        if lease.mode != self.mode {
            return None;
        }

        let next = self.expected.get(&lease.key)?;
        let passed = || {
            self.expected
                .values()
                .filter(|file| file.distance < next.distance)
        };
        let used = passed().filter(|file| file.is_used).count();
        let skipped = passed().filter(|file| !file.is_used && !file.was_leased).count();
        // The 1 is the file of `lease` itself.
        (self.files + used + 1).checked_sub(SKIP_COST * skipped)
    }

    /// Whether the walk is in a part of the tree that the application is known to visit. That is the run's
    /// lowest common directory, and for a recursive run also all below it.
    fn covers(&self, walk: &TreeWalk) -> bool {
        let levels = if self.is_recursive { usize::MAX } else { 1 };
        let mut directories = walk.path().rev().take(levels);
        directories.any(|directory| self.common_path.last() == Some(&directory))
    }
}

/// The runs of this node's applications, and the positions from which a walk can begin.
#[derive(Default)]
pub(super) struct RecentRuns {
    pub(super) entries: RecentEntries,
    /// The most recent one is first.
    runs: VecDeque<FileRun>,
}

impl RecentRuns {
    /// A call needs this lease, whether this node holds it or not.
    pub(super) fn note_use(&mut self, lease: Lease) {
        for run in &mut self.runs {
            if run.mode == lease.mode
                && let Some(file) = run.expected.get_mut(&lease.key)
            {
                file.is_used = true;
            }
        }
    }

    /// Whether the most recent run has yet to use this file. Then the node should not give its lease back as
    /// unused.
    pub(super) fn expects(&self, key: LeaseKey) -> bool {
        let run = self.runs.front().filter(|run| run.files >= RUN_FILES_MIN);
        run.and_then(|run| run.expected.get(&key))
            .is_some_and(|file| !file.is_used)
    }

    /// A call lacks the lease `missing`. Returns requests for the leases that its application will probably
    /// need next, among at most `entries_max` entries.
    pub(super) fn requests_ahead(
        &mut self,
        missing: Lease,
        reader: &Reader,
        cache: &LeaseCache,
        entries_max: usize,
    ) -> Result<Vec<Vec<Lease>>, KvError> {
        let mut requests: Vec<Vec<Lease>> = Vec::new();
        let mode = missing.mode;
        let requested = || {
            cache
                .requested()
                .filter(|lease| lease.mode >= mode)
                .map(|lease| lease.key)
        };

        // If the missing lease is requested already, an earlier guess covers this call.
        if cache.requested().nth(REQUESTED_LEASES_MAX).is_some() || requested().any(|key| key == missing.key)
        {
            return Ok(requests);
        }
        let Some(mut walk) = missing.key.ino().and_then(|ino| self.entries.walk_after(ino)) else {
            return Ok(requests);
        };

        let mut run = self.take_run(missing, walk.path().collect());
        let mut ahead = match run.files {
            ..RUN_FILES_MIN => 0,
            files => entries_max.min(AHEAD_FACTOR * files),
        };
        let requested: BTreeSet<LeaseKey> = requested().collect();
        let is_missing = |lease: &Lease| cache.usable([*lease], &[]).is_none();

        // The walk requests leases for `ahead` entries. Then it only notes some following files, because the
        // next missing lease will be among those.
        let mut following = 0;
        let mut group = BTreeSet::new();
        while following < FOLLOWING_ENTRIES
            && let Some(entry) = walk.next_entry(reader)?
        {
            let lease = Lease::of_inode(entry.ino, mode);
            let was_leased = !is_missing(&lease);
            if entry.kind != FileKind::Directory {
                let distance = run.expected.len();
                run.expected.entry(lease.key).or_insert(ExpectedFile {
                    distance,
                    was_leased,
                    is_used: false,
                });
            }

            if ahead == 0 || !run.covers(&walk) {
                following += 1;
                continue;
            }
            ahead -= 1;
            if !was_leased && !requested.contains(&lease.key) {
                group.insert(lease);
                // The request includes the file's directories. Another node may have created the file, and
                // then has its lease without the leader's knowledge. That node tells the leader before it
                // releases the directory's lease, so the grant cannot miss that conflict.
                let path = walk.path().skip_while(|ino| run.common_path.last() != Some(ino));
                let mode = LeaseMode::Shared;
                group.extend(path.map(|ino| Lease::of_inode(ino, mode)).filter(is_missing));
            }
            if group.len() >= GROUP_LEASES {
                requests.push(std::mem::take(&mut group).into_iter().collect());
            }
        }
        if !group.is_empty() {
            requests.push(group.into_iter().collect());
        }

        self.runs.truncate(RUNS_MAX - 1);
        self.runs.push_front(run);
        Ok(requests)
    }

    /// Removes and returns the run that continues with the lease `missing`, or returns a new one. `path` has
    /// the directories above that file. The result expects no files yet.
    fn take_run(&mut self, missing: Lease, path: Vec<Ino>) -> FileRun {
        let mut run = FileRun {
            mode: missing.mode,
            files: 1,
            common_path: path,
            is_recursive: false,
            expected: BTreeMap::new(),
        };

        let mut runs = self.runs.iter().enumerate();
        if let Some((index, files)) = runs.find_map(|(index, run)| Some((index, run.length_with(missing)?)))
            && let Some(earlier) = self.runs.remove(index)
        {
            run.files = files.min(AHEAD_LEASES_MAX / AHEAD_FACTOR);
            run.is_recursive = earlier.is_recursive || earlier.common_path.last() != run.common_path.last();
            if let Some(common) = run
                .common_path
                .iter()
                .rposition(|ino| earlier.common_path.contains(ino))
            {
                run.common_path.truncate(common + 1);
            }
        }
        run
    }
}
