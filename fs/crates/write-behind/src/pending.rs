//! Changes of this node that are not committed yet.
//!
//! The node has acknowledged these changes, so reads must see them, and they must later commit with the same
//! effect. [`Pending`] keeps them in three forms:
//! - The *overlay* has the rows of metadata as the changes have left them. Reads see it over the committed
//!   state.
//! - The *queue* has the changes of names, attributes and locks, in the order in which they commit.
//! - Each *dirty file* has its written bytes. They stay outside of the queue at first, so that later writes
//!   replace earlier ones, and no change waits for a large file. When they are ready to commit, they form a
//!   *part*, which gets an entry in the queue (`pending/batch.rs`).
//!
//! One counter numbers all changes and entries. A *flush* (the wait of an fsync or a similar call) or a
//! *lease* (the leader's permission to change an inode in memory) remembers a number, and later asks whether
//! all up to it has committed.
//!
//! A call adds a change with [`Pending::apply`]. The *flusher*, the task that commits, takes the front of the
//! queue as a *batch*, and calls [`Pending::commit`] once this node has applied its log entry. Only then does
//! the overlay drop the rows, so no read misses a change in between. Each step is also recorded in the *mount
//! log*, from which the next daemon repeats the uncommitted changes if this one ends.
//!
//! The commit has the same effect as the change in memory for two reasons. The overlay runs the state
//! machine's own `apply`, and the caller holds the leases of all that `apply` reads, so no other node changes
//! it until the commit. The caller also holds the node's one lock for each call here.
//!
//! A *project* is a directory tree whose usage is counted, for its quota. The invariants are at [`Pending`].

mod batch;
mod invariants;
mod locks;
mod usage;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use raftstore::clock::Moment;
use raftstore::invariants::Checked;
use raftstore::kv::KvError;
use raftstore::meta::{
    AttrChange, BatchItem, Event, Ino, Inode, Lock, LockOwner, MetaError, NO_PROJECT, Op, Overlay, ProjectId,
    Proposal, Reader, Reply, SetTime, Usage,
};

pub(super) use self::batch::{Batch, Entry, StoreJob};

use self::usage::PendingUsage;
use super::dirty_file::{ChangeStamp, DirtyFile, Sizes};
use bramble_backend::Unflushed;
use bramble_backend::lease::{LeaseKey, LeaseSubject};
use bramble_backend::mount_log::{MountLog, result_of};

/// Estimated memory for a queued change, in addition to its rows in the overlay.
const QUEUED_BYTES: usize = 256;

/// An entry of the queue.
struct Queued {
    number: u64,
    item: QueuedItem,
}

enum QueuedItem {
    Change(Box<QueuedChange>),
    /// The next part of this file.
    Bytes(Ino),
}

/// A change of names, attributes or locks.
struct QueuedChange {
    /// The project whose usage the change affects, and the most that it adds.
    effect: Option<(ProjectId, Usage)>,
    /// When the change was made.
    at: Moment,
    /// The inodes whose records the change modifies.
    inodes: Vec<Ino>,
    item: BatchItem,
    /// For a lock or an unlock: all locks that its lock owner had on the file before, unless they are many.
    /// If the lock owner returns to these locks, the change need not commit (`pending/locks.rs`).
    earlier_locks: Option<Box<[Lock]>>,
}

impl Queued {
    fn change(&self) -> Option<&QueuedChange> {
        match &self.item {
            QueuedItem::Change(change) => Some(change),
            QueuedItem::Bytes(_) => None,
        }
    }

    /// The file, if this entry stands for its bytes.
    fn file(&self) -> Option<Ino> {
        match self.item {
            QueuedItem::Change(_) => None,
            QueuedItem::Bytes(ino) => Some(ino),
        }
    }

    fn lock_change(&self) -> Option<(Ino, LockOwner, u64, u64)> {
        self.change()?.item.op.lock_change()
    }
}

/// The files whose written bytes a flush covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Files {
    All,
    These(BTreeSet<Ino>),
}

/// Changes that are not committed yet.
///
/// # Invariants
/// - The numbers in the queue rise, and none counts as committed.
/// - The queue and its batch have one entry for each part that a file has given them.
/// - The totals of the node and of each project are the sums of the queue and of the files.
/// - The overlay has the record of each dirty file, and lists no committed change.
/// - Each file keeps the invariants of a [`DirtyFile`].
pub(super) struct Pending {
    log: Arc<MountLog>,
    overlay: Checked<Overlay>,
    queue: VecDeque<Queued>,
    /// The bytes of all names and values in `queue`. The overlay's size does not cover them, because it has
    /// only the last value of an extended attribute.
    value_bytes: usize,
    dirty: BTreeMap<Ino, DirtyFile>,
    /// Total of all files in `dirty`.
    sizes: Sizes,
    /// How many entries at the front of the queue are in the batch that is being committed.
    batched: usize,
    /// Number of the last *store operation*. Such an operation writes large amounts of bytes as chunks, to
    /// which a later batch refers. Its files are *being stored* meanwhile.
    stores: u64,
    /// The value of `number` when the last store operation ended. Its results are in the entries up to here.
    stored_upto: u64,
    /// How much each project's usage can grow once everything is committed, at most.
    projects: BTreeMap<ProjectId, PendingUsage>,
    /// Number of the newest change or entry of the queue.
    number: u64,
    /// All changes up to this number are committed, except for written bytes. Those commit file by file, and
    /// each dirty file knows its oldest change.
    committed: u64,
}

impl Pending {
    pub(super) fn new(base: &Reader, log: Arc<MountLog>) -> Self {
        Self {
            log,
            overlay: Checked::new(Overlay::new(base)),
            queue: VecDeque::new(),
            value_bytes: 0,
            dirty: BTreeMap::new(),
            sizes: Sizes::default(),
            batched: 0,
            stores: 0,
            stored_upto: 0,
            projects: BTreeMap::new(),
            number: 0,
            committed: 0,
        }
    }

    /// Reads the committed state with the pending changes over it.
    pub(super) fn reader(&self) -> Reader {
        self.overlay.reader()
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn sizes(&self) -> Sizes {
        self.sizes
    }

    pub(super) fn sizes_of(&self, ino: Ino) -> Sizes {
        self.dirty.get(&ino).map(DirtyFile::sizes).unwrap_or_default()
    }

    /// Estimated memory for the queue and the overlay.
    pub(super) fn queue_bytes(&self) -> usize {
        self.overlay.bytes() + self.queue.len() * QUEUED_BYTES + self.value_bytes
    }

    /// Estimated memory for the newest bytes of one file: those that are neither queued nor being stored.
    pub(super) fn active_bytes_of(&self, ino: Ino) -> usize {
        self.dirty.get(&ino).map_or(0, DirtyFile::active_cost_bytes)
    }

    /// How many of the bytes of [`Pending::active_bytes_of`] probably compress.
    pub(super) fn shrinking_bytes_of(&self, ino: Ino) -> usize {
        self.dirty.get(&ino).map_or(0, DirtyFile::active_shrinking_bytes)
    }

    /// Number of entries in the queue.
    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Number of entries in the queue that are in no batch yet.
    pub(super) fn unbatched(&self) -> usize {
        self.queue.len().saturating_sub(self.batched)
    }

    /// Whether changes under this lease are uncommitted. `last_change` is the number of the last one.
    pub(super) fn has_uncommitted(&self, lease: LeaseKey, last_change: u64) -> bool {
        last_change > self.committed
            || match lease.subject() {
                LeaseSubject::Inode(ino) => self.is_dirty(ino),
                LeaseSubject::Range { .. } | LeaseSubject::Rename => false,
                LeaseSubject::Project(project) => self.dirty.values().any(|file| file.project() == project),
            }
    }

    /// The files whose uncommitted bytes rely on the lease of this inode or project.
    pub(super) fn dirty_files_under(&self, lease: LeaseKey) -> BTreeSet<Ino> {
        match lease.subject() {
            LeaseSubject::Inode(ino) if self.is_dirty(ino) => BTreeSet::from([ino]),
            LeaseSubject::Project(project) => self.files_of_project(project),
            _ => BTreeSet::new(),
        }
    }

    /// The changes in the queue, after its first `skipped` entries.
    fn changes(&self, skipped: usize) -> impl Iterator<Item = &QueuedChange> {
        self.queue.range(skipped..).filter_map(Queued::change)
    }

    /// When the oldest uncommitted change was made.
    pub(super) fn oldest(&self) -> Option<Moment> {
        let queued = self.changes(0).next().map(|change| change.at);
        self.dirty
            .values()
            .map(|file| file.oldest().at)
            .chain(queued)
            .min()
    }

    /// When the oldest change was made that is neither in a batch nor being stored.
    pub(super) fn waiting_since(&self) -> Option<Moment> {
        let queued = self.changes(self.batched).next().map(|change| change.at);
        let written = self.dirty.values().filter_map(DirtyFile::waiting_since);
        written.chain(queued).min()
    }

    /// Whether an fsync of `ino` has anything to commit. Besides the file's own bytes, an fsync covers all
    /// closed files, names and attributes.
    pub(super) fn needs_flush(&self, ino: Ino) -> bool {
        self.dirty.contains_key(&ino) || self.sizes.closed_bytes > 0 || self.has_names()
    }

    /// Whether changes of names or attributes are in the queue. Locks do not count: they need not survive a
    /// crash.
    pub(super) fn has_names(&self) -> bool {
        self.changes(0)
            .any(|change| change.item.op.lock_change().is_none())
    }

    pub(super) fn has_only_locks(&self) -> bool {
        self.queue.iter().all(|queued| queued.lock_change().is_some())
    }

    /// Whether all changes up to `number` are committed. Written bytes count only for `files`. An entry
    /// leaves the queue, and a part its file, only when it has committed or needs no commit, so it is enough
    /// to look at the oldest ones. The exception is [`Pending::clear`], whose caller fails all waiting
    /// flushes.
    pub(super) fn is_committed(&self, files: &Files, number: u64) -> bool {
        let is_newer = |file: &DirtyFile| file.oldest().number > number;
        let is_queue_committed = self.queue.front().is_none_or(|queued| queued.number > number);
        is_queue_committed
            && match files {
                Files::All => self.dirty.values().all(is_newer),
                Files::These(files) => files.iter().all(|ino| self.dirty.get(ino).is_none_or(is_newer)),
            }
    }

    /// Finds those of `files` whose bytes a flush up to `number` needs, and that are not in the queue yet.
    /// Returns them with their estimated memory, and whether any of `files` is being stored. Such a file is
    /// left out: its newer bytes must follow the stored ones.
    pub(super) fn files_to_flush(&self, files: &Files, number: u64) -> (Vec<(Ino, usize)>, bool) {
        let mut is_storing = false;
        let mut found = Vec::new();
        let mut check = |ino: &Ino, file: &DirtyFile| {
            if file.is_storing() {
                is_storing = true;
            } else if file.is_active_upto(number) {
                found.push((*ino, file.active_cost_bytes()));
            }
        };

        match files {
            Files::All => self.dirty.iter().for_each(|(ino, file)| check(ino, file)),
            Files::These(files) => files
                .iter()
                .filter_map(|ino| Some((ino, self.dirty.get(ino)?)))
                .for_each(|(ino, file)| check(ino, file)),
        }
        (found, is_storing)
    }

    /// Whether a change up to `number` is in the queue and in no batch yet.
    pub(super) fn has_queued(&self, number: u64) -> bool {
        let next = self.queue.get(self.batched);
        next.is_some_and(|queued| queued.number <= number)
    }

    /// Uncommitted bytes of `ino` in `start..end`.
    pub(super) fn unflushed(&self, ino: Ino, start: u64, end: u64) -> Unflushed {
        let file = self.dirty.get(&ino);
        file.map(|file| file.view(start, end)).unwrap_or_default()
    }

    /// Applies a change in memory, to be committed later. `leases` are those that it needs. The inner error
    /// is a refusal, which has no effect.
    ///
    /// The queue and the mount log get what the change has done, because the same request could have another
    /// result on a later state. For example, an append is kept at the offset that it has got, and a create
    /// that has found an existing file is not kept at all.
    pub(super) fn apply(
        &mut self,
        proposal: &Proposal,
        leases: &[LeaseKey],
        now: Moment,
    ) -> Result<Result<(Reply, Vec<Event>), MetaError>, KvError> {
        let number = self.number + 1;
        let earlier_locks = self.locks_of_owner(&proposal.op)?;
        let (reply, events) = match self.overlay.change().apply(number, proposal)? {
            Ok(done) => done,
            Err(error) => return Ok(Err(error)),
        };
        self.number = number;

        // An op can succeed and change nothing. Then there is nothing to commit.
        let Some(result) = result_of(&proposal.op, &reply) else {
            self.drop_committed_rows();
            return Ok(Ok((reply, events)));
        };
        self.log
            .change(number, proposal.time, leases, &result, &proposal.payload, &reply);

        // This reads only rows that the change has just put into the overlay.
        let effect = usage::effect_of(&proposal.op, &reply, &self.overlay.reader())?;
        if let Some((project, added)) = effect {
            self.projects.entry(project).or_default().enqueue(added);
        }

        if let Some(op) = self.keep_bytes(result, &proposal.payload, &reply, now) {
            self.value_bytes += batch::value_bytes_of(&op);
            let item = QueuedItem::Change(Box::new(QueuedChange {
                effect,
                at: now,
                inodes: changed_records(&op, &reply, leases),
                item: BatchItem {
                    time: proposal.time,
                    op,
                },
                earlier_locks,
            }));
            self.queue.push_back(Queued { number, item });
            self.cancel_undone_locks(&proposal.op)?;
        }
        Ok(Ok((reply, events)))
    }

    /// Keeps the bytes that a change writes or truncates with their file. Returns what remains of the change
    /// for the queue.
    fn keep_bytes(&mut self, op: Op, payload: &Bytes, reply: &Reply, now: Moment) -> Option<Op> {
        match (&op, reply) {
            (Op::Write { .. }, Reply::Written { offset, inode }) => {
                let data = payload.clone();
                self.edit_file(inode, now, |file, change| file.write(change, *offset, data));
                None
            }
            (Op::SetAttr { ino, change }, Reply::Inode(inode)) => {
                let Some(size) = change.size else {
                    return Some(op);
                };
                self.edit_file(inode, now, |file, change| file.truncate(change, size));
                // The file's bytes are committed with its size, times and mode. So only what the caller has
                // set explicitly goes into the queue.
                let mut rest = AttrChange {
                    size: None,
                    ..*change
                };
                if rest.mtime == Some(SetTime::Now) {
                    rest.mtime = None;
                }
                (rest != AttrChange::default()).then_some(Op::SetAttr {
                    ino: *ino,
                    change: rest,
                })
            }
            _ => Some(op),
        }
    }

    /// Makes the newest change to the bytes of `inode`, which becomes dirty if it is not yet.
    fn edit_file(&mut self, inode: &Inode, now: Moment, edit: impl FnOnce(&mut DirtyFile, ChangeStamp)) {
        let change = ChangeStamp {
            number: self.number,
            at: now,
        };
        let file = self.dirty.entry(inode.ino);
        let file = file.or_insert_with(|| DirtyFile::new(change, inode.project));
        // If this node dies, nobody finds a file without a name. So its bytes may commit later than changes
        // that were made after them.
        file.may_lag |= inode.nlink == 0;
        self.edit(inode.ino, |file| edit(file, change));
    }

    /// An application that syncs the file has overwritten a part of it, as a database does with its pages.
    /// Such an application decides itself when its bytes must be safe, so batches do not take them along
    /// unasked.
    pub(super) fn note_pages(&mut self, ino: Ino) {
        if let Some(file) = self.dirty.get_mut(&ino) {
            file.may_lag = true;
        }
    }

    /// Edits a dirty file, updates the totals, and drops the file if it is clean afterwards. `None` if the
    /// file is not dirty.
    fn edit<T>(&mut self, ino: Ino, edit: impl FnOnce(&mut DirtyFile) -> T) -> Option<T> {
        let file = self.dirty.get_mut(&ino)?;
        let before = file.sizes();
        let done = edit(file);

        let after = file.sizes();
        self.sizes = self.sizes.with(before, after);
        if file.project() != NO_PROJECT {
            let usage = self.projects.entry(file.project()).or_default();
            usage.files = usage.files.with(before, after);
        }

        if file.is_clean() {
            self.dirty.remove(&ino);
            // The mount log takes an exclusive bound, so this covers all changes so far.
            self.log.file_committed(ino, self.number + 1);
        }
        Some(done)
    }

    /// The inodes and bytes that the uncommitted changes add to a project, at most. Bytes that replace others
    /// count, too.
    pub(super) fn project_usage(&self, project: ProjectId) -> Usage {
        let PendingUsage { files, queued, .. } = self.projects.get(&project).copied().unwrap_or_default();
        Usage {
            allocated_bytes: queued.allocated_bytes + as_u64(files.written_bytes),
            ..queued
        }
    }

    /// The most bytes that the pending changes can add to a project: those of [`Pending::project_usage`], and
    /// what the quota charges for the extents of the written ranges. See `pending/usage.rs`.
    pub(super) fn growth_bytes_max(&self, project: ProjectId) -> u64 {
        self.projects.get(&project).map_or(0, |usage| {
            usage.queued.allocated_bytes + as_u64(usage.files.cost_bytes)
        })
    }

    /// Whether a pending change can affect the use of a project.
    pub(super) fn affects(&self, project: ProjectId) -> bool {
        self.projects.get(&project).is_some_and(|usage| usage.changes > 0)
            || self.dirty.values().any(|file| file.project() == project)
    }

    /// The projects with changes that are in no batch yet, each with the time of its oldest one.
    pub(super) fn projects(&self) -> BTreeMap<ProjectId, Moment> {
        let written = self.dirty.values();
        let written = written.filter_map(|file| Some((file.project(), file.waiting_since()?)));
        let waiting = self.changes(self.batched);
        let made = waiting.filter_map(|change| Some((change.effect?.0, change.at)));

        let mut since: BTreeMap<ProjectId, Moment> = BTreeMap::new();
        for (project, at) in written.chain(made).filter(|(project, _)| *project != NO_PROJECT) {
            let oldest = since.entry(project).or_insert(at);
            *oldest = at.min(*oldest);
        }
        since
    }

    /// The files of a project that have uncommitted bytes.
    pub(super) fn files_of_project(&self, project: ProjectId) -> BTreeSet<Ino> {
        let files = self.dirty.iter().filter(|(_, file)| file.project() == project);
        files.map(|(ino, _)| *ino).collect()
    }

    /// Drops the bytes of a file that nobody can read once all changes so far are committed.
    pub(super) fn forget_bytes(&mut self, ino: Ino) {
        let number = self.number;
        self.edit(ino, |file| file.forget(number));
    }

    /// The files with uncommitted bytes.
    pub(super) fn uncommitted_files(&self) -> Vec<Ino> {
        self.dirty.keys().copied().collect()
    }

    /// The inodes with uncommitted bytes, names or attributes.
    pub(super) fn uncommitted_inodes(&self) -> BTreeSet<Ino> {
        let changed = self.changes(0).flat_map(|change| &change.inodes);
        self.dirty.keys().chain(changed).copied().collect()
    }

    /// Whether the file has uncommitted bytes.
    pub(super) fn is_dirty(&self, ino: Ino) -> bool {
        self.dirty.contains_key(&ino)
    }

    /// Whether the file has bytes that are neither queued nor being stored.
    pub(super) fn is_active(&self, ino: Ino) -> bool {
        self.dirty.get(&ino).is_some_and(DirtyFile::is_active)
    }

    /// The files for which [`Pending::is_active`] is true.
    pub(super) fn active_files(&self) -> BTreeSet<Ino> {
        let active = self.dirty.iter().filter(|(_, file)| file.is_active());
        active.map(|(ino, _)| *ino).collect()
    }

    /// Counts all changes before the front of the queue as committed, and drops their rows from the overlay.
    /// This covers changes that need no batch, such as cancelled locks and dropped bytes. Must run before
    /// waiting flushes are woken.
    pub(super) fn drop_committed_rows(&mut self) {
        let upto = self.newest_before(0);
        if upto > self.committed {
            self.drop_overlay_rows(upto);
        }
    }

    /// Number of the newest change before the entry at this position of the queue. If the queue has no such
    /// entry, that is the newest change of all.
    fn newest_before(&self, position: usize) -> u64 {
        let next = self.queue.get(position).map(|queued| queued.number);
        // The numbers between two entries belong to changes that need no entry, such as writes. So all below
        // the next entry count.
        next.map_or(self.number, |next| next.saturating_sub(1))
    }

    /// The present batch is committed, and this node has applied it.
    pub(super) fn commit(&mut self) {
        let mut files = BTreeSet::new();
        for queued in self.queue.drain(..std::mem::take(&mut self.batched)) {
            files.extend(queued.file());
            self.value_bytes -= queued
                .change()
                .map_or(0, |change| batch::value_bytes_of(&change.item.op));
            if let Some((project, added)) = queued.change().and_then(|change| change.effect) {
                self.projects.entry(project).or_default().dequeue(added);
            }
        }

        for ino in files {
            self.edit(ino, DirtyFile::committed);
            if let Some(file) = self.dirty.get(&ino) {
                self.log.file_committed(ino, file.oldest().number);
            }
        }

        self.projects.retain(|_, usage| *usage != PendingUsage::default());
        self.drop_overlay_rows(self.newest_before(0));
        self.log.batch_done();
    }

    /// Drops the overlay's rows of all changes up to this number. A row stays if a later change has touched
    /// it, too. So does the inode of a file with uncommitted bytes, because only the overlay has its new size
    /// and times.
    fn drop_overlay_rows(&mut self, upto: u64) {
        if upto > self.committed {
            // The leases of these changes can end now, so the next daemon must not repeat them.
            self.log.queue_committed(upto);
            self.committed = upto;
        }

        let dirty = &self.dirty;
        self.overlay
            .change()
            .committed(self.committed, |ino| dirty.contains_key(&ino));
    }

    /// Drops everything, because the session has ended. Returns the inodes that had uncommitted changes other
    /// than locks.
    pub(super) fn clear(&mut self) -> BTreeSet<Ino> {
        let mut inodes: BTreeSet<Ino> = self.dirty.keys().copied().collect();
        inodes.extend(self.changes(0).flat_map(|change| inodes_of(&change.item.op)));

        self.queue.clear();
        self.value_bytes = 0;
        self.dirty.clear();
        self.sizes = Sizes::default();
        self.batched = 0;
        self.projects.clear();
        self.overlay.change().clear();
        self.committed = self.number;
        inodes
    }
}

fn as_u64(bytes: usize) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// The inodes whose records a queued change modifies: those of `leases`, and the one that it has created.
fn changed_records(op: &Op, reply: &Reply, leases: &[LeaseKey]) -> Vec<Ino> {
    let made = match (op, reply) {
        (Op::Lock { .. } | Op::Unlock { .. }, _) => return Vec::new(),
        (Op::Create { .. }, Reply::Inode(inode)) => Some(inode.ino),
        _ => None,
    };
    leases.iter().filter_map(|key| key.ino()).chain(made).collect()
}

/// The inodes whose numbers stand in a queued change. Empty for locks.
pub(super) fn inodes_of(op: &Op) -> Vec<Ino> {
    match op {
        Op::Create { parent, ino, .. } => ino.iter().copied().chain([*parent]).collect(),
        Op::Link { ino, parent, .. } => vec![*ino, *parent],
        Op::Unlink { parent, .. } | Op::Rmdir { parent, .. } => vec![*parent],
        Op::Rename {
            parent, new_parent, ..
        } => vec![*parent, *new_parent],
        Op::SetAttr { ino, .. } | Op::SetXattr { ino, .. } | Op::RemoveXattr { ino, .. } => vec![*ino],
        _ => Vec::new(),
    }
}
