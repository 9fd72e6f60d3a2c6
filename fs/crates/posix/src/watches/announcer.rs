//! The thread that decides which changes of other nodes become inotify events on this node, and when. The
//! `EventMaker` then makes each event by *replaying* the change as a system call on this mount.
//!
//! It works in rounds. A round
//!
//! 1. makes the kernel follow the directories that other nodes have renamed;
//! 2. searches `/proc` for inotify watches, if there may be new ones. Queued changes wait for that search, so
//!    it finds every watch that is older than they are;
//! 3. announces the queued changes of names in their order. For changes of bytes and attributes, it only
//!    notes the events that each inode is *owed*, which merges them, and then *pays* those that are due;
//! 4. evicts removed files from the kernel's cache;
//! 5. makes other nodes commit now their changes of watched files, by asking for the *leases* under which
//!    they keep those changes in memory. Other files commit as seldom as usual.
//!
//! The Raft log has no closes. So IN_CLOSE_WRITE stays owed until the writer's node says that the file is
//! *finished*: closed and committed.
//!
//! The queue has a *gap* if it lacks changes: after an overflow, a Raft snapshot, a failed round, or a
//! restart of the daemon with events outstanding. The announcer then searches the watched directories for
//! recent ctimes. So events may be merged or repeated, but the last state of a file gets one, provided that
//! its ctime is not older than the gap by more than [`CTIME_MARGIN_S`]. A name that was removed during a gap
//! gets none; its directory gets IN_ATTRIB. The *mount log*, a record in memory that outlives the daemon,
//! says how far the watchers are, for the next daemon. The announcer records that only after it has made the
//! events, so a crash repeats events rather than skipping them.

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

/// The pause before a round that has news. Changes within this time are merged.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// The time between rounds without news, while events are owed or a search for watches is due.
const WATCHED_INTERVAL: Duration = Duration::from_millis(400);
/// The same time otherwise.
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
    /// An inotify mask.
    events: u32,
    /// The *session* of the writer's node, which identifies that node. It is asked whether the file is
    /// closed. [`SessionId::SYSTEM`] means that all must be asked.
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
    /// How far the watchers are, as the mount log has it.
    announced: Announced,
    paused_until: Moment,
}

impl Announcer {
    /// Continues where the mount log says that an earlier daemon has stopped. Without `writers`, watchers get
    /// no events.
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

        // A new mount has no watchers that could have missed anything. On a continued one, they have if the
        // last daemon still owed events, or had not reached the log entry at which this queue begins.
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

            let is_idle = self.owed.is_empty() && self.schedule.knows_new_watches();
            let interval = if is_idle { IDLE_INTERVAL } else { WATCHED_INTERVAL };
            if self.new_directories.is_waiting() || self.changes.wait(interval) {
                std::thread::sleep(ROUND_PAUSE);
            }
        }
    }

    pub(crate) fn round(&mut self) -> Result<(), KvError> {
        // An eviction ends the watches of its inode, so it must follow the inode's last events. Take the
        // evictions before the changes, and carry them out afterwards.
        let mut evictions = std::mem::take(&mut self.changes.lock().evictions);
        // An open file stays anyway. The leader keeps asking whether the file is in use, and its questions
        // after the close request the eviction again.
        evictions.retain(|ino| !self.vfs.open.is_open(*ino));

        self.maker.follow_moves()?;
        let is_done = self.announce_queue()?;

        for ino in evictions {
            if is_done || !self.maker.index.is_watched(ino) {
                self.maker.update_cache(ino, &Replay::Evict(ino))?;
                // Cached names below a removed directory can still hold it.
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

    /// Announces the changes that are queued now. Returns false if some must wait: for the next search for
    /// watches, for the watch of a new directory, or for the pause after a failure.
    fn announce_queue(&mut self) -> Result<bool, KvError> {
        let queue = self.changes.lock();
        let mut count = queue.changes.len();
        let log_index = queue.last_index;
        let last_ino = queue.last_ino;
        drop(queue);
        // The search comes after the changes, so it finds each watch that is older than they are.
        if self.vfs.clock.monotonic() < self.paused_until || !self.update_watches()? {
            return Ok(false);
        }

        // The time from which a search after a later gap would begin: that of the newest change, but never
        // one in this node's future.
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
        // The watchers have everything before the log entry of the first held change.
        let log_index = held
            .first()
            .map_or(log_index, |first| first.log_index.saturating_sub(1));
        self.changes.lock().end_round(log_index, held);

        if has_gap {
            self.announce_by_ctime()?;
        }

        // If the replaying process was unavailable, the progress is not recorded, and a search by ctime
        // follows.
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

    /// Searches for watches if that is due and allowed. Returns whether the index now has all watches.
    fn update_watches(&mut self) -> Result<bool, KvError> {
        let now = self.vfs.clock.monotonic();
        if self.vfs.replay.has_path_walk.swap(false, Ordering::Relaxed) {
            self.schedule.note_path_walk(now);
        }
        let may_have_ended_watches = !self.maker.index.is_empty() && self.schedule.is_old(now);
        let is_current = self.schedule.knows_new_watches() && !may_have_ended_watches;
        if self.writers.is_none() || is_current {
            return Ok(true);
        }

        let may_scan = self.schedule.allows_routine_scan(now)
            || (self.schedule.allows_urgent_scan(now) && self.is_urgent()?);
        if !may_scan {
            // Events that are owed already, such as a close, need no search.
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
        let queue = self.changes.lock();
        let index = &self.maker.index;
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

    /// Whether the change's inode, or a directory whose names it changes, has a watch.
    fn is_watched(&self, change: &CommittedChange) -> bool {
        let mut inodes = change.paths().map(|path| path.parent).chain([change.ino]);
        inodes.any(|ino| self.maker.index.is_watched(ino))
    }

    /// Makes other nodes commit the changes that watchers wait for.
    fn hasten_commits(&mut self) -> Result<(), KvError> {
        let Some(writers) = &mut self.writers else {
            return Ok(());
        };
        let index = &self.maker.index;
        if index.is_empty() {
            writers.stop_polls();
            return Ok(());
        }

        let reported = std::mem::take(&mut self.changes.lock().uncommitted);
        let names = index.names_of(&reported.keys().copied().collect())?;
        let mut wanted = Vec::new();
        let now = self.vfs.clock.monotonic();
        self.logs.forget_quiet(now);
        for (ino, is_open) in reported {
            // A subdirectory mostly changes by its entries, for which its parent's watcher gets no event.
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

        // The index must learn all new names, also those that this node's applications have made.
        for name in batch.iter().filter_map(CommittedChange::name) {
            if let Some(to) = &name.to {
                self.maker.index.add_name(to.parent, name.entry)?;
            }
        }

        // Keep the changes of inodes that a watcher can see, or may see after a rename that is still queued.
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

    /// Leaves out the calls of this node's applications, and the changes that wait for the watch of a new
    /// directory.
    fn due_changes(&mut self, batch: Vec<CommittedChange>) -> Result<Vec<CommittedChange>, KvError> {
        let own = self.vfs.backend.session();
        let index = &self.maker.index;
        let mut due = Vec::new();
        for change in batch.into_iter().filter(|change| change.by != own) {
            let Some(change) = self.new_directories.pass(change, index) else {
                continue;
            };
            // A watcher will get the event of a directory that has no watch yet, and may want to add one.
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
        // A file with further queued changes is not finished either.
        unfinished.extend(self.waiting_inodes(|_| true));
        let inodes = files.into_iter().map(|(ino, _)| ino);
        Ok(inodes
            .filter(|ino| !unfinished.contains(ino) && !self.vfs.locks.is_written(*ino))
            .collect())
    }

    /// Notes events for an inode. If two sessions have written to it, its writer becomes unknown.
    fn owe(&mut self, ino: Ino, events: u32, by: SessionId) {
        let owed = self.owed.entry(ino).or_default();
        if events & IN_CLOSE_WRITE != 0 {
            let has_other_writer = owed.events & IN_CLOSE_WRITE != 0 && owed.writer != by;
            owed.writer = if has_other_writer { SessionId::SYSTEM } else { by };
        }
        owed.events |= events;
    }

    /// Before the rename of a finished file, makes its owed events under the old name, with a *phantom* in
    /// its place: an invented inode that only the replayed call sees. As on a local disk, a file that is
    /// written, closed and then renamed has only one event under its new name.
    fn pay_under_old_name(&mut self, name: &NameChange) -> Result<(), KvError> {
        let ino = name.entry.ino;
        // A phantom's events would not reach the file's own watchers, or those of its other links.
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

    /// Makes the owed events that are due, under each watched name of their inode. The others stay owed.
    fn pay(&mut self, finished: &BTreeSet<Ino>) -> Result<(), KvError> {
        let mut names = self.maker.index.names_of(&self.owed.keys().copied().collect())?;
        let renamed = self.renamed_inodes();
        let now = self.vfs.clock.monotonic();
        for (ino, owed) in std::mem::take(&mut self.owed) {
            let mut paths = names.remove(&ino).unwrap_or_default();
            // Without a name in a watched directory, only the inode's own watchers get the events.
            if paths.is_empty()
                && self.maker.index.is_watched(ino)
                && let Some(inode) = self.vfs.backend.reader().inode(ino)?
                && (inode.nlink > 0 || inode.kind != FileKind::Directory)
            {
                paths.push((EntryPath::itself(ino), inode.kind));
            }

            // The mask of the events that may be made now: none before a queued change of the inode's names,
            // and all once the file is finished.
            let due = if renamed.contains(&ino) {
                0
            } else if finished.contains(&ino) {
                u32::MAX
            } else {
                self.logs.early_events(ino, now)
            };
            let mut still_owed = owed.events & !due;
            for (path, _) in paths {
                if !self.maker.touch(ino, &path, owed.events & due)?
                    && !path.name.is_empty()
                    && !self.maker.is_at(ino, &path)?
                {
                    // The file has just got another name, under which a later round makes the events.
                    still_owed = owed.events;
                }
            }
            if still_owed != 0 && self.owed.len() < UNFINISHED_MAX {
                self.owed.insert(
                    ino,
                    OwedEvents {
                        events: still_owed,
                        ..owed
                    },
                );
            }
        }
        Ok(())
    }

    /// Announces the present state of each watched inode, and of each entry of a watched directory, whose
    /// ctime may lie in a gap. Removed names are not known.
    fn announce_by_ctime(&mut self) -> Result<(), KvError> {
        let reader = self.vfs.backend.reader();
        let since_s = self.announced.time_s - CTIME_MARGIN_S;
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
                    // The inode was probably created during the gap.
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
                    // Pay in between, so that the owed events stay few.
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
