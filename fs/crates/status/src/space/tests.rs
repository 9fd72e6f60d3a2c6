use std::convert::Infallible;
use std::time::Duration;

use bramble_base::human::{DAY_S, HOUR_S};
use tokio::time::{Instant, sleep};

use super::growth::{FileSizes, GrowthHistory};
use super::reading::{Reading, ReadingSchedule};
use super::*;
use crate::testing::{report_of, switch_off, three};
use crate::{CopiesStatus, Status};

/// Takes the GiB of files, snapshots, the rest of the store, and other programs.
fn fill(status: &mut Status, index: usize, gib: [u64; 4]) {
    report_of(status, index).space = Some(DeviceParts {
        capacity_bytes: 58 << 30,
        files_bytes: gib[0] << 30,
        snapshots_bytes: Some(gib[1] << 30),
        internal_bytes: gib[2] << 30,
        other_processes_bytes: gib[3] << 30,
        garbage_bytes: 1 << 30,
        expiring_bytes: 0,
        reserved_bytes: 3 << 30,
        saved_bytes: 0,
        free_bytes: (54 - gib.iter().sum::<u64>()) << 30,
    });
}

fn sizes(volumes: &[(&str, u64)]) -> FileSizes {
    FileSizes {
        volumes: volumes
            .iter()
            .map(|(name, gib)| ((*name).into(), gib << 30))
            .collect(),
        outside_bytes: 1 << 30,
    }
}

fn cluster() -> Status {
    let mut status = three();
    (0..3).for_each(|index| fill(&mut status, index, [11, 2, 1, 4]));
    (status.cluster.data_bytes, status.cluster.free_bytes) = (11 << 30, Some(35 << 30));
    status.cluster.copies = Some(CopiesStatus {
        synced: 2,
        reachable_replicas_min: 3,
    });
    status.files = Some(FilesUse {
        now: sizes(&[("db", 7), ("web", 3)]),
        earlier: Some(sizes(&[("web", 4)])),
        growth_s: Some(7 * DAY_S - HOUR_S),
        snapshots_bytes_max: [("removed".into(), 2 << 30)].into(),
    });
    status
}

#[test]
fn the_screen_begins_with_the_answer() {
    let mut status = cluster();
    for index in 0..2 {
        report_of(&mut status, index).deleted_files = Some(vec![DeletedFile {
            inode: 9,
            volume: Some("web".into()),
            bytes: 500 << 20,
        }]);
    }
    switch_off(&mut status, 2);
    let expected = "\
The cluster holds 11 GiB, and 35 GiB more fit. The largest part is in db: 7.0 GiB.

NODE  SIZE    FILES   SNAPSHOTS  INTERNAL  REUSABLE  OTHER PROGRAMS  FOR ROOT  FREE
pi-1  58 GiB  11 GiB  2.0 GiB    1.0 GiB   1.0 GiB   4.0 GiB         3.0 GiB   36 GiB
pi-2  58 GiB  11 GiB  2.0 GiB    1.0 GiB   1.0 GiB   4.0 GiB         3.0 GiB   36 GiB
pi-3  ?       ?       ?          ?         ?         ?               ?         ?

FILES               NOW      LAST 7 DAYS  SNAPSHOTS      DELETED, STILL OPEN
db                  7.0 GiB  +7.0 GiB     -              -
web                 3.0 GiB  -1.0 GiB     -              500 MiB on pi-1 and pi-2
removed             0 B      0            up to 2.0 GiB  -
outside of volumes  1.0 GiB  0            -              -

pi-3 has no figures: it does not answer.
";
    assert_eq!(status.space_report().to_text(), expected);
}

#[test]
fn the_advice_is_for_the_largest_part_of_the_fullest_device() {
    for (gib, advice) in [
        ([11, 2, 1, 38], "Delete what other programs keep"),
        ([38, 2, 1, 11], "Delete files in the cluster."),
        ([2, 38, 1, 11], "Remove snapshots"),
        ([1, 2, 38, 11], "Most of Bramble's part is not file data"),
    ] {
        for has_quorum in [true, false] {
            let mut status = cluster();
            status.cluster.quorum = has_quorum;
            fill(&mut status, 0, [11, 2, 1, 36]);
            fill(&mut status, 1, gib);
            let report = status.space_report();
            assert!(
                report.answer.starts_with("The device of pi-2 is 94 % full"),
                "{report:?}"
            );
            assert!(
                report
                    .answer
                    .ends_with(&format!("other programs {} GiB.", gib[3]))
            );
            assert!(report.advice.starts_with(advice), "{report:?}");
            assert!(report.notes[0].starts_with("The device of pi-1"));
            assert!(report.notes[1].starts_with("pi-2 fills up before the cluster"));
        }
    }
}

#[test]
fn starting_nodes_give_no_invented_figures() {
    let text = three().space_report().to_text();
    assert_eq!(text.matches("has not read its store").count(), 3, "{text}");
    assert!(!text.contains("more fit") && !text.contains("outside"), "{text}");
}

#[test]
fn many_volumes_fit_on_one_screen() {
    let mut status = cluster();
    let volumes = &mut status.files.as_mut().unwrap().now.volumes;
    volumes.extend((0..200).map(|number| (format!("v{number}"), 1 << 20)));
    let table = status.space_report().files_table();
    assert_eq!(table[16..], [["189 more", "189 MiB", "+189 MiB", "-", "-"]]);
}

#[test]
fn the_history_covers_a_week_with_one_sample_a_day() {
    let (mut history, mut samples) = (GrowthHistory::default(), 0);
    for hour in 0..30 * 24 {
        let running_s = hour * HOUR_S;
        if history.is_due(running_s) {
            history.add(running_s, sizes(&[("db", hour)]));
            samples += 1;
            assert!(
                !history.is_due(running_s.saturating_sub(1800)),
                "after a power cut"
            );
        }
        let oldest = history.oldest(running_s);
        assert_eq!(oldest.is_some(), hour >= 2);
        if let Some((age_s, then)) = oldest {
            assert_eq!(then, sizes(&[("db", hour - age_s / HOUR_S)]));
            assert!(age_s.abs_diff(running_s.min(7 * DAY_S)) <= DAY_S / 2);
        }
    }
    assert_eq!(samples, 30);
    assert_eq!(serde_json::to_string(&history).unwrap().matches("db").count(), 8);
    assert!(history.is_due(0), "on a new device");
    history.add(0, sizes(&[]));
    assert_eq!(history.oldest(30 * DAY_S), None);
}

#[tokio::test(start_paused = true)]
async fn requests_neither_wait_for_a_slow_device_nor_keep_it_busy() {
    let (reading, count) = (Reading::new(), std::cell::Cell::new(0));
    let schedule = ReadingSchedule {
        first_after: Duration::ZERO,
        interval: Duration::from_secs(600),
        pause_factor: 20,
    };
    let measure = || async {
        sleep(Duration::from_secs(2)).await;
        count.set(count.get() + 1);
        Ok::<_, Infallible>(count.get())
    };
    let ask = async {
        for _ in 0..500 {
            let begun = Instant::now();
            reading.refresh().await;
            assert!(begun.elapsed() < Duration::from_millis(250));
        }
    };
    tokio::select! {
        () = reading.keep_measured(schedule, measure) => {}
        () = ask => {}
    }
    assert_eq!(reading.get(|count| *count), Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_new_node_measures_more_often() {
    let (reading, started, times_s) = (
        Reading::new(),
        Instant::now(),
        std::cell::RefCell::new(Vec::new()),
    );
    let schedule = ReadingSchedule {
        first_after: Duration::ZERO,
        interval: Duration::from_secs(100),
        pause_factor: 20,
    };
    let measure = || async {
        times_s.borrow_mut().push(started.elapsed().as_secs());
        Ok::<_, Infallible>(())
    };
    let _ = tokio::time::timeout(Duration::from_secs(350), reading.keep_measured(schedule, measure)).await;
    assert_eq!(times_s.into_inner(), [0, 15, 30, 60, 120, 220, 320]);
}

#[test]
fn a_note_says_what_compression_saves() {
    let notes = |saved_mib: [u64; 3]| {
        let mut status = cluster();
        for (index, mib) in saved_mib.into_iter().enumerate() {
            report_of(&mut status, index).space.as_mut().unwrap().saved_bytes = mib << 20;
        }
        status.space_report().notes
    };
    assert!(notes([0; 3]).is_empty());
    assert_eq!(
        notes([9216, 9217, 9216]),
        ["Compression saves 9.0 GiB on each device."]
    );
    assert_eq!(
        notes([9216, 0, 500]),
        ["Compression saves 9.0 GiB on pi-1, 500 MiB on pi-3."]
    );
}
