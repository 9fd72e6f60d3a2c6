//! Other nodes read the files of a silent node. None of its programs may get an error.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::watcher::Watcher;
use bramble_tests::{Cluster, assert_in_time, brief_or_full, sh};

use super::{cut_until_suspended, with_links};

const READS: &str = "ls -lR . >/dev/null; du -s .; tail log rows; tar -cf - . | wc -c";

fn read_beside_a_pulled_cable(cluster: &Cluster, victim: usize) {
    let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    let (here, there) = (node.path("site"), other.path("site"));
    fs::create_dir(&here).unwrap();
    let (rows, mut log) = (node.open("site/rows"), node.open("site/log"));
    rows.lock().unwrap();
    log.write_all(b"synced ").unwrap();
    log.sync_all().unwrap();
    let is_back = AtomicBool::new(false);

    log.write_all(b"late").unwrap();
    fs::create_dir(here.join("late")).unwrap();
    cut_until_suspended(cluster, victim);
    let _watcher = Watcher::of([&there]);
    sh(&there, READS);
    let seen = sh(&there, "ls; cat log");
    scope(|scope| {
        // These reads want the leases again as soon as the node has taken them back.
        scope.spawn(|| {
            while !is_back.load(Ordering::Relaxed) {
                sh(&there, "ls -l");
                sleep(Duration::from_millis(20));
            }
        });
        sleep(brief_or_full(Duration::ZERO, Duration::from_secs(50)));
        cluster.network().heal(victim);
        let committed = rows.write_all_at(b"row", 0).and_then(|()| rows.sync_all());
        is_back.store(true, Ordering::Relaxed);
        committed.expect("a read has ended the mount");
    });
    // No fsync has covered these bytes.
    assert_eq!(fs::metadata(there.join("log")).unwrap().len(), 11);
    // Otherwise an open would wait for this writer, whose node has just returned.
    drop(log);
    assert_eq!(sh(&there, "ls; cat log"), "late\nlog\nrows\nsynced late");
    assert!(!node.log_contains("the session expired"));
    let without_late = seen.trim_start_matches("late\n").trim_end_matches("late");
    assert_eq!(
        without_late, "log\nrows\nsynced ",
        "a read has missed what was synced"
    );
    assert_in_time!(
        seen == "log\nrows\nsynced ",
        "the changes were committed before the cut: {seen}"
    );
}

#[test]
fn reads_cost_a_follower_without_a_cable_nothing() {
    let cluster = with_links("looks_at_follower");
    read_beside_a_pulled_cable(&cluster, cluster.follower());
}

#[test]
fn reads_cost_a_leader_without_a_cable_nothing() {
    let cluster = with_links("looks_at_leader");
    read_beside_a_pulled_cable(&cluster, cluster.leader());
}
