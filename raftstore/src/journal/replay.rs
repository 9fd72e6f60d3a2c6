//! Replays the segments (the files) of the journal to rebuild Raft's log and vote in memory, and decides
//! whether the journal is damaged. It only reads. At a node's start, `recovery.rs` selects the needed
//! segments, calls this, and then repairs the end of the log.
//!
//! A segment has *frames*, groups of records with one sync each, which are numbered across all segments. A
//! segment's first record is the state that earlier segments have left ([`HeadState`]), so the replay can
//! start at any segment. Each segment but the newest ends with a *seal*, a frame that names the next segment
//! by its *generation*, a number that rises with each use of a file.
//!
//! Files are reused, so old frames can lie after the end of the log. They do not pass as new ones, because
//! all checksums start from the segment's `seed`, which depends on its generation.
//!
//! A frame that is not intact is either a *torn tail*, which a crash has interrupted and nobody has
//! acknowledged, or damage to acknowledged records. The order of the writer's steps tells them apart:
//!
//! - The writer begins a frame only after it has synced the previous one. So a bad frame is damage if the
//!   header of a later frame exists.
//! - It seals a segment after the next segment's first frame is durable, and before it writes a second. So a
//!   seal without that segment is damage. A missing seal is damage unless only that one frame follows.
//!
//! Damage to the very last frame looks like a torn tail, and goes unnoticed. So a clean shutdown writes a
//! last frame without records, if the segment has space for one.

use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::JournalError;
use super::batch::{HeadState, PurgeBody, SealBody, records};
use super::format::{FRAME_HEADER_BYTES, FRAMES_OFFSET, FrameKind, Record, RecordKind};
use super::log::{EntryInfo, Log, RecordLocation, log_id};
use super::recovery::{TornTail, read_frame};
use super::scan::{self, JournalFrame};
use super::segment::Segment;
use super::writer::Tail;
use crate::raft::{Entry, LogId, Vote};

/// The journal's state after the replay.
pub(super) struct Replay {
    pub(super) log: Log,
    pub(super) vote: Option<Vote>,
    /// The newest entry that a frame's header names as committed.
    pub(super) committed: Option<LogId>,
    pub(super) frames: u64,
    pub(super) torn_tail: Option<TornTail>,
    pub(super) end: LogEnd,
    next_sequence: u64,
}

/// The end of the replayed log.
pub(super) struct LogEnd {
    pub(super) segment: Arc<Segment>,
    /// Offset of the next frame.
    pub(super) offset: u64,
    pub(super) last_frame: JournalFrame,
    pub(super) last_frame_offset: u64,
    /// Offset at which recovery must write the previous segment's seal again. `None` if there is no previous
    /// segment, or if the newest one has a second frame, which proves that the seal is durable.
    pub(super) reseal_at: Option<u64>,
}

/// The end of one replayed segment.
struct SegmentEnd {
    /// Offset after the last frame.
    offset: u64,
    /// The generation that follows, if the segment ends with a seal.
    sealed: Option<u64>,
    frames: u64,
    /// The last frame before the seal or the end, with its offset.
    last: Option<(u64, JournalFrame)>,
}

impl Replay {
    /// Replays `live`, which is sorted by generation. The first one must have the generation `oldest`.
    pub(super) fn run(live: &[Arc<Segment>], oldest: u64) -> Result<Self, JournalError> {
        let (Some(first), Some(newest)) = (live.first(), live.last()) else {
            return Err(JournalError::Missing("the journal's directory".into()));
        };
        if first.generation != oldest {
            return Err(first.damaged(
                0,
                format!("the segment before it (generation {oldest}) is missing"),
            ));
        }

        let mut state = ReplayState::begin(first)?;
        let mut reseal_at = None;
        for (at, segment) in live.iter().enumerate() {
            let end = state.replay_segment(segment)?;
            let Some(next) = live.get(at + 1) else {
                // This is the newest segment, so the log ends here.
                let (last_frame_offset, last_frame) = end
                    .last
                    .ok_or_else(|| segment.damaged(FRAMES_OFFSET, "it holds no frame"))?;
                // The writer begins a second frame only after the seal of the previous segment is durable.
                if end.frames > 1 {
                    reseal_at = None;
                }
                let torn_tail = state.check_tail(segment, end.offset, end.sealed)?;
                let offset = end.offset;
                let end = LogEnd {
                    segment: Arc::clone(segment),
                    offset,
                    last_frame,
                    last_frame_offset,
                    reseal_at,
                };
                return state.finish(newest, torn_tail, end);
            };
            state.check_transition(segment, next, &end, newest)?;
            reseal_at = Some(end.offset);
        }
        // Not reached: `live` is not empty, and the loop returns at its last segment.
        Err(newest.damaged(0, "the segments do not follow one another"))
    }

    /// The position from which the writer continues.
    pub(super) fn tail(&self) -> Tail {
        // `bounds` are the indexes that the log contains. The entries below `committed_end` are committed.
        let bounds = *self.log.bounds();
        Tail {
            segment: Arc::clone(&self.end.segment),
            offset: self.end.offset,
            sequence: self.next_sequence,
            oldest_generation: self.end.last_frame.header.oldest_generation,
            committed: self.committed,
            state: HeadState {
                bounds,
                vote: self.vote,
                committed_end: self.log.committed_end().min(bounds.next),
            },
        }
    }
}

/// State of a running replay.
struct ReplayState {
    log: Log,
    vote: Option<Vote>,
    committed: Option<LogId>,
    frames: u64,
    /// Number of the frame that must come next.
    next_sequence: u64,
}

impl ReplayState {
    /// Starts with the state at the beginning of the oldest segment.
    fn begin(first: &Segment) -> Result<Self, JournalError> {
        let frame = read_frame(first, FRAMES_OFFSET)?
            .ok_or_else(|| first.damaged(FRAMES_OFFSET, "the first frame is not intact"))?;
        let head = records(frame.header, frame.body(), first.seed)
            .next()
            .flatten()
            .filter(|(_, record)| record.header.kind == RecordKind::State)
            .ok_or_else(|| {
                first.damaged(
                    FRAMES_OFFSET,
                    "the segment does not begin with the journal's state",
                )
            })?;

        let head: HeadState = decode(first, FRAMES_OFFSET, &head.1)?;
        Ok(Self {
            log: Log::resume(head.bounds, head.committed_end),
            vote: head.vote,
            committed: None,
            frames: 0,
            next_sequence: frame.header.sequence,
        })
    }

    /// Replays frames up to a seal, or until there is no intact one.
    fn replay_segment(&mut self, segment: &Segment) -> Result<SegmentEnd, JournalError> {
        let mut end = SegmentEnd {
            offset: FRAMES_OFFSET,
            sealed: None,
            frames: 0,
            last: None,
        };
        while let Some(frame) = read_frame(segment, end.offset)? {
            if frame.header.sequence != self.next_sequence {
                let detail = format!(
                    "found frame {} instead of frame {}",
                    frame.header.sequence, self.next_sequence
                );
                return Err(segment.damaged(end.offset, detail));
            }

            // A seal uses up no number. It has that of the next segment's first frame.
            if frame.header.kind == FrameKind::Seal {
                let seal = SealBody::decode(frame.body())
                    .ok_or_else(|| segment.damaged(end.offset, "the seal is malformed"))?;
                end.sealed = Some(seal.next_generation);
                break;
            }

            self.replay_frame(segment, end.offset, &frame)?;
            let next = end.offset + frame.header.total_bytes();
            end.last = Some((end.offset, frame));
            end.offset = next;
            end.frames += 1;
            self.frames += 1;
            self.next_sequence += 1;
        }
        Ok(end)
    }

    /// Applies the records of the frame at `offset`, and then the commit index in its header.
    fn replay_frame(
        &mut self,
        segment: &Segment,
        offset: u64,
        frame: &JournalFrame,
    ) -> Result<(), JournalError> {
        let base = offset + FRAME_HEADER_BYTES as u64;
        for found in records(frame.header, frame.body(), segment.seed) {
            let (at, record) =
                found.ok_or_else(|| segment.damaged(offset, "the frame's records are malformed"))?;
            self.replay_record(segment, base + at as u64, &record)?;
        }

        if let Some((term, index)) = frame.header.committed {
            let id = log_id(term, index);
            if self.log.note_committed(id) {
                self.committed = Some(id);
            }
        }
        Ok(())
    }

    fn replay_record(
        &mut self,
        segment: &Segment,
        offset: u64,
        record: &Record<'_>,
    ) -> Result<(), JournalError> {
        match record.header.kind {
            RecordKind::Entry => {
                let entry: Entry = decode(segment, offset, record)?;
                if entry.log_id.index != record.header.index {
                    return Err(segment.damaged(offset, "the entry has another index than its record"));
                }
                let record_offset = u32::try_from(offset).map_err(|_| {
                    segment.damaged(offset, "the record is beyond the largest size of a segment")
                })?;
                let location = RecordLocation::At {
                    generation: segment.generation,
                    offset: record_offset,
                };
                let info = EntryInfo::of_record(entry.log_id.leader_id.term, location, &record.header);
                self.log
                    .push(record.header.index, info)
                    .map_err(|error| segment.damaged(offset, error.to_string()))?;
            }
            RecordKind::Vote => self.vote = Some(decode(segment, offset, record)?),
            RecordKind::TruncateAfter => self.log.truncate_after(decode(segment, offset, record)?),
            RecordKind::Purge => {
                let purge: PurgeBody = decode(segment, offset, record)?;
                // The purged entries below `trusted_end` are known to be committed, so files may still use
                // the data in them.
                self.log.purge(purge.upto, purge.trusted_end);
            }
            RecordKind::State => {
                let head: HeadState = decode(segment, offset, record)?;
                // The replay has started from the state in its first frame. Each later state must match.
                if self.frames > 0 && (head.bounds != *self.log.bounds() || head.vote != self.vote) {
                    return Err(segment.damaged(
                        offset,
                        "the state here differs from that of the segments before it",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that the log continues from the end of `segment` in `next`.
    fn check_transition(
        &self,
        segment: &Segment,
        next: &Segment,
        end: &SegmentEnd,
        newest: &Segment,
    ) -> Result<(), JournalError> {
        if let Some(generation) = end.sealed {
            if generation != next.generation {
                let detail = format!("the segment that follows (generation {generation}) is missing");
                return Err(segment.damaged(end.offset, detail));
            }
            return Ok(());
        }

        // There is no seal. That is fine only if the power failed between the next segment's first frame and
        // the seal. Then that frame has the next number, and nothing follows it.
        let first = read_frame(next, FRAMES_OFFSET)?;
        let first = first.ok_or_else(|| next.damaged(FRAMES_OFFSET, "the first frame is not intact"))?;
        let second_at = FRAMES_OFFSET + first.header.total_bytes();
        let second = find_later(next, second_at, first.header.sequence + 1)?;
        let next_is_newest = next.generation == newest.generation;
        if next_is_newest && second.is_none() && first.header.sequence == self.next_sequence {
            return Ok(());
        }

        let detail = format!("a frame is not intact, but the log continues in {}", next.name());
        Err(segment.damaged(end.offset, detail))
    }

    /// Checks that the log really ends at `offset` of the newest segment, where the intact frames end.
    /// Returns the torn tail, if an incomplete frame has left a valid header.
    fn check_tail(
        &self,
        segment: &Segment,
        offset: u64,
        sealed: Option<u64>,
    ) -> Result<Option<TornTail>, JournalError> {
        if let Some(generation) = sealed {
            let detail = format!("the segment that follows (generation {generation}) is missing");
            return Err(segment.damaged(offset, detail));
        }

        // Without the header of any further frame, the log simply ends.
        let Some((mut later, mut header)) = find_later(segment, offset, self.next_sequence)? else {
            return Ok(None);
        };

        // A header with the expected number is that of the bad frame itself. That frame is torn, unless yet
        // another one follows. (The search rounds `later + 1` up to the next block.)
        if header.sequence == self.next_sequence {
            match find_later(segment, later + 1, self.next_sequence + 1)? {
                Some(found) => (later, header) = found,
                None => {
                    return Ok(Some(TornTail {
                        segment: segment.name(),
                        offset,
                    }));
                }
            }
        }
        // The writer writes a frame only after it has synced the one before. So the missing frame was
        // durable.
        let detail = format!(
            "frame {} is not intact, but there is frame {} at byte {later}",
            self.next_sequence, header.sequence
        );
        Err(segment.damaged(offset, detail))
    }

    /// Ends the replay. Fails if the log's bounds include an entry that no replayed segment had.
    fn finish(
        self,
        newest: &Segment,
        torn_tail: Option<TornTail>,
        end: LogEnd,
    ) -> Result<Replay, JournalError> {
        if let Some(index) = self.log.first_missing() {
            return Err(newest.damaged(end.offset, format!("entry {index} of the log is in no segment")));
        }
        Ok(Replay {
            log: self.log,
            vote: self.vote,
            committed: self.committed,
            frames: self.frames,
            torn_tail,
            end,
            next_sequence: self.next_sequence,
        })
    }
}

fn find_later(
    segment: &Segment,
    from: u64,
    sequence_min: u64,
) -> Result<Option<(u64, super::format::FrameHeader)>, JournalError> {
    scan::find_later(segment, from, sequence_min).map_err(|error| segment.failed(from, &error))
}

fn decode<T: DeserializeOwned>(
    segment: &Segment,
    offset: u64,
    record: &Record<'_>,
) -> Result<T, JournalError> {
    postcard::from_bytes(record.body)
        .map_err(|error| segment.damaged(offset, format!("a record cannot be decoded: {error:?}")))
}
