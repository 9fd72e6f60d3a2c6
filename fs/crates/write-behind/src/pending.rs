//! Changes of this node that are not committed yet: a queue of changes in the order in which they were
//! acknowledged, the overlay that shows their effect, and the written bytes of each file.

mod batch;
mod locks;
pub(super) mod order;
mod usage;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{
    AttrChange, BatchItem, Event, Ino, Inode, Lock, MetaError, NO_PROJECT, Op, Overlay, ProjectId, Proposal,
    Reader, Reply, SetTime, Usage,
};

pub(super) use self::batch::{Batch, BatchFiles, Entry, StoreJob, WaitingName};

use self::usage::PendingUsage;
use super::WriteBehindOptions;
use super::dirty_file::{ChangeStamp, DirtyFile, Sizes};
use bramble_backend::Unflushed;
use bramble_backend::lease::{LeaseKey, LeaseSubject};
use bramble_backend::mount_log::{MountLog, result_of};

/// Estimated memory for a queued change, in addition to its rows in the overlay.
const QUEUED_BYTES: usize = 256;

#[derive(Debug)]
struct Queued {
    number: u64,
    /// The project whose use the change affects, and the most that it adds.
    effect: Option<(ProjectId, Usage)>,
    /// When the change was made.
    at: Moment,
    /// The inodes whose records the change modifies.
    inodes: Vec<Ino>,
    item: BatchItem,
    /// For a lock or an unlock: all locks that its owner had on the file before, unless they are many.
    earlier_locks: Option<Box<[Lock]>>,
}

/// The files whose written bytes a flush covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Files {
    All,
    These(BTreeSet<Ino>),
}

/// Changes that are not committed yet.
pub(super) struct Pending {
    log: Arc<MountLog>,
    options: WriteBehindOptions,
    /// No uncommitted truncation has a higher number.
    newest_cut: u64,
    /// Reads the committed state alone.
    base: Reader,
    overlay: Overlay,
    queue: VecDeque<Queued>,
    /// For each inode, the number of the newest queued change that modifies its record.
    touched: HashMap<Ino, u64>,
    /// Renames, links and removals that are in no batch yet, by number. Each is listed with the files whose bytes must
    /// be committed together with it.
    names: BTreeSet<(u64, Ino)>,
    dirty: BTreeMap<Ino, DirtyFile>,
    /// Total of all files in `dirty`.
    sizes: Sizes,
    /// How many changes at the front of the queue are in the batch that is being committed.
    batched: usize,
    /// Files with bytes that are stored as chunks and not committed.
    stored: BTreeSet<Ino>,
    /// Number of the last batch or store operation.
    batches: u64,
    /// How much each project's usage can grow once everything is committed, at most.
    projects: BTreeMap<ProjectId, PendingUsage>,
    /// Number of the newest change.
    number: u64,
    /// All changes up to this number are committed, except for written bytes.
    committed: u64,
}

impl Pending {
    pub(super) fn new(base: &Reader, options: WriteBehindOptions, log: Arc<MountLog>) -> Self {
        Self {
            log,
            options,
            newest_cut: 0,
            base: base.clone(),
            overlay: Overlay::new(base),
            queue: VecDeque::new(),
            touched: HashMap::new(),
            names: BTreeSet::new(),
            dirty: BTreeMap::new(),
            sizes: Sizes::default(),
            batched: 0,
            stored: BTreeSet::new(),
            batches: 0,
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

    /// Estimated memory for written bytes.
    pub(super) fn dirty_bytes(&self) -> usize {
        self.sizes.cost_bytes
    }

    /// Estimated memory for the written bytes of one file.
    pub(super) fn dirty_bytes_of(&self, ino: Ino) -> usize {
        self.dirty.get(&ino).map_or(0, |file| file.sizes().cost_bytes)
    }

    /// Written bytes alone, without the memory that is needed to manage them.
    pub(super) fn written_bytes(&self) -> usize {
        self.sizes.written_bytes
    }

    /// Estimated memory for the queue and the overlay.
    pub(super) fn queue_bytes(&self) -> usize {
        self.overlay.bytes() + self.queue.len() * QUEUED_BYTES
    }

    /// Estimated memory for written bytes that are neither in a batch nor being stored.
    pub(super) fn active_bytes(&self) -> usize {
        self.sizes.cost_bytes.saturating_sub(self.sizes.flushing_bytes)
    }

    /// Number of files for which [`Pending::is_active`] is true.
    pub(super) fn active_files(&self) -> usize {
        self.sizes.active_files
    }

    /// Estimated memory for written bytes that changes of names need.
    pub(super) fn named_bytes(&self) -> usize {
        self.sizes.named_bytes
    }

    /// Estimated memory for the bytes that must be committed with the newest change.
    pub(super) fn newest_name_bytes(&self) -> usize {
        let newest = self.names.range((self.number, 0)..);
        let files = newest.filter_map(|(number, ino)| Some(self.dirty.get(ino)?.needs(*number)));
        files.map(|needs| needs.waiting_bytes).sum()
    }

    /// Estimated memory for the newest bytes of one file: those that no batch, store operation, rename or
    /// link has.
    pub(super) fn active_bytes_of(&self, ino: Ino) -> usize {
        self.dirty.get(&ino).map_or(0, DirtyFile::active_cost_bytes)
    }

    /// The part of these bytes that probably shrinks in a store.
    pub(super) fn shrinking_bytes_of(&self, ino: Ino) -> usize {
        self.dirty.get(&ino).map_or(0, DirtyFile::active_shrinking_bytes)
    }

    /// Number of changes in the queue.
    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Number of queued changes that are in no batch yet.
    pub(super) fn unbatched(&self) -> usize {
        self.queue.len().saturating_sub(self.batched)
    }

    /// Whether changes under this lease are uncommitted. `last_change` is the number of the last one.
    pub(super) fn has_uncommitted(&self, lease: LeaseKey, last_change: u64) -> bool {
        last_change > self.committed
            || match lease.subject() {
                LeaseSubject::Inode(ino) => self.is_dirty(ino),
                LeaseSubject::Range { .. } => false,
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

    /// When the oldest uncommitted change was made.
    pub(super) fn oldest(&self) -> Option<Moment> {
        let queued = self.queue.front().map(|queued| queued.at);
        self.dirty.values().map(DirtyFile::oldest).chain(queued).min()
    }

    /// When the oldest change was made that is neither in a batch nor being stored.
    pub(super) fn waiting_since(&self) -> Option<Moment> {
        let queued = self.queue.get(self.batched).map(|queued| queued.at);
        let written = self.dirty.values().filter_map(DirtyFile::waiting_since);
        written.chain(queued).min()
    }

    /// Whether an fsync of `ino` has anything to flush.
    pub(super) fn needs_flush(&self, ino: Ino) -> bool {
        self.dirty.contains_key(&ino) || self.has_names()
    }

    /// Whether changes of names or attributes are in the queue. Locks do not count: they need not survive a
    /// crash.
    pub(super) fn has_names(&self) -> bool {
        self.queue
            .iter()
            .any(|queued| queued.item.op.lock_change().is_none())
    }

    /// Whether all changes up to `number` are committed. Written bytes count only for `files`.
    pub(super) fn is_committed(&self, files: &Files, number: u64) -> bool {
        let later = |file: &DirtyFile| file.is_clean() || file.oldest_number() > number;
        let queue = self.queue.front().is_none_or(|queued| queued.number > number);
        queue
            && match files {
                Files::All => self.dirty.values().all(later),
                Files::These(files) => files.iter().all(|ino| self.dirty.get(ino).is_none_or(later)),
            }
    }

    /// Finds those of `files` with bytes that changes up to `number` have written and that the flusher must
    /// take. Returns them with their estimated memory, and whether any of `files` is being stored. Bytes that
    /// a rename or link needs are not included.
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

    /// Applies a change in memory, to be committed later. `leases` are those that it needs. A refused
    /// change has no effect. The queue and the mount log get the result, never the request.
    pub(super) fn change(
        &mut self,
        proposal: &Proposal,
        leases: &[LeaseKey],
        now: Moment,
    ) -> Result<Result<(Reply, Vec<Event>), MetaError>, KvError> {
        let number = self.number + 1;
        let effect_on_files = self.effect_on_files(&proposal.op)?;
        let needed = self.files_needed_by(&effect_on_files)?;
        let earlier_locks = self.locks_of_owner(&proposal.op)?;
        let (reply, events) = match self.overlay.apply(number, proposal)? {
            Ok(done) => done,
            Err(error) => return Ok(Err(error)),
        };
        self.number = number;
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
        if let Some(op) = self.keep_bytes(result, &proposal.payload, &reply, now)? {
            let inodes = changed_records(&op, &reply, leases);
            self.touched.extend(inodes.iter().map(|ino| (*ino, number)));
            self.queue.push_back(Queued {
                number,
                effect,
                at: now,
                inodes,
                item: BatchItem {
                    time: proposal.time,
                    op,
                },
                earlier_locks,
            });
            self.attach_files(&effect_on_files, needed);
            self.cancel_undone_locks(&proposal.op)?;
        }
        Ok(Ok((reply, events)))
    }

    /// Keeps the bytes that a change writes or truncates with their file. Returns what remains of the change
    /// for the queue.
    fn keep_bytes(
        &mut self,
        op: Op,
        payload: &Bytes,
        reply: &Reply,
        now: Moment,
    ) -> Result<Option<Op>, KvError> {
        Ok(match (&op, reply) {
            (Op::Write { .. }, Reply::Written { offset, inode }) => {
                let data = payload.clone();
                self.edit_file(inode, now, |file, change| file.write(change, *offset, data));
                None
            }
            (Op::SetAttr { ino, change }, Reply::Inode(inode)) => {
                let Some(size) = change.size else {
                    return Ok(Some(op));
                };
                let cuts_data =
                    inode.nlink > 0 && (self.has_data_beyond(*ino, size)? || self.may_be_copy(*ino));
                if cuts_data {
                    self.newest_cut = self.number;
                }
                self.edit_file(inode, now, |file, change| file.truncate(change, size, cuts_data));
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
        })
    }

    fn edit_file(&mut self, inode: &Inode, now: Moment, edit: impl FnOnce(&mut DirtyFile, ChangeStamp)) {
        let change = ChangeStamp {
            number: self.number,
            at: now,
        };
        let file = self.dirty.entry(inode.ino);
        let file = file.or_insert_with(|| DirtyFile::new(now, inode.project));
        file.is_nameless = inode.nlink == 0;
        self.edit(inode.ino, |file| edit(file, change));
    }

    /// Edits a dirty file and updates the totals. `None` if the file is not dirty.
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
            self.log.file_committed(ino, self.number + 1);
        }
        Some(done)
    }

    /// The inodes and bytes of a project that are not committed yet. Bytes that replace others count, too.
    pub(super) fn project_usage(&self, project: ProjectId) -> Usage {
        let PendingUsage { files, queued, .. } = self.projects.get(&project).copied().unwrap_or_default();
        Usage {
            allocated_bytes: queued.allocated_bytes + as_u64(files.written_bytes),
            ..queued
        }
    }

    /// The bytes of [`Pending::project_usage`], and the charges for the extents that they can become.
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
        let waiting = self.queue.iter().skip(self.batched);
        let made = waiting.filter_map(|queued| Some((queued.effect?.0, queued.at)));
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
        self.update_stored();
    }

    pub(super) fn uncommitted_files(&self) -> Vec<Ino> {
        self.dirty.keys().copied().collect()
    }

    pub(super) fn uncommitted_inodes(&self) -> BTreeSet<Ino> {
        self.dirty.keys().chain(self.touched.keys()).copied().collect()
    }

    /// Whether the file has uncommitted bytes.
    pub(super) fn is_dirty(&self, ino: Ino) -> bool {
        self.dirty.contains_key(&ino)
    }

    /// Whether the file has bytes that no batch, store operation, rename or link has yet.
    pub(super) fn is_active(&self, ino: Ino) -> bool {
        self.dirty.get(&ino).is_some_and(DirtyFile::is_active)
    }

    /// The files for which [`Pending::is_active`] is true.
    pub(super) fn dirty_files(&self) -> BTreeSet<Ino> {
        let active = self.dirty.iter().filter(|(_, file)| file.is_active());
        active.map(|(ino, _)| *ino).collect()
    }

    /// Drops overlay rows that the committed state covers, or that belong to bytes which nobody needed any
    /// more. Must run before waiters are woken.
    pub(super) fn drop_committed_rows(&mut self) {
        let upto = self.newest_unqueued();
        if upto > self.committed {
            self.drop_overlay_rows(upto);
        }
    }

    /// Number of the newest change before the first one in the queue.
    fn newest_unqueued(&self) -> u64 {
        let next = self.queue.front().map(|queued| queued.number);
        next.map_or(self.number, |next| next.saturating_sub(1))
    }

    /// Batch `batch` is committed, with all queued changes up to `upto`, and this node has applied it.
    pub(super) fn commit(&mut self, batch: u64, upto: u64) {
        debug_assert_eq!(self.sizes, self.counted_sizes());
        while self.queue.front().is_some_and(|queued| queued.number <= upto) {
            let Some(queued) = self.queue.pop_front() else {
                break;
            };
            if let Some((project, added)) = queued.effect {
                self.projects.entry(project).or_default().dequeue(added);
            }
            self.remove_touched(&queued);
            assert!(self.batched > 0, "change {} was in no batch", queued.number);
            self.batched -= 1;
        }
        let mut files = Vec::new();
        for (ino, file) in &mut self.dirty {
            if file.committed(batch) {
                files.push(*ino);
            }
        }
        self.recount();
        let still_dirty = files
            .into_iter()
            .filter_map(|ino| Some((ino, self.dirty.get(&ino)?)));
        for (ino, file) in still_dirty {
            self.log.file_committed(ino, file.oldest_number());
        }
        self.drop_overlay_rows(self.newest_unqueued());
        self.log.batch_done();
        self.check_queue();
    }

    /// Checks the tables that refer to the queue.
    fn check_queue(&self) {
        let is_queued = |number: &u64| {
            self.queue
                .binary_search_by_key(number, |queued| queued.number)
                .is_ok()
        };
        debug_assert!(
            self.queue.iter().is_sorted_by(|a, b| a.number < b.number),
            "changes would commit out of order"
        );
        debug_assert!(
            self.committed <= self.newest_unqueued(),
            "a queued change counts as committed"
        );
        debug_assert!(
            self.touched.values().all(is_queued),
            "an inode waits for a change that has left the queue"
        );
        debug_assert!(
            self.names.iter().all(|(number, _)| is_queued(number)),
            "a new name has committed without the file's bytes"
        );
        debug_assert_eq!(
            self.projects.values().map(|usage| usage.changes).sum::<usize>(),
            self.queue.iter().filter(|queued| queued.effect.is_some()).count(),
            "the quotas count other changes than the queue has"
        );
    }

    /// Updates `touched` after `queued` has left the queue.
    fn remove_touched(&mut self, queued: &Queued) {
        for ino in &queued.inodes {
            if self.touched.get(ino) == Some(&queued.number) {
                self.touched.remove(ino);
            }
        }
    }

    /// Drops the overlay's rows of all changes up to this number. Rows of files with uncommitted bytes stay.
    fn drop_overlay_rows(&mut self, upto: u64) {
        if upto > self.committed {
            // The leases of these changes can end now, so the next daemon must not repeat them.
            self.log.queue_committed(upto);
            self.committed = upto;
        }
        let dirty = &self.dirty;
        self.overlay
            .committed(self.committed, |ino| dirty.contains_key(&ino));
    }

    /// What `sizes` must be.
    fn counted_sizes(&self) -> Sizes {
        let add = |sum: Sizes, file: &DirtyFile| sum.with(Sizes::default(), file.sizes());
        self.dirty.values().fold(Sizes::default(), add)
    }

    /// Checks a flush against `touched` and `names`, which [`Pending::is_committed`] does not read.
    pub(super) fn assert_committed(&self, files: &Files, number: u64) {
        let name = self.names.first().map(|(change, _)| change);
        assert!(
            name.is_none_or(|change| *change > number),
            "a new name is not committed"
        );
        if let Files::These(files) = files {
            let mut changes = files.iter().filter_map(|ino| self.touched.get(ino));
            assert!(
                changes.all(|change| *change > number),
                "a change of {files:?} is not committed"
            );
        }
    }

    /// Computes all totals from scratch, after many dirty files have changed.
    fn recount(&mut self) {
        let (projects, log, next) = (&mut self.projects, &self.log, self.number + 1);
        projects
            .values_mut()
            .for_each(|usage| usage.files = Sizes::default());
        let mut sizes = Sizes::default();
        self.dirty.retain(|ino, file| {
            let file_sizes = file.sizes();
            sizes = sizes.with(Sizes::default(), file_sizes);
            if file.project() != NO_PROJECT {
                let usage = projects.entry(file.project()).or_default();
                usage.files = usage.files.with(Sizes::default(), file_sizes);
            }
            if file.is_clean() {
                log.file_committed(*ino, next);
            }
            !file.is_clean()
        });
        projects.retain(|_, usage| *usage != PendingUsage::default());
        self.sizes = sizes;
        self.update_stored();
    }

    /// Removes files from `stored` that have no stored bytes any more: a batch has them, or they are dropped.
    fn update_stored(&mut self) {
        let dirty = &self.dirty;
        self.stored
            .retain(|ino| dirty.get(ino).is_some_and(DirtyFile::is_stored));
    }

    /// Drops everything. Returns the inodes that had uncommitted changes.
    pub(super) fn clear(&mut self) -> BTreeSet<Ino> {
        let mut inodes: BTreeSet<Ino> = self.dirty.keys().copied().collect();
        for queued in &self.queue {
            inodes.extend(inodes_of(&queued.item.op));
        }
        self.queue.clear();
        self.touched.clear();
        self.names.clear();
        self.dirty.clear();
        self.sizes = Sizes::default();
        self.batched = 0;
        self.stored.clear();
        self.projects.clear();
        self.overlay.clear();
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

/// The inodes that a queued change names. Empty for locks.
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
