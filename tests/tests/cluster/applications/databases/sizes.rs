//! MariaDB runs on while its cluster changes its size, and beside a witness.

use std::time::{Duration, Instant};

use bramble_tests::database::MARIADB;
use bramble_tests::{
    Cluster, Node, Options, assert_in_time, brief_or_full, outcome, sh, wait_for, wait_for_ok,
    wait_for_progress, wait_for_value,
};

use super::{DatabaseServer, PATIENCE, longest_pause};
use bramble_tests::devices::with_devices;
use bramble_tests::findings::wait_for_summary;

fn write_large(node: &Node, name: &str, mib: u64) {
    let script =
        format!("head -c {mib}M /dev/urandom | tee {name} | cksum >{name}.sum; sync {name} {name}.sum");
    sh(&node.mount, &script);
}

fn read_all(node: &Node) {
    let script = "for sum in *.sum; do dd if=${sum%.sum} iflag=direct bs=1M status=none | cksum | cmp - $sum || exit 1; done";
    sh(&node.mount, script);
}

#[test]
#[ignore = "takes minutes"]
fn a_witness_has_the_new_data_while_both_replicas_fail_in_turn() {
    let cluster = Cluster::own("witness", Options::default());
    let witness = cluster.node(2);
    let _ = witness.cli_ok(&["node", "set", &witness.name, "--data", "none"]);
    let server = DatabaseServer::start(&cluster, 2, &MARIADB);
    let client = server.connect();
    write_large(cluster.node(0), "old", 32);
    for (away, dying) in [(0, 1), (1, 0)] {
        wait_for_summary(witness, "Any one node may fail");
        cluster.node(away).kill9();
        write_large(cluster.node(dying), &format!("new{away}"), 32);
        longest_pause(&client);
        assert!(witness.status().chunks_count() >= 31);
        cluster.node(dying).kill9();
        cluster.start(away);
        cluster.node(away).wait_healthy();
        read_all(cluster.node(away));
        eprintln!("longest pause {:.1?}", longest_pause(&client));
        // The witness keeps leading until the session of a dead leader has ended.
        let limit = Duration::from_secs(180) + PATIENCE;
        wait_for_value("the witness to hand over", limit, away, || cluster.leader());

        cluster.start(dying);
        wait_for_summary(witness, "Any one node may fail");
        let caught_up = Instant::now();
        wait_for_value("the witness to drop its chunks", PATIENCE, 0, || {
            witness.status().chunks_count()
        });
        eprintln!("no chunk after {:.1?}", caught_up.elapsed());
        assert_in_time!(
            caught_up.elapsed() < Duration::from_secs(60),
            "the witness kept chunks"
        );
    }
    let large_mib = brief_or_full(200, 5000);
    write_large(cluster.node(0), "large", large_mib);
    longest_pause(&client);
    let used_mb: u64 = sh(&witness.store, "du -sB1000000 . | cut -f1")
        .trim()
        .parse()
        .unwrap();
    eprintln!("the witness uses {used_mb} MB beside {large_mib} MiB");
    assert!(used_mb < 300);
}

#[test]
#[ignore = "takes minutes"]
fn one_node_grows_to_eight_and_shrinks_to_two_and_a_witness() {
    let options = Options {
        limit: Duration::from_secs(1800),
        ..with_devices(1, 2048)
    };
    let mut cluster = Cluster::own("sizes", options);
    let server = DatabaseServer::start(&cluster, 0, &MARIADB);
    let client = server.connect();
    let mut step = 0;
    let mut check = |cluster: &Cluster, size: usize| {
        step += 1;
        let (words, failures) = match size {
            ..=2 => ("NO node may fail", 0),
            3 | 4 => ("Any one node may fail", 1),
            _ => ("Any 2 nodes may fail", 2),
        };
        write_large(cluster.node(size - 1), &format!("file{step}"), 12);
        wait_for_summary(cluster.node(0), words);
        let victims: Vec<usize> = (0..failures)
            .map(|next| 1 + (step / 2 + next) % (size - 1))
            .collect();
        victims.iter().for_each(|victim| cluster.node(*victim).kill9());
        read_all(cluster.node(0));
        sh(
            &cluster.node(0).path(MARIADB.name),
            "find . -type f -exec cat {} + >/dev/null",
        );
        eprintln!(
            "{size} nodes, killed {victims:?}: longest pause {:.1?}",
            longest_pause(&client)
        );
        victims.iter().for_each(|victim| cluster.start(*victim));
        cluster.wait_healthy();
    };
    check(&cluster, 1);
    for device_mib in [3072, 768, 1024, 4096, 640, 1536, 2048] {
        cluster.grow_with_device(device_mib);
        check(&cluster, cluster.nodes().len());
    }
    let first = cluster.node(0);
    wait_for(
        "the first nodes to drop their surplus copies",
        2 * PATIENCE,
        || {
            let status = first.status().0;
            let mut nodes = status["cluster"]["nodes"].as_array()?.iter();
            nodes.all(|node| node["chunks_foreign"] == 0).then_some(())
        },
    );
    for size in (3..8).rev() {
        let leaving = cluster.node(size);
        wait_for_ok("the removal", 2 * PATIENCE, || {
            outcome(&first.cli(&["node", "rm", &leaving.name]))
        });
        wait_for_progress("its daemon to end", PATIENCE, || leaving.exited());
        leaving.clear_exited();
        check(&cluster, size);
    }
    eprint!(
        "{}",
        first.cli_ok(&["node", "set", "node3", "--data", "none", "--dry-run"])
    );
    let _ = first.cli_ok(&["node", "set", "node3", "--data", "none"]);
    wait_for_value("the witness to drop its chunks", 2 * PATIENCE, 0, || {
        cluster.node(2).status().chunks_count()
    });
    // These kill the witness, and the other replica.
    (0..3).for_each(|_| check(&cluster, 3));
}
