//! Nodes that join, fall behind and leave.

use std::fs;
use std::time::Duration;

use bramble_tests::load::Worker;
use bramble_tests::{
    Cluster, Options, assert_in_time, outcome, sh, wait_for, wait_for_ok, wait_for_progress,
};

const PATIENCE: Duration = Duration::from_secs(90);
const ONLY_COPY_BYTES: u64 = 250_000_000;

/// Limits for a log so short that a node which was away needs a snapshot.
pub(crate) fn short_log() -> Vec<(&'static str, u64)> {
    vec![
        ("journal_entries_max", 200),
        ("journal_bytes_max", 16 << 20),
        ("journal_segment_bytes", 4 << 20),
    ]
}

#[test]
fn one_node_grows_to_three_and_to_five_under_load() {
    let mut cluster = Cluster::own(
        "grow",
        Options {
            nodes: 1,
            limits: short_log(),
            ..Options::default()
        },
    );
    sh(
        &cluster.node(0).mount,
        "mkdir data; cd data; for i in $(seq 500); do echo $i >file$i; done; sha256sum * >../sums",
    );
    let mut worker = Worker::start(&cluster.node(0).mount, "load");
    worker.wait_progress(300, PATIENCE);
    for nodes in 2..=5 {
        cluster.grow();
        worker.wait_progress(50, PATIENCE);
        assert_eq!(cluster.nodes().len(), nodes);
        let newest = &cluster.nodes()[nodes - 1];
        sh(&newest.mount, "cd data; sha256sum --quiet -c ../sums");
        worker.check(&newest.mount);
    }
    wait_for("five voters", PATIENCE, || {
        (cluster.node(0).status().voters() == 5).then_some(())
    });
    worker.stop();
    // The cluster no longer needs the first node.
    cluster.node(0).kill9();
    cluster.node(4).wait_healthy();
    worker.check(&cluster.node(4).mount);
    sh(
        &cluster.node(3).mount,
        "cd data; sha256sum --quiet -c ../sums; echo more >../more",
    );
}

#[test]
fn a_node_that_was_away_takes_a_snapshot_while_the_others_work() {
    let cluster = Cluster::own(
        "lagging",
        Options {
            limits: short_log(),
            ..Options::default()
        },
    );
    let away = cluster.follower();
    let other = (away + 1) % 3;
    let mut worker = Worker::start(&cluster.node(other).mount, "load");
    worker.wait_progress(20, PATIENCE);
    cluster.node(away).kill9();
    let applied = cluster.node(other).status().applied_index();
    sh(
        &cluster.node(other).mount,
        "for i in $(seq 600); do echo $i >file$i; done",
    );
    worker.wait_progress(200, PATIENCE);
    wait_for("both logs to be cut beyond what the node knows", PATIENCE, || {
        let mut running = cluster.nodes().iter().filter(|node| node.is_started());
        running
            .all(|node| node.status().log_first_index() > applied)
            .then_some(())
    });
    cluster.start(away);
    cluster.node(away).wait_healthy();
    worker.wait_progress(50, PATIENCE);
    cluster.wait_caught_up(other);
    assert!(
        cluster.node(away).status().snapshots_installed() > 0,
        "it caught up without a snapshot"
    );
    worker.stop();
    worker.check(&cluster.node(away).mount);
    assert_eq!(
        fs::read_to_string(cluster.node(away).path("file600")).unwrap(),
        "600\n"
    );
}

#[test]
fn a_removed_node_is_replaced_by_a_new_one() {
    let mut cluster = Cluster::own("remove", Options::default());
    sh(
        &cluster.node(0).mount,
        "head -c 5000000 /dev/urandom >large; sha256sum large >sums",
    );
    cluster.node(2).kill9();
    let refused = cluster.node(0).cli(&["node", "rm", "node9"]);
    assert!(!refused.status.success());
    // One node is dead. Removing a running one would stop the cluster, so even `--force` refuses it.
    for command in [&["node", "rm", "node2"][..], &["node", "rm", "node2", "--force"]] {
        let refused = cluster.node(0).cli(command);
        let text = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(
            !refused.status.success() && text.contains("`bramble node rm node3`"),
            "{text}"
        );
        sh(&cluster.node(1).mount, "echo go on >go; sync go");
    }
    let status = cluster.node(0).status_text();
    assert!(
        status.contains("NONE may fail now: node3") && !status.contains("of them may fail"),
        "{status}"
    );
    // The other nodes may still be copying recent data.
    wait_for_ok("node3 to be removed", PATIENCE, || {
        outcome(&cluster.node(0).cli(&["node", "rm", "node3"]))
    });
    // A node lists its own copy of the state, and a follower applies the removal after the leader.
    wait_for("node2 to list the remaining nodes", PATIENCE, || {
        let list = cluster.node(1).cli_ok(&["node", "ls"]);
        (list.contains("node2") && !list.contains("node3")).then_some(())
    });
    cluster.grow();
    let list = cluster.node(1).cli_ok(&["node", "ls"]);
    assert!(list.contains("node4"), "{list}");
    sh(&cluster.node(3).mount, "sha256sum --quiet -c sums");
    // Once the new node votes, the cluster survives the loss of another one.
    cluster.wait_voters();
    cluster.node(1).kill9();
    sh(
        &cluster.node(3).mount,
        "sha256sum --quiet -c sums; echo more >more",
    );
}

/// Data that was written while there was one node is only there, until the others have copied it.
#[test]
fn the_first_node_may_fail_once_status_says_so() {
    let one = Options {
        nodes: 1,
        ..Options::default()
    };
    let mut cluster = Cluster::own("first_may_fail", one);
    sh(
        &cluster.node(0).mount,
        "head -c 30000000 /dev/urandom >large; sha256sum large >sums; sync large sums",
    );
    cluster.grow();
    cluster.grow();
    wait_for("status to say that a node may fail", PATIENCE, || {
        let status = cluster.node(2).status_text();
        status.contains("1 of them may fail").then_some(())
    });
    cluster.node(0).kill9();
    sh(&cluster.node(2).mount, "sha256sum --quiet -c sums");
}

#[test]
fn a_node_that_leaves_hands_its_chunks_over_first() {
    const BYTES: u64 = 40 << 20;
    let options = Options {
        nodes: 4,
        ..Options::default()
    };
    let cluster = Cluster::own("leave", options);
    sh(
        &cluster.node(0).mount,
        &format!("head -c {BYTES} /dev/urandom >large; sha256sum large >sums; sync large sums"),
    );
    let live_bytes = |node: usize| cluster.node(node).status().number("/chunks/live_bytes");
    wait_for("each node to hold a part", PATIENCE, || {
        (0..4).all(|node| live_bytes(node) < BYTES).then_some(())
    });
    wait_for_ok("node1 to be removed", PATIENCE, || {
        outcome(&cluster.node(1).cli(&["node", "rm", "node1"]))
    });
    for node in 1..4 {
        // The end of the file can be in the journal.
        assert!(
            live_bytes(node) > BYTES - (1 << 20),
            "node{} had yet to copy",
            node + 1
        );
    }
    sh(&cluster.node(3).mount, "sha256sum --quiet -c sums");
}

#[test]
fn a_node_that_may_have_the_only_copies_is_not_removed() {
    let one = Options {
        nodes: 1,
        ..Options::default()
    };
    let mut cluster = Cluster::own("remove_last_copy", one);
    sh(
        &cluster.node(0).mount,
        &format!("head -c {ONLY_COPY_BYTES} /dev/urandom >large; sha256sum large >sums; sync large sums"),
    );
    cluster.grow();
    wait_for("two voters", PATIENCE, || {
        (cluster.node(1).status().voters() == 2).then_some(())
    });
    // The new node copies at most 32 MiB/s, so it does not have everything yet.
    let refused = remove_during_copy(&cluster);
    let text = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        !refused.status.success() && text.contains("node2 has not got all its chunks yet"),
        "{text}"
    );
    // A silent node is not removed either, because its data may come back with it.
    cluster.grow();
    cluster.wait_voters();
    cluster.node(0).signal("STOP");
    wait_for("the removal of the silent node to be refused", PATIENCE, || {
        let refused = remove_during_copy(&cluster);
        assert!(!refused.status.success(), "the only copies were given up");
        let text = String::from_utf8_lossy(&refused.stderr).into_owned();
        text.contains("Start node1 again").then_some(())
    });
    cluster.node(0).signal("CONT");
    wait_for_ok("node1 to be removed", PATIENCE, || {
        outcome(&cluster.node(1).cli(&["node", "rm", "node1"]))
    });
    // The daemon ends by itself, once the other nodes have removed it without its vote.
    wait_for_progress("node1 to end", PATIENCE, || {
        let output = cluster.node(0).cli(&["status"]);
        String::from_utf8_lossy(&output.stderr)
            .contains("no daemon is running")
            .then_some(())
    });
    wait_for("the others to go on without it", PATIENCE, || {
        let status = cluster.node(1).try_status()?;
        (status.leader()? != "node1" && status.voters() == 2).then_some(())
    });
    sh(&cluster.node(1).mount, "sha256sum --quiet -c sums");
}

/// Tries to remove the first node while the second one copies its chunks.
fn remove_during_copy(cluster: &Cluster) -> std::process::Output {
    let output = cluster.node(1).cli(&["node", "rm", "node1"]);
    let has_all = || cluster.node(1).status().number("/chunks/live_bytes") >= ONLY_COPY_BYTES;
    assert_in_time!(
        !(output.status.success() && has_all()),
        "the removal came after the end of the copy"
    );
    output
}
