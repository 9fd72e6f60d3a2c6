//! The queue between the thread that applies the log and the announcer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use raftstore::meta::{Dirent, Event, Ino, Observer, SessionId};

use super::EntryPath;
use super::moves::DirectoryMoves;

/// After an overflow, the announcer finds the changes by their ctime.
pub(super) const CHANGES_MAX: usize = 32_768;
/// The leader's questions bring the others.
const EVICTIONS_MAX: usize = 16_384;
/// After this time, the store's write of some names counts as failed.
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
    /// The log index of each move that watchers have not got yet.
    unannounced_moves: BTreeMap<Ino, u64>,
    /// Other nodes have reported uncommitted changes of these inodes, and whether they are open for writing.
    pub(super) uncommitted: BTreeMap<Ino, bool>,
    /// The queue lacks changes, after an overflow or a snapshot.
    pub(super) has_gap: bool,
    /// The queue began after this log entry.
    pub(super) start_index: u64,
    pub(super) last_index: u64,
    /// The inode that any node has changed last.
    pub(super) last_ino: Ino,
    pub(super) has_watches: bool,
    pub(super) is_closed: bool,
    own_session: Option<SessionId>,
    has_news: bool,
    /// Readers may see names that the queue lacks.
    is_applying: bool,
}

impl ChangeQueue {
    fn push(&mut self, ino: Ino, mut by: SessionId, kind: ChangeKind) {
        match (&kind, self.own_session == Some(by)) {
            (ChangeKind::Name(name), false) => {
                self.has_news |= self.moves.note(name);
                if name.from.is_some() && name.to.is_some() && self.unannounced_moves.len() < CHANGES_MAX {
                    self.unannounced_moves.insert(ino, self.last_index);
                }
            }
            (_, false) => {}
            // The index of watched names needs this node's new names, too.
            (ChangeKind::Name(name), true) => {
                if !self.has_watches || name.to.is_none() {
                    return;
                }
            }
            // The late move makes a mirror replace the file with its older copy, so the change needs another event.
            (_, true) if self.unannounced_moves.remove(&ino).is_some() => {
                by = SessionId::SYSTEM;
            }
            (_, true) => return,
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

    fn record(&mut self, events: &[Event]) {
        // A change of names also sets the times of these inodes. A local disk gives no event for that.
        let (mut implied, mut is_after_entry) = (Vec::new(), false);
        let mut events = events.iter().peekable();
        while let Some(event) = events.next() {
            match *event {
                Event::Entry {
                    entry,
                    is_removed,
                    by,
                    ..
                } => {
                    let completes_rename = |next: &&Event| matches!(next, Event::Entry { entry: new, is_removed: false, .. } if new.ino == entry.ino);
                    let (from, to) = if is_removed {
                        (path_of(event), events.next_if(completes_rename).and_then(path_of))
                    } else {
                        (None, path_of(event))
                    };
                    // An exchange changes several names before it sets any time.
                    if !is_after_entry {
                        implied.clear();
                    }
                    implied.extend(from.iter().chain(&to).map(|(path, _)| path.parent));
                    implied.extend(from.is_some().then_some(entry.ino).filter(|_| to.is_some()));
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
                Event::Reset => (self.has_gap, self.has_news) = (true, true),
                _ => {}
            }
            is_after_entry = matches!(event, Event::Entry { .. });
        }
    }

    /// Watchers have all changes up to `log_index`. The `held` ones come first in the next round.
    pub(super) fn end_round(&mut self, log_index: u64, held: Vec<CommittedChange>) {
        self.unannounced_moves.retain(|_, moved_at| *moved_at > log_index);
        held.into_iter()
            .rev()
            .for_each(|change| self.changes.push_front(change));
        self.changes.shrink_to_fit();
    }

    fn add_eviction(&mut self, ino: Ino) {
        if self.evictions.len() < EVICTIONS_MAX {
            self.has_news |= self.evictions.insert(ino);
        }
    }
}

/// Collects the changes that this node applies. It must observe the store before the node catches up with the log.
pub struct RemoteChanges {
    queue: Mutex<ChangeQueue>,
    news: Condvar,
    applied: Condvar,
}

impl RemoteChanges {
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

    pub(super) fn wake_with(&self, change: impl FnOnce(&mut ChangeQueue)) {
        let mut queue = self.lock();
        change(&mut queue);
        queue.has_news = true;
        self.news.notify_one();
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ChangeQueue> {
        self.queue.lock()
    }

    /// The queue, once it has all names that a reader has seen before this call.
    pub(super) fn settled(&self) -> MutexGuard<'_, ChangeQueue> {
        let mut queue = self.lock();
        if queue.is_applying && self.applied.wait_for(&mut queue, APPLY_TIME_MAX).timed_out() {
            queue.is_applying = false;
        }
        queue
    }

    /// Takes changes that are not committed yet.
    pub(crate) fn changed_here(&self, events: &[Event]) {
        let mut queue = self.lock();
        // Other nodes cannot have changed a new file.
        let is_new_name = matches!(events.first(), Some(Event::Entry { by, is_removed: false, .. }) if *by != SessionId::SYSTEM);
        if !is_new_name {
            queue.record(events);
        }
    }

    /// Returns whether there is news.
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
