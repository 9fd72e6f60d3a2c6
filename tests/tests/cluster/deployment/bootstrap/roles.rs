//! Witnesses, workers and voters, as `join`, `bootstrap`, `drain` and Swarm see them.

use std::collections::BTreeSet;
use std::process::Output;

use bramble_tests::run::{describe, try_sh};
use bramble_tests::{Node, assert_success, bramble};
use serde_json::Value;

use super::*;

fn names_where(node: &Node, is_wanted: impl Fn(&Value) -> bool) -> BTreeSet<String> {
    let status = node.status();
    let nodes = status.0["cluster"]["nodes"].as_array().unwrap().iter();
    nodes
        .filter(|node| is_wanted(node))
        .map(|node| node["name"].as_str().unwrap().to_owned())
        .collect()
}

fn voters(node: &Node) -> BTreeSet<String> {
    names_where(node, |node| node["role"] == "leader" || node["role"] == "voter")
}

fn keeps_data(node: &Node) -> bool {
    names_where(node, |node| node["without_data"] == false).contains(&node.name)
}

/// Waits until the cluster has `count` voters, and exactly their machines manage the Swarm.
pub(super) fn wait_for_managers(cluster: &Cluster, manager: &DockerHost, count: usize) {
    wait_for("the voters to manage the Swarm", PATIENCE, || {
        let (voters, machines) = (voters(cluster.node(0)), swarm_nodes(manager));
        let has_role = |(name, states): (&String, &Vec<String>)| {
            states[0].split(' ').nth(2) == voters.contains(name).then_some("Reachable")
        };
        (voters.len() == count && machines.iter().all(has_role)).then_some(())
    });
}

fn on_terminal(node: &Node, args: &str, answer: &str) -> Output {
    let command = format!("{} {args} --store {}", bramble().display(), node.store.display());
    try_sh(
        Path::new("/"),
        &format!("echo {answer} | script -qec '{command}' /dev/null"),
    )
}

fn assert_says(output: &Output, succeeds: bool, words: &str) {
    let said = describe(output);
    assert!(
        output.status.success() == succeeds && said.contains(words),
        "{said}"
    );
}

fn join_options(cluster: &Cluster, index: usize) -> String {
    let (first, node) = (cluster.node(0), cluster.node(index));
    format!(
        "--name {} --listen {} --peer {} --token {}",
        node.name,
        node.listen,
        first.listen,
        first.token(&[])
    )
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[test]
fn a_small_third_device_becomes_the_witness_and_drain_counts_its_vote() {
    let options = Options {
        blank: true,
        device_mib: Some(2000),
        ..Options::default()
    };
    let cluster = Cluster::own("small_third", options);
    let [first, second, small] = cluster.nodes() else {
        unreachable!()
    };
    sh(small.store.parent().unwrap(), "fallocate -l 1300M other");
    assert_success(&first.init(), || "init");
    cluster.start(0);
    first.wait_healthy();
    let joined = second.join(&first.listen, &first.token(&[]));
    assert_success(&joined, || "join");
    cluster.start(1);
    second.wait_healthy();
    wait_for("two voters", PATIENCE, || {
        (voters(second).len() == 2).then_some(())
    });

    let drained = || second.store.join("draining").exists();
    assert_says(
        &on_terminal(second, "drain", "no"),
        false,
        "the cluster will stop",
    );
    assert!(!drained());
    assert_says(&on_terminal(second, "drain", "yes"), true, "is draining");
    assert_says(&second.cli(&["drain"]), true, "1 of 2 votes");
    assert!(drained());

    assert_says(&joined, true, "Afterwards:");
    let options = join_options(&cluster, 2);
    let bootstrap = format!(
        "bootstrap --start other --docker-plugin off --mount {} {options}",
        small.mount.display()
    );
    assert_says(
        &on_terminal(small, &bootstrap, "perhaps"),
        false,
        "has not joined",
    );
    std::thread::scope(|scope| {
        let run = scope.spawn(|| on_terminal(small, &bootstrap, "yes"));
        wait_for("the store", PATIENCE, || {
            small.store.join("identity").exists().then_some(())
        });
        cluster.start(2);
        assert_says(&run.join().unwrap(), true, "Join as the witness?");
    });
    start_bootstrap(&cluster, 2, &["--data", "all"])
        .end()
        .refused(&["left alone", "node set node3 --data all"]);
    assert!(!keeps_data(small));

    assert_says(&on_terminal(small, "drain", "no"), false, "node2 is drained");
    assert_says(&on_terminal(second, "drain", "no"), true, "is draining");
}

#[test]
#[ignore = "waits five minutes for a vote to move"]
fn swarm_follows_the_votes() {
    let options = Options {
        nodes: 4,
        namespaces: true,
        docker: true,
        blank: true,
        limit: Duration::from_secs(1200),
        ..Options::default()
    };
    let cluster = Cluster::own("swarm_roles", options);
    let mut dockers = docker_on_all(&cluster);
    let first = cluster.node(0);
    let bootstrap = |index: usize, more: &str| {
        let options = format!("{} {more}", join_options(&cluster, index));
        start_bootstrap(&cluster, index, &words(&options)).end().ok()
    };
    start_bootstrap(&cluster, 0, &["--listen", &first.listen, "--name", &first.name])
        .end()
        .ok();
    bootstrap(1, "");
    let small = cluster.node(2).store.parent().unwrap();
    cluster.janitor().add_mount(small);
    sh(small, "mount -t tmpfs -o size=600M small $PWD");
    let said = bootstrap(2, "");
    assert!(
        said.contains("makes it the witness") && keeps_data(cluster.node(2)),
        "{said}"
    );
    let said = bootstrap(3, "--data none");
    assert!(
        said.contains("is a worker") && said.contains("4 machines, 3 of them managers"),
        "{said}"
    );

    let vote_moves_to = |name: &str, manager: &DockerHost| {
        wait_for("the vote to move", Duration::from_secs(400), || {
            voters(first).contains(name).then_some(())
        });
        let begun = Instant::now();
        wait_for_managers(&cluster, manager, 3);
        eprintln!("{name} manages {:.1?} after its vote", begun.elapsed());
    };
    let _ = first.cli_ok(&words("node set node3 --data none"));
    let _ = first.cli_ok(&words("node set node4 --data all"));
    vote_moves_to("node4", &dockers[0]);

    dockers[3].kill9();
    cluster.node(3).kill9();
    dockers.pop().unwrap().clear_run();
    vote_moves_to("node3", &dockers[0]);
    // The machine returns as a manager that was demoted in its absence.
    cluster.start(3);
    dockers.push(DockerHost::boot(&cluster, 3));
    vote_moves_to("node4", &dockers[0]);

    // A replacement names no setting, as a spare card does.
    boot::destroy(&cluster, 2);
    bootstrap(2, "");
    assert!(!keeps_data(cluster.node(2)));
}

#[test]
#[ignore = "needs the program of the previous release in BRAMBLE_PREVIOUS"]
fn older_nodes_admit_a_newer_witness() {
    let program = Some(std::env::var_os("BRAMBLE_PREVIOUS").unwrap().into());
    let cluster = Cluster::own(
        "old_join",
        Options {
            nodes: 2,
            program,
            ..Options::default()
        },
    );
    let (first, mut node) = (cluster.node(0), cluster.prepare());
    node.program = bramble();
    let join = format!(
        "join --listen {} --mount {} --peer {} --token {}",
        node.listen,
        node.mount.display(),
        first.listen,
        first.token(&[])
    );
    assert_says(
        &node.cli(&words(&format!("{join} --data none"))),
        true,
        "joined the cluster",
    );
}
