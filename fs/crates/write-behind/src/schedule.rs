//! Chooses what the flusher commits next, and how.
//!
//! The flusher is the task that commits the changes which this node has acknowledged from memory. A database
//! that syncs its own log must wait neither for a file that is being copied, nor for its own pages. So the
//! written bytes of a file take one of two ways:
//! - **Small amounts** travel in Raft's log (*inline*), in a *batch* together with the queue of other
//!   changes. One batch follows the other, and each costs one sync. If a *flush* waits (an fsync, another
//!   call, or a node that needs a lease), the limit is `inline_bytes_max`: 64 to 512 KiB, depending on the
//!   device. Bytes that compress well count less. If nobody waits, it is 64 KiB.
//! - **Larger amounts** are first stored as chunks, outside of the log, by a *store operation*, which takes
//!   the device much longer. Batches continue meanwhile, and the next one after its end commits what is
//!   stored.
//!
//! The flusher calls [`WriteBehindState::plan`] until it returns [`FlushPlan::Idle`]. A plan serves the
//! waiting flushes first. Then it adds the files that are *due*: nobody waits for them, but they are old, or
//! much is pending.
//!
//! No choice here can make an fsync return too early. A flush is answered only when all that it covers has
//! committed, so a file that one plan leaves out only waits for a later plan.
//!
//! A batch that commits more than the files of an fsync also takes the smallest open files along, up to 64
//! KiB, so that later changes do not survive this node's death without them. Two kinds of files are left out.
//! Nobody finds a file without a name after that death. And an application that syncs and overwrites a file
//! decides itself when its bytes are safe: the pages of a database would otherwise travel with each of its
//! commits.
//!
//! # Invariants
//! - A plan is idle while a flush waits only if a batch or a store operation runs, whose end causes a new
//!   plan.
//! - No store operation begins while the result of an earlier one waits for a batch. Stored bytes keep their
//!   memory until that batch has committed.

use std::collections::BTreeSet;

use raftstore::clock::Moment;
use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::kv::KvError;
use raftstore::meta::{Ino, SessionId};

use super::flush_requests::FlushCause;
use super::options::INLINE_BYTES;
use super::pending::{Batch, Files, StoreJob};
use super::state::WriteBehindState;

/// Bytes of open files that a batch carries in the log if nobody waits for it.
const BACKGROUND_INLINE_BYTES_MAX: usize = 64 << 10;

/// Which tasks of the flusher are running.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RunningTasks {
    /// A batch is being committed.
    pub(super) committing: bool,
    /// Number of store operations.
    pub(super) storing_files: usize,
}

/// What the flusher does next.
pub(super) enum FlushPlan {
    /// Store bytes as chunks, under this session.
    StoreFiles(SessionId, StoreJob),
    /// Commit this batch under this session.
    Commit(SessionId, Batch),
    /// There is nothing to start now.
    Idle,
}

/// The files whose bytes the flusher takes next.
#[derive(Default)]
struct FlushSelection {
    /// Files whose bytes travel in the log.
    small: BTreeSet<Ino>,
    /// The files for which an fsync waits.
    synced: BTreeSet<Ino>,
    /// Files whose bytes must be stored first. Those for which somebody waits come first.
    large: Vec<Ino>,
    /// Whether a flush or a due change needs a batch now.
    needs_batch: bool,
}

impl WriteBehindState {
    /// The next step that can start while the `running` tasks continue.
    pub(super) fn plan(&mut self, now: Moment, running: RunningTasks) -> Result<FlushPlan, KvError> {
        let Some(session) = self.session else {
            self.due.clear();
            return Ok(FlushPlan::Idle);
        };

        // Once the last round of due changes has been taken, the next one can begin. It has all that is
        // pending now.
        let is_idle = self.due.is_empty() && !self.queue_is_due();
        if is_idle && (self.is_due(now) || self.is_quota_flush_due(now)?) {
            self.due = self.pending.active_files();
            self.queue_due = self.pending.number();
            self.is_writer_waiting = false;
        }

        let large_bytes = self.budget.large_bytes(&self.options);
        let selection = self.select_files(running.storing_files > 0);
        let has_stored = self.pending.has_stored();

        if running.storing_files < self.options.file_stores_max && !has_stored {
            let mut files = selection.large;
            // A file that is being stored may get a further store operation, so that the network stays busy.
            // But only if no other file needs one, or one long write would keep the others waiting.
            if files.is_empty() && running.storing_files > 0 {
                files = self
                    .pending
                    .streamed_files(self.options.background_bytes.min(large_bytes / 2));
            }
            let job = self
                .pending
                .change()
                .store_files(files.into_iter(), large_bytes)?;
            if let Some(job) = job {
                self.note_storing(job.files.iter().map(|(ino, _)| *ino));
                return Ok(FlushPlan::StoreFiles(session, job));
            }
        }

        // An *early commit* serves files that applications have just closed or renamed (`closed_files.rs`).
        // Its check comes last, because it uses up a budget.
        if !running.committing && (selection.needs_batch || has_stored || self.begin_early_commit(now)) {
            for ino in selection.small {
                self.pending.change().queue_bytes_of(ino)?;
            }
            let batch = self.pending.change().next_batch(self.options.batch_changes_max);
            if let Some(batch) = batch {
                let pending = &self.pending;
                self.due.retain(|ino| pending.is_active(*ino));
                self.flush_requests.mark_batched();
                return Ok(FlushPlan::Commit(session, batch));
            }
        }

        debug_assert!(
            running.committing
                || running.storing_files > 0
                || self
                    .flush_requests
                    .iter()
                    .all(|flush| self.pending.is_committed(&flush.files, flush.number)),
            "a flush waits, and no task works for it"
        );
        Ok(FlushPlan::Idle)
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

    /// Selects the files for waiting flushes, and those that are due. `is_storing` says whether a store
    /// operation runs.
    fn select_files(&mut self, is_storing: bool) -> FlushSelection {
        let (mut selection, flush_bytes) = self.select_for_flushes();
        let mut small = self.small_files();
        // A flush has already chosen chunks for these files.
        for ino in &selection.large {
            small.remove(ino);
        }
        self.add_due(&mut selection, &small, flush_bytes);

        // A batch that carries only the files of fsyncs can serve the next calls of a *series*, too: an
        // application syncs one file after the other, so the batch takes along those that it will probably
        // sync next.
        if !selection.small.is_empty() && selection.small.is_subset(&selection.synced) {
            for ino in self.files_of_series(&selection.small, flush_bytes) {
                selection.small.insert(ino);
                selection.synced.insert(ino);
            }
        }

        // The small open files join the batch, unless it has nothing but locks and the files of fsyncs. Only
        // an fsync may take its files ahead of the others. So a database alone never carries the bytes of
        // other applications.
        if !self.pending.has_only_locks() || !selection.small.is_subset(&selection.synced) {
            selection.small.append(&mut small);
        }

        // Nobody waits for due changes in the queue. So if bytes are being stored, or are about to be, these
        // changes share the batch that will commit those.
        selection.needs_batch |= self.queue_is_due() && selection.large.is_empty() && !is_storing;

        let small = &selection.small;
        selection.large.retain(|ino| !small.contains(ino));
        selection
    }

    /// The open files whose bytes travel with each batch that commits more than the files of an fsync.
    pub(super) fn small_files(&self) -> BTreeSet<Ino> {
        self.pending.small_files(self.background_inline_bytes_max())
    }

    fn background_inline_bytes_max(&self) -> usize {
        self.options.inline_bytes_max.min(BACKGROUND_INLINE_BYTES_MAX)
    }

    /// Selects the files for waiting flushes, in the order of their arrival. Also returns how many bytes the
    /// batch carries for them.
    fn select_for_flushes(&self) -> (FlushSelection, usize) {
        let mut selection = FlushSelection::default();
        let inline_bytes_max = self.options.inline_bytes_max;
        let mut small_bytes = 0;
        // The files of flushes that are small enough for the log, but do not fit into this batch any more.
        let mut overflow: Vec<Ino> = Vec::new();
        let mut overflow_bytes = 0;
        for request in self.flush_requests.iter() {
            if let (FlushCause::Sync, Files::These(files)) = (request.cause, &request.files) {
                selection.synced.extend(files);
            }

            let (files, is_storing) = self.pending.files_to_flush(&request.files, request.number);
            let new = files.iter().filter(|(ino, _)| !selection.small.contains(ino));
            let bytes = self.inline_cost_bytes(new.copied());
            let inodes = files.iter().map(|(ino, _)| *ino);
            if bytes > inline_bytes_max {
                selection.large.extend(inodes);
            } else if small_bytes + bytes > inline_bytes_max {
                overflow.extend(inodes);
                overflow_bytes += bytes;
            } else {
                // If the flush only waits for bytes that are being stored, the queue can wait with them.
                selection.needs_batch |= !is_storing || !files.is_empty();
                small_bytes += bytes;
                selection.small.extend(inodes);
            }
        }

        if overflow_bytes >= self.options.chunk_bytes_max {
            // Together, these small files fill a chunk, so they are stored. With fewer bytes, they stay
            // unselected, and travel in the log with a later batch.
            selection.large.extend(overflow);
        }
        (selection, small_bytes)
    }

    /// What these files, each with its bytes, count against `inline_bytes_max`. Bytes that compress count
    /// less: they are cheap in the log, while a chunk's header and its sync would cost as much as ever.
    fn inline_cost_bytes(&self, files: impl Iterator<Item = (Ino, usize)> + Clone) -> usize {
        let bytes: usize = files.clone().map(|(_, bytes)| bytes).sum();
        // Compression decides nothing if the bytes fit anyway, or if they are too many for any log entry.
        if !(self.options.inline_bytes_max + 1..=*INLINE_BYTES.end()).contains(&bytes) {
            return bytes;
        }

        let shrinking_bytes = files.map(|(ino, _)| self.pending.shrinking_bytes_of(ino)).sum();
        self.compressed_cost_bytes(bytes, shrinking_bytes)
    }

    /// What `bytes` count against `inline_bytes_max` if `shrinking_bytes` of them compress.
    pub(super) fn compressed_cost_bytes(&self, bytes: usize, shrinking_bytes: usize) -> usize {
        // Bytes that compress count with a quarter of their size, which is what `weighted` returns at least.
        let StoredSize(shrunk_bytes) = StoredSize(0).weighted(DecodedSize(shrinking_bytes as u64));
        let stored_bytes = shrunk_bytes as usize + (bytes - shrinking_bytes);
        stored_bytes.max(self.inline_cost_min_bytes(bytes))
    }

    /// The least that `bytes` count, however well they compress. The network carries them uncompressed, so
    /// all files of a batch together must stay within the largest value of `inline_bytes_max`.
    pub(super) fn inline_cost_min_bytes(&self, bytes: usize) -> usize {
        self.options.inline_bytes_max * bytes / *INLINE_BYTES.end()
    }

    /// Adds the files that are due although nobody waits for them. The `small` ones travel with the next
    /// batch anyway. If the others have many bytes, they are stored as chunks. Otherwise they join the batch,
    /// if they fit beside the `flush_bytes` that it carries for waiting flushes.
    fn add_due(&mut self, selection: &mut FlushSelection, small: &BTreeSet<Ino>, flush_bytes: usize) {
        let (due, _) = self
            .pending
            .files_to_flush(&Files::These(std::mem::take(&mut self.due)), u64::MAX);
        let others = due.iter().filter(|(ino, _)| !small.contains(ino));
        let bytes: usize = others.map(|(_, bytes)| bytes).sum();
        self.due = due.into_iter().map(|(ino, _)| ino).collect();

        if bytes > self.background_inline_bytes_max() {
            self.due.retain(|ino| !small.contains(ino));
            selection.large.extend(&self.due);
        } else if flush_bytes + bytes <= self.options.inline_bytes_max {
            selection.needs_batch |= !self.due.is_empty();
            selection.small.extend(&self.due);
        }
    }
}
