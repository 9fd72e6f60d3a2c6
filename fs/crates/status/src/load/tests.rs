use std::sync::Arc;

use bramble_base::human::HOUR_S;
use bramble_posix::load::{CallingApplication, CountedCalls};
use raftstore::testing::at_s;

use super::*;
use crate::document::{DeviceSample, Status};
use crate::testing::{report_of, switch_off, three};

const MIB: u64 = 1 << 20;

fn synced(tree: &str, syncs: u64) -> CountedCalls {
    CountedCalls {
        tree: tree.into(),
        application: Some(Arc::new(CallingApplication {
            name: "db\x1b[2J".into(),
            container_id: Some("f".repeat(64)),
        })),
        counts: CallCounts {
            calls: 2 * syncs,
            syncs,
            sync_us: syncs * 9000,
            written_bytes: syncs * 4096,
            read_bytes: 0,
            wait_us: syncs * 9000,
        },
    }
}

fn at(second: u64) -> DeviceReading {
    DeviceReading {
        at: at_s(second),
        ..DeviceReading::default()
    }
}

/// The programs of pi-2 make `calls` in each second.
fn under_load(calls: &[CountedCalls]) -> Status {
    let mut status = three();
    for (index, calls) in [&[], calls, &[]].into_iter().enumerate() {
        let recorder = LoadRecorder::default();
        for second in 0..20 {
            recorder.record(at(second), calls.to_vec());
            recorder.name_containers([("f".repeat(64), "shop.1".into())].into());
            report_of(&mut status, index).load = Some(recorder.report(at(second).at, true));
        }
        report_of(&mut status, index).sync_us = Some(6000);
    }
    status
}

#[test]
fn root_sees_directories_and_programs_and_the_page_does_not() {
    let mut status = under_load(&[synced("web", 5), synced("/shop", 95)]);
    switch_off(&mut status, 2);
    report_of(&mut status, 0).load = None;
    let text = "\
/shop causes 95 % of the syncs, 95 a second: db?[2J (shop.1) on pi-2.
Programs wait 9.0 ms for a sync.

VOLUME  NODE  CALLS  SYNCS  WRITTEN  READ  WAITS  PROGRAM
/shop   pi-2  190    95     380 KiB  0 B   85 %   db?[2J (shop.1)
web     pi-2  10     5.0    20 KiB   0 B   4 %    db?[2J (shop.1)

NODE  SYNC    BUSY  BRAMBLE WRITES  OTHERS WRITE
pi-1  6.0 ms  -     -               -             <- has just started
pi-2  6.0 ms  0 %   0 B/s           -
pi-3  -       -     -               -             <- does not answer

Rates per second, over the last 10 seconds.
";
    assert_eq!(status.load().text(24), text);
    let public = status.public_load().text(24);
    assert!(public.starts_with("Files outside of volumes cause 95 %"));
    assert!(!public.contains("shop") && !public.contains("db"), "{public}");
}

#[test]
fn the_first_sentence_names_the_worst_cause() {
    let says = |status: &Status, text: &str| {
        let answer = status.load().answer;
        assert!(answer.len() == 1 && answer[0].contains(text), "{answer:?}");
    };
    says(&three(), "No node reports");
    let mut status = under_load(&[]);
    for (syncs, sync_us, others_bytes, text) in [
        (1, 300_000, 0, "no device is busy"),
        (100, 100_000, 60 * MIB, "no device is busy"),
        (900, 9_000_000, MIB, "pi-3 is 90 % busy"),
        (50, 9_000_000, 0, "pi-3 is 30 times slower"),
        (50, 9_000_000, 60 * MIB, "Another program writes 6.0 MiB/s"),
        (0, 0, 0, "no device is busy"),
    ] {
        report_of(&mut status, 2).load.as_mut().unwrap().device = DeviceCounts {
            syncs,
            sync_us,
            busy_us: sync_us,
            bramble_bytes: MIB,
            others_bytes: Some(others_bytes),
        };
        says(&status, text);
    }
    report_of(&mut status, 2).sync_us = Some(12_000_000);
    says(&status, "pi-3 is 2000 times slower");
    switch_off(&mut status, 2);
    says(&status, "on the nodes that report");
    status.cluster.quorum = false;
    says(&status, "no majority");
}

#[test]
fn many_volumes_fit_the_limits_and_the_busiest_stays() {
    let calls = Vec::from_iter((1..=600).map(|number| synced(&format!("{number:060}"), number)));
    let mut status = under_load(&calls);
    let view = status.load();
    assert!(view.answer[0].contains("0600 causes"), "{:?}", view.answer);
    assert_eq!(view.volumes.len(), 64);
    assert_eq!(
        view.volumes.iter().map(|row| row.syncs_per_s).sum::<f64>(),
        180_300.0
    );
    assert_eq!(view.text(24).lines().count(), 24);
    assert!(view.text(24).lines().all(|line| line.len() <= 100));
    for height in [8, 24] {
        let screen = view.screen(height, 60);
        let wrapped = screen.lines().filter(|line| line.len() > 60).count();
        assert!(screen.starts_with(&view.answer[0]) && screen.lines().count() + wrapped < height);
    }
    let totals = report_of(&mut status, 1).load.take().unwrap().totals;
    assert_eq!(
        (totals.len(), totals[0].counts.syncs),
        (VOLUME_TOTALS_MAX, 12_000)
    );
}

#[test]
fn a_node_identifies_programs_only_shortly_after_a_request() {
    let recorder = LoadRecorder::default();
    recorder.report(at(0).at, false);
    assert!(!recorder.record(at(1), Vec::new()));
    recorder.report(at(1).at, true);
    assert!(recorder.record(at(2), vec![synced("/shop", 1)]));
    assert!(!format!("{:?}", recorder.report(at(2).at, false)).contains("shop"));
    assert!(!recorder.record(at(11), Vec::new()));
}

#[test]
fn own_bytes_that_reach_the_device_late_are_no_other_program() {
    let recorder = LoadRecorder::default();
    for (second, own, all, others) in [
        (0, 0, 500, 0),
        (1, 30, 500, 0),
        (2, 30, 510, 0),
        (3, 30, 530, 0),
        (4, 30, 537, 7),
    ] {
        let reading = DeviceReading {
            bramble_bytes: own * MIB,
            written_bytes: Some(all * MIB),
            ..at(second)
        };
        recorder.record(reading, Vec::new());
        assert_eq!(
            recorder.report(reading.at, false).device.others_bytes,
            Some(others * MIB)
        );
    }
}

#[test]
fn the_bytes_of_a_day_forget_an_old_import() {
    let (recorder, mut status) = (LoadRecorder::default(), three());
    for hour in 0..60 {
        let reading = at(hour * HOUR_S);
        recorder.record(reading, vec![synced("web", if hour == 0 { 9999 } else { 256 })]);
        report_of(&mut status, 0).load = Some(recorder.report(reading.at, false));
        assert_eq!(status.written_bytes_per_day().is_empty(), hour == 0);
    }
    assert!(status.written_bytes_per_day()[0].1.abs_diff(24 * MIB) <= 1);
}

#[test]
fn a_device_that_is_far_slower_for_an_hour_is_a_finding() {
    // Half hours, the oldest first. 0 stands for one without syncs.
    let cases: [([u64; 2], &[u64], bool); 9] = [
        ([6000, 6000], &[190_000, 190_000], true),
        ([6000, 6000], &[6000, 190_000, 190_000, 0, 0], true),
        ([6000, 12_000], &[60_000, 60_000], true),
        ([6000, 12_000], &[59_000, 59_000], false),
        ([6000, 6000], &[190_000], false),
        ([6000, 6000], &[6000, 900_000], false),
        ([6000, 6000], &[190_000, 190_000, 6000], false),
        ([200, 200], &[2000, 2000], false),
        ([200, 60_000], &[70_000, 70_000], false),
    ];
    for ([first, second], third, is_slow) in cases {
        let mut status = three();
        let sample = |sync_us: &u64| DeviceSample {
            duration_s: 1800,
            syncs: 100.min(*sync_us),
            syncs_us: 100 * sync_us,
            ..DeviceSample::default()
        };
        for (index, times) in [&[first; 2], &[second; 2], third].into_iter().enumerate() {
            report_of(&mut status, index).wear.samples = times.iter().map(sample).collect();
            report_of(&mut status, index).sync_us = Some(times[0]);
        }
        let text = status.summary();
        let start = if is_slow {
            "LOOK: For an hour or more, the device of pi-3"
        } else {
            "OK"
        };
        assert!(text.starts_with(start) && text.contains(" ms"), "{text}");
        status.cluster.nodes[2].without_data = true;
        assert!(!status.headline().contains("device of pi-3"));
    }
}

#[test]
fn calls_of_the_kernel_get_the_only_container_of_their_directory() {
    let by = |name: &str, tree, syncs| CountedCalls {
        application: Some(Arc::new(CallingApplication {
            name: name.into(),
            container_id: None,
        })),
        ..synced(tree, syncs)
    };
    let recorder = LoadRecorder::default();
    recorder.record(
        at(1),
        vec![
            by("(mapped pages)", "/db", 3),
            by("cp", "/db", 2),
            by("cp", "/html", 1),
        ],
    );
    assert_eq!(Vec::from_iter(recorder.unexplained_trees()), ["/db"]);
    recorder.set_only_user("/db".into(), Some("db.1".into()));
    assert!(recorder.unexplained_trees().is_empty());
    let rows = recorder.report(at(1).at, true).rows;
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| row.container.as_deref())),
        [Some("db.1"), None, None]
    );
}
