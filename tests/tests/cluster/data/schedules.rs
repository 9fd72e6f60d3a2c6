//! Snapshot schedules, with real daemons.

use std::fs;
use std::time::Duration;

use bramble_tests::run::describe;
use bramble_tests::{Cluster, Options, outcome, sh, wait_for, wait_for_ok};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(90);

#[test]
fn each_leader_takes_and_removes_the_scheduled_snapshots() {
    let cluster = Cluster::own("schedules", Options::default());
    cluster.wait_voters();
    let (leader, node) = (cluster.node(cluster.leader()), cluster.node(cluster.follower()));
    let cli = |args: &[&str]| node.cli(&[&["volume"], args].concat());
    let volume = |args: &[&str]| node.cli_ok(&[&["volume"], args].concat());
    let list = || serde_json::from_str::<Value>(&volume(&["ls", "--json"])).unwrap();
    let names = |name: &str, prefix: &str| -> Vec<String> {
        let entries = fs::read_dir(node.path(".snapshots").join(name))
            .into_iter()
            .flatten();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with(prefix)).collect()
    };
    let first = |name: &str, prefix: &str| wait_for("a snapshot", LIMIT, || names(name, prefix).pop());

    volume(&["create", "web"]);
    volume(&["create", "db"]);
    sh(&node.path("volumes/web"), "echo old >page; sync page");
    // Only a cluster without any schedule lets a person give such a name.
    volume(&["set", "--all", "--snapshots", "none"]);
    volume(&["snapshot", "web", "hourly-2020-01-01T0000Z"]);
    // The leader raises the feature level shortly after the last node has mounted.
    wait_for_ok("the feature level", LIMIT, || {
        outcome(&cli(&["create", "cache", "--snapshots", "off"]))
    });
    let said = volume(&["set", "web", "--snapshots", "Hourly: 24, 4 weekly"]);
    assert!(said.contains("snapshots: hourly:24,weekly:4\n"), "{said}");
    let said = volume(&["set", "--all", "--snapshots", "daily:7"]);
    assert!(said.contains("cache keeps its own schedule: none"), "{said}");
    let weekly = first("web", "weekly-");
    first("db", "daily-");
    sh(&node.path("volumes/web"), "rm page");
    assert_eq!(
        sh(&node.path(".snapshots/web").join(&weekly), "cat page"),
        "old\n"
    );
    assert!(names("cache", "").is_empty() && names("web", "daily-").is_empty());
    assert!(names("web", "hourly-").len() >= 2);
    let text = volume(&["ls"]);
    assert!(
        text.contains(" daily:7 (default)\n") && text.contains(" hourly:24,weekly:4\n"),
        "{text}"
    );

    let before = list();
    assert_eq!(before["default_snapshot_schedule"], "daily:7");
    assert_eq!(before["volumes"][2]["snapshot_schedule"], "hourly:24,weekly:4");
    for (args, words) in [
        ("set web --size 1M --snapshots 6h", "hourly:24,daily:7"),
        ("create new --snapshots hourly:999", "at most 240"),
        ("set missing --snapshots daily:7", "no volume missing"),
        ("set --snapshots daily:7", "<NAME>"),
        ("set web --all --snapshots daily:7", "--all"),
        ("set --all --size 1M --snapshots none", "only --snapshots"),
        ("quota volumes --snapshots daily:7", "is for volumes"),
        ("snapshot web daily-2026-12-22T1400Z", "another form"),
    ] {
        let output = cli(&args.split(' ').collect::<Vec<_>>());
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains(words),
            "{args}: {}",
            describe(&output)
        );
    }
    let after = list();
    assert_eq!(after["default_snapshot_schedule"], "daily:7");
    for field in ["name", "size_bytes", "snapshot_schedule"] {
        assert_eq!(after["volumes"][2][field], before["volumes"][2][field]);
    }

    leader.kill9();
    volume(&["set", "web", "--snapshots", "hourly:0,weekly:4"]);
    volume(&["set", "cache", "--snapshots", "default"]);
    first("cache", "daily-");
    wait_for("the removal", LIMIT, || {
        (names("web", "hourly-") == ["hourly-2020-01-01T0000Z"]).then_some(())
    });
    assert_eq!(names("web", "weekly-"), [weekly]);
    assert_eq!(names("db", "").len(), 1);
}

#[test]
fn a_device_that_others_fill_costs_no_empty_snapshot() {
    let cluster = Cluster::own(
        "full_schedules",
        Options {
            device_mib: Some(1024),
            ..Options::one_node()
        },
    );
    let node = cluster.node(0);
    let _ = node.cli_ok(&["volume", "create", "web"]);
    let _ = node.cli_ok(&["volume", "set", "web", "--snapshots", "daily:7"]);
    let has_snapshot = || node.cli_ok(&["volume", "ls"]).contains("web@daily");
    wait_for("a snapshot", LIMIT, || has_snapshot().then_some(()));
    let free_mib = || -> u64 {
        sh(&node.mount, "df -m --output=avail . | tail -1")
            .trim()
            .parse()
            .unwrap()
    };
    // This leaves 5 MiB beside the reserve. The mount's figure lacks the segments that the journal has only planned.
    sh(
        &node.store,
        "fallocate -l $(($(df -m --output=avail . | tail -1) - 69))M ../images",
    );
    wait_for("a full device", LIMIT, || (free_mib() < 15).then_some(()));
    let _ = node.cli_ok(&["volume", "set", "web", "--snapshots", "daily:7,weekly:4"]);
    wait_for("a snapshot on the full device", LIMIT, || {
        node.cli_ok(&["volume", "ls"])
            .contains("web@weekly")
            .then_some(())
    });
    let status = describe(&node.cli(&["status"]));
    assert!(has_snapshot() && !status.contains("snapshot"), "{status}");
}

#[test]
fn a_blackout_costs_no_snapshot() {
    let options = Options {
        device_mib: Some(1024),
        ..Options::default()
    };
    let cluster = Cluster::own("blackout_schedules", options);
    cluster.wait_voters();
    let node = cluster.node(0);
    let snapshots = || node.cli_ok(&["volume", "ls"]).matches("web@").count();
    let _ = node.cli_ok(&["volume", "create", "web"]);
    let replace_page = "head -c 3M /dev/urandom >volumes/web/page; sync .";
    sh(&node.mount, replace_page);
    let _ = node.cli_ok(&["volume", "set", "web", "--snapshots", "daily:7,weekly:4"]);
    wait_for("the snapshots", LIMIT, || (snapshots() == 2).then_some(()));
    let free_mib = || rustix::fs::statvfs(&node.mount).map(|space| (space.f_bavail * space.f_frsize) >> 20);
    // Each pack keeps most of its chunks, so the garbage stays on the device.
    let files = (free_mib().unwrap() - 45) / 2;
    sh(
        &node.mount,
        &format!(
            "for n in $(seq {files}); do head -c 2M /dev/urandom >$n; done; sync .; rm $(seq 1 6 {files}); sync ."
        ),
    );
    // Space is short below 90 MiB.
    wait_for("free space", LIMIT, || (free_mib().unwrap() > 130).then_some(()));
    let note = node.store.join("chunks/garbage");
    wait_for("the note on garbage", LIMIT, || note.exists().then_some(()));
    sh(&node.mount, replace_page);
    cluster.cut_power();
    for node in cluster.nodes() {
        // No node syncs its note on the garbage, so a blackout can lose it.
        sh(&node.store, "rm -f chunks/garbage");
        // Without the garbage, the space beside the reserve of 64 MiB must be short. The cleaner has freed some
        // already, so another file takes that.
        let device_free_mib =
            || rustix::fs::statvfs(&node.store).map(|space| (space.f_bavail * space.f_frsize) >> 20);
        let freed_mib = device_free_mib().unwrap().saturating_sub(64 + 75);
        sh(
            &node.store,
            &format!("head -c {freed_mib}M /dev/zero >../other; sync ../other"),
        );
        assert!(device_free_mib().unwrap() < 64 + 80);
    }
    (0..2).for_each(|index| cluster.start(index));
    node.wait_healthy();
    wait_for("the count of garbage", LIMIT, || {
        (free_mib().unwrap() > 120).then_some(())
    });
    assert_eq!(snapshots(), 2);
}
