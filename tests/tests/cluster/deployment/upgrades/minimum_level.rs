//! The migration of stores from below the minimum level, when not all goes well.

use std::time::{Duration, Instant};

use bramble_tests::run::describe;
use bramble_tests::{Node, Seed, assert_in_time, sh, wait_for, wait_for_ok};
use rand::RngExt as _;

use super::PATIENCE;
use super::old_stores::{check_upgraded, fill, listing, saved_listing, unpack};

/// The releases below the minimum level, each with its feature level.
const OLD_RELEASES: [(&str, u64); 8] = [
    ("c512385", 0),
    ("4cc762f", 3),
    ("7ec512a", 6),
    ("f1d4d27", 10),
    ("3448c528", 11),
    ("434a0778", 12),
    ("b8a4cdfc", 13),
    ("27d25fb7", 14),
];
const PREVIOUS_RELEASE: (&str, u64) = ("22e9e315", 15);

fn refusal(node: &Node, command: &str) -> String {
    let output = node.cli(&Vec::from_iter(command.split(' ')));
    assert!(!output.status.success(), "{command}: {}", describe(&output));
    describe(&output)
}

fn migrate_without_a_node((sample, level): (&str, u64)) {
    let cluster = unpack(sample, None);
    let (first, second) = (cluster.node(0), cluster.node(1));
    (0..2).for_each(|index| cluster.start(index));
    for node in [first, second] {
        wait_for("status to name the dead node", PATIENCE, || {
            let said = describe(&node.cli(&["status", "--verbose"]));
            said.contains(&format!("level {level}, held back by node3\n"))
                .then_some(())
        });
    }
    if level < PREVIOUS_RELEASE.1 {
        for command in ["volume ls", "token", "alert ls", "backup now", "health"] {
            wait_for_ok(command, PATIENCE, || match refusal(second, command) {
                said if said.contains("It waits for node3") && said.contains("bramble node rm") => Ok(()),
                said => Err(said),
            });
        }
        let daemons = [first, second].map(Node::pid);
        assert!(refusal(first, "upgrade").contains("install this version on all nodes"));
        assert_eq!([first, second].map(Node::pid), daemons);
        assert_eq!(sh(&first.mount, "ls -A"), "");
        let said = describe(&first.cli(&["status"]));
        assert!(
            said.contains("from an older release") && !said.contains("bootstrap"),
            "{said}"
        );
        assert!(first.log_contains("the filesystem stays unmounted"));
    } else {
        first.wait_healthy();
    }
    assert_eq!(first.status().number("/cluster/feature_level"), level);

    wait_for_ok("the removal of the dead node", PATIENCE, || {
        let output = first.cli(&["node", "rm", "node3"]);
        output.status.success().then_some(()).ok_or(describe(&output))
    });
    for node in [first, second] {
        node.wait_healthy();
        assert_eq!(listing(node), saved_listing(&cluster), "{sample}");
    }
    wait_for("the level of this version", PATIENCE, || {
        (first.status().number("/cluster/feature_level") > PREVIOUS_RELEASE.1).then_some(())
    });
    fill(second, "new");
    assert_eq!(listing(first), listing(second));
}

/// The first cut comes when the leader proposes the level. The second one comes during the row scans and recounts.
fn migrate_through_power_cuts(sample: &str, seed: &mut Seed) {
    const RAISING: &str = "raising the feature level";
    let cluster = unpack(sample, Some(256));
    let start_all = || (0..3).for_each(|index| cluster.start(index));
    for node in cluster.nodes() {
        sh(&node.store, "sync -f .");
    }
    start_all();
    let end = Instant::now() + PATIENCE;
    while !cluster.nodes().iter().any(|node| node.log_contains(RAISING)) {
        assert_in_time!(Instant::now() < end, "no leader raises the level");
        std::thread::sleep(Duration::from_millis(1));
    }
    cluster.cut_power();
    start_all();
    cluster.node(0).wait_healthy();
    std::thread::sleep(Duration::from_millis(seed.random_range(0..1000)));
    cluster.cut_power();
    start_all();
    cluster.wait_healthy();
    check_upgraded(&cluster, &saved_listing(&cluster), "saved");
}

#[test]
fn the_oldest_stores_wait_for_the_removal_of_a_dead_node() {
    migrate_without_a_node(OLD_RELEASES[0]);
}

#[test]
fn the_oldest_stores_migrate_through_power_cuts() {
    migrate_through_power_cuts(OLD_RELEASES[0].0, &mut Seed::new());
}

#[test]
fn a_node_that_has_lost_its_journal_rejoins_below_the_minimum_level() {
    let cluster = unpack(OLD_RELEASES[6].0, None);
    sh(&cluster.node(2).store, "rm journal/segment-*");
    (0..3).for_each(|index| cluster.start(index));
    for node in cluster.nodes() {
        node.wait_healthy();
        assert_eq!(listing(node), saved_listing(&cluster));
    }
    assert_eq!(cluster.node(2).status().node_id(), 4);
}

#[test]
fn later_stores_open_without_a_dead_node() {
    OLD_RELEASES[1..].iter().copied().for_each(migrate_without_a_node);
    migrate_without_a_node(PREVIOUS_RELEASE);
}

#[test]
fn later_stores_migrate_through_power_cuts() {
    let mut seed = Seed::new();
    for (sample, _) in OLD_RELEASES[1..].iter().chain([&PREVIOUS_RELEASE]) {
        migrate_through_power_cuts(sample, &mut seed);
    }
}
