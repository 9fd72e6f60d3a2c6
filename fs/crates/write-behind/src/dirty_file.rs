//! The uncommitted bytes of one file, on their way from a write to its commit.
//!
//! An application may go on writing while earlier bytes are being committed. So a [`DirtyFile`] is a stack of
//! layers, which a read sees over the committed contents. Writes and truncations go into the top one, the
//! *active* layer. When its bytes must commit, it becomes a *part*, and a new active layer begins. A part
//! passes these stages:
//! 1. *Storing*, only for large amounts: a *store operation* writes its bytes as chunks, immutable pieces on
//!    the devices of several nodes. The bytes of other parts travel in Raft's log.
//! 2. *Queued*: it has an entry in the node's queue of changes.
//! 3. *Batched*: it is in the *batch*, the front of the queue that is being committed. After the commit, it
//!    is dropped.
//!
//! The parts of a file commit oldest first, so newer bytes always end up on top. A part that is ready
//! therefore waits for an older one that is still being stored. `Pending` owns all dirty files and the queue,
//! and makes all calls here, under the node's one lock. The invariants are at [`DirtyFile`].

mod invariants;

use std::collections::VecDeque;
use std::ops::RangeBounds;
use std::sync::Arc;

use bramble_backend::{ChunkGuard, Unflushed};
use bytes::Bytes;
use raftstore::clock::Moment;
use raftstore::compression::{PROBE_BYTES, looks_random};
use raftstore::meta::{FileState, Ino, Piece, ProjectId};

pub(super) use self::invariants::QueuedParts;
use super::dirty::{Layer, runs};

/// A *run* is a range of consecutive bytes that commits as one piece. This is the longest one, which still
/// fits into a chunk.
const RUN_BYTES_MAX: usize = 1 << 20;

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

/// How the bytes of a [`Part`] reach the cluster.
enum PartRoute {
    /// The log entry of its batch carries them.
    Log,
    /// The store operation with this number is storing them as chunks.
    Storing(u64),
    /// They are in chunks, to which the log entry refers.
    Stored(StoredBytes),
}

/// Writes that are committed together. Later writes go on top of them.
struct Part {
    layer: Layer,
    /// The oldest change in this part.
    first: ChangeStamp,
    /// The file's attributes after the last write of this part.
    state: FileState,
    route: PartRoute,
    /// A close, a rename or a link has covered these bytes, so they count against the limit beyond which a
    /// close waits for the commit (`closed_files.rs`).
    is_closed: bool,
    is_batched: bool,
}

impl Part {
    fn sizes(&self) -> Sizes {
        Sizes::of(&self.layer, !self.is_batched && self.is_for_log(), self.is_closed)
    }

    /// Edits this part, and keeps the `total` of the file's parts right.
    fn edit(&mut self, total: &mut Sizes, edit: impl FnOnce(&mut Self)) {
        let before = self.sizes();
        edit(self);
        *total = total.with(before, self.sizes());
    }

    fn is_storing(&self) -> bool {
        matches!(self.route, PartRoute::Storing(_))
    }

    fn is_for_log(&self) -> bool {
        matches!(self.route, PartRoute::Log)
    }
}

/// Memory and bytes of a [`DirtyFile`], or of all of them. Bytes *wait* if they are in the active layer, or
/// in a part for the log that is in no batch yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sizes {
    /// Written bytes alone.
    pub(super) written_bytes: usize,
    /// Estimated memory.
    pub(super) cost_bytes: usize,
    /// The part of `cost_bytes` that waits.
    pub(super) waiting_bytes: usize,
    /// The part of `cost_bytes` that a close, a rename or a link has covered.
    pub(super) closed_bytes: usize,
    /// See [`Layer::logged_bytes`].
    pub(super) logged_bytes: usize,
    /// The part of `logged_bytes` that waits.
    pub(super) waiting_logged_bytes: usize,
    /// Files with bytes that were written after their last part.
    pub(super) active_files: usize,
}

impl Sizes {
    fn of(layer: &Layer, is_waiting: bool, is_closed: bool) -> Self {
        let cost_bytes = layer.cost_bytes();
        let logged_bytes = layer.logged_bytes;
        Self {
            written_bytes: layer.bytes(),
            cost_bytes,
            waiting_bytes: if is_waiting { cost_bytes } else { 0 },
            closed_bytes: if is_closed { cost_bytes } else { 0 },
            logged_bytes,
            waiting_logged_bytes: if is_waiting { logged_bytes } else { 0 },
            active_files: 0,
        }
    }

    /// The new total after one file has changed from `before` to `after`.
    pub(super) fn with(self, before: Self, after: Self) -> Self {
        let change = |field: fn(&Self) -> usize| {
            debug_assert!(
                field(&self) >= field(&before),
                "a total lacks the bytes of a file"
            );
            (field(&self) + field(&after)).saturating_sub(field(&before))
        };
        Self {
            written_bytes: change(|sizes| sizes.written_bytes),
            cost_bytes: change(|sizes| sizes.cost_bytes),
            waiting_bytes: change(|sizes| sizes.waiting_bytes),
            closed_bytes: change(|sizes| sizes.closed_bytes),
            logged_bytes: change(|sizes| sizes.logged_bytes),
            waiting_logged_bytes: change(|sizes| sizes.waiting_logged_bytes),
            active_files: change(|sizes| sizes.active_files),
        }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        self.with(Self::default(), other)
    }
}

/// Uncommitted bytes of one file.
///
/// # Invariants
/// - The batched parts come first, then the other queued ones, then one that is being stored.
/// - The parts are in the order of their changes, and no closed part follows an open one.
/// - The file has uncommitted changes, no layer has a byte twice, and each total is its sum.
pub(super) struct DirtyFile {
    /// The project, a directory tree, whose quota the bytes use.
    project: ProjectId,
    /// Oldest first. They are committed in this order.
    parts: VecDeque<Part>,
    /// The total of `parts`. It is kept up to date, because a sum can be slow: a daemon that continues the
    /// mount of an earlier one can have a part for each write.
    part_sizes: Sizes,
    /// This many parts at the front have an entry in the queue. If a further part follows, it is being
    /// stored.
    queued: usize,
    /// This many parts at the front are in the batch that is being committed.
    batched: usize,
    /// Bytes that were written after the last part.
    active: Layer,
    /// The oldest change in `active`.
    first: ChangeStamp,
    /// Nobody can read the file once all changes up to this number are committed: it has lost its last name
    /// and is not open.
    unreadable_since: Option<u64>,
    /// A batch usually takes the active bytes of small files along, so that later changes do not commit
    /// before them. It leaves this file out. Either the file has no name, or it is a database, whose
    /// application syncs it when it must be safe.
    pub(super) may_lag: bool,
}

impl DirtyFile {
    pub(super) fn new(first: ChangeStamp, project: ProjectId) -> Self {
        Self {
            project,
            parts: VecDeque::new(),
            part_sizes: Sizes::default(),
            queued: 0,
            batched: 0,
            active: Layer::default(),
            first,
            unreadable_since: None,
            may_lag: false,
        }
    }

    pub(super) fn project(&self) -> ProjectId {
        self.project
    }

    /// The oldest uncommitted change.
    pub(super) fn oldest(&self) -> ChangeStamp {
        self.parts.front().map_or(self.first, |part| part.first)
    }

    /// The oldest change that stays uncommitted after the present batch.
    pub(super) fn oldest_unbatched(&self) -> Option<ChangeStamp> {
        let part = self.parts.get(self.batched).map(|part| part.first);
        part.or(self.is_active().then_some(self.first))
    }

    /// When the oldest change was made that is neither in a batch nor being stored.
    pub(super) fn waiting_since(&self) -> Option<Moment> {
        let queued = self.parts.range(self.batched..self.queued).next();
        let oldest = queued.map(|part| part.first);
        Some(oldest.or(self.is_active().then_some(self.first))?.at)
    }

    /// Whether anything was written after the last part.
    pub(super) fn is_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// Whether a change up to `number` was written after the last part.
    pub(super) fn is_active_upto(&self, number: u64) -> bool {
        self.is_active() && self.first.number <= number
    }

    /// Estimated memory for bytes that were written after the last part.
    pub(super) fn active_cost_bytes(&self) -> usize {
        self.active.cost_bytes()
    }

    /// How many of the active bytes probably compress.
    pub(super) fn active_shrinking_bytes(&self) -> usize {
        let pieces = self
            .active
            .ranges()
            .flat_map(|(_, bytes)| bytes.as_chunks::<PROBE_BYTES>().0);
        pieces.filter(|piece| !looks_random(*piece)).count() * PROBE_BYTES
    }

    /// Whether the file has no uncommitted bytes.
    pub(super) fn is_clean(&self) -> bool {
        self.parts.is_empty() && self.active.is_empty()
    }

    /// Whether a part is being stored. Later bytes must not be committed before it.
    pub(super) fn is_storing(&self) -> bool {
        self.queued < self.parts.len()
    }

    pub(super) fn sizes(&self) -> Sizes {
        // The active layer is in no batch, and no close has covered it.
        let is_waiting = true;
        let is_closed = false;
        self.part_sizes.plus(Sizes {
            active_files: usize::from(self.is_active()),
            ..Sizes::of(&self.active, is_waiting, is_closed)
        })
    }

    pub(super) fn write(&mut self, change: ChangeStamp, offset: u64, data: Bytes) {
        self.begin(change);
        self.active.write(offset, data);
    }

    pub(super) fn truncate(&mut self, change: ChangeStamp, size: u64) {
        self.begin(change);
        self.active.truncate(size);
    }

    /// Remembers `change` if it is the first one in the active layer.
    fn begin(&mut self, change: ChangeStamp) {
        if self.active.is_empty() {
            self.first = change;
        }
    }

    /// What a read of `start..end` must lay over the committed bytes: all layers, the oldest first.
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
    fn end_part(&mut self, state: FileState, route: PartRoute) {
        let part = Part {
            layer: std::mem::take(&mut self.active),
            first: self.first,
            state,
            route,
            is_closed: false,
            is_batched: false,
        };
        self.part_sizes = self.part_sizes.plus(part.sizes());
        self.parts.push_back(part);
    }

    fn drop_parts(&mut self, positions: impl RangeBounds<usize>) {
        for part in self.parts.drain(positions) {
            self.part_sizes = self.part_sizes.with(part.sizes(), Sizes::default());
        }
    }

    /// Lets the log carry all bytes that are not in chunks yet, and makes a part of the active ones.
    ///
    /// That includes parts that are being stored. Their store operation can also have the large files of
    /// other applications, for which this file must not wait. So these parts will ignore its result. No file
    /// ever refers to those copies in the chunks, so the bytes still commit only once.
    ///
    /// `has_last_entry` says that the last entry of the queue belongs to this file, and is in no batch. The
    /// active bytes then join that part.
    pub(super) fn route_to_log(&mut self, attributes: FileState, has_last_entry: bool) {
        let may_join = has_last_entry && !self.is_storing();
        for part in self
            .parts
            .range_mut(self.queued..)
            .filter(|part| part.is_storing())
        {
            part.edit(&mut self.part_sizes, |part| part.route = PartRoute::Log);
        }

        match self.parts.back_mut() {
            _ if self.active.is_empty() => {}
            Some(last) if may_join && last.is_for_log() => last.edit(&mut self.part_sizes, |last| {
                last.layer.absorb(std::mem::take(&mut self.active));
                last.state = attributes;
            }),
            _ => self.end_part(attributes, PartRoute::Log),
        }
    }

    /// Counts the next parts as queued, up to the first one that is still being stored. Returns their number,
    /// and the caller adds as many entries to the queue. `attributes` are the file's present ones.
    pub(super) fn queue_ready_parts(&mut self, attributes: FileState) -> usize {
        let before = self.queued;
        let layers = self.parts.len() + usize::from(self.is_active());
        for part in self
            .parts
            .range_mut(before..)
            .take_while(|part| !part.is_storing())
        {
            self.queued += 1;
            // The part commits after all changes that are in the queue now. So it takes the present mode and
            // times, or it would undo a later `chmod`. It takes the present size and version only if it is
            // the top layer. Otherwise the later bytes bring those with them.
            let contents = if self.queued == layers {
                attributes
            } else {
                part.state
            };
            part.state = FileState {
                size: contents.size,
                data_version: contents.data_version,
                ..attributes
            };
        }
        self.queued - before
    }

    /// Counts all parts as closed. The caller has made a part of the active bytes before.
    pub(super) fn mark_closed(&mut self) {
        for part in self.parts.iter_mut().rev().take_while(|part| !part.is_closed) {
            part.edit(&mut self.part_sizes, |part| part.is_closed = true);
        }
    }

    /// Drops bytes, because nobody can read the file once all changes up to `number` are committed. Queued
    /// parts stay: they can be committed before the file loses its name.
    pub(super) fn forget(&mut self, number: u64) {
        self.unreadable_since.get_or_insert(number);
        let logged_bytes = self.sizes().logged_bytes;
        self.drop_parts(self.queued..);
        self.active = Layer::default();

        let dropped_bytes = logged_bytes - self.part_sizes.logged_bytes;
        // The mount log, which keeps uncommitted changes for the next daemon, frees those of a file in their
        // order. So the dropped ones take memory there until the last queued part has committed.
        if let Some(last) = self.parts.back_mut() {
            last.edit(&mut self.part_sizes, |last| {
                last.layer.logged_bytes += dropped_bytes
            });
        }
    }

    /// Whether nobody can read the file once all changes up to `number` are committed.
    pub(super) fn is_unreadable_after(&self, number: u64) -> bool {
        self.unreadable_since.is_some_and(|since| since <= number)
    }

    /// The bytes that the log must carry for the first part that is in no batch.
    pub(super) fn next_payload_bytes(&self) -> usize {
        let next = self.parts.get(self.batched).filter(|part| part.is_for_log());
        next.map_or(0, |part| part.layer.bytes())
    }

    /// Gives the oldest part that is in no batch to the batch that is being formed.
    pub(super) fn batch_part(&mut self, ino: Ino) -> FileFlush {
        assert!(self.batched < self.queued, "an entry of the queue has no part");
        let part = &mut self.parts[self.batched];
        part.edit(&mut self.part_sizes, |part| part.is_batched = true);
        self.batched += 1;

        let contents = match &part.route {
            PartRoute::Stored(stored) => Contents::Stored(stored.clone()),
            _ => Contents::InMemory(runs(part.layer.ranges(), RUN_BYTES_MAX)),
        };
        FileFlush {
            ino,
            cut: part.layer.cut(),
            contents,
            state: part.state,
        }
    }

    /// The present batch is committed, and this node has applied it. So a read finds the bytes of its parts
    /// in the committed contents from now on.
    pub(super) fn committed(&mut self) {
        self.drop_parts(..self.batched);
        self.queued -= std::mem::take(&mut self.batched);
    }

    /// Makes a part of the active bytes, for the store operation with the number `store`. Returns its runs.
    pub(super) fn store_active(&mut self, store: u64, attributes: FileState) -> Vec<(u64, Bytes)> {
        let store_runs = runs(self.active.ranges(), RUN_BYTES_MAX);
        self.end_part(attributes, PartRoute::Storing(store));
        store_runs
    }

    /// The store operation `store` has ended. `bytes` is `None` if the devices have refused the chunks, and
    /// the log then carries the part. Does nothing if the part has been dropped or routed to the log
    /// meanwhile.
    pub(super) fn end_store(&mut self, store: u64, bytes: Option<StoredBytes>) {
        let is_meant = |part: &&mut Part| matches!(part.route, PartRoute::Storing(by) if by == store);
        if let Some(part) = self.parts.iter_mut().find(is_meant) {
            let route = bytes.map_or(PartRoute::Log, PartRoute::Stored);
            part.edit(&mut self.part_sizes, |part| part.route = route);
        }
    }
}

#[cfg(test)]
mod tests;
