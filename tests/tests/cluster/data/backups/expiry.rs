//! A run deletes only the backups that the administrator's rules give up.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use bramble_tests::cluster::second;
use bramble_tests::{Cluster, Options, sh, wait_for};

use super::{
    KEY, PATIENCE, SavedVolume, admin, definitions, empty_repository, expect, expect_status, findings,
    listing, restic, time_in,
};

fn snapshots(repository: &Path) -> BTreeSet<String> {
    sh(repository, "ls snapshots").lines().map(String::from).collect()
}

#[track_caller]
fn assert_kept(repository: &Path, earlier: &BTreeSet<String>) {
    assert!(!earlier.is_empty());
    assert_eq!(
        earlier - &snapshots(repository),
        BTreeSet::new(),
        "these snapshots were deleted"
    );
}

#[test]
fn copied_and_tagged_backups_stay() {
    let web = SavedVolume::new("copied", "--keep last:2");
    web.save("first");
    let copy = empty_repository(&web.cluster.local_dir("larger"));
    restic(
        &copy,
        KEY,
        &format!(
            "copy --from-repo {} --from-password-file ../key",
            web.repository.display()
        ),
    );
    let copied = snapshots(&copy);
    assert!(copied.is_disjoint(&snapshots(&web.repository)));
    expect(
        web.node(),
        &format!("backup to {}", copy.display()),
        true,
        "stay: last:2",
    );
    assert_eq!(web.restored(), "first");
    web.save("second");
    assert_kept(&copy, &copied);

    restic(&copy, KEY, "tag --tag volume:web --add keep-for-ever");
    let tagged = snapshots(&copy);
    web.save("third");
    assert_kept(&copy, &tagged);
}

#[test]
fn nothing_is_deleted_while_a_snapshot_is_unreadable() {
    let web = SavedVolume::new("unreadable", "--keep last:1");
    web.save("first");
    let list: serde_json::Value =
        serde_json::from_str(&restic(&web.repository, KEY, "snapshots --json --path /web.json")).unwrap();
    let description = list[0]["id"].as_str().unwrap();
    let damaged = web.repository.join("snapshots").join(description);
    fs::write(&damaged, [7; 300]).unwrap();
    let mut earlier = snapshots(&web.repository);
    // The first run has a good copy in its cache.
    for _ in 0..2 {
        let text = web.save("later");
        assert_kept(&web.repository, &earlier);
        assert!(text.contains(description));
        earlier = snapshots(&web.repository);
        fs::remove_dir_all(web.node().store.join("restic-cache")).unwrap();
    }
    expect_status(web.node(), "restic cannot read 1 snapshot");
    expect(
        web.node(),
        "backup restore web --replace",
        true,
        "backups may be missing",
    );

    fs::remove_file(damaged).unwrap();
    web.save("last");
    assert_eq!(findings(web.node()), [""; 0]);
    assert_eq!(snapshots(&web.repository).len(), 3);
    expect(
        web.node(),
        "backup ls",
        true,
        "1 snapshot(s) of web have no description",
    );
}

#[test]
fn the_snapshot_of_a_failed_save_goes_after_a_complete_one() {
    let web = SavedVolume::new("failed", "--keep last:5");
    web.set_hook(r#"$real "$@"; exit 3"#);
    admin(web.node(), "backup now", false);
    let failed = snapshots(&web.repository);
    assert_eq!(failed.len(), 1);
    web.set_hook("");
    web.save("whole");
    assert!(failed.is_disjoint(&snapshots(&web.repository)));
}

#[test]
fn a_wrong_clock_costs_no_backup_and_restores_no_old_data() {
    let web = SavedVolume::new("clock", "--keep daily:1");
    web.save("right");
    let right = snapshots(&web.repository);
    for (date, warns) in [("40 days ago", true), ("400 days", false), ("now", true)] {
        assert_kept(&web.repository, &right);
        web.set_hook(&format!(r#"set -- "$@" --time "$(date '+%F %T' -d '{date}')""#));
        let text = web.save(date);
        assert_eq!(web.restored(), date);
        assert_eq!(text.contains("Check the clocks"), warns);
    }
    expect_status(web.node(), "Check the clocks");
}

#[test]
fn a_manual_run_keeps_the_backup_of_the_night() {
    let web = SavedVolume::new("manual", "--keep daily:1,monthly:12");
    admin(
        web.node(),
        &format!("backup to --at {}", time_in("2 seconds")),
        true,
    );
    wait_for("the nightly run", PATIENCE, || {
        web.node().status().0["backups"]["volumes"][0]["saved_at_s"].as_u64()
    });
    let nightly = snapshots(&web.repository);
    web.save("after the mistake");
    assert_kept(&web.repository, &nightly);
}

#[test]
fn rules_that_change_during_a_run_hold_for_that_run() {
    let web = SavedVolume::new("changed", "--keep last:1");
    web.save("first");
    let (first, node) = (snapshots(&web.repository), web.node());
    web.set_hook(&format!(
        "{} backup to --keep all --store {} >&2",
        node.program.display(),
        node.store.display()
    ));
    web.save("second");
    assert_kept(&web.repository, &first);
}

#[test]
fn a_new_cluster_takes_the_settings_of_the_last_backup() {
    let web = SavedVolume::new("settings", "--keep monthly:99 --ignore cache");
    web.save("first");
    let settings = admin(web.node(), "backup to", true);
    web.node().kill9();
    let new = second("adopted", Options::one_node());
    sh(&new.node(0).mount, "mkdir cache; echo 1 >cache/a; sync .");
    let to = format!("backup to {0}/repository --key-file {0}/key", web.dir.display());
    assert_eq!(admin(new.node(0), &to, true), settings);
}

/// `repository-7ec512a.sh` has made the sample.
#[test]
fn a_repository_of_an_older_version_restores_and_loses_nothing() {
    let cluster = Cluster::own("sample", Options::one_node());
    let (node, dir) = (cluster.node(0), cluster.local_dir("disk"));
    sh(
        &dir,
        concat!(
            "tar xf ",
            env!("CARGO_MANIFEST_DIR"),
            "/tests/cluster/data/backups/repository-7ec512a.tar.gz"
        ),
    );
    sh(&dir, "mkdir web; tar xf web.tar --xattrs --numeric-owner -C web");
    let repository = dir.join("repository");
    let old = snapshots(&repository);
    let access = format!("{0}/repository --key-file {0}/key", dir.display());
    admin(node, &format!("backup restore --all --from {access}"), true);
    assert_eq!(listing(&node.path("sites/web")), listing(&dir.join("web")));
    assert_eq!(
        definitions(node),
        [
            r#""tiny" "volumes/tiny" 20 null false {} 0"#,
            r#""web" "sites/web" 104857600 null false {"a":"b"} 0"#
        ]
    );

    let text = admin(
        node,
        &format!("backup to {access} --at {}", time_in("12 hours")),
        true,
    );
    admin(node, "backup now", true);
    assert_kept(&repository, &old);
    assert!(text.contains("Bramble deletes none until you repeat"));

    admin(node, "backup to --keep monthly:12", true);
    admin(node, "backup now", true);
    assert_kept(&repository, &old);
    restic(&repository, KEY, "check --read-data");
    admin(node, "backup restore web --as january --date 2025-01-31", true);
    assert_eq!(sh(&node.path("volumes/january"), "cat month"), "01\n");
}

#[test]
fn a_backup_that_loses_its_snapshot_fails_and_costs_no_older_one() {
    const REMOVED: &str = "its snapshot `bramble-backup` was removed during the run";
    let web = SavedVolume::new("lost-snapshot", "--keep last:1");
    let node = web.node();
    web.save("first");
    let earlier = snapshots(&web.repository);
    let saved_at_s = node.status().number("/backups/volumes/0/saved_at_s");
    fs::write(node.path("volumes/web/file"), "second").unwrap();

    let volume = |command: &str| {
        let program = node.program.display();
        format!("{program} volume {command} --store {} >&2", node.store.display())
    };
    let remove = volume("rm web@bramble-backup");
    let take = volume("snapshot web bramble-backup");
    for hook in [
        // restic succeeds if a file has vanished before it lists the directory.
        format!(r#"$real "$@" --exclude file && {remove}; exit"#),
        format!(r#"$real "$@" --exclude file && {remove} && sleep 1 && {take}; exit"#),
        remove.clone(),
    ] {
        web.set_hook(&format!("case $* in *volume:web*) {hook}; esac"));
        expect(node, "backup now", false, &format!("web is not saved: {REMOVED}"));
        assert_eq!(findings(node), ["backup_failing"]);
        assert_eq!(node.status().number("/backups/volumes/0/saved_at_s"), saved_at_s);
        assert_kept(&web.repository, &earlier);
        assert_eq!(web.restored(), "first");
    }

    // The backup is complete before its trial begins.
    web.set_hook_of("dump", &format!("case $* in *web.json*) ;; *) {remove}; esac"));
    expect(node, "backup test web", false, &format!("has failed: {REMOVED}"));
    web.set_hook("");
    assert_eq!(web.restored(), "second");
    expect(node, "backup test web", true, "web is saved and proven");

    // The next run deletes the partial backups.
    web.save("third");
    assert_eq!(snapshots(&web.repository).len(), 2, "files and description");
}
