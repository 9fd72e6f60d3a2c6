//! Uncommitted bytes of one file. Writes go into the newest layer. Below it are *parts*, which later writes
//! do not change: a rename or link needs them, or they are being stored or committed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::{ChunkGuard, Unflushed};
use bytes::Bytes;
use raftstore::compression::{PROBE_BYTES, looks_random};
use raftstore::meta::{FileState, Ino, Piece, ProjectId};

use super::dirty::{Layer, runs};

/// Longest run of bytes in one piece. It fits into a chunk.
const RUN_BYTES_MAX: usize = 1 << 20;

/// Number of a change, and when it was made on the monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChangeStamp {
    pub(super) number: u64,
    pub(super) at: Duration,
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
    /// When that change was made, on the monotonic clock.
    since: Duration,
    /// The file's attributes after the last write of this part.
    state: FileState,
    /// Number of the rename or link that must not be committed without this part.
    name_change: Option<u64>,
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
    /// Estimated memory for parts that a rename or link needs.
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

/// The parts of a file that a rename or link needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Needs {
    /// Estimated memory for parts that a batch must carry, or that must be stored first.
    pub(super) waiting_bytes: usize,
    pub(super) parts: usize,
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
    /// When that change was made, on the monotonic clock.
    since: Duration,
    /// Nobody can read the file once all changes up to this number are committed: it has lost its last name
    /// and is not open.
    unreadable_since: Option<u64>,
}

impl DirtyFile {
    pub(super) fn new(now: Duration, project: ProjectId) -> Self {
        Self {
            project,
            parts: VecDeque::new(),
            active: Layer::default(),
            first: 0,
            since: now,
            unreadable_since: None,
        }
    }

    pub(super) fn project(&self) -> ProjectId {
        self.project
    }

    /// When the oldest uncommitted change was made.
    pub(super) fn oldest(&self) -> Duration {
        self.parts.front().map_or(self.since, |part| part.since)
    }

    /// Number of the oldest uncommitted change.
    pub(super) fn oldest_number(&self) -> u64 {
        self.parts.front().map_or(self.first, |part| part.first)
    }

    /// When the oldest change was made that is neither being committed nor stored.
    pub(super) fn waiting_since(&self) -> Option<Duration> {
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

    pub(super) fn truncate(&mut self, change: ChangeStamp, size: u64) {
        self.begin(change);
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
            progress,
        });
    }

    /// The rename or link with this number has given the file a name. All bytes that were written before must
    /// be committed with it. `state` has the file's attributes from before the change. Returns whether there
    /// are such bytes.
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
            parts: needs.parts + 1,
            is_storing: needs.is_storing || part.is_storing(),
        })
    }

    /// Drops bytes, because nobody can read the file once all changes up to `number` are committed.
    pub(super) fn forget(&mut self, number: u64) {
        self.active = Layer::default();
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

    /// Gives the stored parts to `batch`, up to the first part that is not stored. If there is no such part
    /// and `has_active` is true, it also gives the newest bytes. `now` has the file's present attributes.
    pub(super) fn commit_rest(
        &mut self,
        ino: Ino,
        batch: u64,
        now: FileState,
        has_active: bool,
    ) -> Vec<FileFlush> {
        let next = self
            .parts
            .iter()
            .take_while(|part| part.is_committing() || part.is_stored());
        let next = next.count();
        let is_last = next == self.parts.len();
        let has_active = has_active && is_last && self.is_active();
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

    /// The store operation `store` has failed. Drops its bytes, unless they fit into the log, or a rename or link
    /// needs them. Returns whether it has dropped any.
    pub(super) fn store_failed(&mut self, store: u64, fits_log: bool) -> bool {
        let before = self.parts.len();
        self.parts.retain_mut(|part| {
            if !matches!(part.progress, PartProgress::Storing(by) if by == store) {
                return true;
            }
            part.progress = PartProgress::ForLog;
            fits_log || part.name_change.is_some()
        });
        self.parts.len() < before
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
