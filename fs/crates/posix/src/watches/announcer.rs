//! Decides which changes the watchers get, and when.

mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_backend::mount_log::{Announced, MountLog};
use libc::{IN_ATTRIB, IN_CLOSE_WRITE, IN_CREATE, IN_MODIFY, IN_MOVED_TO};
use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{DirItem, FileKind, Ino, SessionId};
use tokio::runtime::Handle;

use super::changes::{CHANGES_MAX, ChangeKind, CommittedChange, NameChange};
use super::events::EventMaker;
use super::index::next_items;
use super::logs::GrowingLogs;
use super::new_directories::NewDirectories;
use super::replay::PHANTOM_FILE;
use super::scan_schedule::ScanSchedule;
use super::writers::WriterQuestions;
use super::{EntryPath, MountHost, RemoteChanges, RemoteWriters, Replay};
use crate::Vfs;

/// Changes within this time are merged.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
const WATCHED_INTERVAL: Duration = Duration::from_millis(400);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before the announcer repeats events that it could not make.
const MISSED_PAUSE: Duration = Duration::from_secs(10);
const BATCH_CHANGES_MAX: usize = 1024;
/// Files that wait for their writer's close. Further ones get no IN_CLOSE_WRITE.
const UNFINISHED_MAX: usize = 65_536;
/// A search by ctime begins this much earlier, because changes commit late and clocks differ.
const CTIME_MARGIN_S: i64 = 60;
const WRITE_EVENTS: u32 = IN_MODIFY | IN_CLOSE_WRITE;

/// The events that an inode has not got yet.
#[derive(Clone, Copy, Default)]
struct OwedEvents {
    events: u32,
    writer: SessionId,
}

/// Announces the changes of other nodes to the kernel.
pub struct Announcer {
    vfs: Arc<Vfs>,
    changes: Arc<RemoteChanges>,
    log: Arc<MountLog>,
    maker: EventMaker,
    /// `None` if watchers get no events. The announcer then only evicts.
    writers: Option<WriterQuestions>,
    schedule: ScanSchedule,
    new_directories: NewDirectories,
    logs: GrowingLogs,
    owed: BTreeMap<Ino, OwedEvents>,
    announced: Announced,
    paused_until: Moment,
}

impl Announcer {
    pub fn new(
        vfs: Arc<Vfs>,
        changes: Arc<RemoteChanges>,
        writers: Option<Arc<dyn RemoteWriters>>,
        host: Box<dyn MountHost>,
        log: Arc<MountLog>,
        runtime: Handle,
    ) -> Self {
        let mut queue = changes.lock();
        let earlier = log.announced();
        let announced = earlier.unwrap_or(Announced {
            log_index: queue.last_index,
            time_s: vfs.clock.wall().sec,
            owes_events: false,
        });
        queue.has_gap = earlier.is_some()
            && (queue.has_gap || announced.owes_events || announced.log_index < queue.start_index);
        queue
            .changes
            .retain(|change| change.log_index > announced.log_index);
        drop(queue);
        log.set_announced(announced);
        Self {
            writers: writers.map(|writers| WriterQuestions::new(Arc::clone(&vfs), writers, runtime.clone())),
            maker: EventMaker::new(Arc::clone(&vfs), Arc::clone(&changes), runtime, host),
            schedule: ScanSchedule::new(vfs.clock.monotonic()),
            new_directories: NewDirectories::default(),
            logs: GrowingLogs::default(),
            owed: BTreeMap::new(),
            paused_until: Moment::START,
            vfs,
            changes,
            log,
            announced,
        }
    }

    /// Blocks until [`RemoteChanges::close`].
    pub fn run(mut self) {
        while !self.changes.lock().is_closed {
            if let Err(error) = self.round() {
                tracing::debug!(%error, "cannot read the changes that watchers wait for");
                self.changes.lock().has_gap = true;
            }
            let is_idle = self.owed.is_empty() && self.schedule.is_current(self.vfs.clock.monotonic(), false);
            if self.new_directories.is_waiting()
                || self
                    .changes
                    .wait(if is_idle { IDLE_INTERVAL } else { WATCHED_INTERVAL })
            {
                std::thread::sleep(ROUND_PAUSE);
            }
        }
    }

    pub(crate) fn round(&mut self) -> Result<(), KvError> {
        // An eviction ends the watches of its inode, so it must follow the changes that are queued now.
        let mut evictions = std::mem::take(&mut self.changes.lock().evictions);
        // The leader asks for these again after their close.
        evictions.retain(|ino| !self.vfs.open.is_open(*ino));
        self.maker.follow_moves()?;
        let is_done = self.announce_queue()?;
        for ino in evictions {
            if is_done || !self.maker.index.is_watched(ino) {
                self.maker.update_cache(ino, &Replay::Evict(ino))?;
                if self.vfs.kernel_has(ino)
                    && self
                        .vfs
                        .backend
                        .reader()
                        .inode(ino)?
                        .is_some_and(|inode| inode.kind == FileKind::Directory)
                {
                    self.maker.update_cache(ino, &Replay::Prune(ino))?;
                }
            } else {
                self.changes.request_eviction(ino);
            }
        }
        self.hasten_commits()
    }

    /// Returns false if changes must wait for the next search for watches.
    fn announce_queue(&mut self) -> Result<bool, KvError> {
        let queue = self.changes.lock();
        let (mut count, log_index, last_ino) = (queue.changes.len(), queue.last_index, queue.last_ino);
        drop(queue);
        // The search comes after the changes, so it finds each watch that is older than they are.
        if self.vfs.clock.monotonic() < self.paused_until || !self.update_watches()? {
            return Ok(false);
        }
        let mut time_s = self.announced.time_s;
        if log_index != self.announced.log_index
            && let Some(inode) = self.vfs.backend.reader().inode(last_ino)?
        {
            time_s = inode.ctime.sec.min(self.vfs.clock.wall().sec);
        }
        let has_gap = std::mem::take(&mut self.changes.lock().has_gap);
        self.maker.has_missed = false;
        self.new_directories
            .begin_round(&self.maker.index, self.vfs.clock.monotonic());
        loop {
            let batch: Vec<_> = self
                .changes
                .lock()
                .changes
                .drain(..count.min(BATCH_CHANGES_MAX))
                .collect();
            count -= batch.len();
            self.announce(batch)?;
            if count == 0 {
                break;
            }
        }
        let held = self.new_directories.end_round(self.vfs.clock.monotonic());
        let is_done = held.is_empty();
        let log_index = held
            .first()
            .map_or(log_index, |first| first.log_index.saturating_sub(1));
        self.changes.lock().end_round(log_index, held);
        if has_gap {
            self.announce_by_ctime()?;
        }
        if self.maker.has_missed {
            self.changes.lock().has_gap = true;
            self.paused_until = self.vfs.clock.monotonic() + MISSED_PAUSE;
        } else {
            self.announced = Announced {
                log_index,
                time_s,
                owes_events: !self.owed.is_empty(),
            };
            self.log.set_announced(self.announced);
        }
        Ok(is_done)
    }

    /// Returns whether the index has all watches.
    fn update_watches(&mut self) -> Result<bool, KvError> {
        let now = self.vfs.clock.monotonic();
        if self.vfs.replay.has_path_walk.swap(false, Ordering::Relaxed) {
            self.schedule.note_path_walk(now);
        }
        if self.writers.is_none() || self.schedule.is_current(now, !self.maker.index.is_empty()) {
            return Ok(true);
        }
        if !(self.schedule.allows_scan(now, false)
            || self.schedule.allows_scan(now, true) && self.is_urgent()?)
        {
            // A close needs no search.
            self.announce(Vec::new())?;
            return Ok(false);
        }
        let (watches, cost) = self.maker.host.find_watches();
        self.schedule.scanned(now, cost);
        if let Some(watches) = watches {
            self.changes.lock().has_watches = !watches.is_empty();
            self.maker.index.set_watches(watches)?;
        }
        Ok(true)
    }

    /// Whether the queue fills up, or has a change for a known watcher.
    fn is_urgent(&self) -> Result<bool, KvError> {
        let (queue, index) = (self.changes.lock(), &self.maker.index);
        let is_filling_up = queue.has_gap || queue.changes.len() > CHANGES_MAX / 2;
        if is_filling_up || index.is_empty() {
            return Ok(is_filling_up);
        }
        if self.new_directories.is_waiting() || queue.changes.iter().any(|change| self.is_watched(change)) {
            return Ok(true);
        }
        let inodes = queue.changes.iter().map(|change| change.ino).collect();
        drop(queue);
        Ok(!index.names_of(&inodes)?.is_empty())
    }

    fn is_watched(&self, change: &CommittedChange) -> bool {
        let mut inodes = change.paths().map(|path| path.parent).chain([change.ino]);
        inodes.any(|ino| self.maker.index.is_watched(ino))
    }

    /// Makes other nodes commit the changes that watchers wait for.
    fn hasten_commits(&mut self) -> Result<(), KvError> {
        let (Some(writers), index) = (&mut self.writers, &self.maker.index) else {
            return Ok(());
        };
        if index.is_empty() {
            writers.stop_polls();
            return Ok(());
        }
        let reported = std::mem::take(&mut self.changes.lock().uncommitted);
        let names = index.names_of(&reported.keys().copied().collect())?;
        let (mut wanted, now) = (Vec::new(), self.vfs.clock.monotonic());
        self.logs.forget_quiet(now);
        for (ino, is_open) in reported {
            // A subdirectory mostly changes by its entries, which its parent's watcher does not see.
            let is_wanted = |(path, kind): &(EntryPath, FileKind)| {
                *kind != FileKind::Directory && index.wants(path.parent, any_change(*kind))
            };
            if (index.is_watched(ino) || names.get(&ino).is_some_and(|names| names.iter().any(is_wanted)))
                && let Some(inode) = self.vfs.backend.reader().inode(ino)?
                && (inode.kind != FileKind::Regular || self.logs.needs_commit(&inode, is_open, now))
            {
                wanted.push(ino);
            }
        }
        writers.recall(wanted);
        writers.poll(&self.changes)
    }

    /// Announces changes of names in their order, and then the events that inodes are owed.
    fn announce(&mut self, batch: Vec<CommittedChange>) -> Result<(), KvError> {
        if self.maker.index.is_empty() {
            self.owed.clear();
            return Ok(());
        }
        for name in batch.iter().filter_map(CommittedChange::name) {
            if let Some(to) = &name.to {
                self.maker.index.add_name(to.parent, name.entry)?;
            }
        }
        let mut batch = self.due_changes(batch)?;
        let inodes = batch.iter().map(|change| change.ino).collect();
        let mut watched: BTreeSet<Ino> = self.maker.index.names_of(&inodes)?.into_keys().collect();
        watched.extend(
            batch
                .iter()
                .filter(|change| self.is_watched(change))
                .map(|change| change.ino),
        );
        watched.extend(self.renamed_inodes());
        batch.retain(|change| watched.contains(&change.ino));
        if batch.is_empty() && self.owed.is_empty() {
            return Ok(());
        }
        let finished = self.finished_files(&batch)?;
        for (position, change) in batch.iter().enumerate() {
            match &change.kind {
                ChangeKind::Data => self.owe(change.ino, WRITE_EVENTS, change.by),
                ChangeKind::Attributes => self.owe(change.ino, IN_ATTRIB, change.by),
                ChangeKind::Name(name) => {
                    let later = &batch[position + 1..];
                    let is_written = |other: &CommittedChange| {
                        other.ino == change.ino && matches!(other.kind, ChangeKind::Data)
                    };
                    if name.from.is_some() && finished.contains(&change.ino) && !later.iter().any(is_written)
                    {
                        self.pay_under_old_name(name)?;
                    }
                    self.announce_name(NameChange::clone(name), change.by, later)?;
                }
            }
        }
        self.pay(&finished)
    }

    /// Leaves out the calls of this node's applications, and the changes that wait for the watch of a new directory.
    fn due_changes(&mut self, batch: Vec<CommittedChange>) -> Result<Vec<CommittedChange>, KvError> {
        let (own, index, mut due) = (self.vfs.backend.session(), &self.maker.index, Vec::new());
        for change in batch.into_iter().filter(|change| change.by != own) {
            let Some(change) = self.new_directories.pass(change, index) else {
                continue;
            };
            if let Some(NameChange {
                entry, to: Some(to), ..
            }) = change.name()
                && entry.kind == FileKind::Directory
                && index.wants(to.parent, IN_CREATE | IN_MOVED_TO)
                && !index.is_watched(entry.ino)
                && self.maker.is_at(entry.ino, to)?
            {
                self.new_directories.add(entry.ino);
            }
            due.push(change);
        }
        Ok(due)
    }

    /// The inodes of the changes that come after the present batch, and pass the filter.
    fn waiting_inodes(&self, filter: impl Fn(&&CommittedChange) -> bool) -> BTreeSet<Ino> {
        let queue = self.changes.settled();
        let waiting = self.new_directories.held.iter().chain(&queue.changes);
        waiting.filter(filter).map(|change| change.ino).collect()
    }

    /// The index and the watchers may not know the present names of these inodes.
    fn renamed_inodes(&self) -> BTreeSet<Ino> {
        self.waiting_inodes(|change| change.name().is_some())
    }

    /// The files that their writers have closed, and whose changes end with `batch`.
    fn finished_files(&self, batch: &[CommittedChange]) -> Result<BTreeSet<Ino>, KvError> {
        let owed = self.owed.iter().map(|(ino, owed)| (*ino, owed.writer));
        let files: BTreeSet<_> = batch
            .iter()
            .map(|change| (change.ino, change.by))
            .chain(owed)
            .collect();
        let mut unfinished = match &self.writers {
            Some(writers) => writers.unfinished(&files)?,
            None => BTreeSet::new(),
        };
        unfinished.extend(self.waiting_inodes(|_| true));
        let inodes = files.into_iter().map(|(ino, _)| ino);
        Ok(inodes
            .filter(|ino| !unfinished.contains(ino) && !self.vfs.locks.is_written(*ino))
            .collect())
    }

    fn owe(&mut self, ino: Ino, events: u32, by: SessionId) {
        let owed = self.owed.entry(ino).or_default();
        if events & IN_CLOSE_WRITE != 0 {
            let has_other_writer = owed.events & IN_CLOSE_WRITE != 0 && owed.writer != by;
            owed.writer = if has_other_writer { SessionId::SYSTEM } else { by };
        }
        owed.events |= events;
    }

    /// A file that is written, closed and then renamed has only one event under its new name.
    fn pay_under_old_name(&mut self, name: &NameChange) -> Result<(), KvError> {
        let ino = name.entry.ino;
        // The file's own watchers, and those of its other links, would not get these events.
        let has_links = self
            .vfs
            .backend
            .reader()
            .inode(ino)?
            .is_some_and(|inode| inode.nlink > 1);
        if let (Some(from), Some(_)) = (&name.from, &name.to)
            && name.entry.kind == FileKind::Regular
            && !(has_links || self.maker.index.is_watched(ino))
            && let Some(owed) = self.owed.get(&ino)
            && self.maker.entry_at(from)?.is_none()
            && !self.maker.is_mounted_file(name.entry, from)?
            && self.maker.touch(PHANTOM_FILE, from, owed.events)?
        {
            self.owed.remove(&ino);
        }
        Ok(())
    }

    fn pay(&mut self, finished: &BTreeSet<Ino>) -> Result<(), KvError> {
        let mut names = self.maker.index.names_of(&self.owed.keys().copied().collect())?;
        let (renamed, now) = (self.renamed_inodes(), self.vfs.clock.monotonic());
        for (ino, owed) in std::mem::take(&mut self.owed) {
            let mut paths = names.remove(&ino).unwrap_or_default();
            if paths.is_empty()
                && self.maker.index.is_watched(ino)
                && let Some(inode) = self.vfs.backend.reader().inode(ino)?
                && (inode.nlink > 0 || inode.kind != FileKind::Directory)
            {
                paths.push((EntryPath::itself(ino), inode.kind));
            }
            let due = if renamed.contains(&ino) {
                0
            } else if finished.contains(&ino) {
                u32::MAX
            } else {
                self.logs.early_events(ino, now)
            };
            let mut events = owed.events & !due;
            for (path, _) in paths {
                if !self.maker.touch(ino, &path, owed.events & due)?
                    && !path.name.is_empty()
                    && !self.maker.is_at(ino, &path)?
                {
                    // The file has just got another name.
                    events = owed.events;
                }
            }
            if events != 0 && self.owed.len() < UNFINISHED_MAX {
                self.owed.insert(ino, OwedEvents { events, ..owed });
            }
        }
        Ok(())
    }

    /// Announces the present state of all that may have changed during a gap. Removed names are not known.
    fn announce_by_ctime(&mut self) -> Result<(), KvError> {
        let (reader, since_s) = (self.vfs.backend.reader(), self.announced.time_s - CTIME_MARGIN_S);
        let changed = |ino| Ok::<_, KvError>(reader.inode(ino)?.filter(|inode| inode.ctime.sec >= since_s));
        self.maker.index.rebuild()?;
        let mut found = 0;
        for parent in self.maker.index.watched() {
            if let Some(inode) = changed(parent)? {
                self.owe(parent, any_change(inode.kind), SessionId::SYSTEM);
            }
            let mut cookie = 0;
            while let Some(items) = next_items(&reader, parent, &mut cookie)? {
                for DirItem { name, entry } in items {
                    let Some(inode) = changed(entry.ino)? else {
                        continue;
                    };
                    if inode.btime.sec >= since_s {
                        let to = Some(EntryPath { parent, name });
                        self.maker.name_change(NameChange {
                            entry,
                            from: None,
                            to,
                        })?;
                    }
                    self.owe(entry.ino, any_change(entry.kind), SessionId::SYSTEM);
                    found += 1;
                    if found % BATCH_CHANGES_MAX == 0 {
                        self.announce(Vec::new())?;
                    }
                }
                if self.maker.has_missed {
                    return Ok(());
                }
            }
        }
        self.announce(Vec::new())
    }
}

/// The events that stand for a change of unknown kind.
fn any_change(kind: FileKind) -> u32 {
    if kind == FileKind::Regular {
        WRITE_EVENTS | IN_ATTRIB
    } else {
        IN_ATTRIB
    }
}
