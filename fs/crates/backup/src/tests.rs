//! The decisions about runs, trials and retention, over simulated weeks.

use super::results::{BackupResults, BackupTask, RunClaim, RunEvent};
use super::retention::RetentionCandidate;
use super::scheduler::{HostCondition, claim_delay};
use super::{BackupRetention, BackupSettings, parse_time_of_day};

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
/// 2026-01-01, a Thursday.
const START: i64 = 1_767_225_600;

fn volumes() -> [String; 3] {
    ["a", "b", "c"].map(String::from)
}

fn switched_on() -> BackupResults {
    BackupResults {
        nightly_at_s: START,
        last_node: "pi-2".into(),
        ..BackupResults::default()
    }
}

fn take(results: &mut BackupResults, node: &str) -> Option<RunClaim> {
    results.take(results.run.as_ref()?.claim, node, START)
}

/// Does the runs that are due in each hour. Returns for each run its hour, the saved volumes and the tried ones.
fn simulate(hours: i64, unsaved: &str, damaged: &str) -> Vec<(i64, String, String)> {
    let (mut results, mut runs) = (switched_on(), Vec::new());
    let outcome = |is_bad| if is_bad { Err("bad".to_owned()) } else { Ok(()) };
    for hour in 0..hours {
        let now_s = START + hour * HOUR;
        let Some(task) = results.due(&BackupSettings::default(), now_s) else {
            continue;
        };
        results.open(task, &volumes(), now_s);
        let (claim, run) = (take(&mut results, "pi-2").unwrap(), results.run.clone().unwrap());
        let awaited: Vec<_> = volumes()
            .into_iter()
            .filter(|name| results.awaits(name))
            .collect();
        for name in awaited.iter().cloned() {
            let saved = outcome(name == unsaved).map(|()| now_s);
            let trial = (saved.is_ok() && run.trials.contains(&name)).then(|| outcome(name == damaged));
            assert!(results.record(
                claim,
                RunEvent::Volume {
                    name,
                    saved,
                    trial,
                    failed_snapshot: None
                },
                now_s
            ));
        }
        if run.is_weekly {
            results.record(claim, RunEvent::Checked(Ok(())), now_s);
        }
        results.record(claim, RunEvent::Finished(Ok(())), now_s);
        runs.push((hour, awaited.concat(), run.trials.concat()));
    }
    runs
}

#[test]
fn all_volumes_are_saved_each_night_and_tried_in_turn() {
    let runs = simulate(30 * 24, "", "");
    assert!(
        runs.len() == 30
            && runs
                .iter()
                .all(|(hour, saved, _)| hour % 24 == 3 && saved == "abc")
    );
    let trials = runs.iter().filter(|run| !run.2.is_empty());
    let trials: Vec<_> = trials
        .map(|(hour, _, tried)| (hour / 24, tried.as_str()))
        .collect();
    assert_eq!(
        trials,
        [
            (0, "a"),
            (1, "b"),
            (2, "c"),
            (7, "a"),
            (14, "b"),
            (21, "c"),
            (28, "a")
        ]
    );
}

#[test]
fn a_failed_volume_is_repeated_and_takes_no_turn_of_another() {
    let runs = simulate(28, "a", "");
    let saved: Vec<_> = runs
        .iter()
        .map(|(hour, saved, _)| (*hour, saved.as_str()))
        .collect();
    // A stack needs backups of one moment, so each repeat saves all volumes.
    assert_eq!(saved, [3, 4, 5, 6, 27].map(|hour| (hour, "abc")));
    assert_eq!(runs[4].2, "b");
    let tried: Vec<_> = simulate(4 * 24, "", "a").into_iter().map(|run| run.2).collect();
    assert_eq!(tried, ["a", "ab", "ac", "a"]);
}

#[test]
fn a_clock_that_jumps_causes_one_run() {
    let (mut results, settings) = (switched_on(), BackupSettings::default());
    for now_s in [START + 900 * DAY, START + 2 * DAY] {
        assert_eq!(results.due(&settings, now_s), Some(BackupTask::Nightly));
        results.open(BackupTask::Nightly, &[], now_s);
        results.run = None;
        assert_eq!(results.due(&settings, now_s + 60), None);
    }
}

#[test]
fn a_run_has_one_worker_and_a_limited_number_of_starts() {
    let mut results = switched_on();
    results.open(BackupTask::Save, &volumes(), START);
    let first = take(&mut results, "pi-2").unwrap();
    let second = results.take(first, "pi-3", START).unwrap();
    assert_eq!(results.take(first, "pi-1", START), None);
    assert!(!results.record(first, RunEvent::Finished(Ok(())), START));
    assert!(results.record(second, RunEvent::Step("saving a".into()), START));
    assert_eq!(
        std::iter::from_fn(|| take(&mut results, "pi-3"))
            .take(100)
            .count(),
        6
    );
    assert_eq!(results.error.unwrap(), "the run was interrupted 8 times");
}

#[test]
fn the_error_of_the_usual_node_is_reported() {
    let mut results = switched_on();
    results.open(BackupTask::Nightly, &volumes(), START);
    for (node, error) in [("pi-3", "no disk"), ("pi-2", "I/O error")] {
        let claim = take(&mut results, node).unwrap();
        results.give_up(claim, error);
    }
    results.abandon(results.run.as_ref().unwrap().claim, START);
    assert_eq!(results.error.as_deref(), Some("on pi-2: I/O error"));
    assert_eq!(
        results.due(&BackupSettings::default(), START + HOUR),
        Some(BackupTask::Retry)
    );
}

#[test]
fn the_leader_comes_last_unless_it_has_the_disk() {
    let mut results = switched_on();
    results.open(BackupTask::Save, &volumes(), START);
    let delay_s = |leads, was_last, is_local| {
        let host = HostCondition {
            leads,
            ..HostCondition::default()
        };
        claim_delay(results.run.as_ref().unwrap(), &host, was_last, is_local).as_secs()
    };
    assert!(delay_s(false, true, false) < delay_s(false, false, false));
    assert!(delay_s(false, false, false) < delay_s(true, true, false));
    assert!(delay_s(true, true, true) < delay_s(false, false, true));
}

fn night(day: i64) -> RetentionCandidate {
    RetentionCandidate {
        time_s: START + day * DAY + 3 * HOUR,
        is_manual: false,
    }
}

/// Saves a backup, and deletes the expired ones.
fn save(backups: &mut Vec<RetentionCandidate>, new: RetentionCandidate, rules: &str) {
    backups.insert(0, new);
    let stays = rules.parse::<BackupRetention>().unwrap().select(backups);
    assert!(stays[0], "{rules} deletes the new backup {new:?}");
    let mut stays = stays.into_iter();
    backups.retain(|_| stays.next().unwrap());
}

/// Adds `extra` after night 200. Checks after each run that no nightly backup goes earlier because of them.
fn assert_displace_nothing(extra: &[RetentionCandidate]) {
    for rules in [
        "last:1",
        "daily:3",
        "monthly:2",
        "daily:14,monthly:12",
        "last:3,daily:7,weekly:4,monthly:6",
    ] {
        let (mut usual, mut disturbed) = (Vec::new(), Vec::new());
        let nights = |days: std::ops::Range<i64>| days.map(|day| (night(day), true));
        let runs = nights(0..201)
            .chain(extra.iter().map(|run| (*run, false)))
            .chain(nights(201..700));
        for (run, is_usual) in runs {
            if is_usual {
                save(&mut usual, run, rules);
            }
            save(&mut disturbed, run, rules);
            let lost = usual
                .iter()
                .find(|backup| !disturbed.iter().any(|kept| kept.time_s == backup.time_s));
            assert!(
                lost.is_none(),
                "{rules}: {lost:?} is lost at {run:?}, after {extra:?}"
            );
        }
        assert!(disturbed.len() <= usual.len() + 1, "{rules}: {disturbed:?}");
    }
}

#[test]
fn manual_backups_displace_no_nightly_one() {
    let manual = |minute: i64| RetentionCandidate {
        time_s: night(200).time_s + 60 * minute,
        is_manual: true,
    };
    assert_displace_nothing(&(1..40).map(manual).collect::<Vec<_>>());
}

#[test]
fn a_run_with_a_wrong_clock_displaces_no_backup() {
    for day in [-20_000, 160, 180, 198, 240, 4000] {
        let mut misdated = night(day);
        misdated.time_s -= HOUR;
        assert_displace_nothing(&[misdated]);
    }
}

#[test]
fn retention_keeps_the_last_backup_of_each_period() {
    // From 31 March back to 1 January.
    let backups: Vec<_> = (0..90).rev().map(night).collect();
    let ages = |rules: &str| {
        let stays = rules.parse::<BackupRetention>().unwrap().select(&backups);
        (0..90).filter(|age| stays[*age]).collect::<Vec<_>>()
    };
    assert_eq!(ages("last:2"), [0, 1]);
    assert_eq!(ages("weekly:3"), [0, 2, 9]);
    assert_eq!(ages("daily:2, monthly:6"), [0, 1, 31, 59]);
    assert_eq!(ages("all").len(), 90);
    for typed in [
        "Daily:2",
        "daily=2",
        "2 daily",
        "days 2 weekly:0",
        "daily2; yearly:5",
    ] {
        assert_eq!(ages(typed), [0, 1], "{typed}");
    }
    let years = [400, 364, 100, -1].map(night);
    assert_eq!(
        "yearly:2".parse::<BackupRetention>().unwrap().select(&years)[..3],
        [true, true, false]
    );
    for wrong in [
        "",
        "daily",
        "daily:2,",
        "daily: weekly:4",
        "daily:0",
        "hourly:3",
        "daily:-1",
    ] {
        assert!(wrong.parse::<BackupRetention>().is_err(), "{wrong}");
    }
    let usual = BackupRetention::default();
    assert_eq!(usual.to_string().parse(), Ok(usual));
}

#[test]
fn settings_are_parsed_and_secrets_stay_hidden() {
    for (text, minutes) in [
        ("3:30", 210),
        ("3", 180),
        ("3am", 180),
        ("12 AM", 0),
        ("12pm", 720),
        ("11:30 pm", 1410),
    ] {
        assert_eq!(parse_time_of_day(text), Ok(minutes * 60), "{text}");
    }
    assert!(
        ["24:00", "13pm", "0am", "3h", "", "3:60", "night"]
            .iter()
            .all(|text| parse_time_of_day(text).is_err())
    );
    let settings = BackupSettings {
        repository: "rest:https://me:secret@nas/r".into(),
        ..BackupSettings::default()
    };
    assert_eq!(settings.shown_repository(), "rest:https://me:***@nas/r");
    assert_eq!(settings.local_path(), None);
}

#[test]
fn a_run_includes_files_outside_of_volumes_that_commit_after_its_opening() {
    let mut results = switched_on();
    results.open(BackupTask::Nightly, &volumes(), START);
    assert!(results.awaits(super::OUTSIDE_NAME) && !results.awaits("newer"));
    assert!(
        !raftstore::meta::is_volume_name(super::OUTSIDE_NAME),
        "a volume could have that name"
    );
}
