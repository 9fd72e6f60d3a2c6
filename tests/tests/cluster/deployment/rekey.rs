//! After the loss of a machine, the administrator replaces the keys and keeps the cluster.

use std::fs;
use std::time::Duration;

use bramble_tests::run::describe;
use bramble_tests::{Cluster, Node, Options, outcome, sh, wait_for, wait_for_ok};

use crate::deployment::upgrades::old_stores::{fill, listing};
use bramble_tests::commands::admin;
use bramble_tests::commands::expect;

const PATIENCE: Duration = Duration::from_secs(60);

/// Follows the steps of the manual.
pub(crate) fn rekey_all(cluster: &Cluster) {
    let file = cluster.local_dir("rekey").join("file");
    // An overloaded cluster can lack its majority for a moment.
    wait_for_ok("the new authority", PATIENCE, || {
        outcome(&cluster.node(0).cli(&["rekey", "--to", file.to_str().unwrap()]))
    });
    cluster.nodes().iter().for_each(Node::stop);
    for (index, node) in cluster.nodes().iter().enumerate() {
        admin(node, &format!("rekey --from {}", file.display()), true);
        cluster.start(index);
    }
    cluster.wait_healthy();
}

fn wait_for_status(node: &Node, words: &str) {
    let text = wait_for(words, PATIENCE, || {
        Some(describe(&node.cli(&["status"]))).filter(|text| text.contains(words))
    });
    eprintln!("{}# bramble status\n{text}", node.name);
}

#[test]
fn old_stores_and_tokens_are_refused_and_all_files_stay() {
    let cluster = Cluster::own(
        "rekey",
        Options {
            parents: true,
            ..Options::default()
        },
    );
    let [first, second, third] = cluster.nodes() else {
        unreachable!()
    };
    fill(first, "web");
    let (expected, old_token, dir) = (listing(second), first.token(&[]), cluster.local_dir("keys"));
    let rekey = |option: &str, name: &str| format!("rekey --{option} {}", dir.join(name).display());

    expect(
        first,
        &format!("rekey --to {}", first.path("key").display()),
        false,
        "old keys can read",
    );
    expect(first, &rekey("to", "missing/file"), false, "cannot write");
    assert!(first.cli_ok(&["token", "ls"]).lines().count() > 1);
    expect(first, &rekey("to", "file"), true, "for node1, node2, node3.");
    assert_eq!(sh(&dir, "stat -c %a:%n $(ls -A)"), "600:file\n");
    expect(first, &rekey("to", "file"), false, "exists");
    expect(first, &rekey("from", "file"), false, "systemctl stop");
    // No daemon has the store, but the parent process keeps the mount.
    sh(
        &dir,
        &format!("kill -STOP {}; kill -KILL {}", third.started_pid(), third.pid()),
    );
    let refusal = describe(&third.cli(&rekey("from", "file").split(' ').collect::<Vec<_>>()));
    sh(&dir, &format!("kill -CONT {}", third.started_pid()));
    assert!(refusal.contains("its mount waits"), "{refusal}");
    third.wait_healthy();

    cluster.nodes().iter().for_each(Node::stop);
    for (edit, succeeds, words) in [
        ("head -c 300", false, "damaged"),
        ("sed s/MI/NI/", false, "damaged"),
        (r#"sed 's/_id": "/&0/'"#, false, "another cluster"),
        ("sed /node1/d", false, "does not name this node"),
        (
            r"sed 's/$/\r/; 1s/^/\xef\xbb\xbf/'",
            true,
            "node1 has its new key",
        ),
    ] {
        sh(&dir, &format!("{edit} file >edited"));
        expect(first, &rekey("from", "edited"), succeeds, words);
    }
    sh(&third.store, "cp -a . ../copy");
    for node in cluster.nodes() {
        admin(node, &rekey("from", "file"), true);
    }
    // The copy has the id and the address of a member, so only its keys tell it apart.
    let device = third.store.parent().unwrap();
    sh(device, "mv store kept; mv copy store");
    (0..3).for_each(|index| cluster.start(index));
    [first, second].into_iter().for_each(Node::wait_healthy);
    wait_for_status(first, "node3 cannot talk to this node");
    wait_for_status(third, "node1 and node2 cannot talk to this node");
    wait_for("the reason in the log", PATIENCE, || {
        third.log_contains("another certificate authority").then_some(())
    });
    assert!(!third.is_mounted());
    expect(third, &rekey("to", "other"), false, "no majority");
    third.stop();
    expect(third, "recover --yes", false, "with another authority");

    // This node also has to rejoin.
    sh(device, "rm -r store kept/journal/*; mv kept store");
    cluster.start(2);
    cluster.wait_healthy();
    assert_eq!(
        [first, second, third].map(|node| node.status().node_id()),
        [1, 2, 4]
    );
    cluster
        .nodes()
        .iter()
        .for_each(|node| assert_eq!(listing(node), expected));

    let (joiner, token) = (cluster.prepare(), first.token(&[]));
    let old_secret = format!(
        "{}-{}",
        token.rsplit_once('-').unwrap().0,
        old_token.rsplit_once('-').unwrap().1
    );
    for (token, words) in [
        (&old_token, "bramble rekey"),
        (&old_secret, "the cluster refuses"),
    ] {
        let refusal = describe(&joiner.join(&first.listen, token));
        assert!(refusal.contains(words) && !joiner.store.exists(), "{refusal}");
    }
    assert!(joiner.join(&first.listen, &token).status.success());
    let authority = |node: &Node| fs::read(node.store.join("tls/ca.pem")).unwrap();
    assert_eq!(authority(&joiner), authority(first));
}

#[test]
fn a_removed_node_gets_no_new_key() {
    let cluster = Cluster::own("rekey_removed", Options::default());
    let lost = cluster.follower();
    let kept = [(lost + 1) % 3, (lost + 2) % 3];
    let (lost, node, dir) = (
        cluster.node(lost),
        cluster.node(kept[0]),
        cluster.local_dir("keys"),
    );
    sh(&node.mount, "echo kept >file; sync file");
    lost.kill9();
    expect(
        node,
        &format!("rekey --to {}/early", dir.display()),
        true,
        "is away",
    );
    // With two nodes left, one late heartbeat costs the majority for a moment.
    let removal = wait_for_ok("the removal", PATIENCE, || {
        let output = node.cli(&["node", "rm", &lost.name, "--force"]);
        outcome(&output).map(|_| output)
    });
    assert!(describe(&removal).contains("bramble rekey"));
    admin(node, &format!("rekey --to {}/file", dir.display()), true);
    let install = format!("rekey --from {}/file", dir.display());
    expect(lost, &install, false, "does not name this node");
    for index in kept {
        cluster.node(index).stop();
        admin(cluster.node(index), &install, true);
    }
    kept.into_iter().for_each(|index| cluster.start(index));
    node.wait_healthy();
    assert_eq!(sh(&node.mount, "cat file"), "kept\n");
}
