//! Months of a device's life, and restarts of the daemon.

use std::path::Path;
use std::sync::Arc;

use bramble_data_dir::layout::Layout;
use raftstore::clock::SystemClock;
use raftstore::disk::{Disk as _, SimDisk, Space};

use super::history::{DaemonCounters, DeviceHistory, SAMPLE_S};
use super::recorder::WearRecorder;
use crate::testing::{report_of, three};

const GIB: u64 = 1 << 30;

/// A device of 58 GiB.
#[derive(Default)]
struct Life {
    history: DeviceHistory,
    counters: DaemonCounters,
}

impl Life {
    /// Lets half an hour pass, and returns the texts of the findings.
    fn pass(&mut self, used_gib: u64, sync_ms: u64, repaired: u64) -> String {
        let before = self.counters.clone();
        let now = &mut self.counters;
        now.now_s += SAMPLE_S;
        now.space = Space {
            capacity_bytes: 58 * GIB,
            available_bytes: (58 - used_gib) * GIB,
        };
        now.written_bytes += GIB / 8;
        now.chunks_repaired += repaired;
        now.times.syncs.buckets[4] += 100;
        now.times.syncs.sum_us += 100 * sync_ms * 1000;
        self.history.advance(&before, now, None);
        let mut status = three();
        report_of(&mut status, 1).wear = self.history.status(now.space.available_bytes);
        status
            .findings()
            .into_iter()
            .map(|finding| finding.text)
            .collect()
    }

    /// Returns the findings at the end of these days.
    fn days(&mut self, days: u64, used_gib: u64, sync_ms: u64) -> String {
        (0..days * 48).fold(String::new(), |_, _| self.pass(used_gib, sync_ms, 0))
    }
}

#[test]
fn ninety_ordinary_days_have_no_finding() {
    let mut life = Life::default();
    for sample in 0..90 * 48_u64 {
        let (day, half_hour) = (sample / 48, sample % 48);
        // An import of 20 GiB over the third night, slow growth, and a dump each night.
        let imported_gib = sample.saturating_sub(134).min(20);
        let used_gib = 5 + imported_gib + day / 10 + if half_hour < 4 { 12 } else { 0 };
        // After two weeks, the sites are busy for 20 hours a day.
        let sync_ms = if day > 14 && half_hour < 40 {
            150
        } else {
            15 + day % 9
        };
        // One scrub repairs several chunks.
        let repaired = u64::from(day == 40 && half_hour < 9);
        assert_eq!(life.pass(used_gib, sync_ms, repaired), "", "day {day}");
    }
    let wear = life.history.status(0);
    assert_eq!(
        (wear.written_bytes, wear.written_bytes_per_day),
        (540 * GIB, Some(6 * GIB))
    );
    assert_eq!(
        (wear.chunks_repaired, wear.repair_days, wear.samples.len()),
        (9, 1, 49)
    );
}

#[test]
fn steady_growth_is_announced_two_weeks_ahead() {
    let mut life = Life::default();
    for used_gib in (10..30).step_by(2) {
        assert_eq!(life.days(1, used_gib, 20), "");
    }
    assert!(life.days(1, 30, 20).ends_with("It will be full in 14 days."));
    assert_eq!(life.days(4, 30, 20), "", "the growth has ended");
}

#[test]
fn a_whole_slow_day_is_reported() {
    let mut life = Life::default();
    assert_eq!(life.days(7, 10, 20), "");
    assert!(life.days(1, 10, 65).starts_with("pi-2 syncs 3 times slower"));
    assert!(
        life.days(60, 10, 65).contains("slower"),
        "the first week stays the measure"
    );
    assert_eq!(life.days(1, 10, 25), "");
}

#[test]
fn a_second_repair_is_reported_for_a_month() {
    let mut life = Life::default();
    assert_eq!(life.pass(10, 20, 5), "");
    life.days(20, 10, 20);
    assert_eq!(life.pass(10, 20, 1), "pi-2 has repaired damage again.");
    assert_eq!(life.days(30, 10, 20), "");
}

#[test]
fn new_errors_of_ext4_are_reported_for_a_month_or_until_a_check() {
    let mut life = Life::default();
    for (count, is_reported) in [(4, false), (5, true), (0, false), (1, true), (1, true)] {
        life.history.note_filesystem_errors(count);
        assert_eq!(
            life.pass(10, 20, 0).starts_with("ext4 recorded an error"),
            is_reported
        );
    }
    assert_eq!(life.days(30, 10, 20), "");
}

#[test]
fn the_bytes_of_a_device_are_not_given_as_those_of_its_store() {
    let mut history = DeviceHistory::default();
    (history.running_s, history.written_bytes) = (10, 96 * GIB);
    assert_eq!(
        history.status(0).line(),
        "watched for 10 seconds, 96 GiB written in the device's life"
    );
}

#[test]
fn counters_continue_after_a_crash_and_end_with_their_store() {
    let dir = || {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("/dir")).unwrap();
        Layout::new(Arc::new(disk), Path::new("/dir"))
    };
    // Each daemon writes 10 bytes with one sync.
    let run = |store: &Layout, memory: &Layout, boot: &str, repaired_at_s, saves: bool| {
        let recorder = WearRecorder::open(
            store.clone(),
            Some(memory.clone()),
            None,
            boot.into(),
            repaired_at_s,
            &SystemClock,
        );
        let mut counters = DaemonCounters {
            written_bytes: 10,
            ..DaemonCounters::default()
        };
        counters.times.syncs.buckets[0] = 1;
        let (times, wear) = recorder.record(|| counters);
        if saves {
            recorder.save();
        }
        (wear.written_bytes, times.syncs.count(), wear.repair_days)
    };
    let (store, memory) = (dir(), dir());
    assert_eq!(run(&store, &memory, "first", None, false), (10, 1, 0));
    assert_eq!(run(&store, &memory, "first", Some(7), true), (20, 2, 1));
    assert_eq!(run(&store, &dir(), "second", Some(7), false), (30, 1, 1));
    assert_eq!(run(&dir(), &memory, "first", None, false), (10, 1, 0));
}

#[test]
fn fuzz_the_history() {
    let sample =
        r#"{"running_s":9,"repairs_s":[1],"samples_today":47,"days":[{"used_bytes":5,"sync_us":1}]}"#;
    bramble_fuzz::run("the history of a device", &[sample.into()], &|bytes| {
        let history = serde_json::from_slice(bytes);
        history
            .map(|history| {
                Life {
                    history,
                    ..Life::default()
                }
                .pass(1, 1, 1)
            })
            .is_ok()
    });
}
