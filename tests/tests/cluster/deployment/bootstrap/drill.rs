//! The failure drill of `scripts/drill`. It destroys the machine of a service, replaces it, and prints the time of each step.

use std::io::Write as _;

use bramble_tests::docker::fetch;
use bramble_tests::{figure, wait_for, wait_for_ok};

use super::*;

const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: IMAGE
    command: ["sh", "-euc", "echo started >>/data/starts; sync /data/starts; exec httpd -f -p 8080 -h /data"]
    volumes:
      - data:/data
    ports:
      - { target: 8080, published: 8080, mode: host }
    deploy:
      endpoint_mode: dnsrr
      restart_policy: { condition: any, delay: 1s }
volumes:
  data:
    driver: bramble
    driver_opts: { size: 64M }
"#;

/// Waits until a host serves exactly `starts` from the service's volume. Returns the index of that host.
fn wait_for_service(cluster: &Cluster, starts: &str) -> usize {
    let page =
        |node: &bramble_tests::Node| fetch(node.netns.as_deref().unwrap(), "http://127.0.0.1:8080/starts");
    wait_for_ok("the service to answer with its data", PATIENCE * 3, || {
        let mut pages = Vec::new();
        let host = cluster.nodes().iter().map(page).position(|page| {
            let is_right = page.as_deref() == Some(starts);
            pages.push(page);
            is_right
        });
        host.ok_or(pages)
    })
}

fn has_all_copies(cluster: &Cluster, index: usize) -> bool {
    let members = members(cluster, index);
    members.len() == 3 && members.values().all(|(_, complete)| *complete)
}

/// Runs `bramble bootstrap` on a host, with a token of the node `peer`. Returns its duration.
fn join_through(cluster: &Cluster, index: usize, peer: usize) -> Duration {
    let (name, peer) = (&cluster.node(index).name, cluster.node(peer));
    let token = peer.token(&[]);
    let options = ["--name", name, "--peer", &peer.listen, "--token", &token];
    let end = start_bootstrap(cluster, index, &options).end();
    let took = end.took;
    end.ok();
    took
}

#[test]
fn a_service_survives_its_machine_and_a_blank_one_takes_its_place() {
    let cluster = hosts("drill", 3, true);
    let mut dockers = docker_on_all(&cluster);
    let node = |index: usize| cluster.node(index);
    start_bootstrap(&cluster, 0, &["--listen", "10.77.0.1", "--name", &node(0).name])
        .end()
        .ok();
    figure::time("bootstrap of the second machine", join_through(&cluster, 1, 0));
    figure::time("bootstrap of the third machine", join_through(&cluster, 2, 0));

    dockers.iter().for_each(DockerHost::wait_for_plugin);
    let dir = cluster.local_dir("drill");
    fs::write(dir.join("stack.yml"), STACK.replace("IMAGE", IMAGE)).unwrap();
    dockers[0].shell(&dir, "docker stack deploy -c stack.yml drill");
    let dead = wait_for_service(&cluster, "started\n");
    let other = (dead + 1) % 3;
    let data_mib = std::env::var("DRILL_DATA_MIB").unwrap_or_else(|_| "64".to_owned());
    sh(
        &node(dead).mount,
        &format!("head -c {data_mib}M /dev/urandom >data; sha256sum data >sums; sync data sums"),
    );
    wait_for("copies on all hosts", PATIENCE * 2, || {
        has_all_copies(&cluster, dead).then_some(())
    });

    let destroyed = Instant::now();
    dockers[dead].kill9();
    boot::destroy(&cluster, dead);
    sh(&node(other).mount, "echo again >again; sync again");
    figure::time("a machine dies, until the next write", destroyed.elapsed());
    assert_ne!(wait_for_service(&cluster, "started\nstarted\n"), dead);
    figure::time("until its service answers on another", destroyed.elapsed());

    dockers.remove(dead).wipe();
    dockers.insert(dead, DockerHost::start(&cluster, dead));
    figure::time("a blank machine replaces it", join_through(&cluster, dead, other));
    assert!(has_all_copies(&cluster, dead));
    sh(&node(dead).mount, "sha256sum --quiet -c sums");
    let swarm = swarm_nodes(&dockers[other]);
    let is_ready = |nodes: &Vec<String>| nodes.len() == 1 && nodes[0].ends_with("Ready Reachable");
    assert!(swarm.len() == 3 && swarm.values().all(is_ready), "{swarm:?}");

    if let Some(path) = std::env::var_os("DRILL_LOG") {
        let mut log = fs::File::options().create(true).append(true).open(path).unwrap();
        for node in cluster.nodes() {
            log.write_all(&fs::read(&node.log).unwrap()).unwrap();
        }
    }
}
