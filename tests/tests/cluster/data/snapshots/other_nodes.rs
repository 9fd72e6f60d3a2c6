//! A snapshot, a clone and a backup have what programs on other nodes have closed, and cost a silent node nothing.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use bramble_tests::{Cluster, Options, assert_in_time, sh, wait_for};

use super::PATIENCE;
use crate::data::backups::switch_on;
use crate::failures::partial_faults::{cut_until_suspended, with_links};
use bramble_tests::commands::admin;
use bramble_tests::commands::expect;

const SUMS: &str = "find . -type f -exec cksum {} + | sort";

#[test]
fn each_copy_has_the_files_that_other_nodes_have_closed() {
    let cluster = Cluster::own("closed_files", Options::default());
    let (nodes, leader) = (cluster.nodes(), cluster.node(cluster.leader()));
    admin(leader, "volume create app", true);
    switch_on(&cluster, leader);
    let original = cluster.local_dir("original");
    // Nobody reads these files on Bramble, because that would commit them.
    let write_on_each_node = |round: &str| {
        for node in nodes {
            let name = format!("{round}-{}", node.name);
            for (file, bytes) in [("dump", 2 << 20), ("note", 100)] {
                let (path, content) = (Path::new(&name).join(file), vec![round.len() as u8; bytes]);
                for top in [&original, &node.path(format!("volumes/app/{}", node.name))] {
                    fs::create_dir_all(top.join(&name)).unwrap();
                    fs::write(top.join(&path), &content).unwrap();
                }
            }
        }
    };
    let check = |copy: &str| {
        let found = sh(
            &leader.path(copy),
            &format!("for d in *; do (cd $d; {SUMS}); done | sort"),
        );
        assert_eq!(found, sh(&original, SUMS), "{copy}");
    };
    let copy = |command: &str| assert!(!admin(leader, command, true).contains("WARNING"));

    write_on_each_node("snapshot");
    copy("volume snapshot app now");
    check(".snapshots/app/now");

    write_on_each_node("clone");
    copy("volume clone app twin");
    check("volumes/twin");
    admin(leader, "volume rm twin --force", true);

    write_on_each_node("backup");
    copy("backup now");
    admin(leader, "backup restore app --as restored", true);
    check("volumes/restored");
}

#[test]
fn a_copy_names_a_silent_node_which_keeps_its_changes() {
    let cluster = with_links("silent_at_snapshot");
    let victim = cluster.follower();
    let (node, other) = (cluster.node(victim), cluster.node(cluster.leader()));
    admin(other, "volume create app", true);
    switch_on(&cluster, other);
    // This node then has the leases of the snapshots' directories.
    admin(node, "volume snapshot app before", true);
    let mut log = node.open("volumes/app/log");
    log.write_all(b"synced ").unwrap();
    log.sync_all().unwrap();
    log.write_all(b"late").unwrap();
    cut_until_suspended(&cluster, victim);

    let warning = format!("WARNING: node {} was silent", node.name);
    for command in [
        "volume snapshot app during",
        "volume clone app twin",
        "backup now",
    ] {
        expect(other, command, true, &warning);
    }
    admin(other, "volume set app --snapshots hourly:1", true);
    wait_for("a scheduled snapshot", PATIENCE, || {
        other.cli_ok(&["volume", "ls"]).contains("hourly-").then_some(())
    });
    cluster.network().heal(victim);
    log.sync_all().expect("a copy has ended the mount");
    drop(log);
    assert_eq!(sh(&other.mount, "cat volumes/app/log"), "synced late");
    let saved = sh(&other.mount, "cat .snapshots/app/during/log");
    assert!(matches!(&*saved, "synced " | "synced late"), "{saved:?}");
    assert_in_time!(saved == "synced ", "the changes were committed before the cut");
}

#[test]
fn the_restore_of_a_plain_directory_waits_for_a_silent_node() {
    let cluster = with_links("silent_at_restore");
    let victim = cluster.follower();
    let node = cluster.node(victim);
    let other = cluster.node(cluster.leader());
    sh(&other.mount, "mkdir blog shop; echo good >blog/page");
    admin(other, "volume snapshot / good", true);
    sh(&other.mount, "echo bad >blog/page; sync blog/page");
    let mut log = node.open("shop/log");
    log.sync_all().unwrap();
    log.write_all(b"late").unwrap();
    cut_until_suspended(&cluster, victim);

    let command = format!("volume restore {} good --yes", other.path("blog").display());
    std::thread::scope(|scope| {
        let restore = scope.spawn(|| expect(other, &command, true, "It first waits up to"));
        std::thread::sleep(Duration::from_secs(20));
        let has_waited = !restore.is_finished();
        cluster.network().heal(victim);
        assert!(has_waited);
    });
    log.sync_all().expect("the restore has ended the mount");
    assert_eq!(sh(&other.mount, "cat blog/page shop/log"), "good\nlate");
}
