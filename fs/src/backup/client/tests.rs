//! The catalog, the comparison and the limits of restic. The cluster tests use the real restic.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use proptest::prelude::*;

use super::catalog::{BackupCatalog, ResticSnapshot};
use super::{ResticRepository, tar, trial};
use crate::backup::{BackupRetention, BackupSettings};
use crate::human::calendar::parse_end_of_day;

fn shell(dir: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(dir)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

#[test]
fn only_a_described_snapshot_is_a_backup() {
    let snapshot = |day: u32, id: &str, tag: &str| ResticSnapshot {
        id: id.into(),
        time: format!("2026-01-{day:02}T03:00:00Z"),
        tags: Some(vec![tag.into()]),
    };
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
            .newest("web", parse_end_of_day(date).unwrap())
            .map(|backup| backup.short_id())
    };
    assert_eq!(
        ["2026-01-09", "2026-01-02", "2025-12-31"].map(newest),
        [Some("12345678"), Some("old"), None]
    );
    assert_eq!(
        catalog.expired(&"last:1".parse().unwrap()),
        ["of-old", "old", "broken"]
    );
    assert!(catalog.expired(&BackupRetention::ALL).is_empty());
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
        assert!(trial::compare(&mut &archive[..200_000], dir.path(), "top").is_err());
        shell(dir.path(), change);
        let error = trial::compare(&mut &archive[..], dir.path(), "top").err();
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
        let program = dir.path().join("restic");
        // Another process writes the file: a fork of this one could still have it open when it is run.
        shell(
            dir.path(),
            &format!("cat >restic <<'END'\n#!/bin/sh\n{script}\nEND"),
        );
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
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
    let fatal = "seq 100000 >&2; echo Fatal: $RESTIC_REPOSITORY >&2; exit 1";
    assert_eq!(error(fatal, 600), "restic: rest:http://me:***@nas/ (1)");
    assert_eq!(
        error("echo []; exit 3", 600),
        "restic: it ended with exit status: 3"
    );
}

proptest! {
    #[test]
    fn damaged_pax_headers_cause_no_panic(records in "([0-9]{0,3} ?[a-z]{0,4}=?.{0,4}\n?){0,6}", has_entry: bool) {
        let header = |kind: u8, size: usize| {
            let mut block = vec![0; 512];
            for field in [100, 108, 116] {
                block[field] = b'0';
            }
            block[124..135].copy_from_slice(format!("{size:011o}").as_bytes());
            block[156] = kind;
            block
        };
        let mut archive = [header(b'x', records.len()), records.clone().into_bytes()].concat();
        archive.resize(archive.len().next_multiple_of(512), 0);
        archive.extend(header(b'0', 0).into_iter().filter(|_| has_entry));
        prop_assert!(tar::next_entry(&mut &archive[..]).is_err() || has_entry);
    }
}
