//! The catalog, the comparison and the limits of restic. The cluster tests use the real restic.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use bramble_base::human::calendar::parse_rfc3339;
use proptest::prelude::*;

use super::catalog::{BackupCatalog, ResticSnapshot};
use super::missing::PathSet;
use super::{FoundBackups, ResticRepository, tar, trial};
use crate::BackupSettings;

fn shell(dir: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

fn snapshot(day: u32, id: &str, tags: &str) -> ResticSnapshot {
    ResticSnapshot {
        id: id.into(),
        time: format!("2026-01-{day:02}T03:00:00Z"),
        tags: Some(tags.split(',').map(String::from).collect()),
        ..ResticSnapshot::default()
    }
}

fn expired<'a>(catalog: &'a BackupCatalog, rules: &str) -> Vec<&'a str> {
    catalog
        .expired("web", &rules.parse().unwrap())
        .into_iter()
        .collect()
}

#[test]
fn only_a_described_snapshot_is_a_backup() {
    let catalog = BackupCatalog::of(&[
        snapshot(1, "old", "volume:web"),
        snapshot(1, "of-old", "describes:old"),
        snapshot(2, "broken", "volume:web"),
        snapshot(3, "12345678abc", "volume:web"),
        snapshot(3, "of-good", "describes:12345678"),
        snapshot(4, "newest", "volume:web"),
        snapshot(1, "foreign", "web"),
    ]);
    let newest = |date| {
        catalog
            .newest(
                "web",
                parse_rfc3339(&format!("{date}T23:59:59Z")).map(|time| time.sec),
            )
            .map(|backup| backup.short_id())
    };
    assert_eq!(
        ["2026-01-09", "2026-01-02", "2025-12-31"].map(newest),
        [Some("12345678"), Some("old"), None]
    );
    assert_eq!(expired(&catalog, "last:1"), ["of-old", "old"]);
    assert!(expired(&catalog, "all").is_empty());
    assert_eq!(
        catalog.left_by("web", &["broken".into(), "old".into()]),
        ["broken"]
    );
}

#[test]
fn a_rewritten_backup_keeps_the_description_of_its_original() {
    let catalog = BackupCatalog::of(&[
        snapshot(1, "a", "volume:web"),
        ResticSnapshot {
            original: Some("a".into()),
            ..snapshot(1, "a2", "volume:web,rewrite")
        },
        snapshot(1, "of-a", "describes:a"),
        snapshot(2, "b", "volume:web"),
        snapshot(2, "of-b", "describes:b"),
    ]);
    assert_eq!(catalog.volumes["web"].len(), 3);
    assert_eq!(expired(&catalog, "last:1"), ["a"]);
}

#[test]
fn the_last_backup_is_the_newest_with_any_clock_and_beside_older_nodes() {
    let mut snapshots = Vec::new();
    for (day, is_older_node, warnings) in [
        (10, true, 0),
        (11, false, 0),
        (2, false, 1),
        (12, true, 0),
        (30, true, 0),
        (13, false, 1),
        (14, false, 0),
    ] {
        let (id, mut tags) = (day.to_string(), format!("describes:{day}"));
        if !is_older_node {
            tags = format!("{tags},{}", BackupCatalog::of(&snapshots).next_tags(false));
        }
        snapshots.extend([snapshot(day, &id, "volume:web"), snapshot(day, "of", &tags)]);
        let catalog = BackupCatalog::of(&snapshots);
        assert_eq!(catalog.newest_of_all(None).unwrap().id, id);
        assert_eq!(catalog.warnings().len(), warnings, "day {day}");
    }
}

#[test]
fn another_repository_gets_only_rules_that_are_certain() {
    let settings = |repository: &str, rules: &str| BackupSettings {
        repository: repository.into(),
        retention: rules.parse().unwrap(),
        ..BackupSettings::default()
    };
    let backups = [(1, "a"), (2, "b")].map(|(day, id)| {
        [
            snapshot(day, id, "volume:web"),
            snapshot(day, "of", &format!("describes:{id}")),
        ]
    });
    for (earlier, own, recorded, result) in [
        ("", "last:5", Some("last:9"), "last:9"),
        ("", "last:5", None, "all"),
        ("/old", "last:5", Some("last:5"), "last:5"),
        ("/old", "last:5", Some("last:9"), "all"),
        ("/old", "all", Some("last:9"), "all"),
        ("/old", "last:5", None, "last:5"),
        ("/old", "last:1", None, "all"),
        ("/new/", "last:1", Some("last:9"), "last:1"),
    ] {
        let found = FoundBackups {
            catalog: BackupCatalog::of(backups.as_flattened()),
            policy: recorded.map(|rules| settings("", rules).policy()),
        };
        let mut new = settings("/new", own);
        found.carry_over(&mut new, &settings(earlier, own));
        assert_eq!(new.retention.to_string(), result, "{earlier} {own} {recorded:?}");
    }
}

#[test]
fn a_trial_finds_each_difference() {
    let fill = "mkdir -p top/d; head -c 300000 /dev/zero >top/d/a; ln -s a top/d/link; echo 1 >top/$(printf '%0200d' 1)
                tar c --format=pax top";
    for (change, words) in [
        ("mkfifo top/pipe", ""),
        (
            "printf x | dd of=top/d/a bs=1 seek=299999 conv=notrunc",
            "/d/a has other bytes",
        ),
        ("echo >>top/d/a", "/d/a has another size"),
        ("chmod +x top/d/a", "/d/a has another owner or mode"),
        ("ln -sf b top/d/link", "/d/link has another target"),
        ("rm top/d/a; mkdir top/d/a", "/d/a has another type"),
        ("rm top/0*", "1 is only in the backup"),
        (": >top/d/new", "has 5 of 6 files and directories"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let archive = shell(dir.path(), fill);
        assert!(trial::compare(&mut &archive[..200_000], dir.path(), "top", &Default::default()).is_err());
        shell(dir.path(), change);
        let error = trial::compare(&mut &archive[..], dir.path(), "top", &Default::default()).err();
        let error = error.map(String::from).unwrap_or_default();
        assert!(
            error.ends_with(words) && error.is_empty() == words.is_empty(),
            "{change}: {error}"
        );
    }
}

#[test]
fn restic_is_ended_at_its_limits() {
    let error = |script: &str, timeout_s| {
        let dir = tempfile::tempdir().unwrap();
        let binary = dir.path().join("restic");
        // Another process writes the file: a fork of this one could still have it open when it is run.
        shell(
            dir.path(),
            &format!("cat >restic <<'END'\n#!/bin/sh\n{script}\nEND"),
        );
        std::fs::set_permissions(&binary, std::fs::Permissions::from_mode(0o755)).unwrap();
        let settings = BackupSettings {
            repository: "rest:http://me:secret@nas/".into(),
            environment: [("PATH".into(), format!("{}:/usr/bin", dir.path().display()))].into(),
            memory_bytes_max: 10 << 20,
            timeout_s,
            ..BackupSettings::default()
        };
        ResticRepository::new(settings, dir.path())
            .catalog()
            .unwrap_err()
            .to_string()
    };
    let greedy = "exec dd if=/dev/zero of=/dev/null bs=30M count=100000";
    assert!(error(greedy, 600).starts_with("restic needs more than 10 MiB"));
    assert_eq!(
        error("exec sleep 600", 1),
        "restic has moved no data for 1 second"
    );
    let after_banner = |code| {
        format!(
            r#"echo 'subprocess ssh: Welcome' >&2; echo '{{"message_type":"exit_error","message":"Fatal: no"}}' >&2; exit {code}"#
        )
    };
    assert_eq!(
        error(&after_banner(1), 600),
        "restic: no (subprocess ssh: Welcome)"
    );
    assert!(error(&after_banner(12), 600).contains("has another key"));
    let fatal = "seq 100000 >&2; echo Fatal: $RESTIC_REPOSITORY >&2; exit 1";
    assert_eq!(error(fatal, 600), "restic: rest:http://me:***@nas/ (1)");
    assert_eq!(
        error("echo []; exit 3", 600),
        "restic: it ended with exit status: 3"
    );
}

#[test]
fn no_restore_allocates_files_in_advance() {
    // Without this, only root may install a filter. It affects only this thread and its children.
    rustix::thread::set_no_new_privs(true).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let script = format!("exec fallocate --length 4096 {}/file", dir.path().display());
    shell(
        dir.path(),
        &format!("cat >restic <<'END'\n#!/bin/sh\n{script}\nEND\nchmod +x restic"),
    );
    let settings = BackupSettings {
        environment: [("PATH".into(), format!("{}:/usr/bin", dir.path().display()))].into(),
        ..BackupSettings::default()
    };
    let catalog = BackupCatalog::of(&[
        snapshot(1, "old", "volume:web"),
        snapshot(1, "of-old", "describes:old"),
    ]);
    let backup = catalog.newest("web", None).unwrap();

    let output = ResticRepository::new(settings, dir.path())
        .restore_command(backup, &PathSet::everything(), dir.path(), (0, 17))
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("not supported"), "{output:?}");
}

#[test]
fn errors_name_their_files_also_with_colons_and_newlines() {
    let dir = tempfile::tempdir().unwrap();
    shell(dir.path(), "touch a 'a: half' 'new\nline'");
    let errors = [
        "a: half: bad: blob",
        "a: none: bad: blob",
        "new\nline: bad",
        &format!(
            "a: none: xattr.Set {}/a: none user.a: no such file",
            dir.path().display()
        ),
    ];
    let errors = errors
        .map(|error| format!("ignoring error for /{error}\n"))
        .concat();
    let named = |end: &str| {
        PathSet::from_errors(&mut std::io::Cursor::new(errors.clone() + end), dir.path()).unwrap()
    };
    let failed = named("Fatal: There were 4 errors\n").unwrap();
    assert_eq!(
        failed.0,
        ["a: half", "a: none", "new\nline"].map(Into::into).into()
    );
    assert_eq!((named(""), named("Fatal: There were 5 errors\n")), (None, None));
    for set in [failed, PathSet::everything(), PathSet::default()] {
        assert_eq!(PathSet::from_lines(&set.to_lines()), set);
    }
}

#[test]
fn many_missing_files_need_few_patterns() {
    let patterns = |count| {
        PathSet(
            (0..count)
                .map(|number| format!("[d]/{number:04}").into())
                .collect(),
        )
        .patterns()
    };
    assert_eq!(patterns(1), [r"/\[d\]/0000"]);
    assert_eq!(patterns(5000).len(), 50);
    assert_eq!(patterns(5000)[49], r"/\[d\]/49*");
}

fn pax_archive(records: &str, has_entry: bool) -> Vec<u8> {
    let header = |kind: u8, size: usize| {
        let mut block = vec![0; 512];
        for field in [100, 108, 116] {
            block[field] = b'0';
        }
        block[124..135].copy_from_slice(format!("{size:011o}").as_bytes());
        block[156] = kind;
        block
    };
    let mut archive = [header(b'x', records.len()), records.into()].concat();
    archive.resize(archive.len().next_multiple_of(512), 0);
    archive.extend(header(b'0', 0).into_iter().filter(|_| has_entry));
    archive
}

#[test]
fn fuzz_tar_headers() {
    let sample = pax_archive("12 path=a/b\n10 size=7\n8 uid=1\n", true);
    bramble_fuzz::run("headers of tar", &[sample], &|mut archive| {
        tar::next_entry(&mut archive).is_ok()
    });
}

proptest! {
    #[test]
    fn damaged_pax_headers_cause_no_panic(records in "([0-9]{0,3} ?[a-z]{0,4}=?.{0,4}\n?){0,6}", has_entry: bool) {
        let archive = pax_archive(&records, has_entry);
        prop_assert!(tar::next_entry(&mut &archive[..]).is_err() || has_entry);
    }
}
