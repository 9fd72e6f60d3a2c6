//! Segments are reused, and the journal survives a full device.

use super::*;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::journal::SpaceCondition;
use crate::testing::{HookedDisk, SyncHook};

fn files(disk: &SimDisk) -> Vec<String> {
    disk.list(Path::new(DIR)).unwrap()
}

#[test]
fn recycling_bounds_the_space() {
    let disk = SimDisk::new();
    let journal = open(&disk);
    let mut most = 0;
    for round in 0..200_u64 {
        let first = 1 + round * 4;
        fill(&journal, 1, first..first + 4, 4000);
        journal.note_committed(log_id(1, first + 3));
        if round % 5 == 4 {
            purge(&journal, log_id(1, first + 1));
            journal.set_payload_low_watermark(first);
        }
        most = most.max(files(&disk).len());
    }
    let stats = journal.stats();
    assert!(stats.written_bytes > 3_000_000, "{stats:?}");
    assert!(most <= 7, "{most} files for a log of at most 20 entries");
    // The journal creates a segment of 64 KiB only if none is free.
    assert!(disk.space(Path::new("/")).unwrap().available_bytes >= (1 << 40) - (7 << 16));
    assert_eq!(
        read(&journal, 0..1000).unwrap().first().unwrap().log_id.index,
        799
    );
}

#[test]
fn payload_keeps_its_segment_until_the_low_watermark_rises() {
    let disk = SimDisk::new();
    let journal = open(&disk);
    fill(&journal, 1, 1..101, 4000);
    journal.note_committed(log_id(1, 100));
    let full = journal.stats();
    assert!(full.live_segments >= 7);
    purge(&journal, log_id(1, 99));
    block_on(journal.sync()).unwrap();
    assert_eq!(
        journal.stats().live_segments,
        full.live_segments,
        "all payload is kept"
    );
    let last = journal.stats().oldest_segment_last_index.unwrap();
    journal.set_payload_low_watermark(last);
    fill(&journal, 1, 101..102, 10);
    fill(&journal, 1, 102..103, 10);
    assert_eq!(
        journal.stats().live_segments,
        full.live_segments,
        "one is still needed"
    );
    assert_eq!(journal.payload(last).unwrap(), Some(payload(1, last, 4000)));
    journal.set_payload_low_watermark(last + 1);
    fill(&journal, 1, 103..104, 10);
    assert_eq!(journal.stats().live_segments, full.live_segments - 1);
    journal.set_payload_low_watermark(1000);
    fill(&journal, 1, 104..105, 10);
    assert!(journal.stats().live_segments <= 2);
    eventually("surplus files are removed", || {
        files(&disk).len() <= 2 + 1 + options().free_segments_max
    });
    journal.shutdown();
    assert_eq!(read(&open(&disk.crash(3)), 0..1000).unwrap().len(), 5);
}

#[test]
fn segments_are_made_ahead_in_quiet_times_and_kept() {
    let disk = SimDisk::new();
    let ahead = JournalOptions {
        segments_min: 6,
        free_segments_max: 6,
        // Longer than a busy machine stops a thread in the middle of an append.
        quiet: Duration::from_millis(50),
        ..options()
    };
    let (journal, _) = try_open(&disk, ahead.clone()).unwrap();
    eventually("all are there", || journal.stats().free_segments == 5);
    // The journal uses some of them without creating a file, and frees them again.
    let made = files(&disk);
    fill(&journal, 1, 1..31, 4000);
    journal.note_committed(log_id(1, 30));
    assert!(journal.stats().live_segments >= 3);
    purge(&journal, log_id(1, 29));
    journal.set_payload_low_watermark(30);
    fill(&journal, 1, 31..33, 10);
    eventually("they are free again", || journal.stats().free_segments >= 4);
    assert_eq!(files(&disk), made);
    // Also after a power cut.
    journal.shutdown();
    let (journal, _) = try_open(&disk.crash(5), ahead).unwrap();
    assert_eq!(read(&journal, 0..1000).unwrap().len(), 3);
    eventually("all are there", || {
        let stats = journal.stats();
        stats.live_segments + stats.free_segments == 6
    });
}

#[test]
fn an_idle_journal_gives_the_room_of_a_burst_back() {
    let disk = SimDisk::new();
    let limited = JournalOptions {
        segments_max: 4,
        free_segments_max: 100,
        quiet: Duration::from_millis(10),
        ..options()
    };
    let (journal, _) = try_open(&disk, limited).unwrap();
    fill(&journal, 1, 1..101, 4000);
    assert!(files(&disk).len() > 6);
    journal.note_committed(log_id(1, 100));
    purge(&journal, log_id(1, 99));
    journal.set_payload_low_watermark(100);
    fill(&journal, 1, 101..103, 10);
    eventually("the excess is deleted", || files(&disk).len() == 4);
    journal.shutdown();
    assert_eq!(read(&open(&disk.crash(3)), 0..1000).unwrap().len(), 3);
}

#[test]
fn a_rather_full_device_gets_no_segments_ahead_and_uses_no_numbers_up() {
    let disk = SimDisk::new();
    let ahead = JournalOptions {
        segments_min: 3,
        free_segments_max: 3,
        quiet: Duration::from_millis(1),
        ..options()
    };
    // Two segments are needed; less than an eighth is free beside them.
    disk.set_capacity_bytes(140 << 10);
    let (journal, _) = try_open(&disk, ahead).unwrap();
    eventually("the needed ones are there", || files(&disk).len() == 2);
    let numbers = || {
        let core = journal.shared.lock();
        (core.next_slot, core.next_generation)
    };
    std::thread::sleep(Duration::from_millis(200));
    assert_eq!((numbers(), files(&disk).len()), ((2, 3), 2));
    assert_eq!(journal.stats().space, SpaceCondition::Ok);
    disk.set_capacity_bytes(1 << 30);
    eventually("one is made once there is room", || {
        journal.stats().free_segments == 2
    });
    assert_eq!(numbers(), (3, 4));
}

#[test]
fn a_full_device_stops_appends_but_poisons_nothing() {
    let disk = SimDisk::new();
    disk.set_capacity_bytes(100 << 10);
    let journal = open(&disk);
    eventually("the lack of room is told", || {
        matches!(journal.stats().space, SpaceCondition::NoSpace { .. })
    });
    // There is room for these in the first segment.
    fill(&journal, 1, 1..6, 4000);
    let (tx, rx) = std::sync::mpsc::channel();
    for index in 6..20 {
        let tx = tx.clone();
        let done = move |result| tx.send((index, result)).unwrap();
        block_on(journal.append(vec![entry(1, index, 4000)], Box::new(done))).unwrap();
    }
    assert!(
        rx.recv_timeout(std::time::Duration::from_millis(300))
            .is_ok_and(|(index, _)| index < 15)
    );
    assert!(journal.poisoned().borrow().is_none());
    assert!(journal.stats().pending_bytes > 0);
    eventually("the wait for room is timed", || {
        !journal.waited_for_space().is_zero()
    });
    assert!(journal.waited().is_zero(), "the device itself answers");
    assert_eq!(read(&journal, 0..100).unwrap().len(), 19);

    disk.set_capacity_bytes(1 << 30);
    eventually("all is written once there is room", || {
        journal.stats().pending_bytes == 0
    });
    assert_eq!(journal.stats().space, SpaceCondition::Ok);
    assert!(journal.waited_for_space().is_zero());
    drop(journal);
    assert_eq!(read(&open(&disk.crash(1)), 0..100).unwrap().len(), 19);
}

#[test]
fn a_full_journal_ends_with_an_error_for_what_it_could_not_write() {
    let disk = SimDisk::new();
    disk.set_capacity_bytes(100 << 10);
    let journal = open(&disk);
    let (tx, rx) = std::sync::mpsc::channel();
    for index in 1..20 {
        let tx = tx.clone();
        let done = move |result: Result<(), JournalError>| tx.send(result).unwrap();
        block_on(journal.append(vec![entry(1, index, 5000)], Box::new(done))).unwrap();
    }
    journal.shutdown();
    drop(tx);
    let results: Vec<_> = rx.iter().collect();
    let written = results.iter().take_while(|result| result.is_ok()).count();
    assert!((5..15).contains(&written) && results.len() == 19);
    assert!(
        results[written..]
            .iter()
            .all(|result| matches!(result, Err(JournalError::Full(_))))
    );
    assert_eq!(read(&open(&disk.crash(1)), 0..100).unwrap().len(), written);
}

#[test]
fn starting_on_a_full_device_says_so() {
    let disk = SimDisk::new();
    disk.set_capacity_bytes(10 << 10);
    assert!(matches!(try_open(&disk, options()), Err(JournalError::Full(_))));
    assert_eq!(files(&disk), [""; 0]);
}

#[test]
fn a_reader_holds_its_segment_back_from_reuse() {
    let disk = SimDisk::new();
    let options = JournalOptions {
        cache_bytes_max: 0,
        ..options()
    };
    let journal = try_open(&disk, options).unwrap().0;
    fill(&journal, 1, 1..40, 4000);
    // A read that has found its entries, but not fetched them yet.
    let found = journal.find(1..8, usize::MAX);
    journal.note_committed(log_id(1, 39));
    purge(&journal, log_id(1, 39));
    journal.set_payload_low_watermark(40);
    fill(&journal, 1, 40..120, 4000);
    let entries = journal.fetch(found).unwrap();
    assert_eq!(
        entries,
        (1..8).map(|index| entry(1, index, 4000)).collect::<Vec<_>>()
    );
}

#[test]
fn segments_of_another_size_are_read_and_then_replaced() {
    let disk = SimDisk::new();
    let journal = open(&disk);
    fill(&journal, 1, 1..40, 4000);
    drop(journal);
    let larger = JournalOptions {
        segment_bytes: 128 << 10,
        ..options()
    };
    let journal = try_open(&disk, larger.clone()).unwrap().0;
    append(&journal, vec![entry(1, 40, 100 << 10)]).unwrap();
    journal.note_committed(log_id(1, 40));
    purge(&journal, log_id(1, 39));
    journal.set_payload_low_watermark(40);
    fill(&journal, 1, 41..100, 4000);
    drop(journal);
    let journal = try_open(&disk, larger).unwrap().0;
    assert_eq!(read(&journal, 0..1000).unwrap().len(), 60);
    let is_large = |name: &String| {
        let contents = disk.contents(&Path::new(DIR).join(name));
        contents.is_ok_and(|contents| contents.len() == 128 << 10)
    };
    // The journal may be creating a segment at this moment.
    eventually("all segments have the new size", || {
        files(&disk).iter().all(is_large)
    });
}

#[test]
fn an_extra_segment_that_did_not_fit_leaves_no_report_of_a_full_device() {
    let disk = SimDisk::new();
    let ahead = JournalOptions {
        segments_min: 3,
        quiet: Duration::from_millis(1),
        ..options()
    };
    // Beside the two needed segments, more than an eighth is free, but less than a segment.
    disk.set_capacity_bytes(160 << 10);
    let (journal, _) = try_open(&disk, ahead).unwrap();
    eventually("a second attempt begins", || journal.shared.lock().next_slot > 3);

    disk.set_capacity_bytes(1 << 30);
    eventually("the segment is made", || journal.stats().free_segments == 2);
    assert_eq!(journal.stats().space, SpaceCondition::Ok);
}

/// Fails the write that follows the zeros of the third segment, which is that of its header.
struct ThirdHeaderFails {
    sim: SimDisk,
    filled_segments: AtomicU32,
}

impl SyncHook for ThirdHeaderFails {
    fn around(&self, bytes: u64, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if bytes == options().segment_bytes && self.filled_segments.fetch_add(1, Ordering::Relaxed) == 2 {
            self.sim.fail_write_at(1);
        }
        sync()
    }
}

#[test]
fn a_new_segment_whose_header_cannot_be_written_is_set_aside() {
    let disk = SimDisk::new();
    let hooked = HookedDisk {
        sim: disk.clone(),
        hook: Arc::new(ThirdHeaderFails {
            sim: disk.clone(),
            filled_segments: AtomicU32::new(0),
        }),
    };
    let ahead = JournalOptions {
        segments_min: 3,
        quiet: Duration::from_millis(50),
        ..options()
    };

    let (journal, _) = open_on(Arc::new(hooked), DIR, ahead).unwrap();
    eventually("another one is made", || journal.stats().free_segments == 2);

    let names = files(&disk);
    assert!(names.contains(&"unreadable-00000002".into()), "{names:?}");
}
