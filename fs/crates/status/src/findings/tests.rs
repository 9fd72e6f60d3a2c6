//! The thresholds of findings. `text/summary/tests.rs` has whole situations.

use bramble_base::human::DAY_S;

use crate::document::{SnapshotUse, Status, TargetStatus, VolumeUse, WearStatus};
use crate::testing::{report_of, three};

fn names(status: &Status) -> Vec<&'static str> {
    status
        .findings()
        .iter()
        .map(|finding| finding.kind.name())
        .collect()
}

fn with_wear(change: impl FnOnce(&mut WearStatus)) -> String {
    let mut status = three();
    change(&mut report_of(&mut status, 1).wear);
    names(&status).join(" ")
}

#[test]
fn a_stuck_change_on_any_node_is_urgent() {
    for index in 0..3 {
        let mut status = three();
        report_of(&mut status, index).stuck_s = Some(60);
        assert_eq!(names(&status), ["changes_stuck"]);
        let headline = status.headline();
        assert!(
            headline.starts_with("ACT") && !headline.contains("writable"),
            "{headline}"
        );
    }
}

#[test]
fn a_read_snapshot_is_urgent_while_it_keeps_programs_from_writing() {
    for is_refusing in [false, true] {
        let mut status = three();
        status.snapshot_shortage.refused_for = Some(bramble_volumes::KeptSnapshot::default());
        status.snapshot_shortage.is_refusing = is_refusing;
        // Repair lacks that room, too, although the device counts as half empty.
        status.cluster.nodes[1].full = is_refusing;

        assert_eq!(names(&status), ["snapshots_given_up"]);
        assert_eq!(status.urgency() == crate::Urgency::Act, is_refusing);
        assert_eq!(status.state().unwrap().contains("no space"), is_refusing);
    }
}

#[test]
fn the_newest_three_lost_undos_are_named_and_the_others_counted() {
    let mut status = three();
    for volume in ["first", "second", "third", "fourth"] {
        assert!(
            status
                .findings()
                .iter()
                .all(|finding| !finding.text.contains("more"))
        );
        status
            .snapshot_shortage
            .losses
            .push(bramble_volumes::SnapshotLoss {
                volume: volume.into(),
                name: "undo".into(),
                is_undo: true,
                ..Default::default()
            });
    }

    let text = &status.findings()[0].text;
    assert!(
        text.contains("fourth@undo, third@undo, second@undo and 1 more"),
        "{text}"
    );
}

#[test]
fn a_shortened_history_names_the_largest_writer() {
    for (volume, directory, command) in [
        ("camera", None, "volume set camera --snapshots none"),
        (
            "/",
            Some("films"),
            "volume create films --path films --snapshots none",
        ),
    ] {
        let mut status = three();
        status
            .snapshot_shortage
            .losses
            .push(bramble_volumes::SnapshotLoss {
                volume: volume.into(),
                directory: directory.map(String::from),
                ..Default::default()
            });
        assert_eq!(names(&status), ["snapshots_given_up"]);
        let finding = &status.findings()[0];
        assert!(finding.advice.contains(command), "{finding:?}");
        assert!(finding.text.contains(directory.unwrap_or(volume)), "{finding:?}");
        assert!(!finding.public_text().contains("films"), "{finding:?}");
    }
}

#[test]
fn wear_is_reported_from_its_thresholds_on() {
    for (days, found) in [(15, ""), (14, "device_full"), (0, "device_full")] {
        assert_eq!(with_wear(|wear| wear.full_in_days = Some(days)), found);
    }
    for (new_us, day_us, found) in [
        (10_000, 29_999, ""),
        (10_000, 30_000, "device_slow"),
        (300, 9_000, ""),
    ] {
        let syncs = (Some(new_us), Some(day_us));
        assert_eq!(
            with_wear(|wear| (wear.sync_new_us, wear.sync_day_us) = syncs),
            found
        );
    }
    for (days, ago_days, found) in [(1, 0, ""), (2, 29, "damage_repeated"), (2, 30, "")] {
        let repairs = (days, Some(ago_days * DAY_S));
        assert_eq!(
            with_wear(|wear| (wear.repair_days, wear.repaired_s_ago) = repairs),
            found
        );
    }
    for (percent, found) in [(80, ""), (90, "device_worn")] {
        assert_eq!(with_wear(|wear| wear.life_used_percent = Some(percent)), found);
    }
}

#[test]
fn the_command_for_a_volume_doubles_the_nearer_limit() {
    for (used_gib, inodes, expected) in [
        (8, 89, None),
        (9, 10, Some(("nearly full (9.0 GiB of 10 GiB)", "--size 20G"))),
        (10, 10, Some(("full (10 GiB of 10 GiB)", "--size 20G"))),
        (9, 100, Some(("full (100 of 100 files)", "--inodes 200"))),
    ] {
        let volume = VolumeUse {
            name: "web".into(),
            used_bytes: used_gib << 30,
            limit_bytes: Some(10 << 30),
            inodes,
            inodes_max: Some(100),
        };
        let found = super::volumes::full(&volume).map(|finding| (finding.text, finding.command));
        let expected = expected.map(|(state, option)| {
            (
                format!("The volume web is {state}."),
                format!("bramble volume set web {option}"),
            )
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn a_full_device_names_the_largest_snapshots() {
    let mut status = three();
    report_of(&mut status, 1).wear.full_in_days = Some(3);
    let (name, saved_bytes) = ("web@old".into(), 2 << 30);
    status.largest_snapshots.push(SnapshotUse { name, saved_bytes });
    let found = format!("{:?}", status.findings());
    assert!(found.contains("The largest: web@old (2"), "{found}");
}

#[test]
fn a_warning_has_the_kind_that_its_node_gives_it() {
    let mut status = three();
    let warning = |kind| {
        let text = "any words".to_owned();
        vec![crate::NodeWarning { kind, text }]
    };
    status.volume_warnings = status
        .warning_kinds
        .note(warning(super::FindingKind::VolumeShadowed));
    let report = report_of(&mut status, 1);
    report.warnings = report
        .warning_kinds
        .note(warning(super::FindingKind::ContainersCutOff));
    let report = report_of(&mut status, 2);
    report.warnings.push("new".into());
    report.warning_kinds = serde_json::from_str(r#"{"new": "of_a_later_release"}"#).unwrap();
    assert_eq!(
        names(&status),
        ["containers_cut_off", "node_warning", "volume_shadowed"]
    );
}

#[test]
fn quoted_errors_are_not_public() {
    let mut status = three();
    status.warnings.push("/secret".into());
    report_of(&mut status, 2).warnings.push("/secret".into());
    status.alerts.targets.push(TargetStatus {
        label: "address 1".into(),
        error: Some("/secret".into()),
    });
    assert_eq!(names(&status), ["node_warning", "node_warning", "alerts_failing"]);
    let mut findings = status.findings();
    status.cluster.waiting_for = Some("/secret".into());
    findings.extend(status.findings());
    for finding in findings {
        assert!(finding.text.contains("/secret") && !finding.public_text().contains("/secret"));
    }
}

#[test]
fn backups_are_reported_when_they_fail_or_are_overdue() {
    const DAY: i64 = DAY_S.cast_signed();
    let found = |change: &dyn Fn(&mut bramble_backup::BackupsStatus)| {
        let mut status = three();
        status.at_s = 100 * DAY;
        status.backups.volumes = vec![bramble_backup::VolumeBackupStatus {
            name: "web".into(),
            saved_at_s: Some(98 * DAY),
            proven_at_s: Some(85 * DAY),
            ..Default::default()
        }];
        change(&mut status.backups);
        let is_public = |finding: &super::Finding| {
            !format!("{} {}", finding.public_text(), finding.advice).contains("/secret")
        };
        assert!(status.findings().iter().all(is_public));
        names(&status).join(" ")
    };
    let error = || Some("/secret".to_owned());
    assert_eq!(found(&|_| {}), "");
    assert_eq!(
        found(&|all| all.volumes[0].saved_at_s = Some(97 * DAY)),
        "backup_overdue"
    );
    assert_eq!(found(&|all| all.volumes[0].saved_at_s = None), "backup_overdue");
    assert_eq!(
        found(&|all| (all.volumes[0].saved_at_s, all.since_s) = (None, 99 * DAY)),
        ""
    );
    assert_eq!(
        found(&|all| (all.volumes[0].saved_at_s, all.volumes[0].created_at_s) = (None, 99 * DAY)),
        ""
    );
    assert_eq!(
        found(&|all| all.volumes[0].proven_at_s = Some(84 * DAY)),
        "backup_unproven"
    );
    assert_eq!(
        found(&|all| all.volumes[0].trial_error = error()),
        "backup_unproven"
    );
    assert_eq!(found(&|all| all.check_error = error()), "backup_unproven");
    assert_eq!(
        found(&|all| all.volumes[0].save_error = error()),
        "backup_failing"
    );
    assert_eq!(found(&|all| all.error = error()), "backup_failing");
    assert_eq!(found(&|all| all.outside.extend(error())), "files_not_saved");
}

#[test]
fn low_voltage_is_reported_for_two_days() {
    for (ago_s, found) in [
        (0, "low_voltage"),
        (2 * DAY_S - 1, "low_voltage"),
        (2 * DAY_S, ""),
    ] {
        let mut status = three();
        status.cluster.nodes[1]
            .machine
            .get_or_insert_default()
            .low_voltage_s_ago = Some(ago_s);
        assert_eq!(names(&status).concat(), found);
    }
}

#[test]
fn a_clock_is_named_unless_most_clocks_agree_with_it() {
    for (clocks_s, subjects, words) in [
        (&[0, 120, 60][..], "", "OK"),
        (&[5000], "", "OK"),
        (
            &[0, 17_280_000, 17_280_001],
            "pi-1",
            "200 days behind that of pi-2",
        ),
        (&[0, 0, 121], "pi-3", "2 minutes ahead of that of pi-1"),
        (&[i64::MIN, i64::MAX], "pi-1 pi-2", "LOOK"),
    ] {
        let mut status = three();
        for (node, clock_s) in status.cluster.nodes.iter_mut().zip(clocks_s) {
            node.machine.get_or_insert_default().clock_s = *clock_s;
        }
        let named: Vec<_> = status
            .findings()
            .into_iter()
            .map(|finding| finding.subject)
            .collect();
        assert_eq!(named.join(" "), subjects);
        assert!(status.headline().contains(words), "{}", status.headline());
    }
}
