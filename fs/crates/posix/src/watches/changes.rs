//! The queue of changes that inotify watchers have not got yet. The thread that applies the Raft log fills
//! it. The *announcer's* thread empties it, and makes the inotify events.
//!
//! The applying thread must never wait for watchers. So it only translates the metadata store's notifications
//! (the type `Event`, which is no inotify event) into changes of data, attributes and names. If the queue is
//! full, it notes a *gap*, and the announcer later finds the changes by their ctime. The kernel has made the
//! events for this node's own calls already, so most of those are left out.
//!
//! The same mutex guards the announcer's other work: the renamed directories that the kernel has yet to
//! follow, the *orphans* (files without a name) to *evict* from the kernel's cache, and the files that other
//! nodes report as uncommitted.
//!
//! A reader of the metadata can see a new name a moment before the queue has its change. Code that compares
//! the two uses [`RemoteChanges::settled`], which waits for that moment.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use raftstore::meta::{Dirent, Event, Ino, Observer, SessionId};

use super::EntryPath;
use super::moves::DirectoryMoves;

/// After an overflow, the announcer finds the changes by their ctime.
pub(super) const CHANGES_MAX: usize = 32_768;
/// Further requests are dropped. The leader keeps asking about each orphan, which requests its eviction
/// again.
const EVICTIONS_MAX: usize = 16_384;
/// [`RemoteChanges::settled`] waits this long for a log entry that is being applied. Then the store's write
/// counts as failed.
const APPLY_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub(super) enum ChangeKind {
    Data,
    Attributes,
    Name(Box<NameChange>),
}

/// An inode has lost a name, got one, or both.
#[derive(Debug, Clone)]
pub(super) struct NameChange {
    pub(super) entry: Dirent,
    pub(super) from: Option<EntryPath>,
    pub(super) to: Option<EntryPath>,
}

#[derive(Debug, Clone)]
pub(super) struct CommittedChange {
    pub(super) log_index: u64,
    /// The session of the node that has made the change. `SessionId::SYSTEM` belongs to no node, so its
    /// changes always get events.
    pub(super) by: SessionId,
    pub(super) ino: Ino,
    pub(super) kind: ChangeKind,
}

impl CommittedChange {
    pub(super) fn name(&self) -> Option<&NameChange> {
        match &self.kind {
            ChangeKind::Name(name) => Some(name),
            ChangeKind::Data | ChangeKind::Attributes => None,
        }
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &EntryPath> {
        self.name()
            .into_iter()
            .flat_map(|name| name.from.iter().chain(&name.to))
    }
}

#[derive(Default)]
pub(super) struct ChangeQueue {
    pub(super) changes: VecDeque<CommittedChange>,
    pub(super) evictions: BTreeSet<Ino>,
    pub(super) moves: DirectoryMoves,
    /// For each inode that another node has renamed, the log index of that move, until watchers have got it.
    unannounced_moves: BTreeMap<Ino, u64>,
    /// Other nodes have reported uncommitted changes of these inodes, and whether they are open for writing.
    pub(super) uncommitted: BTreeMap<Ino, bool>,
    /// The queue lacks changes, as after an overflow or a Raft snapshot.
    pub(super) has_gap: bool,
    /// The queue began after this log entry.
    pub(super) start_index: u64,
    /// The last applied log entry.
    pub(super) last_index: u64,
    /// The inode that any node has changed last. Its ctime says up to which time the queue reaches.
    pub(super) last_ino: Ino,
    pub(super) has_watches: bool,
    pub(super) is_closed: bool,
    own_session: Option<SessionId>,
    /// The announcer should begin a round.
    has_news: bool,
    /// The store is applying a change of names, so readers may see names that the queue lacks.
    is_applying: bool,
}

impl ChangeQueue {
    /// Queues a change that the session `by` has made, unless the announcer has no use for it.
    fn push(&mut self, ino: Ino, mut by: SessionId, kind: ChangeKind) {
        let is_own = self.own_session == Some(by);
        if let ChangeKind::Name(name) = &kind {
            if !is_own {
                self.has_news |= self.moves.note(name);
                if name.from.is_some() && name.to.is_some() && self.unannounced_moves.len() < CHANGES_MAX {
                    self.unannounced_moves.insert(ino, self.last_index);
                }
            } else if !self.has_watches || name.to.is_none() {
                // Of this node's changes of names, only new names matter: the index of watched names needs
                // them.
                return;
            }
        } else if is_own {
            if self.unannounced_moves.remove(&ino).is_none() {
                return;
            }
            // A local application has changed a file whose move by another node is not announced yet. The
            // late event of that move makes a watcher that keeps a mirror replace the file with its older
            // copy. So the change needs another event, which it gets if it does not count as this node's.
            by = SessionId::SYSTEM;
        }

        if self.changes.len() < CHANGES_MAX {
            let log_index = self.last_index;
            self.changes.push_back(CommittedChange {
                log_index,
                by,
                ino,
                kind,
            });
        } else {
            self.has_gap = true;
        }
        self.has_news |= self.has_watches || self.changes.len() > CHANGES_MAX / 2;
    }

    /// Translates the events of one log entry, or of one uncommitted change, into changes.
    fn record(&mut self, events: &[Event]) {
        // A change of names also sets the times of its directories, and of a renamed inode. A local disk
        // gives no event for that, so the next `Event::Attr` of each of these inodes is skipped.
        let mut implied = Vec::new();
        let mut is_after_entry = false;
        let mut events = events.iter().peekable();
        while let Some(event) = events.next() {
            match *event {
                Event::Entry {
                    entry,
                    is_removed,
                    by,
                    ..
                } => {
                    // A removal that is directly followed by a new name of the same inode is a rename.
                    let completes_rename = |next: &&Event| match next {
                        Event::Entry {
                            entry: new,
                            is_removed: false,
                            ..
                        } => new.ino == entry.ino,
                        _ => false,
                    };
                    let (from, to) = if is_removed {
                        (path_of(event), events.next_if(completes_rename).and_then(path_of))
                    } else {
                        (None, path_of(event))
                    };

                    // An exchange changes several names before it sets any time, so the list lasts across
                    // them.
                    if !is_after_entry {
                        implied.clear();
                    }
                    implied.extend(from.iter().chain(&to).map(|(path, _)| path.parent));
                    if from.is_some() && to.is_some() {
                        implied.push(entry.ino);
                    }

                    let name = NameChange {
                        entry: to.as_ref().map_or(entry, |(_, entry)| *entry),
                        from: from.map(|(path, _)| path),
                        to: to.map(|(path, _)| path),
                    };
                    self.push(entry.ino, by, ChangeKind::Name(Box::new(name)));
                }
                Event::Attr { ino, .. } if implied.contains(&ino) => {
                    implied.retain(|other| *other != ino);
                    self.last_ino = ino;
                }
                Event::Attr { ino, by } => self.push(ino, by, ChangeKind::Attributes),
                Event::Data { ino, by } | Event::Touched { ino, by } => {
                    self.push(ino, by, ChangeKind::Data);
                    self.last_ino = ino;
                }
                // A Raft snapshot has replaced the state, without events for its changes.
                Event::Reset => {
                    self.has_gap = true;
                    self.has_news = true;
                }
                _ => {}
            }
            is_after_entry = matches!(event, Event::Entry { .. });
        }
    }

    /// Watchers have all changes up to `log_index`. The `held` ones come first in the next round.
    pub(super) fn end_round(&mut self, log_index: u64, held: Vec<CommittedChange>) {
        self.unannounced_moves.retain(|_, moved_at| *moved_at > log_index);
        for change in held.into_iter().rev() {
            self.changes.push_front(change);
        }
        self.changes.shrink_to_fit();
    }

    fn add_eviction(&mut self, ino: Ino) {
        if self.evictions.len() < EVICTIONS_MAX {
            self.has_news |= self.evictions.insert(ino);
        }
    }
}

/// Collects the changes that this node applies. It must observe the store before the node catches up with the
/// log.
pub struct RemoteChanges {
    queue: Mutex<ChangeQueue>,
    news: Condvar,
    applied: Condvar,
}

impl RemoteChanges {
    /// A queue for the changes after this log entry.
    #[must_use]
    pub fn after(log_index: u64) -> Self {
        Self {
            queue: Mutex::new(ChangeQueue {
                start_index: log_index,
                last_index: log_index,
                ..ChangeQueue::default()
            }),
            news: Condvar::new(),
            applied: Condvar::new(),
        }
    }

    /// Ends the announcer.
    pub fn close(&self) {
        self.wake_with(|queue| queue.is_closed = true);
    }

    pub(crate) fn set_own_session(&self, session: SessionId) {
        self.lock().own_session = Some(session);
    }

    pub(crate) fn request_eviction(&self, ino: Ino) {
        self.wake_with(|queue| queue.add_eviction(ino));
    }

    /// Changes the queue, and wakes the announcer.
    pub(super) fn wake_with(&self, change: impl FnOnce(&mut ChangeQueue)) {
        let mut queue = self.lock();
        change(&mut queue);
        queue.has_news = true;
        self.news.notify_one();
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ChangeQueue> {
        self.queue.lock()
    }

    /// The queue, once it has all names that a reader has seen before this call, or after [`APPLY_TIME_MAX`].
    /// The store calls `applying` before a log entry becomes visible and `applied` afterwards, and this waits
    /// between the two.
    pub(super) fn settled(&self) -> MutexGuard<'_, ChangeQueue> {
        let mut queue = self.lock();
        if queue.is_applying && self.applied.wait_for(&mut queue, APPLY_TIME_MAX).timed_out() {
            queue.is_applying = false;
        }
        queue
    }

    /// Takes changes that were made on this node and are not committed yet.
    pub(crate) fn changed_here(&self, events: &[Event]) {
        let mut queue = self.lock();
        // The index of watched names serves to announce the changes of other nodes. Other nodes cannot change
        // a file that a local application has created until the creation commits. So the new name is queued
        // only at that commit.
        let is_new_name = match events.first() {
            Some(Event::Entry {
                by,
                is_removed: false,
                ..
            }) => *by != SessionId::SYSTEM,
            _ => false,
        };
        if !is_new_name {
            queue.record(events);
        }
    }

    /// Waits for news, or until the timeout. Returns whether there is news.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let mut queue = self.lock();
        if !queue.has_news {
            self.news.wait_for(&mut queue, timeout);
        }
        std::mem::take(&mut queue.has_news)
    }
}

impl Observer for RemoteChanges {
    fn applying(&self, events: &[Event]) {
        if events.iter().any(|event| matches!(event, Event::Entry { .. })) {
            self.lock().is_applying = true;
        }
    }

    fn applied(&self, index: u64, events: &[Event]) {
        let mut queue = self.lock();
        queue.last_index = index;
        queue.record(events);
        for event in events {
            if let Event::Orphaned { ino, .. } = event {
                queue.add_eviction(*ino);
            }
        }
        queue.is_applying = false;
        self.applied.notify_all();
        if queue.has_news {
            self.news.notify_one();
        }
    }
}

fn path_of(event: &Event) -> Option<(EntryPath, Dirent)> {
    let Event::Entry {
        parent, name, entry, ..
    } = event.clone()
    else {
        return None;
    };
    Some((EntryPath { parent, name }, entry))
}
