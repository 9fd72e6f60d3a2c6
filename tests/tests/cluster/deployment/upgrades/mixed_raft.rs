//! Raft between this program and that of the previous release.

use bramble_tests::load::Worker;
use bramble_tests::run::bramble;
use bramble_tests::{Cluster, Options, sh, wait_for};

use super::{Installation, PATIENCE, old_stores, previous_program};
use crate::deployment::membership::short_log;
use bramble_tests::commands::admin;

#[test]
#[ignore = "needs the program of the previous release in BRAMBLE_PREVIOUS"]
fn the_previous_release_shares_elections_and_snapshots() {
    let old = &previous_program();
    let installed = Installation::new(old);
    let options = Options {
        program: Some(installed.path()),
        limits: short_log(),
        ..Options::default()
    };
    let cluster = Cluster::own("mixed_raft", options);
    old_stores::fill(cluster.node(0), "old");
    let expected = old_stores::listing(cluster.node(0));
    let new = bramble();
    for updated in 0..3 {
        let start = |index: usize| {
            installed.install(if index <= updated { &new } else { old });
            cluster.start(index);
        };
        cluster.node(updated).stop();
        start(updated);
        cluster.wait_healthy();
        if updated == 2 {
            break;
        }
        let said = admin(
            cluster.node(0),
            &format!("volume snapshot old mixed{updated}"),
            true,
        );
        assert!(!said.contains("WARNING"), "{said}");
        admin(cluster.node(0), &format!("volume rm old@mixed{updated}"), true);
        // The only node of its release gets its snapshot, and each vote, from the other release.
        let single = 2 * updated;
        return_by_snapshot(&cluster, single, start);
        for (winner, voter) in [(single, 1), (1, single)] {
            force_election(&cluster, winner, voter, start);
            // A clean stop hands leadership over.
            cluster.node(winner).stop();
            start(winner);
            cluster.wait_healthy();
        }
    }
    old_stores::check_upgraded(&cluster, &expected, "old");
}

fn return_by_snapshot(cluster: &Cluster, away: usize, start: impl Fn(usize)) {
    let other = cluster.node((away + 1) % 3);
    cluster.node(away).kill9();
    let mut worker = Worker::start(&other.mount, &format!("load{away}"));
    worker.wait_progress(1, PATIENCE);
    let applied = other.status().applied_index();
    wait_for(
        "both logs to be cut beyond what the node knows",
        3 * PATIENCE,
        || {
            let mut running = cluster.nodes().iter().filter(|node| node.is_started());
            running
                .all(|node| node.status().log_first_index() > applied)
                .then_some(())
        },
    );
    start(away);
    cluster.wait_healthy();
    worker.stop();
    assert_eq!(worker.errors(), 0);
    worker.check(&cluster.node(away).mount);
    assert!(cluster.node(away).status().snapshots_installed() > 0);
}

/// Leaves only two nodes, of which `voter` lacks entries. So `winner` must lead, and needs its vote.
fn force_election(cluster: &Cluster, winner: usize, voter: usize, start: impl Fn(usize)) {
    let third = 3 - winner - voter;
    cluster.node(voter).kill9();
    let written = sh(
        &cluster.node(winner).mount,
        "date +%s%N | tee -a elections; sync elections",
    );
    cluster.node(third).kill9();
    cluster.node(winner).kill9();
    start(winner);
    start(voter);
    cluster.node(voter).wait_healthy();
    assert_eq!(
        cluster.node(voter).status().leader(),
        Some(cluster.node(winner).name.clone())
    );
    assert_eq!(sh(&cluster.node(voter).mount, "tail -n 1 elections"), written);
    start(third);
    cluster.wait_healthy();
}
