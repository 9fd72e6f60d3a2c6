//! Decides which changes the watchers get, and when.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_backend::mount_log::{Announced, MountLog};
use libc::{IN_ATTRIB, IN_CLOSE_WRITE, IN_MODIFY};
use raftstore::kv::KvError;
use raftstore::meta::{DirItem, FileKind, Ino, REPLAYS_LEVEL, SessionId};
use tokio::runtime::Handle;

use super::changes::{CHANGES_MAX, ChangeKind, CommittedChange, NameChange};
use super::events::EventMaker;
use super::index::next_items;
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
    owed: BTreeMap<Ino, OwedEvents>,
    announced: Announced,
    paused_until: Duration,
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
        });
        queue.has_gap = earlier.is_some() && (queue.has_gap || announced.log_index < queue.start_index);
        queue
            .changes
            .retain(|change| change.log_index > announced.log_index);
        drop(queue);
        log.set_announced(announced);
        Self {
            writers: writers.map(|writers| WriterQuestions::new(Arc::clone(&vfs), writers, runtime.clone())),
            maker: EventMaker::new(Arc::clone(&vfs), runtime, host),
            schedule: ScanSchedule::new(vfs.clock.monotonic()),
            owed: BTreeMap::new(),
            paused_until: Duration::ZERO,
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
            if self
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
        let is_done = self.announce_queue()?;
        if is_done {
            self.follow_moves()?;
        }
        for ino in evictions {
            if is_done || !self.maker.index.is_watched(ino) {
                self.follow_moves()?;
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

    /// An eviction walks cached paths. At the old name of a directory, the kernel would drop the mounts below it.
    fn follow_moves(&mut self) -> Result<(), KvError> {
        let moved = std::mem::take(&mut self.changes.lock().moved_directories);
        moved
            .into_iter()
            .try_for_each(|(ino, path)| self.maker.update_cache(ino, &Replay::Revalidate(path)))
    }

    /// Returns false if the changes must wait for the next search for watches.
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
        self.changes.lock().changes.shrink_to(BATCH_CHANGES_MAX);
        if has_gap {
            self.announce_by_ctime()?;
        }
        if self.maker.has_missed {
            self.changes.lock().has_gap = true;
            self.paused_until = self.vfs.clock.monotonic() + MISSED_PAUSE;
        } else {
            let log_index = if self.owed.is_empty() { log_index } else { 0 };
            self.announced = Announced { log_index, time_s };
            self.log.set_announced(self.announced);
        }
        Ok(true)
    }

    /// Returns whether the index has all watches.
    fn update_watches(&mut self) -> Result<bool, KvError> {
        let now = self.vfs.clock.monotonic();
        if self.vfs.replay.has_path_walk.swap(false, Ordering::Relaxed) {
            self.schedule.note_path_walk(now);
        }
        if self.writers.is_none()
            || self.schedule.is_current(now, !self.maker.index.is_empty())
            || self.vfs.backend.reader().feature_level()? < REPLAYS_LEVEL
        {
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
        if queue.changes.iter().any(|change| self.is_watched(change)) {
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
        let mut inodes = std::mem::take(&mut self.changes.lock().uncommitted);
        let mut files = index.names_of(&inodes)?;
        // A subdirectory mostly changes by its entries, which its parent's watcher does not see.
        files.retain(|_, names| names.iter().any(|(_, kind)| *kind != FileKind::Directory));
        inodes.retain(|ino| index.is_watched(*ino) || files.contains_key(ino));
        writers.recall(inodes.into_iter().collect());
        writers.poll(&self.changes)
    }

    /// Announces changes of names in their order, and then the events that inodes are owed.
    fn announce(&mut self, mut batch: Vec<CommittedChange>) -> Result<(), KvError> {
        if self.maker.index.is_empty() {
            self.owed.clear();
            return Ok(());
        }
        for name in batch.iter().filter_map(CommittedChange::name) {
            if let Some(to) = &name.to {
                self.maker.index.add_name(to.parent, name.entry)?;
            }
        }
        let own = self.vfs.backend.session();
        batch.retain(|change| change.by != own);
        let inodes = batch.iter().map(|change| change.ino).collect();
        let mut watched: BTreeSet<Ino> = self.maker.index.names_of(&inodes)?.into_keys().collect();
        watched.extend(
            batch
                .iter()
                .filter(|change| self.is_watched(change))
                .map(|change| change.ino),
        );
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
        unfinished.extend(self.changes.lock().changes.iter().map(|change| change.ino));
        let inodes = files.into_iter().map(|(ino, _)| ino);
        Ok(inodes
            .filter(|ino| !unfinished.contains(ino) && !self.vfs.locks.is_written(*ino))
            .collect())
    }

    fn announce_name(
        &mut self,
        mut name: NameChange,
        by: SessionId,
        later: &[CommittedChange],
    ) -> Result<(), KvError> {
        if name.from.is_none() && name.entry.kind == FileKind::Regular {
            self.owe(name.entry.ino, IN_CLOSE_WRITE, by);
        }
        // If a program on this node has changed the name since, its event must stay the last one.
        for (side, must_exist) in [(&mut name.from, false), (&mut name.to, true)] {
            if let Some(path) = side
                .as_ref()
                .filter(|path| self.maker.index.is_watched(path.parent))
                && self.maker.entry_at(path)?.is_some() != must_exist
            {
                let (own, queue) = (self.vfs.backend.session(), self.changes.lock());
                let remote = later
                    .iter()
                    .chain(&queue.changes)
                    .filter(|change| change.by != own);
                if !remote.flat_map(CommittedChange::paths).any(|other| other == path) {
                    *side = None;
                }
            }
        }
        for path in self.maker.name_change(name)? {
            match self.maker.entry_at(&path)? {
                Some(entry) => self.owe(entry.ino, any_change(entry.kind), SessionId::SYSTEM),
                None => self.owe(path.parent, IN_ATTRIB, by),
            }
        }
        Ok(())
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
            && let Some(owed) = self.owed.remove(&ino)
            && self.maker.entry_at(from)?.is_none()
        {
            self.maker.touch(ino, name.entry.kind, from, owed.events)?;
        }
        Ok(())
    }

    fn pay(&mut self, finished: &BTreeSet<Ino>) -> Result<(), KvError> {
        let mut names = self.maker.index.names_of(&self.owed.keys().copied().collect())?;
        for (ino, owed) in std::mem::take(&mut self.owed) {
            let mut paths = names.remove(&ino).unwrap_or_default();
            if paths.is_empty()
                && self.maker.index.is_watched(ino)
                && let Some(inode) = self.vfs.backend.reader().inode(ino)?
                && (inode.nlink > 0 || inode.kind != FileKind::Directory)
            {
                paths.push((EntryPath::itself(ino), inode.kind));
            }
            let events = if finished.contains(&ino) {
                0
            } else {
                owed.events & IN_CLOSE_WRITE
            };
            if events != 0 && self.owed.len() < UNFINISHED_MAX {
                self.owed.insert(ino, OwedEvents { events, ..owed });
            }
            for (path, kind) in paths {
                self.maker.touch(ino, kind, &path, owed.events & !events)?;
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
