//! The writer thread of the journal (the write-ahead log), which makes queued records durable by group
//! commit. A *record* is one change of Raft's log: an entry, a vote, a truncation of the newest entries, or a
//! purge of the oldest.
//!
//! A sync is slow, so concurrent callers must share one. In each round, the thread takes the records that
//! have queued up, writes them as one *frame* (a checksummed run of whole blocks), syncs once, and calls the
//! *completions*, the callbacks of the waiting callers. It holds the shared lock only to take the records and
//! to publish the result.
//!
//! Frames go into *segments*, files that another thread has prepared. Each use of such a file has a number,
//! its *generation*. If the next record does not fit, the writer begins a new segment with a record of the
//! log's state, and then writes a *seal* into the old one: a frame that names its successor.
//!
//! Recovery relies on these invariants:
//!
//! - A frame is written only after the previous one is durable. So only the last one can be torn.
//! - A seal is written after the new segment's first frame is durable, and before that frame is acknowledged.
//!   So if a segment with acknowledged records is lost, its predecessor's seal shows that. And no power cut
//!   leaves a seal whose successor has no frame.
//! - Each frame names the oldest generation that is still needed. Older segments become free only after that
//!   frame's sync.
//! - A failed write or sync is never repeated, because the kernel may have dropped the pages, and would then
//!   report success. The failure *poisons* the journal: all waiting and later changes fail.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::batch::{FrameBuilder, FrameMeta, HeadState, PushedRecord, STATE_RECORD_BYTES_MAX, SealBody};
use super::core::{Completion, Core, LogChange, Queued, QueuedRecord, SharedJournal};
use super::format::{BLOCK_BYTES, FRAME_HEADER_BYTES, FRAMES_OFFSET, FrameKind, RecordKind, record_bytes};
use super::log::RecordLocation;
use super::segment::Segment;
use super::{JournalError, SpaceCondition};
use crate::compression::Encoder;
use crate::raft::LogId;

/// The end of the log on the device, and the state up to there.
pub(super) struct Tail {
    /// The segment that the writer appends to.
    pub(super) segment: Arc<Segment>,
    /// Offset of the next frame.
    pub(super) offset: u64,
    /// Number of the next frame.
    pub(super) sequence: u64,
    /// The oldest generation that the last frame calls needed.
    pub(super) oldest_generation: u64,
    /// The last entry that a frame has called committed.
    pub(super) committed: Option<LogId>,
    /// The state after all frames so far.
    pub(super) state: HeadState,
}

/// The state of the writer thread.
pub(super) struct Writer {
    shared: Arc<SharedJournal>,
    tail: Tail,
    encoder: Encoder,
}

/// Records for the next frame, and the completions that it lets the writer call.
struct Drained {
    records: Vec<QueuedRecord>,
    done: Vec<Completion>,
    /// Size of the records as counted in `Core::pending_bytes`.
    pending_bytes: usize,
    /// Their size in the frame, without compression.
    records_bytes: usize,
    /// The next segment, if the current one is full.
    next: Option<Arc<Segment>>,
    /// The state after this frame.
    state: HeadState,
    oldest_generation: u64,
    committed: Option<LogId>,
}

/// An entry in the frame that the writer has just synced.
struct WrittenEntry {
    index: u64,
    ticket: u64,
    location: RecordLocation,
    stored_payload_bytes: u32,
}

/// What the writer has failed to do. Its text completes the message of [`JournalError::Poisoned`].
#[derive(Debug, thiserror::Error)]
enum FailedOperation {
    #[error("encode: {0}")]
    Encode(String),
    /// A record's offset does not fit into 32 bits.
    #[error("address a record")]
    Address,
    #[error("{what} {segment}: {error}")]
    Device {
        what: &'static str,
        segment: String,
        error: String,
    },
}

impl FailedOperation {
    fn device(what: &'static str, segment: &Segment, error: &std::io::Error) -> Self {
        Self::Device {
            what,
            segment: segment.name(),
            error: error.to_string(),
        }
    }
}

impl Writer {
    pub(super) fn new(shared: Arc<SharedJournal>, tail: Tail) -> Self {
        Self {
            shared,
            tail,
            encoder: Encoder::default(),
        }
    }

    /// Writes frames until the journal is shut down or fails.
    pub(super) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        loop {
            let mut drained = match self.next_batch(&shared) {
                Ok(Some(drained)) => drained,
                Ok(None) => {
                    match self.close() {
                        Ok(()) => shared.stop(JournalError::Closed),
                        Err(failed) => shared.poison(failed.to_string()),
                    }
                    return;
                }
                Err(error) => return shared.stop(error),
            };

            // Completions without records need no sync: all records before them are in earlier frames.
            let done = std::mem::take(&mut drained.done);
            let result = if drained.records.is_empty() {
                Ok(())
            } else {
                self.write(drained)
            };

            if let Err(failed) = result {
                let what = failed.to_string();
                shared.poison(what.clone());
                for completion in done {
                    completion(Err(JournalError::Poisoned(what.clone())));
                }
                return;
            }
            for completion in done {
                completion(Ok(()));
            }
        }
    }

    /// Waits for records, and takes as many as one frame may contain. Returns `None` if everything is written
    /// and the journal is closing.
    fn next_batch(&mut self, shared: &SharedJournal) -> Result<Option<Drained>, JournalError> {
        let mut core = shared.lock();
        while core.queue.is_empty() {
            if let Some(failure) = &core.failure {
                return Err(failure.clone());
            }
            if core.closing {
                return Ok(None);
            }
            shared.work.wait(&mut core);
        }

        // If not even the first record fits into the current segment, the frame begins a new one. The record
        // fits there, because `Journal::append` refuses an entry that is too large for an empty segment.
        let mut bytes_left = self.tail.segment.frames_end() - self.tail.offset;
        let mut next = None;
        if first_record_bytes(&core.queue)
            .is_some_and(|bytes| (FRAME_HEADER_BYTES + bytes) as u64 > bytes_left)
        {
            let (guard, segment) = take_prepared(shared, core)?;
            core = guard;
            bytes_left = segment.frame_bytes_max() - STATE_RECORD_BYTES_MAX as u64;
            next = Some(segment);
        }

        let bytes_left = usize::try_from(bytes_left)
            .unwrap_or(usize::MAX)
            .saturating_sub(FRAME_HEADER_BYTES);
        self.drain(&mut core, next, bytes_left.min(shared.options.batch_bytes_max))
            .map(Some)
    }

    /// Takes records of up to `bytes_max` bytes from the queue, or one larger record, and the completions
    /// that follow them.
    fn drain(
        &self,
        core: &mut Core,
        next: Option<Arc<Segment>>,
        bytes_max: usize,
    ) -> Result<Drained, JournalError> {
        let mut records = Vec::new();
        let mut done = Vec::new();
        let mut bytes = 0;
        let mut pending_bytes = 0;
        let mut state = self.tail.state;
        while let Some(front) = core.queue.pop_front() {
            let record = match front {
                Queued::Done(completion) => {
                    done.push(completion);
                    continue;
                }
                Queued::Record(record) => record,
            };
            let size = record_bytes(record.body.len(), record.payload.len());
            if !records.is_empty() && bytes + size > bytes_max {
                core.queue.push_front(Queued::Record(record));
                break;
            }

            state.apply(&record)?;
            core.queued_cuts -= usize::from(record.is_cut());
            pending_bytes += record.body.len() + record.payload.len();
            bytes += size;
            records.push(record);
        }

        let mut oldest_generation = self.tail.oldest_generation;

        // `core.log` already shows the truncations and purges that are still queued. A crash right after this
        // frame would undo them, and recovery would need the segments of their entries. So the frame releases
        // segments only if no such record is queued.
        if core.queued_cuts == 0 {
            // The log counts only entries that are on the device. Those of this frame, and all later ones, go
            // to the present segment or beyond it. So that segment is needed even if the log counts none.
            let present = next.as_ref().unwrap_or(&self.tail.segment).generation;
            oldest_generation = core.log.oldest_generation().unwrap_or(present);
            // `core.log` can also know of committed entries that are still queued, and the state must not.
            state.committed_end = core.log.committed_end().min(state.bounds.next);
        }

        // A frame can call an entry committed only if that entry is in this frame or in an earlier one.
        let committed = core
            .committed
            .filter(|id| id.index < state.bounds.next)
            .or(self.tail.committed);

        Ok(Drained {
            records,
            done,
            pending_bytes,
            records_bytes: bytes,
            next,
            state,
            oldest_generation,
            committed,
        })
    }

    /// Writes and syncs a frame. Then tells the log where its entries are.
    fn write(&mut self, drained: Drained) -> Result<(), FailedOperation> {
        let meter = Arc::clone(&self.shared.files.meter);
        let segment = Arc::clone(drained.next.as_ref().unwrap_or(&self.tail.segment));
        let offset = if drained.next.is_some() {
            FRAMES_OFFSET
        } else {
            self.tail.offset
        };

        let mut frame = FrameBuilder::new(segment.seed);
        frame.reserve(drained.records_bytes);
        if drained.next.is_some() {
            let head = postcard::to_vec(&self.tail.state)
                .map_err(|error| FailedOperation::Encode(error.to_string()))?;
            frame.push(RecordKind::State, 0, &head, &[], None);
        }
        let pushed = self.push_records(&mut frame, &drained);

        // Note where each entry will be on the device. Readers learn that only after the sync.
        let mut written = Vec::new();
        for (record, pushed) in drained.records.iter().zip(pushed) {
            if let LogChange::Entry(ticket) = record.change {
                let offset =
                    u32::try_from(offset + pushed.offset as u64).map_err(|_| FailedOperation::Address)?;
                written.push(WrittenEntry {
                    index: record.index,
                    ticket,
                    location: RecordLocation::At {
                        generation: segment.generation,
                        offset,
                    },
                    stored_payload_bytes: pushed.stored_payload_bytes,
                });
            }
        }

        let meta = FrameMeta {
            kind: FrameKind::Records,
            generation: segment.generation,
            sequence: self.tail.sequence,
            oldest_generation: drained.oldest_generation,
            committed: drained.committed,
        };
        let bytes = frame.finish(meta);

        let failed =
            |what: &'static str, error: &std::io::Error| FailedOperation::device(what, &segment, error);
        let timer = meter.time_write();
        meter
            .write(&*segment.file, &bytes, offset)
            .map_err(|error| failed("write", &error))?;
        meter
            .timed_sync(|| segment.file.sync_data())
            .map_err(|error| failed("sync", &error))?;
        drop(timer);

        if drained.next.is_some() {
            // Only after the sync: recovery takes a seal as proof that the next segment's first frame is
            // durable. `tail` still is the end of the old segment here.
            self.seal(segment.generation)?;
        }

        self.tail = Tail {
            offset: offset + bytes.len() as u64,
            sequence: self.tail.sequence + 1,
            oldest_generation: drained.oldest_generation,
            committed: drained.committed,
            state: drained.state,
            segment,
        };
        self.publish(&written, drained.pending_bytes);
        Ok(())
    }

    /// Adds the records to `frame`. Each payload (file data in an entry) is compressed as a whole, because it
    /// is also read as a whole.
    fn push_records(&mut self, frame: &mut FrameBuilder, drained: &Drained) -> Vec<PushedRecord> {
        // A frame takes at least one whole block. So compression saves nothing if the records fit into one.
        let can_shrink = (FRAME_HEADER_BYTES + drained.records_bytes) as u64 > BLOCK_BYTES;
        let compresses = can_shrink && self.shared.compresses.load(Ordering::Relaxed);

        let push = |record: &QueuedRecord| {
            let encoder = compresses.then_some(&mut self.encoder);
            frame.push(
                record.kind(),
                record.index,
                &record.body,
                &record.payload,
                encoder,
            )
        };
        drained.records.iter().map(push).collect()
    }

    /// Ends the current segment with a seal, which says that the log continues in `next_generation`.
    fn seal(&self, next_generation: u64) -> Result<(), FailedOperation> {
        let meta = FrameMeta {
            kind: FrameKind::Seal,
            generation: self.tail.segment.generation,
            sequence: self.tail.sequence,
            oldest_generation: self.tail.oldest_generation,
            committed: self.tail.committed,
        };
        self.shared
            .files
            .write_seal(&self.tail.segment, self.tail.offset, meta, next_generation)
            .map_err(|error| FailedOperation::device("seal", &self.tail.segment, &error))
    }

    /// Updates the state in memory after a frame is durable.
    fn publish(&self, written: &[WrittenEntry], pending_bytes: usize) {
        let segment = &self.tail.segment;
        let mut core = self.shared.lock();
        // `tail` already has the number of the next frame.
        core.frames = self.tail.sequence - 1;
        core.live.entry(segment.generation).or_insert_with(|| {
            self.shared.segment_begun.notify_one();
            Arc::clone(segment)
        });

        for entry in written {
            core.log.set_location(
                entry.index,
                entry.ticket,
                entry.location,
                entry.stored_payload_bytes,
            );
        }

        // `SharedJournal::stop` has set `pending_bytes` to 0 if there was a failure.
        if core.failure.is_none() {
            core.pending_bytes -= pending_bytes;

            // No record is queued, so the device must have all that the callers are about to be told.
            if first_record_bytes(&core.queue).is_none() {
                debug_assert_eq!(core.pending_bytes, 0);
                let durable = (self.tail.state.vote, self.tail.state.bounds.next);
                assert_eq!(
                    durable,
                    (core.vote, core.bounds().next),
                    "the device lacks a vote or an entry"
                );
            }
        }

        core.trim_cache(self.shared.options.cache_bytes_max);

        // The frame has made it durable that older generations are not needed, so their files may be reused.
        while let Some(entry) = core.live.first_entry()
            && *entry.key() < self.tail.oldest_generation
        {
            let freed = entry.remove();
            let oldest_used = core.log.oldest_generation().unwrap_or(segment.generation);
            assert!(freed.generation < oldest_used, "{} is still in use", freed.name());
            core.free.push_back(freed);
            self.shared.prepare.notify_all();
        }
        drop(core);
        self.shared.capacity_freed.notify_waiters();
    }

    /// Writes an empty last frame as the mark of a clean shutdown, if the segment has space for it. Recovery
    /// takes a bad last frame for a write that a crash has interrupted. After this mark, no frame with
    /// records is the last one, so recovery reports damage in any of them.
    fn close(&self) -> Result<(), FailedOperation> {
        let segment = &self.tail.segment;
        if self.tail.offset >= segment.frames_end() {
            return Ok(());
        }

        let committed = self
            .shared
            .lock()
            .committed
            .filter(|id| id.index < self.tail.state.bounds.next);
        let bytes = FrameBuilder::new(segment.seed).finish(FrameMeta {
            kind: FrameKind::Close,
            generation: segment.generation,
            sequence: self.tail.sequence,
            oldest_generation: self.tail.oldest_generation,
            committed: committed.or(self.tail.committed),
        });

        let meter = &self.shared.files.meter;
        meter
            .write(&*segment.file, &bytes, self.tail.offset)
            .and_then(|()| meter.sync(|| segment.file.sync_data()))
            .map_err(|error| FailedOperation::device("write the closing mark to", segment, &error))
    }
}

impl super::segment::SegmentFiles {
    /// Writes and syncs a seal.
    pub(super) fn write_seal(
        &self,
        segment: &Segment,
        offset: u64,
        meta: FrameMeta,
        next_generation: u64,
    ) -> std::io::Result<()> {
        let mut frame = FrameBuilder::new(segment.seed);
        frame.raw(&SealBody { next_generation }.encode());
        self.meter.write(&*segment.file, &frame.finish(meta), offset)?;
        self.meter.sync(|| segment.file.sync_data())
    }
}

impl HeadState {
    /// Applies a record in the same way as recovery does.
    fn apply(&mut self, record: &QueuedRecord) -> Result<(), JournalError> {
        match record.change {
            LogChange::Entry(_) => self.bounds.push(record.index)?,
            LogChange::Vote(vote) => self.vote = Some(vote),
            LogChange::TruncateAfter(last) => self.bounds.truncate_after(last),
            LogChange::Purge(upto) => self.bounds.purge(upto),
        }
        Ok(())
    }
}

impl QueuedRecord {
    fn kind(&self) -> RecordKind {
        match self.change {
            LogChange::Entry(_) => RecordKind::Entry,
            LogChange::Vote(_) => RecordKind::Vote,
            LogChange::TruncateAfter(_) => RecordKind::TruncateAfter,
            LogChange::Purge(_) => RecordKind::Purge,
        }
    }
}

/// The size in a frame of the first queued record. `None` if the queue has only completions, or nothing.
fn first_record_bytes(queue: &VecDeque<Queued>) -> Option<usize> {
    queue.iter().find_map(|queued| match queued {
        Queued::Record(record) => Some(record_bytes(record.body.len(), record.payload.len())),
        Queued::Done(_) => None,
    })
}

/// Waits for a prepared segment. On a full device, this goes on until there is space, but a shutdown ends it.
fn take_prepared<'a>(
    shared: &'a SharedJournal,
    mut core: MutexGuard<'a, Core>,
) -> Result<(MutexGuard<'a, Core>, Arc<Segment>), JournalError> {
    // A timer that runs until this function returns. It lets the daemon see that appends wait for space.
    let mut without_space = None;
    loop {
        if let Some(failure) = &core.failure {
            return Err(failure.clone());
        }
        if let Some(next) = core.prepared.pop_front() {
            shared.prepare.notify_all();
            return Ok((core, next));
        }
        if let SpaceCondition::NoSpace { error } = &core.space {
            if core.closing {
                return Err(JournalError::Full(error.clone()));
            }
            without_space.get_or_insert_with(|| shared.files.meter.time_wait_for_space());
        }
        shared.work.wait(&mut core);
    }
}
