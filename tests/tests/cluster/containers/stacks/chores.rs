//! The administrator deploys pasted stacks, restarts Docker and removes machines. `status` says which services run.

use std::path::Path;
use std::time::Duration;

use bramble_tests::docker::{DockerHost, IMAGE, docker_cluster, make_swarm};
use bramble_tests::run::describe;
use bramble_tests::{Cluster, Node, outcome, wait_for, wait_for_ok, wait_for_progress};

use super::{PATIENCE, runs_on};
use bramble_tests::commands::admin;
use bramble_tests::commands::expect;
use bramble_tests::findings::finding_in;
use bramble_tests::findings::wait_end;
use bramble_tests::findings::wait_finding;

const CREATE: &str = "docker service create --detach --no-resolve-image --restart-delay 1s";
/// Like a database, this server exits with status 0 on SIGTERM.
const SERVER: &str = "sh -c 'trap \"exit 0\" TERM; sleep 10000 & wait'";

fn shell(host: &DockerHost, script: &str) -> String {
    host.shell("/".as_ref(), script)
}

fn wait_status(node: &Node, options: &[&str], words: &str) -> String {
    wait_for_ok(words, PATIENCE, || {
        std::thread::sleep(Duration::from_millis(300));
        let said = describe(&node.cli(&[&["status"], options].concat()));
        if said.contains(words) { Ok(said) } else { Err(said) }
    })
}

fn availability(host: &DockerHost, name: &str) -> String {
    host.docker(&["node", "inspect", "--format", "{{.Spec.Availability}}", name])
}

/// Leaves only this machine active, until `deploy` has started the service `web` there.
fn place_web(host: &DockerHost, name: &str, deploy: &str) {
    let others = format!("$(docker node ls --format '{{{{.Hostname}}}}' | grep -v {name})");
    let set = |availability| {
        format!("for node in {others}; do docker node update --availability {availability} $node; done")
    };
    shell(host, &format!("{}; {deploy}", set("pause")));
    wait_for("the service to run there", PATIENCE, || {
        runs_on(host, "web", None).filter(|at| at == name)
    });
    shell(host, &set("active"));
}

#[test]
fn status_names_each_service_that_a_chore_could_break() {
    let cluster = docker_cluster("chores", 4);
    let mut hosts = Vec::from_iter((0..4).map(|index| DockerHost::start(&cluster, index)));
    make_swarm(&cluster, &hosts);
    remove_a_dead_machine(&cluster, &hosts);
    hosts.pop();
    let mount = "--mount type=volume,source=web,target=/data,volume-driver=bramble";
    place_web(
        &hosts[0],
        "node3",
        &format!("{CREATE} --name web {mount} {IMAGE} {SERVER}"),
    );
    let said = wait_status(cluster.node(0), &["--verbose"], "1 of 1 services run");
    assert!(
        said.contains("web       runs    node3     on Bramble (web)"),
        "{said}"
    );

    keep_files_outside(cluster.node(0), &hosts, &cluster.local_dir("site"));
    end_a_database(cluster.node(0), &hosts);
    restart_docker(&cluster, &mut hosts);
    remove_machines(&cluster, &hosts[0]);
}

fn remove_a_dead_machine(cluster: &Cluster, hosts: &[DockerHost]) {
    // On a busy machine, a status can still have the view from before this Swarm.
    wait_for("node1 to see the fourth machine", PATIENCE, || {
        let swarm = cluster.node(0).status().0["cluster"]["nodes"][0]["vitals"]["host"]["docker"]["swarm"]
            .to_string();
        swarm.contains(r#""hostname":"node4""#).then_some(())
    });
    hosts[3].kill9();
    cluster.node(3).kill9();
    let said = wait_for_ok("the removal", PATIENCE, || {
        let output = cluster.node(0).cli(&["node", "rm", "node4"]);
        outcome(&output).map(|_| describe(&output))
    });
    assert_eq!(availability(&hosts[0], "node4"), "drain", "{said}");
    for command in said.lines().filter(|line| line.ends_with("# on a manager")) {
        // A demotion takes a moment.
        wait_for_ok(command, PATIENCE, || {
            outcome(&hosts[0].try_shell("/".as_ref(), command))
        });
    }
    assert_eq!(hosts[0].docker(&["node", "ls", "-q"]).lines().count(), 3);
}

fn keep_files_outside(node: &Node, hosts: &[DockerHost], site: &Path) {
    let site = site.display();
    for host in hosts {
        shell(
            host,
            &format!("docker volume create -o type=none -o o=bind -o device={site} made"),
        );
    }
    shell(
        &hosts[0],
        &format!(
            "create() {{ name=$1; shift; {CREATE} --name $name \"$@\" {IMAGE} {SERVER}; }}
             create bound --mount type=bind,source={site},target=/data
             create article --mount source=article,target=/data,volume-opt=type=none,volume-opt=o=bind,volume-opt=device={site}
             create external --mount source=made,target=/data
             create reader --mount type=bind,source={site},target=/data,readonly --mount type=tmpfs,target=/cache \\
                 --mount type=bind,source=/run/docker.sock,target=/docker.sock"
        ),
    );
    wait_status(node, &[], "5 of 5 services run");
    let said = wait_status(
        node,
        &[],
        "NOT for the service article, the service bound and the service external.",
    );
    assert!(
        said.contains(&format!("The service bound writes to {site}, outside of Bramble")),
        "{said}"
    );
    expect(
        node,
        "alert ack volume_local",
        true,
        "Acknowledged: The service external",
    );
    wait_end(node, "volume_local");
    shell(&hosts[0], "docker service rm bound article external reader");
}

fn end_a_database(node: &Node, hosts: &[DockerHost]) {
    shell(
        &hosts[0],
        &format!(
            "{CREATE} --name db --constraint node.hostname==node1 --restart-condition on-failure {IMAGE} {SERVER}
             {CREATE} --name once --restart-condition none {IMAGE} true"
        ),
    );
    wait_status(node, &[], "2 of 2 services run");
    wait_for("the database to run", PATIENCE, || runs_on(&hosts[0], "db", None));
    // A shutdown sends the same signal.
    shell(
        &hosts[0],
        "docker kill --signal TERM $(docker ps -q --filter name=db.)",
    );
    let finding = wait_finding(node, "service_down");
    assert!(
        finding["subject"] == "db" && finding["urgency"] == "ACT",
        "{finding}"
    );
    admin(node, "alert ack service_down db", true);
    wait_end(node, "service_down");
    shell(&hosts[0], finding["command"].as_str().unwrap());
    wait_status(node, &[], "2 of 2 services run");
    shell(&hosts[0], "docker service rm db once");
}

/// Runs the commands of bramble-drain.service. `units.rs` tests when systemd runs them.
fn restart_docker(cluster: &Cluster, hosts: &mut [DockerHost]) {
    std::thread::scope(|scope| {
        for node in &cluster.nodes()[..3] {
            scope.spawn(|| {
                expect(
                    node,
                    "drain --shutdown --only-docker",
                    true,
                    "the tasks stay where they are",
                )
            });
        }
    });
    for node in &cluster.nodes()[..3] {
        admin(node, "drain --shutdown --undo", true);
    }
    assert_eq!(runs_on(&hosts[0], "web", None).as_deref(), Some("node3"));

    let third = cluster.node(2);
    admin(third, "drain --shutdown --only-docker", true);
    assert!(runs_on(&hosts[0], "web", Some("node3")).is_some());
    let finding = wait_finding(cluster.node(0), "node_drained");
    assert_eq!(finding["advice"], "", "{finding}");
    hosts[2].stop();
    wait_finding(third, "docker_down");
    hosts[2] = DockerHost::boot(cluster, 2);
    admin(third, "drain --shutdown --undo", true);
    assert_eq!(availability(&hosts[0], "node3"), "active");
    wait_status(cluster.node(0), &[], "Any one node may fail");
}

fn remove_machines(cluster: &Cluster, host: &DockerHost) {
    let first = cluster.node(0);
    place_web(
        host,
        "node3",
        "docker service update --detach --no-resolve-image --force web",
    );
    shell(host, "docker node update --availability pause node1");
    wait_status(first, &["--verbose"], "runs    node3");
    // As on a worker, the command cannot drain a machine.
    let remove_without_docker = |options: &[&str]| {
        let store = ["node", "rm", "--store", first.store.to_str().unwrap()];
        let socket = format!("unix://{}/docker.sock", cluster.janitor().dir().display());
        let mut command = first.command(&[&store, options].concat());
        command.env("DOCKER_HOST", socket).output().unwrap()
    };
    let refused = remove_without_docker(&["node3"]);
    let said = describe(&refused);
    assert!(
        !refused.status.success() && said.contains("web would run on node3 without the files"),
        "{said}"
    );

    expect(first, "node rm node3", true, "docker swarm leave    # on node3");
    assert_eq!(runs_on(host, "web", None).as_deref(), Some("node2"));
    assert_eq!(availability(host, "node3"), "drain");
    let exit = wait_for_progress("the removed daemon to end", PATIENCE, || cluster.node(2).exited());
    assert_eq!(exit.code(), Some(78));
    cluster.node(2).clear_exited();
    // A boot starts it once more, and Docker must not wait for it.
    assert_eq!(
        cluster
            .node(2)
            .cli(&["run", "--docker-plugin", "off"])
            .status
            .code(),
        Some(78)
    );
    expect(
        cluster.node(2),
        "wait --limit 60s",
        true,
        "not waiting for the filesystem",
    );
    assert!(finding_in(&first.status().0, "service_down").is_err());

    shell(host, "docker node update --availability active node1");
    let forced = remove_without_docker(&["node2", "--force"]);
    assert!(forced.status.success(), "{}", describe(&forced));
    wait_status(
        first,
        &[],
        "web runs without its files on node2, which is no node of this cluster",
    );
    shell(
        host,
        wait_finding(first, "service_down")["command"].as_str().unwrap(),
    );
    wait_status(first, &["--verbose"], "runs    node1");
    wait_for_progress("the second daemon to end", PATIENCE, || cluster.node(1).exited());
    cluster.node(1).clear_exited();

    // The cluster refuses to lose its last node, so that drain ends.
    expect(first, "node rm node1", false, "node1's availability is drain");
    assert_eq!(availability(host, "node1"), "active");
}
