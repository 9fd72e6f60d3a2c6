//! Holds back the changes in a new directory, until a recursive inotify watcher has had the time to watch it.
//!
//! Such a watcher adds a watch when it gets the event of a new directory. Another node's mkdir and its first
//! files often arrive in one batch, so their events would be made before that watch exists. So changes in the
//! directory wait until the *announcer*, the thread that makes the events, has found its watch, or for half a
//! second.
//!
//! Later changes of the same inodes and names wait as well, so that they keep their order. At the end of each
//! of the announcer's rounds, the held changes return to the front of its queue, and the next round decides
//! again. No change is held for ever, because the first held one always waits for a directory that has a
//! deadline. A watcher that is slower than that misses the first events, as it would on a local disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::meta::Ino;

use super::EntryPath;
use super::changes::{CHANGES_MAX, CommittedChange};
use super::index::WatchIndex;

/// A watcher gets this time after the event of a directory.
const REACTION_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct NewDirectories {
    /// When the wait for each directory's watch ends.
    deadlines: BTreeMap<Ino, Moment>,
    /// The changes that this round has held back, in their order.
    pub(super) held: Vec<CommittedChange>,
    /// Later changes of these inodes and names must not overtake the held ones.
    inodes: BTreeSet<Ino>,
    paths: BTreeSet<EntryPath>,
}

impl NewDirectories {
    pub(super) fn is_waiting(&self) -> bool {
        !self.deadlines.is_empty()
    }

    /// Ends the wait for the directories that have got their watch, or have had their time.
    pub(super) fn begin_round(&mut self, index: &WatchIndex, now: Moment) {
        self.deadlines
            .retain(|ino, deadline| now < *deadline && !index.is_watched(*ino));
    }

    /// The directory gets its event in this round. Its time starts when the round ends, so it has no deadline
    /// yet.
    pub(super) fn add(&mut self, ino: Ino) {
        if self.deadlines.len() < CHANGES_MAX {
            self.deadlines.insert(ino, Moment::NEVER);
        }
    }

    /// Returns the change unless it must wait.
    pub(super) fn pass(&mut self, change: CommittedChange, index: &WatchIndex) -> Option<CommittedChange> {
        // A directory is new while it waits for its watch, and also while it is unwatched and its own event
        // is held.
        let is_new =
            |ino| self.deadlines.contains_key(&ino) || self.inodes.contains(&ino) && !index.is_watched(ino);
        let must_wait = self.inodes.contains(&change.ino)
            || change
                .paths()
                .any(|path| is_new(path.parent) || self.paths.contains(path));
        if !must_wait {
            return Some(change);
        }

        // Later changes of a watched parent itself, such as its removal, must also come after this one.
        let watched_parents = change
            .paths()
            .map(|path| path.parent)
            .filter(|parent| index.is_watched(*parent));
        self.inodes.extend(watched_parents.chain([change.ino]));
        self.paths.extend(change.paths().cloned());
        self.held.push(change);
        None
    }

    /// Starts the time of this round's new directories. Returns the held changes, for the next round.
    pub(super) fn end_round(&mut self, now: Moment) -> Vec<CommittedChange> {
        for deadline in self.deadlines.values_mut() {
            *deadline = (*deadline).min(now + REACTION_TIME);
        }
        self.inodes.clear();
        self.paths.clear();
        std::mem::take(&mut self.held)
    }
}
