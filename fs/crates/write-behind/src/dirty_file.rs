//! Uncommitted bytes of one file. Writes go into the newest layer. Below it are *parts*, which later writes
//! do not change: a change of a name needs them, or they are being stored or committed.

use std::collections::VecDeque;
use std::sync::Arc;

use bramble_backend::{ChunkGuard, Unflushed};
use bytes::Bytes;
use raftstore::clock::Moment;
use raftstore::compression::{PROBE_BYTES, looks_random};
use raftstore::meta::{FileState, Ino, Piece, ProjectId};

use super::dirty::{Layer, runs};

/// Longest run of bytes in one piece. It fits into a chunk.
const RUN_BYTES_MAX: usize = 1 << 20;
/// Removals join the bytes of one file into parts of at most this estimated memory.
const JOINED_BYTES_MAX: usize = 256 << 10;

/// Number of a change, and when it was made.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChangeStamp {
    pub(super) number: u64,
    pub(super) at: Moment,
}

/// Bytes of a file that are stored as chunks.
#[derive(Clone)]
pub(super) struct StoredBytes {
    pub(super) pieces: Vec<Piece>,
    /// Protects the chunks until an op that refers to them is committed.
    pub(super) chunks: Arc<Vec<ChunkGuard>>,
}

/// Where the bytes of a [`FileFlush`] are.
pub(super) enum Contents {
    /// Runs of bytes by offset, in order.
    InMemory(Vec<(u64, Bytes)>),
    Stored(StoredBytes),
}

/// Bytes of a file that a batch commits.
pub(super) struct FileFlush {
    pub(super) ino: Ino,
    /// The file was truncated to this size before the bytes were written.
    pub(super) cut: Option<u64>,
    pub(super) contents: Contents,
    /// The file's attributes afterwards.
    pub(super) state: FileState,
}

/// How far a [`Part`] is on its way to the cluster.
enum PartProgress {
    Waiting,
    /// The store operation with this number is storing it as chunks.
    Storing(u64),
    Stored(StoredBytes),
    /// No chunk could take it. It counts as stored, and a batch carries it at any size.
    ForLog,
    /// The batch with this number is committing it.
    Committing(u64),
}

/// Writes that are committed together. Later writes go on top of them.
struct Part {
    layer: Layer,
    /// Number of the oldest change in this part.
    first: u64,
    /// When that change was made.
    since: Moment,
    /// The file's attributes after the last write of this part.
    state: FileState,
    /// Number of the rename, link or removal that must not be committed without this part.
    name_change: Option<u64>,
    /// Number of the last truncation in this part that destroys data.
    cut_number: Option<u64>,
    progress: PartProgress,
}

impl Part {
    fn is_committing(&self) -> bool {
        matches!(self.progress, PartProgress::Committing(_))
    }

    fn is_committing_in(&self, batch: u64) -> bool {
        matches!(self.progress, PartProgress::Committing(by) if by == batch)
    }

    fn is_waiting(&self) -> bool {
        matches!(self.progress, PartProgress::Waiting)
    }

    fn is_stored(&self) -> bool {
        matches!(self.progress, PartProgress::Stored(_) | PartProgress::ForLog)
    }

    fn is_storing(&self) -> bool {
        matches!(self.progress, PartProgress::Storing(_))
    }

    /// Gives the part to `batch`.
    fn commit(&mut self, ino: Ino, batch: u64) -> FileFlush {
        let contents = match std::mem::replace(&mut self.progress, PartProgress::Committing(batch)) {
            PartProgress::Stored(stored) => Contents::Stored(stored),
            _ => Contents::InMemory(runs(self.layer.ranges(), RUN_BYTES_MAX)),
        };
        FileFlush {
            ino,
            cut: self.layer.cut(),
            contents,
            state: self.state,
        }
    }
}

/// Memory and bytes of a [`DirtyFile`], or of all of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sizes {
    /// Written bytes alone.
    pub(super) written_bytes: usize,
    /// Estimated memory.
    pub(super) cost_bytes: usize,
    /// Estimated memory for parts that are being stored, stored, or being committed.
    pub(super) flushing_bytes: usize,
    /// Estimated memory for parts that a change of a name needs.
    pub(super) named_bytes: usize,
    /// Files with bytes that were written after their last part.
    pub(super) active_files: usize,
}

impl Sizes {
    /// The new total after one file has changed from `before` to `after`.
    pub(super) fn with(self, before: Self, after: Self) -> Self {
        let change = |sum: usize, before: usize, after: usize| {
            debug_assert!(sum >= before, "a total lacks the bytes of a file");
            (sum + after).saturating_sub(before)
        };
        Self {
            written_bytes: change(self.written_bytes, before.written_bytes, after.written_bytes),
            cost_bytes: change(self.cost_bytes, before.cost_bytes, after.cost_bytes),
            flushing_bytes: change(self.flushing_bytes, before.flushing_bytes, after.flushing_bytes),
            named_bytes: change(self.named_bytes, before.named_bytes, after.named_bytes),
            active_files: change(self.active_files, before.active_files, after.active_files),
        }
    }
}

/// The parts of a file that a change of a name needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Needs {
    /// Estimated memory for parts that a batch must carry, or that must be stored first.
    pub(super) waiting_bytes: usize,
    /// Whether one of the parts is being stored.
    pub(super) is_storing: bool,
}

/// Uncommitted bytes of one file.
pub(super) struct DirtyFile {
    /// The project whose quota the bytes use.
    project: ProjectId,
    /// Oldest first. They are committed in this order.
    parts: VecDeque<Part>,
    /// Bytes that were written after the last part.
    active: Layer,
    /// Number of the oldest change in `active`.
    first: u64,
    /// When that change was made.
    since: Moment,
    /// Nobody can read the file once all changes up to this number are committed: it has lost its last name
    /// and is not open.
    unreadable_since: Option<u64>,
    /// As [`Part::cut_number`], for `active`.
    cut_number: Option<u64>,
    /// Number of the newest change when a program last closed the file.
    pub(super) closed_number: u64,
    /// A program that syncs this file has overwritten bytes in place, as a database does with its pages.
    pub(super) has_pages: bool,
    /// The file has no name, so no program finds it after the death of this node.
    pub(super) is_nameless: bool,
}

/// What a batch may take of one file.
#[derive(Debug, Clone, Copy)]
pub(super) struct FileShare {
    /// The batch takes the queue up to this change, with the parts that these changes need.
    pub(super) upto: u64,
    /// Whether it may take further parts.
    pub(super) has_stored: bool,
    /// Whether it may also take the newest bytes.
    pub(super) has_active: bool,
    /// Only truncations below this number may commit.
    pub(super) cut_limit: u64,
}

impl FileShare {
    fn allows(&self, cut_number: Option<u64>) -> bool {
        cut_number.is_none_or(|number| number < self.cut_limit)
    }

    fn takes(&self, part: &Part) -> bool {
        part.is_committing()
            || part.name_change.is_some_and(|number| number <= self.upto)
            || (self.has_stored && part.is_stored() && self.allows(part.cut_number))
    }
}

impl DirtyFile {
    pub(super) fn new(now: Moment, project: ProjectId) -> Self {
        Self {
            project,
            parts: VecDeque::new(),
            active: Layer::default(),
            first: 0,
            since: now,
            unreadable_since: None,
            cut_number: None,
            closed_number: 0,
            has_pages: false,
            is_nameless: false,
        }
    }

    pub(super) fn project(&self) -> ProjectId {
        self.project
    }

    /// When the oldest uncommitted change was made.
    pub(super) fn oldest(&self) -> Moment {
        self.parts.front().map_or(self.since, |part| part.since)
    }

    /// Number of the oldest uncommitted change.
    pub(super) fn oldest_number(&self) -> u64 {
        self.parts.front().map_or(self.first, |part| part.first)
    }

    /// When the oldest change was made that is neither being committed nor stored.
    pub(super) fn waiting_since(&self) -> Option<Moment> {
        let waiting = self.parts.iter().find(|part| part.is_waiting());
        let active = self.is_active().then_some(self.since);
        waiting.map(|part| part.since).or(active)
    }

    /// Whether anything was written after the last part.
    pub(super) fn is_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// Whether a change up to `number` was written after the last part.
    pub(super) fn is_active_upto(&self, number: u64) -> bool {
        self.is_active() && self.first <= number
    }

    /// Whether the bytes have a place in the [order of commits](crate::pending::order).
    pub(super) fn is_ordered(&self) -> bool {
        !self.is_nameless && (!self.has_pages || self.oldest_number() <= self.closed_number)
    }

    /// Whether a program has closed the file since it began to write the newest bytes.
    pub(super) fn is_closed(&self) -> bool {
        self.is_active_upto(self.closed_number)
    }

    /// Whether bytes from before the last close are neither in a batch nor being stored.
    pub(super) fn waits_since_close(&self) -> bool {
        let waits = |part: &Part| part.is_waiting() && part.first <= self.closed_number;
        self.is_closed() || self.parts.iter().any(waits)
    }

    /// Whether a part gives the file more than `size` bytes.
    pub(super) fn has_part_beyond(&self, size: u64) -> bool {
        self.parts.iter().any(|part| part.state.size > size)
    }

    /// Whether [`DirtyFile::attach_to_name`] would find bytes.
    pub(super) fn has_unattached(&self) -> bool {
        let is_free = |part: &Part| part.name_change.is_none() && !part.is_committing();
        self.is_active() || self.parts.iter().any(is_free)
    }

    /// Estimated memory for the bytes that a batch would have to carry. `None` if some are being stored.
    pub(super) fn unstored_bytes(&self) -> Option<usize> {
        let sizes = self.sizes();
        (!self.is_storing()).then_some(sizes.cost_bytes - sizes.flushing_bytes)
    }

    /// Number of the last truncation that is in no batch yet, and that destroys data.
    /// Without `has_active`, only stored parts count.
    pub(super) fn last_cut(&self, has_active: bool) -> Option<u64> {
        let counts = |part: &&Part| part.is_stored() || (has_active && !part.is_committing());
        let parts = self.parts.iter().filter(counts).map(|part| part.cut_number);
        parts.max().flatten().max(self.cut_number.filter(|_| has_active))
    }

    /// Number of the oldest change that stays uncommitted if a batch takes this share.
    pub(super) fn oldest_beyond(&self, share: FileShare) -> Option<u64> {
        let part = self.parts.iter().find(|part| !share.takes(part));
        let stays = self.is_active() && !(share.has_active && share.allows(self.cut_number));
        part.map(|part| part.first).or(stays.then_some(self.first))
    }

    /// Whether a batch with this share commits a stored part.
    pub(super) fn has_stored_within(&self, share: FileShare) -> bool {
        let mut taken = self.parts.iter().take_while(|part| share.takes(part));
        taken.any(Part::is_stored)
    }

    /// Estimated memory for bytes that were written after the last part.
    pub(super) fn active_cost_bytes(&self) -> usize {
        self.active.cost_bytes()
    }

    /// The part of these bytes that probably shrinks in a store.
    pub(super) fn active_shrinking_bytes(&self) -> usize {
        let pieces = self
            .active
            .ranges()
            .flat_map(|(_, bytes)| bytes.chunks_exact(PROBE_BYTES));
        pieces.filter(|piece| !looks_random(piece)).count() * PROBE_BYTES
    }

    /// Whether the file has no uncommitted bytes.
    pub(super) fn is_clean(&self) -> bool {
        self.parts.is_empty() && self.active.is_empty()
    }

    /// Whether a part is being stored. Later bytes must not be committed before it.
    pub(super) fn is_storing(&self) -> bool {
        self.parts.iter().any(Part::is_storing)
    }

    /// Whether a part is stored as chunks and not committed.
    pub(super) fn is_stored(&self) -> bool {
        self.parts.iter().any(Part::is_stored)
    }

    pub(super) fn sizes(&self) -> Sizes {
        let active = Sizes {
            written_bytes: self.active.bytes(),
            cost_bytes: self.active.cost_bytes(),
            active_files: usize::from(self.is_active()),
            ..Sizes::default()
        };
        self.parts.iter().fold(active, |sizes, part| {
            let cost_bytes = part.layer.cost_bytes();
            let counted = |counts: bool| if counts { cost_bytes } else { 0 };
            Sizes {
                written_bytes: sizes.written_bytes + part.layer.bytes(),
                cost_bytes: sizes.cost_bytes + cost_bytes,
                flushing_bytes: sizes.flushing_bytes + counted(!part.is_waiting()),
                named_bytes: sizes.named_bytes + counted(part.name_change.is_some() && !part.is_committing()),
                ..sizes
            }
        })
    }

    pub(super) fn write(&mut self, change: ChangeStamp, offset: u64, data: Bytes) {
        self.begin(change);
        self.active.write(offset, data);
    }

    /// Lets the truncations after change `older` wait for all bytes before change `number`.
    pub(super) fn postpone_cuts(&mut self, older: u64, number: u64) {
        let parts = self.parts.iter_mut().map(|part| &mut part.cut_number);
        for cut in parts
            .chain([&mut self.cut_number])
            .flatten()
            .filter(|cut| **cut > older)
        {
            *cut = number;
        }
    }

    /// With `cuts_data`, the truncation must not commit before earlier bytes of other files.
    pub(super) fn truncate(&mut self, change: ChangeStamp, size: u64, cuts_data: bool) {
        self.begin(change);
        if cuts_data {
            self.cut_number = Some(change.number);
        }
        self.active.truncate(size);
    }

    fn begin(&mut self, change: ChangeStamp) {
        if self.active.is_empty() {
            self.first = change.number;
            self.since = change.at;
        }
    }

    pub(super) fn view(&self, start: u64, end: u64) -> Unflushed {
        let parts = self.parts.iter().map(|part| &part.layer);
        let layers = parts.chain(std::iter::once(&self.active));
        Unflushed::new(
            layers
                .filter(|layer| !layer.is_empty())
                .map(|layer| layer.view(start, end))
                .collect(),
        )
    }

    /// Makes a part of the bytes that were written after the last one.
    fn end_part(&mut self, state: FileState, name_change: Option<u64>, progress: PartProgress) {
        self.parts.push_back(Part {
            layer: std::mem::take(&mut self.active),
            first: self.first,
            since: self.since,
            state,
            name_change,
            cut_number: self.cut_number.take(),
            progress,
        });
    }

    /// Adds the newest bytes to the last part, if a removal after change `number` needs that part. Without this, each
    /// removal would keep one more version of a file that a program overwrites in a loop. Returns whether it did so.
    pub(super) fn join_last_part(&mut self, number: u64, state: FileState) -> bool {
        let Some(last) = self.parts.back_mut().filter(|last| {
            last.is_waiting()
                && last.name_change.is_some_and(|removal| removal > number)
                && last.layer.cost_bytes() + self.active.cost_bytes() <= JOINED_BYTES_MAX
                // A truncation must not pass the bytes that later removals need.
                && self.active.cut().is_none()
        }) else {
            return false;
        };
        last.layer.absorb(std::mem::take(&mut self.active));
        last.state = state;
        true
    }

    /// All bytes that were written before the rename, link or removal with this number must be committed with it.
    /// `state` has the file's attributes from before the change. Returns whether there are such bytes.
    pub(super) fn attach_to_name(&mut self, number: u64, state: FileState) -> bool {
        let mut is_needed = false;
        for part in &mut self.parts {
            if part.name_change.is_none() && !part.is_committing() {
                part.name_change = Some(number);
                is_needed = true;
            }
        }
        if self.is_active() {
            self.end_part(state, Some(number), PartProgress::Waiting);
            return true;
        }
        if is_needed && let Some(last) = self.parts.back_mut() {
            last.state = state;
        }
        is_needed
    }

    /// Sums up the parts that must be committed with this rename or link.
    pub(super) fn needs(&self, name_change: u64) -> Needs {
        let parts = self.parts.iter();
        let needed = parts.filter(|part| part.name_change == Some(name_change) && !part.is_committing());
        needed.fold(Needs::default(), |needs, part| Needs {
            waiting_bytes: needs.waiting_bytes
                + if part.is_waiting() {
                    part.layer.cost_bytes()
                } else {
                    0
                },
            is_storing: needs.is_storing || part.is_storing(),
        })
    }

    /// Drops bytes, because nobody can read the file once all changes up to `number` are committed.
    pub(super) fn forget(&mut self, number: u64) {
        (self.active, self.cut_number) = (Layer::default(), None);
        self.unreadable_since.get_or_insert(number);
        // A rename or link may need the other parts: it can be committed before the file loses that name.
        self.parts
            .retain(|part| part.name_change.is_some() || part.is_committing() || part.is_storing());
    }

    /// Whether nobody can read the file once all changes up to `number` are committed.
    pub(super) fn is_unreadable_after(&self, number: u64) -> bool {
        self.unreadable_since.is_some_and(|since| since <= number)
    }

    /// One batch contains the file's names and their removal. So no name needs the parts any more.
    pub(super) fn drop_named(&mut self) {
        self.parts
            .retain(|part| part.is_committing() || part.is_storing());
        for part in self.parts.iter_mut().filter(|part| part.is_storing()) {
            part.name_change = None;
        }
    }

    /// Gives the parts to `batch` that this rename or link needs.
    pub(super) fn commit_named(&mut self, ino: Ino, batch: u64, name_change: u64) -> Vec<FileFlush> {
        let parts = self.parts.iter_mut();
        parts
            .filter(|part| part.name_change == Some(name_change) && !part.is_committing())
            .map(|part| part.commit(ino, batch))
            .collect()
    }

    /// Gives the stored parts and the newest bytes to `batch`, as far as `share` allows. `now` has the file's present
    /// attributes.
    pub(super) fn commit_rest(
        &mut self,
        ino: Ino,
        batch: u64,
        now: FileState,
        share: FileShare,
    ) -> Vec<FileFlush> {
        let next = self.parts.iter().take_while(|part| share.takes(part)).count();
        let is_last = next == self.parts.len();
        let has_active = self.is_active() && self.oldest_beyond(share).is_none();
        let written_since = !is_last || self.is_active();
        let mut flushes = Vec::new();
        for (index, part) in self.parts.iter_mut().enumerate().take(next) {
            if part.is_committing() {
                continue;
            }
            // The file's mode and times may have changed since these bytes were written. If later bytes
            // follow, they bring the newer size and version with them.
            part.state = if index + 1 == next && !written_since {
                now
            } else {
                FileState {
                    size: part.state.size,
                    data_version: part.state.data_version,
                    ..now
                }
            };
            flushes.push(part.commit(ino, batch));
        }
        if has_active {
            self.end_part(now, None, PartProgress::Waiting);
            flushes.extend(self.parts.back_mut().map(|part| part.commit(ino, batch)));
        }
        flushes
    }

    /// Gives the newest bytes to the store operation `store`, and returns them.
    pub(super) fn store_active(&mut self, store: u64, now: FileState) -> Option<Vec<(u64, Bytes)>> {
        if !self.is_active() {
            return None;
        }
        let store_runs = runs(self.active.ranges(), RUN_BYTES_MAX);
        self.end_part(now, None, PartProgress::Storing(store));
        Some(store_runs)
    }

    /// Gives a part that this rename or link needs to the store operation `store`, and returns its bytes.
    pub(super) fn store_named(&mut self, store: u64, name_change: u64) -> Option<Vec<(u64, Bytes)>> {
        let mut parts = self.parts.iter_mut();
        let part = parts.find(|part| part.name_change == Some(name_change) && part.is_waiting())?;
        part.progress = PartProgress::Storing(store);
        Some(runs(part.layer.ranges(), RUN_BYTES_MAX))
    }

    /// The store operation `store` has stored the file's bytes as chunks. Returns the rename or link that
    /// needs them, if any.
    pub(super) fn stored(&mut self, store: u64, bytes: StoredBytes) -> Option<u64> {
        let is_meant = |part: &&mut Part| matches!(part.progress, PartProgress::Storing(by) if by == store);
        let part = self.parts.iter_mut().find(is_meant)?;
        part.progress = PartProgress::Stored(bytes);
        part.name_change
    }

    /// No device has taken the bytes of the store operation `store`, so the log must carry them.
    pub(super) fn store_failed(&mut self, store: u64) {
        for part in &mut self.parts {
            if matches!(part.progress, PartProgress::Storing(by) if by == store) {
                part.progress = PartProgress::ForLog;
            }
        }
    }

    /// Batch `batch` is committed. Returns whether it had bytes of this file.
    pub(super) fn committed(&mut self, batch: u64) -> bool {
        let before = self.parts.len();
        self.parts.retain(|part| !part.is_committing_in(batch));
        self.parts.len() < before
    }

    /// If `batch` has bytes of this file: the number of the oldest change that stays uncommitted, or `next` if there is
    /// none.
    pub(super) fn oldest_after(&self, batch: u64, next: u64) -> Option<u64> {
        self.parts.iter().find(|part| part.is_committing_in(batch))?;
        let later = self.parts.iter().find(|part| !part.is_committing_in(batch));
        let active = self.is_active().then_some(self.first);
        Some(later.map(|part| part.first).or(active).unwrap_or(next))
    }
}

#[cfg(test)]
mod tests;
