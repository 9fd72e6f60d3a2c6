//! The state in memory that the callers of the journal (the write-ahead log) and its two threads share, under
//! one lock. Callers add records to `Core::queue`. The *writer* thread writes and syncs them. The *preparer*
//! thread provides empty segments (the journal's files) for the writer. Nobody holds the lock during a read,
//! write or sync.
//!
//! A segment goes round three lists of `Core`:
//!
//! ```text
//! prepared --the writer syncs a first frame--> live --a durable frame releases it--> free
//!     ^---------------------the preparer writes a new header---------------------------'
//! ```
//!
//! A *record* is one change of Raft's log, and a *frame* is a group of records with one sync. Each frame
//! names the oldest segment that is still needed, and so *releases* the older ones. They become free only
//! after that frame's sync, because until then a recovery would still need them. A *generation* numbers one
//! round of a file through the three lists, and a *slot* is the number in the file's name.
//!
//! Invariants:
//!
//! - An entry of the log that is not on the device yet stays in the cache, because readers can find it
//!   nowhere else.
//! - A free segment is not overwritten while a reader still holds it.
//! - Once `Core::failure` is set, it stays, and all waiting and later changes fail with it. After a failed
//!   sync, the kernel may have dropped the bytes, so a later sync would prove nothing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::bounds::Bounds;
use super::cache::Cache;
use super::log::{Log, RecordLocation};
use super::segment::{Segment, SegmentFiles};
use super::stats::SpaceCondition;
use super::{JournalError, JournalOptions};
use crate::raft::{LogId, Vote};

/// Called with `Ok` once everything queued before it is durable, or with an error if that is impossible.
pub type Completion = Box<dyn FnOnce(Result<(), JournalError>) + Send>;

/// The change that a record makes to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogChange {
    /// Appends an entry. The number is its *ticket*, which is unique. An index is not: a truncation and an
    /// append can give it to another entry while the writer still writes this one.
    Entry(u64),
    Vote(Vote),
    TruncateAfter(Option<u64>),
    Purge(LogId),
}

/// A record that is not on the device yet.
pub(super) struct QueuedRecord {
    pub(super) change: LogChange,
    /// Log index of an entry, otherwise 0.
    pub(super) index: u64,
    pub(super) body: Vec<u8>,
    pub(super) payload: Bytes,
}

/// Work for the writer, in order.
pub(super) enum Queued {
    Record(QueuedRecord),
    Done(Completion),
}

/// The journal's state, protected by a lock.
pub(super) struct Core {
    /// The log as callers see it, including queued records.
    pub(super) log: Log,
    pub(super) cache: Cache,
    /// The last vote, even if its record is still queued.
    pub(super) vote: Option<Vote>,
    /// The last entry that is known to be committed. A later frame saves it.
    pub(super) committed: Option<LogId>,
    /// Number of the last frame that is on the device.
    pub(super) frames: u64,

    pub(super) queue: VecDeque<Queued>,
    /// Bytes of the queued records, and of those being written.
    pub(super) pending_bytes: usize,
    /// Number of queued *cuts*: truncations, which drop the newest entries, and purges, which drop the
    /// oldest. `log` has already dropped their entries, but a crash would bring those back. So the writer
    /// releases no segment while this is above 0.
    pub(super) queued_cuts: usize,
    /// The ticket of the next appended entry. It never falls, so it also shows whether anything was appended.
    pub(super) next_ticket: u64,

    /// Segments that are needed, or whose release is not durable yet, by generation. The writer appends to
    /// the last one.
    pub(super) live: BTreeMap<u64, Arc<Segment>>,
    /// Segments that can be reused, because a durable frame says that they are not needed.
    pub(super) free: VecDeque<Arc<Segment>>,
    /// Empty segments with a durable header for their next generation.
    pub(super) prepared: VecDeque<Arc<Segment>>,
    pub(super) next_generation: u64,
    pub(super) next_slot: u32,
    pub(super) space: SpaceCondition,

    /// Why the journal has stopped. After a normal shutdown, this is [`JournalError::Closed`].
    pub(super) failure: Option<JournalError>,
    /// A shutdown has begun: the writer still empties the queue, but no new change is accepted.
    pub(super) closing: bool,
    pub(super) damaged_reads: u64,
}

/// The journal's state, and the signals between its threads and callers.
pub(super) struct SharedJournal {
    core: Mutex<Core>,
    /// The writer waits here for records and for prepared segments.
    pub(super) work: Condvar,
    /// The preparer waits here for work.
    pub(super) prepare: Condvar,
    /// Appends wait here for `pending_bytes` to fall.
    pub(super) capacity_freed: Notify,
    /// Signalled when the writer has begun another segment.
    pub(super) segment_begun: Notify,
    /// The first error that shows this node's log to be unreliable.
    pub(super) health: watch::Sender<Option<JournalError>>,
    pub(super) files: SegmentFiles,
    pub(super) options: JournalOptions,
    /// Whether the writer compresses payloads.
    pub(super) compresses: AtomicBool,
}

impl SharedJournal {
    pub(super) fn new(core: Core, files: SegmentFiles, options: JournalOptions) -> Self {
        Self {
            core: Mutex::new(core),
            work: Condvar::new(),
            prepare: Condvar::new(),
            capacity_freed: Notify::new(),
            segment_begun: Notify::new(),
            health: watch::Sender::new(None),
            files,
            options,
            compresses: AtomicBool::new(false),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Core> {
        self.core.lock()
    }

    /// Stops the journal permanently, because the device failed to do `what`. All waiting calls fail.
    pub(super) fn poison(&self, what: String) {
        tracing::error!(what, "the journal's device failed; the journal stops");
        self.stop(JournalError::Poisoned(what));
    }

    /// Reports through `Journal::poisoned` that this node's log is unreliable. Only the first error is kept.
    pub(super) fn report(&self, error: &JournalError) {
        self.health.send_if_modified(|health| {
            let first = health.is_none();
            if first {
                *health = Some(error.clone());
            }
            first
        });
    }

    /// Fails all waiting and future calls with `error`, or with an earlier error.
    pub(super) fn stop(&self, error: JournalError) {
        let mut core = self.lock();
        let failure = core.failure.get_or_insert(error).clone();
        core.pending_bytes = 0;
        core.queued_cuts = 0;
        let abandoned: Vec<Queued> = core.queue.drain(..).collect();
        drop(core);

        for queued in abandoned {
            if let Queued::Done(done) = queued {
                done(Err(failure.clone()));
            }
        }

        if matches!(failure, JournalError::Poisoned(_)) {
            self.report(&failure);
        }
        self.work.notify_all();
        self.prepare.notify_all();
        self.capacity_freed.notify_waiters();
    }
}

impl Core {
    pub(super) fn bounds(&self) -> &Bounds {
        self.log.bounds()
    }

    /// Number of all segments, in use or not.
    pub(super) fn segments(&self) -> usize {
        self.live.len() + self.free.len() + self.prepared.len()
    }

    /// Fails if the journal accepts no more changes.
    pub(super) fn check_open(&self) -> Result<(), JournalError> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None if self.closing => Err(JournalError::Closed),
            None => Ok(()),
        }
    }

    pub(super) fn enqueue(&mut self, record: QueuedRecord) {
        self.pending_bytes += record.body.len() + record.payload.len();
        self.queued_cuts += usize::from(record.is_cut());
        self.queue.push_back(Queued::Record(record));
    }

    /// Drops purged entries from the cache, and then the oldest ones until it has at most `bytes_max` bytes.
    /// An entry that is not on the device yet stays, unless it is purged.
    pub(super) fn trim_cache(&mut self, bytes_max: usize) {
        while let Some(first) = self.cache.first() {
            let pending = self
                .log
                .info(first)
                .is_some_and(|info| matches!(info.location, RecordLocation::Pending(_)));
            let purged = first < self.bounds().first;
            if !purged && (pending || self.cache.bytes() <= bytes_max) {
                break;
            }
            self.cache.pop_first();
        }
    }

    /// Returns a generation that no segment has had: recovery begins the count above all that it has found on
    /// the device. The checksums of frames depend on the generation, so old frames in a reused file cannot
    /// pass as new ones.
    pub(super) fn take_generation(&mut self) -> u64 {
        let generation = self.next_generation;
        self.next_generation += 1;
        generation
    }

    /// Returns the number of a new segment file.
    pub(super) fn take_slot(&mut self) -> u32 {
        let slot = self.next_slot;
        self.next_slot += 1;
        slot
    }

    /// Takes a free segment of at least `bytes_min` bytes that nobody reads.
    pub(super) fn take_free(&mut self, bytes_min: u64) -> Option<Arc<Segment>> {
        // A count of 1 means that only this list holds the segment. Readers clone an `Arc<Segment>` only
        // under the lock and only from `live`, so the count of a free one cannot rise again.
        let at = self
            .free
            .iter()
            .position(|segment| Arc::strong_count(segment) == 1 && segment.capacity_bytes >= bytes_min)?;
        self.free.remove(at)
    }

    /// Takes a free segment that is surplus, or smaller than new segments, and returns its slot, so that the
    /// caller deletes the file. If a reader still uses the file, it stays open after its removal.
    pub(super) fn take_surplus(&mut self, options: &JournalOptions) -> Option<u32> {
        let small = self
            .free
            .iter()
            .position(|segment| segment.capacity_bytes < options.segment_bytes);

        // If there are too many, the one at position 0 goes, which has been free the longest.
        let surplus = (self.free.len() > options.free_segments_max).then_some(0);
        self.free.remove(small.or(surplus)?).map(|segment| segment.slot)
    }
}

impl QueuedRecord {
    /// Whether this record removes entries from the log.
    pub(super) fn is_cut(&self) -> bool {
        matches!(self.change, LogChange::TruncateAfter(_) | LogChange::Purge(_))
    }
}
