//! Holds back the changes in a new directory, until a recursive watcher has had the time to watch it.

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
    pub(super) held: Vec<CommittedChange>,
    /// Later changes of these inodes and names must not overtake the held ones.
    inodes: BTreeSet<Ino>,
    paths: BTreeSet<EntryPath>,
}

impl NewDirectories {
    pub(super) fn is_waiting(&self) -> bool {
        !self.deadlines.is_empty()
    }

    pub(super) fn begin_round(&mut self, index: &WatchIndex, now: Moment) {
        self.deadlines
            .retain(|ino, deadline| now < *deadline && !index.is_watched(*ino));
    }

    /// The directory gets its event in this round.
    pub(super) fn add(&mut self, ino: Ino) {
        if self.deadlines.len() < CHANGES_MAX {
            self.deadlines.insert(ino, Moment::NEVER);
        }
    }

    /// Returns the change unless it must wait.
    pub(super) fn pass(&mut self, change: CommittedChange, index: &WatchIndex) -> Option<CommittedChange> {
        let is_new =
            |ino| self.deadlines.contains_key(&ino) || self.inodes.contains(&ino) && !index.is_watched(ino);
        if !self.inodes.contains(&change.ino)
            && !change
                .paths()
                .any(|path| is_new(path.parent) || self.paths.contains(path))
        {
            return Some(change);
        }
        let watched_parents = change
            .paths()
            .map(|path| path.parent)
            .filter(|parent| index.is_watched(*parent));
        self.inodes.extend(watched_parents.chain([change.ino]));
        self.paths.extend(change.paths().cloned());
        self.held.push(change);
        None
    }

    /// Returns the changes for the next round.
    pub(super) fn end_round(&mut self, now: Moment) -> Vec<CommittedChange> {
        for deadline in self.deadlines.values_mut() {
            *deadline = (*deadline).min(now + REACTION_TIME);
        }
        self.inodes.clear();
        self.paths.clear();
        std::mem::take(&mut self.held)
    }
}
