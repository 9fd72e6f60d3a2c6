//! The events, the log and the status tell what has happened.

use std::fs;
use std::time::Duration;

use bramble_tests::{Cluster, Node, Options, sh, wait_for};
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(60);

fn wait_for_text(node: &Node, command: &str, part: &str) -> String {
    wait_for(&format!("`bramble {command}` to say {part:?}"), PATIENCE, || {
        String::from_utf8(node.cli(&[command]).stdout)
            .ok()
            .filter(|text| text.contains(part))
    })
}

fn wait_for_log(node: &Node, part: &str, count: usize) {
    wait_for(&format!("{part:?} in the log"), PATIENCE, || {
        (fs::read_to_string(&node.log).unwrap().matches(part).count() >= count).then_some(())
    });
}

#[test]
fn a_node_loses_power_three_times() {
    let cluster = Cluster::own(
        "power_losses",
        Options {
            device_mib: Some(512),
            ..Options::default()
        },
    );
    let (other, node) = (cluster.node(0), cluster.node(2));
    // The other nodes can measure an absence only if they have seen this one before.
    std::thread::sleep(Duration::from_secs(2));
    for count in 1..=3 {
        assert!(!other.status_text().contains("lost power"));
        cluster.cut_power_of(&[2]);
        node.imitate_boot();
        wait_for_log(other, "node3 stopped answering", count);
        cluster.start(2);
        cluster.wait_healthy();
        wait_for_log(other, "node3 is back", count);
        wait_for("the length of the absence", PATIENCE, || {
            let report: Value = serde_json::from_str(&other.cli_ok(&["events", "--json"])).unwrap();
            let mut events = report["events"].as_array()?.iter();
            let last = events.find(|event| event["kind"] == "power_loss")?;
            (last["away_s"].as_u64()? >= 5).then_some(())
        });
    }
    let [events, status] =
        ["events", "status"].map(|command| wait_for_text(other, command, "node3 lost power 3 times"));
    println!("$ bramble events\n{events}\n$ bramble status\n{status}");
    assert!(events.starts_with("node3 lost power 3 times in the last 24 hours.\nCheck the power supply."));
    assert!(status.starts_with("LOOK"));
}

#[test]
fn commands_are_logged_and_outlive_their_node() {
    let cluster = Cluster::own("events", Options::default());
    let (node, last) = (cluster.node(1), cluster.node(2));
    for command in [
        "create shop",
        "create shop",
        "set shop --size 1G",
        "snapshot shop s1",
        "snapshot shop bramble-backup",
        "rm shop",
    ] {
        let _ = node.cli_ok(&[vec!["volume"], command.split(' ').collect()].concat());
    }
    for command in [
        &["volume", "rm", "typo"][..],
        &["volume", "snapshot", "typo", "s1"],
    ] {
        assert!(!node.cli(command).status.success());
    }
    assert!(node.log_contains("node2 removed the volume shop"));
    assert!(!node.log_contains("typo"), "{}", node.log_tail());
    // A status notices the news, as the periodic check does.
    wait_for("the copy", PATIENCE, || {
        last.try_status()?;
        fs::read_to_string(last.store.join("events"))
            .ok()?
            .contains("removed the volume")
            .then_some(())
    });
    last.stop();
    cluster.nodes()[..2].iter().for_each(Node::kill9);
    cluster.start(2);
    let text = wait_for_text(last, "events", "node3 cannot reach node1 and node2 now");
    println!("{text}");
    for part in [
        "created the volume shop",
        "for the volume shop",
        "took the snapshot",
        "removed the volume shop",
        "node3 restarted the daemon as planned",
    ] {
        assert_eq!(text.matches(part).count(), 1, "{part}");
    }
    cluster.start(1);
    wait_for_text(last, "events", "node2 had a crash of the daemon");
}

#[test]
fn a_new_error_of_ext4_is_a_finding() {
    let cluster = Cluster::own(
        "ext4_errors",
        Options {
            device_mib: Some(512),
            ..Options::one_node()
        },
    );
    let node = cluster.node(0);
    assert!(!node.status_text().contains("ext4 recorded"));
    let device = sh(&node.store, "findmnt -n -o SOURCE -T .");
    let number = device.trim().strip_prefix("/dev/loop").unwrap();
    fs::write(format!("/sys/fs/ext4/loop{number}/trigger_fs_error"), "a test").unwrap();
    wait_for("ext4 to count the error", PATIENCE, || {
        node.status_text().contains("ext4 errors: 1").then_some(())
    });
    assert!(
        node.status_text()
            .contains("ext4 recorded an error on the device of node1")
    );
}

#[test]
#[ignore = "it waits for four outages"]
fn each_outage_gets_its_cause() {
    let options = Options {
        namespaces: true,
        device_mib: Some(512),
        limit: PATIENCE * 8,
        ..Options::default()
    };
    let cluster = Cluster::own("causes", options);
    let (network, leader) = (cluster.network(), cluster.leader());
    let outage = |begin: &dyn Fn(), end: &dyn Fn(), expected: &str| {
        std::thread::sleep(Duration::from_secs(5));
        begin();
        std::thread::sleep(Duration::from_secs(20));
        end();
        cluster.wait_healthy();
        println!("{}", wait_for_text(cluster.node(0), "events", expected));
    };
    let node = cluster.node(leader);
    outage(
        &|| network.cut(leader),
        &|| network.heal(leader),
        &format!("{} lost the network", node.name),
    );
    outage(
        &|| network.cut_all(),
        &|| network.heal_all(),
        "All nodes had no working network",
    );
    outage(
        &|| node.signal("STOP"),
        &|| node.signal("CONT"),
        &format!("{} stood still", node.name),
    );
    let boot = || {
        cluster.nodes().iter().for_each(Node::imitate_boot);
        (0..3).for_each(|index| cluster.start(index));
    };
    outage(&|| cluster.cut_power(), &boot, "All nodes lost power");
    // The two outages of all nodes do not count.
    outage(
        &|| network.cut(leader),
        &|| network.heal(leader),
        &format!(
            "LOOK: {} was away 3 times within a day. The last time, it lost the network",
            node.name
        ),
    );
}
