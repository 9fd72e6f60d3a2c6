//! A volume that belongs to one node at a time. `databases::swarm` and `databases::kubernetes` try it on whole machines.

use std::time::Duration;

use bramble_tests::docker::{DockerHost, IMAGE};
use bramble_tests::run::describe;
use bramble_tests::{Cluster, Options, outcome, sh, wait_for, wait_for_ok, wait_for_value};

use bramble_tests::findings::wait_finding;

const PATIENCE: Duration = Duration::from_secs(90);

#[test]
fn a_second_node_gets_an_exclusive_volume_only_from_a_silent_or_a_finished_holder() {
    let options = Options {
        namespaces: true,
        docker: true,
        parents: true,
        ..Options::default()
    };
    let cluster = Cluster::own("exclusive", options);
    let nodes = cluster.nodes();
    let hosts = [0, 1].map(|index| DockerHost::start(&cluster, index));
    hosts.iter().for_each(DockerHost::wait_for_plugin);
    // It has no lock and no open file, and no error ends it.
    let create = |host: usize| {
        let script = format!("while :; do (echo {host} >>/data/turns; sync /data/turns); sleep 0.1; done");
        hosts[host].docker(&[
            "create",
            "--network=none",
            "--name=app",
            "-v",
            "db:/data",
            IMAGE,
            "sh",
            "-c",
            &script,
        ]);
    };
    let turns = || {
        sh(
            &nodes[2].mount,
            "touch volumes/db/turns; uniq volumes/db/turns | xargs",
        )
        .trim()
        .to_owned()
    };
    let await_turns = |expected: &str| wait_for_value(expected, PATIENCE, expected, turns);
    let assert_holder = |holder: usize| {
        let why = hosts[1 - holder].refused(&["start", "app"]);
        assert!(
            why.contains(&format!("node {} uses it", nodes[holder].name)),
            "{why}"
        );
    };

    hosts[0].docker(&["volume", "create", "-d", "bramble", "db"]);
    [0, 1].into_iter().for_each(create);
    hosts[0].docker(&["start", "app"]);
    let why = describe(&nodes[1].cli(&["volume", "set", "db", "--exclusive"]));
    assert!(why.contains("make it exclusive there"), "{why}");
    let _ = nodes[0].cli_ok(&["volume", "set", "db", "--exclusive"]);
    assert_holder(0);
    let _ = nodes[1].cli_ok(&["volume", "snapshot", "db", "now"]);
    assert!(nodes[1].cli_ok(&["volume", "ls"]).contains("OWNER"));

    // The lock outlives the daemon, and a second container of the holder.
    nodes[0].restart();
    nodes[0].wait_healthy();
    hosts[0].sh("db", "true");
    assert_holder(0);
    hosts[0].docker(&["kill", "app"]);
    hosts[1].docker(&["start", "app"]);
    await_turns("0 1");

    nodes[1].signal("STOP");
    wait_for_ok("the takeover", PATIENCE, || {
        outcome(&hosts[0].try_docker(&["start", "app"]))
    });
    await_turns("0 1 0");
    nodes[1].signal("CONT");
    wait_for("the fence", PATIENCE, || {
        nodes[1].log_contains("ending, to start again").then_some(())
    });
    nodes[1].wait_healthy();
    // Without a restart policy, it stays as it is, and keeps the dead mount.
    wait_finding(&nodes[1], "containers_cut_off");
    hosts[1].refused(&["exec", "app", "touch", "/data/turns"]);
    hosts[1].docker(&["kill", "app"]);
    assert_holder(0);
    assert_eq!(turns(), "0 1 0");

    // Docker has its own process ids here, so its file would name a living process.
    hosts[0].kill9();
    std::fs::remove_file(nodes[0].mount.with_file_name("run/docker.pid")).unwrap();
    wait_for_ok("the takeover from a node without Docker", PATIENCE, || {
        outcome(&hosts[1].try_docker(&["start", "app"]))
    });
    await_turns("0 1 0 1");

    let _ = nodes[2].cli_ok(&["volume", "set", "db", "--exclusive=false"]);
    hosts[1].sh("db", "true");
    hosts[1].docker(&[
        "volume",
        "create",
        "-d",
        "bramble",
        "-o",
        "exclusive=true",
        "other",
    ]);
    assert!(
        nodes[2]
            .cli_ok(&["volume", "ls", "--json"])
            .contains("\"exclusive\": true")
    );
}
