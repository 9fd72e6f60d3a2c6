//! Opens the journal (the write-ahead log) at a node's start: recovers it after a shutdown or a crash, or
//! creates a new one.
//!
//! The journal's directory has *segments*, files that are overwritten in place. A file's *slot* is the number
//! in its name and says nothing about order. Each use of a file has a higher *generation*, which is in its
//! header. A segment holds *frames*, groups of records with one sync each, and all but the newest end with a
//! *seal*, a frame that names the next generation. Recovery has four steps:
//!
//! 1. **Survey** all files by their header and their first frame.
//! 2. **Select** the needed ones. The last intact frame of the newest generation names the oldest needed
//!    generation. Older segments are free.
//! 3. **Replay** the needed segments in order (`replay.rs`). That rebuilds the log, and tells a last frame
//!    that a crash has torn from damage.
//! 4. **Repair**: make the last frame durable, and remove the files that cannot be reused.
//!
//! Invariants:
//!
//! - No file changes before all needed segments are found intact. So a refused journal can still be salvaged.
//! - Whatever recovery returns is durable, because Raft will acknowledge it to other nodes.
//! - If the files suggest that there was a journal, a blank one never replaces it. The node would forget its
//!   vote and the entries that it has acknowledged. Files that are gone, or whose headers read as zeros,
//!   suggest nothing. So a node that has run before sets `JournalOptions::must_exist`.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use super::batch::{FrameBuilder, FrameMeta, HeadState};
use super::cache::Cache;
use super::core::Core;
use super::format::{
    ChecksumSeed, FRAMES_OFFSET, FrameHeader, FrameKind, RecordKind, SEGMENT_HEADER_BYTES, SegmentHeader,
    encode,
};
use super::log::Log;
use super::replay::Replay;
use super::scan::{self, JournalFrame};
use super::segment::{Segment, SegmentFiles, UNFINISHED_NAME, segment_name, slot_of};
use super::writer::Tail;
use super::{JournalError, JournalOptions, SpaceCondition};
use crate::disk::{DiskFile, Open, is_full, is_unreadable};
use crate::raft::{LogId, Vote};

/// What [`Journal::open`](super::Journal::open) found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// There was no journal, so this is a new one.
    pub blank: bool,
    /// The last run ended during a write, and recovery has dropped the incomplete frame. The journal had not
    /// acknowledged it to any caller. (Later damage to the very last frame can look the same.)
    pub torn_tail: Option<TornTail>,
    /// Frames that were replayed.
    pub frames: u64,
    /// The last saved vote.
    pub vote: Option<Vote>,
    /// The last purged log id.
    pub last_purged: Option<LogId>,
    /// The last log id.
    pub last: Option<LogId>,
}

/// Position of an incomplete last frame. The next frame overwrites it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// File name of the segment.
    pub segment: String,
    /// Offset at which the log continues.
    pub offset: u64,
}

/// A journal ready to run.
pub(super) struct Recovered {
    pub(super) core: Core,
    pub(super) tail: Tail,
    pub(super) report: Recovery,
}

/// An open segment file, and what its header says.
struct Candidate {
    slot: u32,
    len: u64,
    file: Arc<dyn DiskFile>,
    head: Head,
}

/// How a segment file begins.
enum Head {
    /// With zeros, as a file that was never used does. If damage has cleared the header of a needed segment,
    /// the replay misses that generation.
    Blank,
    /// With a valid header of this store.
    Segment(Arc<Segment>),
    /// With something else. The text says what is wrong.
    Bad(&'static str),
}

/// All segment files, grouped by their state.
#[derive(Default)]
struct Survey {
    /// Segments with frames, by generation.
    used: BTreeMap<u64, Arc<Segment>>,
    /// Segments with a valid header, but without frames.
    unused: Vec<Arc<Segment>>,
    /// Slots of files without a usable header. If such a file has frames, this also has the offset and header
    /// of a frame with the highest generation in it. That generation shows whether the file is needed.
    bad: Vec<(u32, Option<(u64, FrameHeader)>)>,
    /// Files that were never used.
    blank: Vec<u32>,
    /// Slots of files that the device cannot read. If one of them is needed, the replay finds its generation
    /// missing. That also holds for the newest segment, because the seal of its predecessor names it before
    /// any of its frames is acknowledged.
    unreadable: Vec<u32>,
    /// Above all generations that were found.
    next_generation: u64,
    /// Above all slots that were found.
    next_slot: u32,
}

/// Reads the journal, and repairs what a power cut may have left incomplete.
pub(super) fn recover(files: &SegmentFiles, options: &JournalOptions) -> Result<Recovered, JournalError> {
    let at = |what: &'static str| move |error: io::Error| JournalError::io(what, &error);
    files
        .disk
        .create_dir_all(&files.dir)
        .map_err(at("create its directory"))?;
    let survey = survey(files)?;
    let Some((_, newest)) = survey.used.last_key_value() else {
        return create_journal(files, options, survey);
    };

    let oldest = oldest_generation(newest)?;
    refuse_needed_bad_files(&survey, oldest)?;
    let live = survey
        .used
        .range(oldest..)
        .map(|(_, segment)| Arc::clone(segment))
        .collect::<Vec<_>>();
    let replay = Replay::run(&live, oldest)?;
    let end = &replay.end;
    repair(files, &live, &replay).map_err(|error| end.segment.failed(end.offset, &error))?;

    let freed = survey
        .used
        .range(..oldest)
        .map(|(_, segment)| Arc::clone(segment));
    let free = freed.chain(survey.unused.iter().cloned()).collect();
    discard_unusable(files, &survey).map_err(at("remove unused files"))?;

    let report = Recovery {
        blank: false,
        torn_tail: replay.torn_tail.clone(),
        frames: replay.frames,
        vote: replay.vote,
        last_purged: replay.log.bounds().purged,
        last: replay.log.last(),
    };
    if let Some(torn) = &report.torn_tail {
        tracing::info!(
            segment = torn.segment,
            offset = torn.offset,
            "cut off a write that a crash interrupted"
        );
    }

    let tail = replay.tail();
    let live = live
        .into_iter()
        .map(|segment| (segment.generation, segment))
        .collect();
    let mut core = new_core(replay.log, replay.vote, replay.committed, live, free, &survey);
    // `tail` has the number of the next frame.
    core.frames = tail.sequence - 1;
    Ok(Recovered { core, tail, report })
}

/// Reads the headers of all segment files.
fn survey(files: &SegmentFiles) -> Result<Survey, JournalError> {
    let names = files
        .disk
        .list(&files.dir)
        .map_err(|error| JournalError::io("list its directory", &error))?;

    let mut survey = Survey {
        next_generation: 1,
        ..Survey::default()
    };
    for slot in names.iter().filter_map(|name| slot_of(name)) {
        survey.next_slot = survey.next_slot.max(slot.saturating_add(1));
        match survey.add(files, slot) {
            Ok(outcome) => outcome?,
            Err(error) if is_unreadable(&error) => {
                let segment = segment_name(slot);
                tracing::warn!(segment, %error, "a journal file cannot be read");
                survey.unreadable.push(slot);
            }
            Err(error) => return Err(JournalError::io(format!("read {}", segment_name(slot)), &error)),
        }
    }
    Ok(survey)
}

impl Survey {
    /// Adds one segment file. The outer error is from the device, and the inner one refuses the whole
    /// journal.
    fn add(&mut self, files: &SegmentFiles, slot: u32) -> io::Result<Result<(), JournalError>> {
        let candidate = match open_segment(files, slot)? {
            Ok(candidate) => candidate,
            Err(error) => return Ok(Err(error)),
        };

        match candidate.head {
            Head::Blank => self.blank.push(slot),
            Head::Bad(detail) => {
                let found = newest_frame(files, &candidate)?;
                let segment = segment_name(slot);
                tracing::warn!(segment, detail, ?found, "a journal file has no usable header");
                if let Some((_, header)) = found {
                    self.next_generation = self.next_generation.max(header.generation + 1);
                }
                self.bad.push((slot, found));
            }
            Head::Segment(segment) => {
                self.next_generation = self.next_generation.max(segment.generation + 1);
                if scan::frame_at(&segment, FRAMES_OFFSET)?.is_some() {
                    self.used.insert(segment.generation, segment);
                } else if let Some((offset, _)) = scan::find_later(&segment, FRAMES_OFFSET + 1, 0)? {
                    // The search has begun at the second block for frames, and has accepted any frame number.
                    // A second frame is written only after the first is durable, so no crash has torn the
                    // first.
                    let detail = format!("the first frame is not intact, but there is one at byte {offset}");
                    return Ok(Err(segment.damaged(FRAMES_OFFSET, detail)));
                } else {
                    self.unused.push(segment);
                }
            }
        }
        Ok(Ok(()))
    }
}

/// Opens a segment file and reads its header. The two errors are those of [`Survey::add`].
fn open_segment(files: &SegmentFiles, slot: u32) -> io::Result<Result<Candidate, JournalError>> {
    let file = files
        .disk
        .open(&files.dir.join(segment_name(slot)), Open::Existing)?;
    let len = file.len()?;

    let mut bytes = [0; SEGMENT_HEADER_BYTES];
    let head = if len < FRAMES_OFFSET {
        Head::Bad("it is too short")
    } else {
        file.read_exact_at(&mut bytes, 0)?;
        match SegmentHeader::decode(&bytes) {
            None if bytes.iter().all(|byte| *byte == 0) => Head::Blank,
            None => Head::Bad("its header is not intact"),
            Some(header) => match header.describes(files, slot, len) {
                Err(error) => return Ok(Err(error)),
                Ok(false) => Head::Bad("its header belongs to another file"),
                Ok(true) => Head::Segment(Arc::new(Segment {
                    slot,
                    generation: header.generation,
                    capacity_bytes: header.capacity_bytes,
                    seed: ChecksumSeed::new(&files.identity, slot, header.generation),
                    file: Arc::clone(&file),
                })),
            },
        }
    };

    Ok(Ok(Candidate {
        slot,
        len,
        file,
        head,
    }))
}

impl SegmentHeader {
    /// Whether this is the header of segment `slot`, whose file has `len` bytes. Fails if the header is from
    /// a later version or from another store.
    fn describes(&self, files: &SegmentFiles, slot: u32, len: u64) -> Result<bool, JournalError> {
        use super::format::FORMAT_VERSION;
        if self.version > FORMAT_VERSION {
            return Err(JournalError::NewerVersion {
                found: self.version,
                supported: FORMAT_VERSION,
            });
        }
        if self.identity != files.identity {
            return Err(JournalError::OtherStore {
                found: self.identity.clone(),
                expected: files.identity.clone(),
            });
        }

        let sound = self.slot == slot && self.capacity_bytes == len && self.version > 0;
        Ok(sound && super::options::is_segment_size(len))
    }
}

/// Finds the frame of the newest generation in a file without a usable header.
fn newest_frame(files: &SegmentFiles, candidate: &Candidate) -> io::Result<Option<(u64, FrameHeader)>> {
    let seed_of = |generation| ChecksumSeed::new(&files.identity, candidate.slot, generation);
    let mut newest: Option<(u64, FrameHeader)> = None;
    let mut from = 0;
    loop {
        let older = newest.map_or(0, |(_, header)| header.generation);
        let found = scan::find_header(&*candidate.file, candidate.len, from, seed_of, |header| {
            header.generation > older
        })?;
        match found {
            Some((offset, _)) => {
                newest = found;
                // The search rounds this up to the next block.
                from = offset + 1;
            }
            None => return Ok(newest),
        }
    }
}

/// Returns the oldest generation that is needed, as the last intact frame of the newest segment names it.
///
/// A torn frame after that one may name a later generation. But the writer frees segments only after a
/// frame's sync, so the older ones still exist. If this stops early at a damaged frame, the replay finds a
/// later frame, and refuses the journal.
fn oldest_generation(newest: &Segment) -> Result<u64, JournalError> {
    let mut oldest = newest.generation;
    let mut offset = FRAMES_OFFSET;
    while let Some(frame) = read_frame(newest, offset)? {
        oldest = frame.header.oldest_generation;
        offset += frame.header.total_bytes();
    }
    Ok(oldest)
}

/// Reads the frame at `offset` of a needed segment. `None` if there is no intact one.
pub(super) fn read_frame(segment: &Segment, offset: u64) -> Result<Option<JournalFrame>, JournalError> {
    scan::frame_at(segment, offset).map_err(|error| segment.failed(offset, &error))
}

/// Fails if a file without a usable header has frames of generation `oldest` or later. A file without such
/// frames is harmless: the power may have failed while its header was rewritten for a reuse.
fn refuse_needed_bad_files(survey: &Survey, oldest: u64) -> Result<(), JournalError> {
    for (slot, found) in &survey.bad {
        if let Some((offset, header)) = found
            && header.generation >= oldest
        {
            return Err(JournalError::Damaged {
                segment: segment_name(*slot),
                offset: 0,
                detail: format!(
                    "the segment's header is not intact, but a frame that is needed is at byte {offset}"
                ),
            });
        }
    }
    Ok(())
}

/// Makes the replayed frames durable. After a killed process or a failed sync, the last frame may be only in
/// the kernel's cache. A sync alone would not do, because the kernel treats the pages of a failed sync as
/// clean. So this writes the frame again. If it is the first of its segment, the previous segment's seal may
/// be missing or unsynced, too, and is also written again.
///
/// After a crash in here, the next start repeats these steps. The frame gets the bytes that it already has,
/// and the replay accepts a missing seal as long as only one frame follows it.
fn repair(files: &SegmentFiles, live: &[Arc<Segment>], replay: &Replay) -> io::Result<()> {
    let meter = &files.meter;
    let segment = &replay.end.segment;
    meter.write(
        &*segment.file,
        replay.end.last_frame.bytes(),
        replay.end.last_frame_offset,
    )?;
    meter.sync(|| segment.file.sync_data())?;

    let previous = live.iter().rev().nth(1);
    if let (Some(previous), Some(offset)) = (previous, replay.end.reseal_at) {
        let meta = FrameMeta {
            kind: FrameKind::Seal,
            generation: previous.generation,
            sequence: replay.end.last_frame.header.sequence,
            oldest_generation: replay.end.last_frame.header.oldest_generation,
            committed: None,
        };
        files.write_seal(previous, offset, meta, segment.generation)?;
    }
    Ok(())
}

/// Removes files that cannot be reused, and renames unreadable ones.
fn discard_unusable(files: &SegmentFiles, survey: &Survey) -> io::Result<()> {
    let names = files.disk.list(&files.dir)?;
    if names.iter().any(|name| name == UNFINISHED_NAME) {
        files.disk.remove(&files.dir.join(UNFINISHED_NAME))?;
    }

    // Files without a header are deleted and not reused. Only a header proves that the file's name is
    // durable, because it is written after the sync of the directory.
    for slot in survey.blank.iter().chain(survey.bad.iter().map(|(slot, _)| slot)) {
        files.discard(*slot)?;
    }

    for slot in &survey.unreadable {
        if let Err(error) = files.set_aside(*slot) {
            // The next start tries again.
            tracing::warn!(
                segment = segment_name(*slot), %error,
                "an unreadable journal file cannot be renamed; the next start tries again"
            );
        }
    }
    Ok(())
}

/// Creates a new journal, since no segment has a frame. Fails if a bad or unreadable file may have been the
/// journal, or if the options say that there must be one.
fn create_journal(
    files: &SegmentFiles,
    options: &JournalOptions,
    mut survey: Survey,
) -> Result<Recovered, JournalError> {
    // Nothing says which generations are needed, so all count.
    refuse_needed_bad_files(&survey, 0)?;
    if let Some((slot, _)) = survey.bad.first() {
        return Err(JournalError::Damaged {
            segment: segment_name(*slot),
            offset: 0,
            detail: "the segment's header is not intact, and no other segment holds anything".into(),
        });
    }
    if let Some(slot) = survey.unreadable.first() {
        return Err(JournalError::Damaged {
            segment: segment_name(*slot),
            offset: 0,
            detail: "the device cannot read the segment, and no other segment holds anything".into(),
        });
    }
    if options.must_exist {
        return Err(JournalError::Missing(files.dir.display().to_string()));
    }

    let at = |error: io::Error| {
        if is_full(&error) {
            JournalError::Full(error.to_string())
        } else {
            JournalError::io("make its first segment", &error)
        }
    };
    discard_unusable(files, &survey).map_err(at)?;

    let slot = survey.next_slot;
    let generation = survey.next_generation;
    survey.next_slot += 1;
    survey.next_generation += 1;
    let file = files.create(slot, options.segment_bytes, &|| {}).map_err(at)?;
    let segment = files
        .begin(file, slot, options.segment_bytes, generation)
        .map_err(at)?;

    // The first frame has only the state of an empty log.
    let state = HeadState::default();
    let head = encode(&state)?;
    let mut frame = FrameBuilder::new(segment.seed);
    frame.push(RecordKind::State, 0, &head, &[], None);
    let meta = FrameMeta {
        kind: FrameKind::Records,
        generation,
        sequence: 1,
        oldest_generation: generation,
        committed: None,
    };
    let bytes = frame.finish(meta);
    files
        .meter
        .write(&*segment.file, &bytes, FRAMES_OFFSET)
        .map_err(at)?;
    files.meter.sync(|| segment.file.sync_data()).map_err(at)?;

    let tail = Tail {
        segment: Arc::clone(&segment),
        offset: FRAMES_OFFSET + bytes.len() as u64,
        sequence: 2,
        oldest_generation: generation,
        committed: None,
        state,
    };
    let report = Recovery {
        blank: true,
        torn_tail: None,
        frames: 0,
        vote: None,
        last_purged: None,
        last: None,
    };
    let free = std::mem::take(&mut survey.unused).into();
    let core = new_core(
        Log::default(),
        None,
        None,
        BTreeMap::from([(generation, segment)]),
        free,
        &survey,
    );
    Ok(Recovered { core, tail, report })
}

/// The shared state of a journal that has just been opened: nothing is cached, queued or prepared.
fn new_core(
    log: Log,
    vote: Option<Vote>,
    committed: Option<LogId>,
    live: BTreeMap<u64, Arc<Segment>>,
    free: VecDeque<Arc<Segment>>,
    survey: &Survey,
) -> Core {
    Core {
        log,
        cache: Cache::default(),
        vote,
        committed,
        frames: 0,
        queue: VecDeque::new(),
        pending_bytes: 0,
        queued_cuts: 0,
        next_ticket: 0,
        live,
        free,
        prepared: VecDeque::new(),
        next_generation: survey.next_generation,
        next_slot: survey.next_slot,
        space: SpaceCondition::Ok,
        failure: None,
        closing: false,
        damaged_reads: 0,
    }
}
