//! Chooses what the flusher commits next, and how. There are two ways:
//! - **Small amounts** of data travel in the log, together with the queue. One batch follows the other, and
//!   each costs one sync.
//! - **Larger amounts** are stored as chunks first, which takes the device much longer. Batches continue
//!   meanwhile, so a program that syncs little data does not wait for what others have written. The next
//!   batch commits what is stored.
//!
//! All later changes of names wait for the bytes that a change of a name needs, and so does every fsync. So
//! these bytes are stored in parallel to all others, and at once if no batch can carry them.

use std::collections::BTreeSet;

use raftstore::clock::Moment;
use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::kv::KvError;
use raftstore::meta::{COMPRESSION_LEVEL, Ino, SessionId};

use super::flush_requests::FlushCause;
use super::options::INLINE_BYTES;
use super::pending::{Batch, BatchFiles, Files, StoreJob, WaitingName};
use super::state::WriteBehindState;

/// Bytes that a batch carries in the log if nobody waits for it.
const BACKGROUND_INLINE_BYTES_MAX: usize = 64 << 10;

/// Which tasks of the flusher are running.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RunningTasks {
    /// A batch is being committed.
    pub(super) committing: bool,
    /// Store operations for bytes that no change of a name needs.
    pub(super) storing_files: usize,
    /// Bytes that a change of a name needs are being stored.
    pub(super) storing_names: bool,
}

/// What the flusher does next.
pub(super) enum FlushPlan {
    /// Store bytes that no change of a name needs as chunks, under this session.
    StoreFiles(SessionId, StoreJob),
    /// Store bytes that a change of a name needs as chunks, under this session.
    StoreNames(SessionId, StoreJob),
    /// Commit this batch under this session.
    Commit(SessionId, Batch),
    /// There is nothing to start now.
    Idle,
}

/// The files whose bytes the flusher takes next.
#[derive(Default)]
struct FlushSelection {
    /// Files whose bytes travel in the log.
    batch: BatchFiles,
    /// Files whose bytes must be stored first. Those for which somebody waits come first.
    large: Vec<Ino>,
    /// Whether a batch is needed now, even if nothing stored waits for one.
    needs_batch: bool,
    /// Whether a batch can commit stored bytes.
    has_stored: bool,
}

impl WriteBehindState {
    /// The next step that can start while the `running` tasks continue.
    pub(super) fn plan(&mut self, now: Moment, running: RunningTasks) -> Result<FlushPlan, KvError> {
        let Some(session) = self.session else {
            self.due.clear();
            return Ok(FlushPlan::Idle);
        };
        let is_idle = self.due.is_empty() && !self.queue_is_due();
        // A new flush takes the queue and the closed files along, so the budget need not pay for them.
        let may_be_early = is_idle && self.flush_requests.unbatched() == 0;
        if is_idle && (self.is_due(now) || self.is_quota_flush_due(now)?) {
            self.due = self.pending.dirty_files();
            self.queue_due = self.pending.number();
            self.is_writer_waiting = false;
        } else if may_be_early && self.early.begin(now, &self.pending, &self.options) {
            self.due = self.pending.closed_files();
            self.queue_due = self.pending.number();
        }
        let large_bytes = self.budget.large_bytes(&self.options);
        if !running.storing_names {
            let names = self.names_to_store();
            if let Some(job) = self.pending.store_names(&names, large_bytes) {
                self.flush_requests.mark_batched();
                return Ok(FlushPlan::StoreNames(session, job));
            }
        }
        let selection = self.select_files(running.storing_files > 0 || running.storing_names);
        let has_stored = selection.has_stored;
        if running.storing_files < self.options.file_stores_max && !has_stored {
            let mut files = selection.large;
            // Other files come first, or one long write would keep them waiting.
            if files.is_empty() && running.storing_files > 0 {
                files = self
                    .pending
                    .streamed_files(self.options.background_bytes.min(large_bytes / 2));
            }
            let job = self.pending.store_files(files.into_iter(), large_bytes)?;
            if let Some(job) = job {
                self.note_storing(job.files.iter().map(|(ino, _)| *ino));
                return Ok(FlushPlan::StoreFiles(session, job));
            }
        }
        if running.committing || (!selection.needs_batch && !has_stored) {
            return Ok(FlushPlan::Idle);
        }
        let inline_bytes_max = self.options.inline_bytes_max;
        let Some(batch) = self.pending.next_batch(&selection.batch, inline_bytes_max)? else {
            return Ok(FlushPlan::Idle);
        };
        let pending = &self.pending;
        self.due.retain(|ino| pending.is_active(*ino));
        self.flush_requests.mark_batched();
        Ok(FlushPlan::Commit(session, batch))
    }

    /// Whether queued changes are due, although nobody waits for them.
    fn queue_is_due(&self) -> bool {
        self.pending.has_queued(self.queue_due)
    }

    /// Notes that these files' bytes are being stored.
    fn note_storing(&mut self, files: impl Iterator<Item = Ino>) {
        for ino in files {
            self.due.remove(&ino);
        }
        self.flush_requests.mark_batched();
    }

    /// The changes of names whose files' bytes must be stored now. The others wait for a batch that carries
    /// their bytes.
    fn names_to_store(&self) -> Vec<WaitingName> {
        let inline_bytes_max = self.options.inline_bytes_max;
        let (mut names, is_blocked) = self.pending.waiting_names(inline_bytes_max);
        let sum = |names: &[WaitingName]| names.iter().map(|name| name.bytes).sum::<usize>();
        if is_blocked || names.is_empty() {
            return names;
        }
        if self.flush_requests.iter().next().is_none() {
            let due = names.partition_point(|name| name.number <= self.queue_due);
            if sum(&names[..due]) > self.background_inline_bytes_max() {
                names.truncate(due);
                return names;
            }
        }
        let mut carried_bytes = 0;
        let carried = names.iter().take_while(|name| {
            carried_bytes += name.bytes;
            carried_bytes <= inline_bytes_max
        });
        names.drain(..carried.count());
        // Many small files fill a chunk. Fewer of them wait for the next batch.
        let is_worth_it = names.iter().any(|name| name.bytes > inline_bytes_max)
            || sum(&names) >= self.options.chunk_bytes_max;
        if is_worth_it { names } else { Vec::new() }
    }

    /// Selects the files for waiting flushes, and those that are due. `is_storing` says whether a store operation runs.
    fn select_files(&mut self, is_storing: bool) -> FlushSelection {
        let (mut selection, synced_bytes) = self.select_for_flushes();
        let mut small = self.small_files();
        // Their own flushes wait for these files' chunks.
        for ino in &selection.large {
            small.remove(ino);
        }
        let mut has_closed = false;
        if self.flush_requests.iter().next().is_some() {
            // A row must not point to an empty upload for long. No flush waits for a large one.
            let closed = self.pending.closed_files();
            has_closed = !closed.is_disjoint(&small);
            self.due.extend(closed.difference(&small));
        }
        self.add_due(&mut selection, &small, synced_bytes);
        // Only an fsync may take its files ahead. So a database alone never carries the bytes of other programs.
        if has_closed
            || self.pending.has_names()
            || self.pending.has_stored()
            || !selection.batch.small.is_subset(&selection.batch.synced)
        {
            selection.batch.small.append(&mut small);
        }
        let cut_limit = self.pending.cut_limit(&selection.batch, u64::MAX);
        if cut_limit < u64::MAX {
            self.add_for_truncations(&mut selection, cut_limit);
        }
        selection.has_stored = self.pending.can_commit_stored(&selection.batch, cut_limit);
        // Nobody waits for these queued changes. If bytes are being stored, they can share the batch that
        // will commit those.
        selection.needs_batch |= self.queue_is_due() && selection.large.is_empty() && !is_storing;
        let small = &selection.batch.small;
        selection.large.retain(|ino| !small.contains(ino));
        selection
    }

    /// The files whose bytes travel with each batch that commits more than the files of an fsync.
    pub(super) fn small_files(&self) -> BTreeSet<Ino> {
        let open_bytes_max = self.background_inline_bytes_max();
        self.pending
            .small_files(open_bytes_max, self.options.closed_bytes_max)
    }

    fn background_inline_bytes_max(&self) -> usize {
        self.options.inline_bytes_max.min(BACKGROUND_INLINE_BYTES_MAX)
    }

    /// Selects the files for waiting flushes. Also returns what the batch carries for them.
    fn select_for_flushes(&self) -> (FlushSelection, usize) {
        let mut selection = FlushSelection::default();
        let inline_bytes_max = self.options.inline_bytes_max;
        let mut small_bytes = 0;
        let mut overflow: Vec<Ino> = Vec::new();
        let mut overflow_bytes = 0;
        for request in self.flush_requests.iter() {
            if let (FlushCause::Sync, Files::These(files)) = (request.cause, &request.files) {
                selection.batch.synced.extend(files);
            }
            let (files, is_storing) = self.pending.files_to_flush(&request.files, request.number);
            let new = files
                .iter()
                .filter(|(ino, _)| !selection.batch.small.contains(ino));
            let bytes = self.inline_cost_bytes(new.copied());
            let inodes = files.iter().map(|(ino, _)| *ino);
            if bytes > inline_bytes_max {
                selection.large.extend(inodes);
            } else if small_bytes + bytes > inline_bytes_max {
                overflow.extend(inodes);
                overflow_bytes += bytes;
            } else {
                // If the flush must wait for bytes that are being stored, the queue can wait with them.
                let queued = !is_storing && self.pending.has_queued(request.number);
                selection.needs_batch |= queued || !files.is_empty();
                small_bytes += bytes;
                selection.batch.small.extend(inodes);
            }
        }
        if overflow_bytes >= self.options.chunk_bytes_max {
            // Many small files fill a chunk. Fewer of them wait for the next batch.
            selection.large.extend(overflow);
        }
        (selection, small_bytes)
    }

    /// What these files count against `inline_bytes_max`. A chunk's header and its sync do not shrink with its data. So the
    /// log carries more of data that shrinks.
    fn inline_cost_bytes(&self, files: impl Iterator<Item = (Ino, usize)> + Clone) -> usize {
        let bytes: usize = files.clone().map(|(_, bytes)| bytes).sum();
        let (limit_bytes, decoded_bytes_max) = (self.options.inline_bytes_max, *INLINE_BYTES.end());
        if !(limit_bytes + 1..=decoded_bytes_max).contains(&bytes)
            || !self
                .reader_ref()
                .feature_level()
                .is_ok_and(|level| level >= COMPRESSION_LEVEL)
        {
            return bytes;
        }
        let shrinking_bytes: usize = files.map(|(ino, _)| self.pending.shrinking_bytes_of(ino)).sum();
        let StoredSize(shrunk_bytes) = StoredSize(0).weighted(DecodedSize(shrinking_bytes as u64));
        let stored_bytes = shrunk_bytes as usize + (bytes - shrinking_bytes);
        // The network carries the decoded bytes, so all flushes of a batch together must stay below their limit.
        stored_bytes.max(limit_bytes * bytes / decoded_bytes_max)
    }

    /// Adds the files that are due although nobody waits for them. The `small` ones travel with the next batch anyway.
    fn add_due(&mut self, selection: &mut FlushSelection, small: &BTreeSet<Ino>, synced_bytes: usize) {
        let (due, _) = self
            .pending
            .files_to_flush(&Files::These(std::mem::take(&mut self.due)), u64::MAX);
        let others = due.iter().filter(|(ino, _)| !small.contains(ino));
        let bytes: usize = others.map(|(_, bytes)| bytes).sum();
        self.due = due.into_iter().map(|(ino, _)| ino).collect();
        if bytes > self.background_inline_bytes_max() {
            self.due.retain(|ino| !small.contains(ino));
            selection.large.extend(&self.due);
        } else if synced_bytes + bytes <= self.options.inline_bytes_max {
            selection.needs_batch |= !self.due.is_empty();
            selection.batch.small.extend(&self.due);
        }
    }

    /// If a truncation holds up a file that must commit, stores the older bytes for which it waits.
    fn add_for_truncations(&mut self, selection: &mut FlushSelection, cut_limit: u64) {
        let mut wanted = self.due.clone();
        for request in self.flush_requests.iter() {
            let (files, _) = self.pending.files_to_flush(&request.files, request.number);
            wanted.extend(files.into_iter().map(|(ino, _)| ino));
        }
        let held = self.pending.held_files(&selection.batch, &wanted, cut_limit);
        let Some(last_cut) = held.iter().map(|(_, cut)| *cut).max() else {
            return;
        };
        // Also a small file is stored. In memory, each further truncation would make it wait for newer bytes.
        let held = held
            .into_iter()
            .map(|(ino, _)| ino)
            .filter(|ino| wanted.contains(ino));
        let held = Vec::from_iter(held);
        selection.batch.small.retain(|ino| !held.contains(ino));
        selection.large.extend(held);
        selection.large.extend(self.pending.ordered_before(last_cut));
        self.queue_due = self.queue_due.max(last_cut);
    }
}
