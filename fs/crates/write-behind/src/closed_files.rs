//! Commits what applications have finished, in order and soon: a file that they have closed, renamed or
//! linked.
//!
//! # The order
//! A node acknowledges changes from memory, and commits them later. Names and attributes commit through one
//! ordered queue, but written bytes wait outside of it. If the node died, a later change could thus survive
//! without them: a rename without the file's contents, or the removal of a source without its copy. With the
//! default options, these rules prevent that:
//!
//! | call | its file has up to 256 KiB of uncommitted bytes | it has more |
//! |---|---|---|
//! | close | They enter the queue, so no later change passes them. | The call waits for their commit. |
//! | rename, link | They enter the queue before the change. | The call waits for their commit, once. |
//!
//! The table counts the bytes that no earlier close, rename or link has put into the queue. A file without a
//! name is exempt, because nobody finds it after the node's death. A rename or link waits only once, because
//! the bytes that are uncommitted after that wait are newer than the call. A large file stays outside of the
//! queue because it would hold up the queue, and with it the calls of other applications. A removal or a
//! truncation needs no rule, because it commits after the queue's earlier entries.
//!
//! A close also waits if over 256 KiB were written since the open or the last such wait, even if most of them
//! have committed. And it waits if the queue has too many bytes of closed files:
//! - The limit is 1 MiB while no application has synced written bytes for 30 seconds. The closed files of a
//!   commit are then stored together as one *chunk*, outside of Raft's log (*bulk*). Bytes in the log are
//!   written twice, because the leader later moves them into chunks.
//! - Otherwise it is 256 KiB, and the files travel in the log. The reason is that each fsync commits the
//!   queue, and would have to wait for such a chunk.
//!
//! # Early commits
//! Without an fsync, changes wait for up to 5 seconds. A close after a write, a rename and a link get an
//! *early commit* at the next tick of the flusher (the task that commits), every 500 ms, as far as a budget
//! allows: see [`EarlyCommits`]. Early commits only shorten the time in which a change can be lost. The order
//! above does not depend on them.

use std::collections::BTreeSet;
use std::time::Duration;

use bramble_backend::{BackendError, FileClose};
use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{FileKind, Ino, Inode, Op, RenameMode};

use super::state::WriteBehindState;

/// The least time between two early commits. It is a little less than the flusher's tick, so that each tick
/// can have one.
const EARLY_INTERVAL: Duration = Duration::from_millis(400);
/// The budget gains one commit in this time.
const REFILL_INTERVAL: Duration = Duration::from_secs(5);
/// A file that has grown by this much counts as an upload. The early commit of fewer bytes would write
/// several times as many to the devices.
const UPLOAD_BYTES_MIN: u64 = 4096;
/// So many closed bytes are worth an early commit also if they only replace others.
const REWRITE_BYTES_MIN: usize = 64 << 10;
/// Repeated closes get an early commit only while fewer than this many commits of the budget are used. That
/// is enough for a few commands that fill one file.
const REPEATED_COMMITS_MAX: u32 = 3;
/// How long [`WriteBehindState::pause_bulk`] lasts. A database that is in use syncs more often.
const BULK_PAUSE: Duration = Duration::from_secs(30);
/// This many times `closed_bytes_max` fill a chunk. A smaller chunk is not worth its own sync.
const BULK_FACTOR: usize = 4;

/// The kind of a close, rename or link, which decides whether it gets an early commit.
#[derive(Clone, Copy)]
enum FinishedChange {
    /// A new or rewritten file of some size, such as a photo, or a new name for such a file or for a
    /// directory. It always gets an early commit, and uses no budget.
    Upload,
    /// A change that adds little, such as a session file that PHP rewrites. It may use the whole budget.
    Tiny,
    /// A close of a descriptor whose open file has seen a close after a write before, and may have further
    /// descriptors. Each command of a script closes its copy of the script's log in this way, and finishes
    /// nothing. It may use [`REPEATED_COMMITS_MAX`] of the budget.
    Repeated,
}

/// The finished changes that want an early commit, and the budget for those commits.
///
/// A web application stores an upload, and syncs only its row in a database, which may run on another node.
/// After a failover, that row must not point to a missing file, so the upload must commit soon. But PHP also
/// rewrites a session file in each request, and so many commits would wear the devices. So changes that add
/// little share a budget of `early_commits_max` (20) commits, which regains one in each [`REFILL_INTERVAL`].
#[derive(Default)]
pub(super) struct EarlyCommits {
    /// The queue must commit up to this number in any case.
    uploads_upto: u64,
    /// The queue must commit up to this number if the budget allows it.
    tiny_upto: u64,
    /// The queue must commit up to this number if the budget is nearly whole.
    repeated_upto: u64,
    /// No early commit begins before this moment.
    next_at: Moment,
    /// When the budget is whole again. Each commit that uses it moves this moment by one [`REFILL_INTERVAL`],
    /// so the distance from now tells how much is used.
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

    /// The change with this number has renamed or linked `inode`.
    pub(super) fn note_name(&mut self, number: u64, inode: &Inode) {
        if inode.kind == FileKind::Directory || inode.size >= UPLOAD_BYTES_MIN {
            self.note(number, FinishedChange::Upload);
        } else {
            self.note(number, FinishedChange::Tiny);
        }
    }
}

impl WriteBehindState {
    /// Whether closed files may gather for a chunk. That spares their second write by the merger, which moves
    /// data from the log into chunks.
    pub(super) fn allows_bulk(&self, now: Moment) -> bool {
        now >= self.bulk_paused_until
    }

    /// Sends closed files through the log for a while, so that the queue waits for no chunk. Call this when
    /// an application syncs written bytes, or when the devices were slow to take such a chunk.
    pub(super) fn pause_bulk(&mut self, now: Moment) {
        self.bulk_paused_until = now + BULK_PAUSE;
    }

    /// Whether an early commit must begin now. If so, this charges the budget, and makes the whole queue due.
    pub(super) fn begin_early_commit(&mut self, now: Moment) -> bool {
        let early = &mut self.early;
        if now < early.next_at {
            return false;
        }

        // Without an upload in the queue, the commit needs the budget.
        if !self.pending.has_queued(early.uploads_upto) {
            // When the budget would be whole again after this commit. Each used commit adds one interval, so
            // a commit is allowed if that moment is at most `commits_max` intervals away.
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

    /// See [`bramble_backend::Backend::begin_close`]. Returns whether the call must wait for the commit of
    /// the file's bytes.
    pub(super) fn close_file(
        &mut self,
        ino: Ino,
        close: FileClose,
        now: Moment,
    ) -> Result<bool, BackendError> {
        // The kernel may be repeating a close during which the last daemon ended. If the node's session has
        // ended, too, this daemon has never had the bytes, and must not report success.
        self.failure()?;

        let limit_bytes = self.options.closed_bytes_max;
        if !self.queue_if_small(ino)? {
            return Ok(true);
        }
        // The file has no uncommitted bytes, or it has no name.
        if self.pending.sizes_of(ino).closed_bytes == 0 {
            return Ok(false);
        }

        let change = self.classify(ino, close)?;
        self.early.note(self.pending.number(), change);

        let node_limit_bytes = if self.allows_bulk(now) {
            limit_bytes * BULK_FACTOR
        } else {
            limit_bytes
        };
        // A large copy waits even if only its end is uncommitted, because another node may remove its source
        // next. `written_bytes` begins again after each close that has waited. The file's size would not do:
        // each line that is appended to a long log would wait.
        Ok(close.written_bytes > limit_bytes as u64 || self.pending.sizes().closed_bytes > node_limit_bytes)
    }

    /// The kind of a close. A file's growth counts from its size before the open, and before `O_TRUNC`.
    ///
    /// Other measures would fail. The written bytes would make each rewritten session file of 4 KiB an
    /// upload. The uncommitted bytes would miss an upload of which another commit has taken all but the end.
    /// The file's age would miss an upload whose application first reserves its name.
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

    /// Puts the file's bytes into the queue, as closed ones. Returns false if they are too many, so that the
    /// caller must wait for their commit.
    fn queue_if_small(&mut self, ino: Ino) -> Result<bool, KvError> {
        let sizes = self.pending.sizes_of(ino);
        let open_bytes = sizes.cost_bytes - sizes.closed_bytes;
        // A file without a name needs no position in the queue, because nobody finds it after a failover.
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

    /// Treats files that get a new name as closed, so that their bytes commit before that name. Returns those
    /// that have too many bytes for the queue.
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
