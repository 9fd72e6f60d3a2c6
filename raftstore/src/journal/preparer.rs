//! The preparer thread of the journal (the write-ahead log), which keeps empty segments ready for the writer
//! thread.
//!
//! A *segment* is a file that the journal overwrites in place. A new one must first be filled with zeros,
//! which is slow, and no append should wait for that. Even a reused one needs a synced header with a new
//! *generation*, the number that tells its new frames from the old ones. A *slot* is the number in the file's
//! name.
//!
//! This thread overwrites or deletes only *free* segments, so it destroys nothing that recovery needs. The
//! writer frees a segment only after it has synced a *frame* (a group of records) which says so. `take_free`
//! skips a segment that a reader still holds, and a deleted file stays open for its readers. Generations rise
//! in the order of the log, because only this thread prepares segments, and the writer takes them in the same
//! order.
//!
//! The thread does the first of these tasks that is due:
//!
//! 1. If fewer than `spare_segments` are prepared, it reuses a free segment, or else creates one.
//! 2. It deletes a free segment that is too small, or beyond `free_segments_max`.
//! 3. Only while nothing is appended, it creates segments up to `segments_min`, so that a later burst finds
//!    them, or deletes free ones down to `segments_max`.
//!
//! On a full device, it tries again each second. If a spare segment is missing, it reports that through
//! `Core::space`. It retires a file with a bad sector and takes another one. Any other error, or too many bad
//! files in a row, *poisons* the journal, which then refuses all changes.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::MutexGuard;

use super::SpaceCondition;
use super::core::{Core, SharedJournal};
use super::segment::Segment;
use crate::disk::{Space, is_full, is_unreadable};

/// How long to wait before another attempt on a full device.
const RETRY: Duration = Duration::from_secs(1);
/// The journal creates *extra* segments, those for `segments_min`, only if more than one part in this many of
/// the device is free.
const AHEAD_FREE_PART: u64 = 8;

/// The journal retires this many segments in a row that the device cannot write. At the next one, it treats
/// the device as failed.
const UNWRITABLE_MAX: u32 = 3;

enum Task {
    /// Reuse a free segment.
    Reuse { segment: Arc<Segment>, generation: u64 },
    /// Create a segment that is needed now, without pauses.
    Create { slot: u32, generation: u64 },
    /// Create a segment that is not needed yet, while the journal is idle and the device has plenty of space.
    CreateAhead,
    /// Delete a surplus segment.
    Discard { slot: u32 },
}

/// Runs until the journal stops.
pub(super) fn run(shared: &SharedJournal) {
    // The number of tasks in a row that have met a bad sector.
    let mut unwritable = 0;
    while let Some(task) = next_task(shared) {
        let reused = match &task {
            Task::Reuse { segment, .. } => Some(segment.slot),
            _ => None,
        };

        let (what, result) = match task {
            Task::Reuse { segment, generation } => (
                format!("prepare {}", segment.name()),
                reuse(shared, &segment, generation),
            ),
            Task::Create { slot, generation } => {
                let made = create(shared, slot, generation, &|| {});
                ("prepare a segment".to_owned(), made.map(Some))
            }
            Task::CreateAhead => ("make a segment ahead".to_owned(), create_ahead(shared)),
            Task::Discard { slot } => (
                "remove a segment".to_owned(),
                shared.files.discard(slot).map(|()| None),
            ),
        };
        shared.files.unfinished_bytes.store(0, Ordering::Relaxed);

        match result {
            Ok(prepared) => {
                unwritable = 0;
                let mut core = shared.lock();
                if let Some(segment) = prepared {
                    core.prepared.push_back(segment);
                    core.space = SpaceCondition::Ok;
                }
                shared.work.notify_all();
            }
            Err(error) if is_full(&error) => {
                tracing::warn!(%error, "the device has no room for another journal segment");
                let mut core = shared.lock();
                core.space = SpaceCondition::NoSpace {
                    error: error.to_string(),
                };
                shared.work.notify_all();
                if core.failure.is_none() {
                    retry_later(shared, core);
                }
            }
            Err(error) if is_unreadable(&error) && unwritable < UNWRITABLE_MAX => {
                tracing::warn!(
                    what, %error,
                    "the device cannot write a journal segment; the journal will not use this file again"
                );
                unwritable += 1;

                // `create` has retired a new file already.
                if let Some(Err(error)) = reused.map(|slot| shared.files.set_aside(slot)) {
                    return shared.poison(format!("{what}: {error}"));
                }
            }
            Err(error) => return shared.poison(format!("{what}: {error}")),
        }
    }
}

/// Waits until a task is due. Returns `None` once the journal has stopped.
fn next_task(shared: &SharedJournal) -> Option<Task> {
    let mut core = shared.lock();
    loop {
        if core.failure.is_some() {
            return None;
        }
        if core.prepared.len() < shared.options.spare_segments {
            let generation = core.take_generation();
            if let Some(segment) = core.take_free(shared.options.segment_bytes) {
                return Some(Task::Reuse { segment, generation });
            }
            let slot = core.take_slot();
            return Some(Task::Create { slot, generation });
        }

        if let Some(slot) = core.take_surplus(&shared.options) {
            return Some(Task::Discard { slot });
        }

        let is_short = core.segments() < shared.options.segments_min;
        let has_excess = core.segments() > shared.options.segments_max && !core.free.is_empty();
        if !(is_short || has_excess) || core.closing {
            shared.prepare.wait(&mut core);
            continue;
        }

        // The wait releases the lock. If the writer has taken a spare meanwhile, its replacement comes first.
        if wait_quietly(shared, &mut core) && core.prepared.len() >= shared.options.spare_segments {
            if is_short {
                return Some(Task::CreateAhead);
            }

            // Only an idle journal gets here. A busy one would soon have to create the same segments again.
            if let Some(segment) = core.free.pop_front() {
                return Some(Task::Discard { slot: segment.slot });
            }
        }
    }
}

/// Waits for `RETRY`, or until there is other work.
fn retry_later(shared: &SharedJournal, mut core: MutexGuard<'_, Core>) {
    shared.prepare.wait_for(&mut core, RETRY);
}

/// Waits for `options.quiet`, or until there is other work. Returns true if nothing was appended in that
/// time.
fn wait_quietly(shared: &SharedJournal, core: &mut MutexGuard<'_, Core>) -> bool {
    let before = core.next_ticket;
    let waited = shared.prepare.wait_for(core, shared.options.quiet);
    waited.timed_out() && core.next_ticket == before && core.queue.is_empty()
}

/// Runs between two pieces of an extra segment, and waits while appends use the device. It returns at once if
/// the writer lacks a spare segment, because this thread must get on to that task. `seen` is
/// `Core::next_ticket`, which counts appended entries, as of the last check.
fn let_appends_pass(shared: &SharedJournal, seen: &Cell<u64>) {
    let mut core = shared.lock();
    loop {
        let needed = core.prepared.len() < shared.options.spare_segments;
        let quiet = core.next_ticket == seen.get() && core.queue.is_empty();
        if needed || quiet || core.closing || core.failure.is_some() {
            return;
        }

        seen.set(core.next_ticket);
        wait_quietly(shared, &mut core);
    }
}

fn reuse(shared: &SharedJournal, segment: &Segment, generation: u64) -> io::Result<Option<Arc<Segment>>> {
    shared
        .files
        .begin(
            Arc::clone(&segment.file),
            segment.slot,
            segment.capacity_bytes,
            generation,
        )
        .map(Some)
}

fn create(shared: &SharedJournal, slot: u32, generation: u64, pause: &dyn Fn()) -> io::Result<Arc<Segment>> {
    let capacity_bytes = shared.options.segment_bytes;
    let file = shared.files.create(slot, capacity_bytes, pause)?;

    let begun = shared.files.begin(file, slot, capacity_bytes, generation);
    // The next start would delete a file without a header, and another file could get its bad sector.
    if begun.as_ref().is_err_and(is_unreadable) {
        shared.files.set_aside(slot)?;
    }
    begun
}

/// The free space that extra segments may take: all but the share of the device that must stay free.
pub(super) fn bytes_for_extra_segments(device: Space) -> u64 {
    device
        .available_bytes
        .saturating_sub(device.capacity_bytes / AHEAD_FREE_PART)
}

/// Creates an extra segment, with pauses for appends, and adds it to the free ones. So it never returns a
/// prepared segment. On a device that is too full, it only waits, and uses up no slot and no generation.
fn create_ahead(shared: &SharedJournal) -> io::Result<Option<Arc<Segment>>> {
    let space = shared.files.disk.space(&shared.files.dir)?;
    if bytes_for_extra_segments(space) == 0 {
        retry_later(shared, shared.lock());
        return Ok(None);
    }

    let mut core = shared.lock();
    let slot = core.take_slot();
    let generation = core.take_generation();
    let seen = Cell::new(core.next_ticket);
    drop(core);

    match create(shared, slot, generation, &|| let_appends_pass(shared, &seen)) {
        Ok(segment) => shared.lock().free.push_back(segment),
        // No append waits for this segment. And only the next spare one would end a report of a full device,
        // which an idle journal never needs.
        Err(error) if is_full(&error) => {
            tracing::debug!(%error, "the device has no room for an extra journal segment");
            retry_later(shared, shared.lock());
        }
        Err(error) => return Err(error),
    }
    Ok(None)
}
