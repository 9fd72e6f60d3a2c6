//! Commits soon what applications have finished: a file that they have closed, or a name that they have given.
//!
//! Few bytes enter the queue at their close, so no later change passes them. With more, the call waits for their commit.
//! So no call waits for the large file of another application.

use std::collections::BTreeSet;
use std::time::Duration;

use bramble_backend::{BackendError, FileClose};
use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{FileKind, Ino, Inode, Op, RenameMode};

use super::state::WriteBehindState;

/// Early commits keep this distance. It is a little less than the flusher's tick.
const EARLY_INTERVAL: Duration = Duration::from_millis(400);
/// The budget gains one commit in this time.
const REFILL_INTERVAL: Duration = Duration::from_secs(5);
/// The early commit of fewer bytes would write several times as many.
const UPLOAD_BYTES_MIN: u64 = 4096;
/// So many closed bytes are worth an early commit also if they only replace others.
const REWRITE_BYTES_MIN: usize = 64 << 10;
/// Repeated closes get so many early commits in a row. That is enough for a few commands that fill one file.
const REPEATED_COMMITS_MAX: u32 = 3;
/// See [`WriteBehindState::pause_bulk`]. A database that is in use syncs more often.
const BULK_PAUSE: Duration = Duration::from_secs(30);
/// So many times `closed_bytes_max` fill a chunk. A smaller one is not worth its sync.
const BULK_FACTOR: usize = 4;

/// Decides how much of the budget a change may use.
#[derive(Clone, Copy)]
enum FinishedChange {
    /// It needs no budget.
    Upload,
    Tiny,
    /// Each command of a script closes the script's log, and finishes nothing.
    Repeated,
}

/// A web application stores an upload, and syncs only its row in a database, which may run on another node. After a
/// failover, that row must not point to a missing file. But PHP also rewrites a session file in each request, so a budget
/// bounds the wear from all that adds little to its file.
#[derive(Default)]
pub(super) struct EarlyCommits {
    /// The queue must commit up to this number in any case.
    uploads_upto: u64,
    /// The queue must commit up to this number if the budget allows it.
    tiny_upto: u64,
    /// The queue must commit up to this number if the budget is nearly whole.
    repeated_upto: u64,
    next_at: Moment,
    /// When the budget is whole again.
    refilled_at: Moment,
}

impl EarlyCommits {
    fn note(&mut self, number: u64, change: FinishedChange) {
        match change {
            FinishedChange::Upload => self.uploads_upto = number,
            FinishedChange::Tiny => self.tiny_upto = number,
            FinishedChange::Repeated => self.repeated_upto = number,
        }
    }

    pub(super) fn note_name(&mut self, number: u64, inode: &Inode) {
        if inode.kind == FileKind::Directory || inode.size >= UPLOAD_BYTES_MIN {
            self.note(number, FinishedChange::Upload);
        } else {
            self.note(number, FinishedChange::Tiny);
        }
    }
}

impl WriteBehindState {
    /// Whether closed files may gather for a chunk, which spares their second write by the merger.
    pub(super) fn allows_bulk(&self, now: Moment) -> bool {
        now >= self.bulk_paused_until
    }

    /// The queue should wait for no such chunk: an application syncs, or the devices are slow to take one.
    pub(super) fn pause_bulk(&mut self, now: Moment) {
        self.bulk_paused_until = now + BULK_PAUSE;
    }

    /// Whether an early commit must begin now.
    pub(super) fn begin_early_commit(&mut self, now: Moment) -> bool {
        let early = &mut self.early;
        if now < early.next_at {
            return false;
        }
        if !self.pending.has_queued(early.uploads_upto) {
            let refilled_at = early.refilled_at.max(now) + REFILL_INTERVAL;
            let is_allowed = |upto, commits_max: u32| {
                refilled_at <= now + REFILL_INTERVAL * commits_max && self.pending.has_queued(upto)
            };
            if !is_allowed(early.tiny_upto, self.options.early_commits_max)
                && !is_allowed(early.repeated_upto, REPEATED_COMMITS_MAX)
            {
                return false;
            }
            early.refilled_at = refilled_at;
        }
        early.next_at = now + EARLY_INTERVAL;
        self.queue_due = self.pending.number();
        true
    }

    /// See [`bramble_backend::Backend::begin_close`]. Returns whether the call must wait for the commit of the file's bytes.
    pub(super) fn close_file(
        &mut self,
        ino: Ino,
        close: FileClose,
        now: Moment,
    ) -> Result<bool, BackendError> {
        // The daemon before may have ended during this call. If the session ended, too, this one has never had the bytes.
        self.failure()?;
        let limit_bytes = self.options.closed_bytes_max;
        if !self.queue_if_small(ino)? {
            return Ok(true);
        }
        if self.pending.sizes_of(ino).closed_bytes == 0 {
            return Ok(false);
        }
        let change = self.classify(ino, close)?;
        self.early.note(self.pending.number(), change);
        let node_limit_bytes = limit_bytes * if self.allows_bulk(now) { BULK_FACTOR } else { 1 };
        // Of a slow copy, only the end is uncommitted. Another node may remove its source next.
        Ok(close.written_bytes > limit_bytes as u64 || self.pending.sizes().closed_bytes > node_limit_bytes)
    }

    /// The growth counts from the open, because another application's fsync may have committed most of an upload.
    fn classify(&self, ino: Ino, close: FileClose) -> Result<FinishedChange, KvError> {
        if self.pending.sizes_of(ino).closed_bytes >= REWRITE_BYTES_MIN {
            return Ok(FinishedChange::Upload);
        }
        if close.is_repeated {
            return Ok(FinishedChange::Repeated);
        }

        let size_bytes = self.reader_ref().inode(ino)?.map_or(0, |inode| inode.size);
        if size_bytes.saturating_sub(close.earlier_size_bytes) >= UPLOAD_BYTES_MIN {
            Ok(FinishedChange::Upload)
        } else {
            Ok(FinishedChange::Tiny)
        }
    }

    /// Puts the file's bytes into the queue, as closed ones. Returns false if they are too many.
    fn queue_if_small(&mut self, ino: Ino) -> Result<bool, KvError> {
        let sizes = self.pending.sizes_of(ino);
        let open_bytes = sizes.cost_bytes - sizes.closed_bytes;
        // Nobody finds a file without a name after a failover.
        if open_bytes == 0 || self.reader_ref().inode(ino)?.is_none_or(|inode| inode.nlink == 0) {
            return Ok(true);
        }
        if open_bytes > self.options.closed_bytes_max {
            return Ok(false);
        }
        self.pending.change().queue_closed(ino)?;
        Ok(true)
    }

    /// The inodes to which `op` gives a name. Must be called before the change is made.
    pub(super) fn named_inodes(&self, op: &Op) -> Result<Vec<Inode>, KvError> {
        let reader = self.reader_ref();
        let at = |parent: &Ino, name: &[u8]| {
            Ok::<_, KvError>(reader.lookup(*parent, name)?.map(|entry| entry.ino))
        };
        let named = match op {
            Op::Link { ino, .. } => [Some(*ino), None],
            Op::Rename {
                parent,
                name,
                new_parent,
                new_name,
                mode: RenameMode::Exchange,
            } => [at(parent, name)?, at(new_parent, new_name)?],
            Op::Rename { parent, name, .. } => [at(parent, name)?, None],
            _ => [None; 2],
        };
        let inodes = named.into_iter().flatten().map(|ino| reader.inode(ino));
        inodes.filter_map(Result::transpose).collect()
    }

    /// A new name closes the bytes that its file has. Returns the files that have too many for the queue.
    pub(super) fn close_named(&mut self, named: &[Inode]) -> Result<BTreeSet<Ino>, KvError> {
        let mut large = BTreeSet::new();
        for inode in named {
            if !self.queue_if_small(inode.ino)? {
                large.insert(inode.ino);
            }
        }
        Ok(large)
    }
}
