//! The queue between the thread that applies the log and the announcer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use raftstore::meta::{Dirent, Event, FileKind, Ino, Observer, SessionId};

use super::EntryPath;

/// After an overflow, the announcer finds the changes by their ctime.
pub(super) const CHANGES_MAX: usize = 32_768;
/// The leader's questions bring the others.
const EVICTIONS_MAX: usize = 16_384;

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
    /// The new names of directories that other nodes have renamed.
    pub(super) moved_directories: BTreeMap<Ino, EntryPath>,
    /// Other nodes have reported uncommitted changes of these inodes.
    pub(super) uncommitted: BTreeSet<Ino>,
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
}

impl ChangeQueue {
    fn push(&mut self, ino: Ino, by: SessionId, kind: ChangeKind) {
        // The index of watched names needs this node's new names, too.
        let is_indexed = self.has_watches && matches!(&kind, ChangeKind::Name(name) if name.to.is_some());
        if self.own_session == Some(by) && !is_indexed {
            return;
        }
        if let ChangeKind::Name(name) = &kind
            && let (FileKind::Directory, Some(_), Some(to)) = (name.entry.kind, &name.from, &name.to)
            && self.moved_directories.len() < EVICTIONS_MAX
        {
            self.moved_directories.insert(ino, to.clone());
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
    fn applied(&self, index: u64, events: &[Event]) {
        let mut queue = self.lock();
        queue.last_index = index;
        // A change of names also sets the times of these inodes. A local disk gives no event for that.
        let mut implied = Vec::new();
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
                    implied.clear();
                    implied.extend(from.iter().chain(&to).map(|(path, _)| path.parent));
                    implied.extend(from.is_some().then_some(entry.ino).filter(|_| to.is_some()));
                    let name = NameChange {
                        entry: to.as_ref().map_or(entry, |(_, entry)| *entry),
                        from: from.map(|(path, _)| path),
                        to: to.map(|(path, _)| path),
                    };
                    queue.push(entry.ino, by, ChangeKind::Name(Box::new(name)));
                }
                Event::Attr { ino, .. } if implied.contains(&ino) => {
                    implied.retain(|other| *other != ino);
                    queue.last_ino = ino;
                }
                Event::Attr { ino, by } => queue.push(ino, by, ChangeKind::Attributes),
                Event::Data { ino, by } => {
                    queue.push(ino, by, ChangeKind::Data);
                    queue.last_ino = ino;
                }
                Event::Orphaned { ino } => queue.add_eviction(ino),
                Event::Reset => (queue.has_gap, queue.has_news) = (true, true),
                _ => {}
            }
        }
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
