//! `status` and `drain` judge services that start slowly, crash, wait, or lack their image.

use bramble_tests::machine::BootedMachine;
use bramble_tests::wait_for_ok;

use super::{PATIENCE, PAUSE, example, status, wait_finding};
use bramble_tests::home::Home;

const CREATE: &str =
    "docker service create --detach --no-resolve-image --stop-signal KILL --restart-delay 1s";

fn wait_status(node: &BootedMachine<'_>, words: &[&str]) -> String {
    let said = wait_for_ok(words[0], PATIENCE, || {
        std::thread::sleep(PAUSE);
        let said = status(node);
        if words.iter().all(|word| said.contains(word)) {
            Ok(said)
        } else {
            Err(said)
        }
    });
    assert!(!said.contains("--force"), "{said}");
    eprintln!("{said}\n");
    said
}

#[test]
#[ignore = "boots three machines with Docker"]
fn status_and_drain_go_by_the_records_of_swarm() {
    let home = Home::with_debian("trixie");
    let pis = home.three_pis();
    let nodes = home.form_cluster(&pis, "bramble");
    let node = &nodes[0];
    node.run(&format!(
        "{CREATE} --name slow --health-cmd false --health-start-period 10m --health-interval 20s php sleep 10000
         {CREATE} --name crashing php sh -c 'sleep 20; false'
         {CREATE} --name broken --mount type=bind,source=/missing,target=/data php sleep 10000
         {CREATE} --name large --reserve-memory 4000G php sleep 10000"
    ));
    let said = wait_status(
        node,
        &[
            "crashing fails again and again",
            "broken fails again and again",
            "large waits for a machine",
            "slow is starting",
        ],
    );
    assert_eq!(said.matches("The service slow").count(), 1, "{said}");
    assert!(said.contains("The service slow is starting"), "{said}");
    node.run("bramble status --verbose | grep 'first health check of slow (20 s)'; docker service rm slow crashing broken large");

    node.run(&format!(
        "{CREATE} --name replicas --replicas 3 --replicas-max-per-node 1 php sleep 10000"
    ));
    wait_status(node, &["Any one node may fail", "1 of 1 services run"]);
    node.run("bramble drain --swarm; docker service ps replicas | grep Pending");
    assert!(!wait_status(node, &["1 of 1 services run"]).contains("The service"));
    node.run("bramble drain --undo; docker service rm replicas");

    node.run(&format!(
        "docker tag php built:1; {CREATE} --name local built:1 sleep 10000"
    ));
    example::find(&nodes[..1], "docker ps | grep built:1");
    wait_status(
        node,
        &[
            "NOT for the service local",
            "missing on pi-2 and pi-3. Run `docker pull built:1`",
        ],
    );
    let said = node.run("! bramble drain --swarm 2>&1");
    assert!(
        said.contains("WARNING: a service stays down") && said.contains("local: No such image"),
        "{said}"
    );
    node.run("bramble drain --undo");
    nodes[1].run("docker tag php built:1");
    wait_status(node, &["Any one node may fail", "1 of 1 services run"]);
}

const PASTED_STACK: &str = "services:
  app:
    image: php
    command: sh -c 'echo started >>/data/starts; exec sleep 100000'
    stop_signal: KILL
    volumes: [data:/data]
    deploy: { endpoint_mode: dnsrr }
volumes:
  data:";

#[test]
#[ignore = "boots three machines with Docker"]
fn the_advice_moves_the_files_of_a_pasted_stack_in() {
    let home = Home::with_debian("trixie");
    let pis = home.three_pis();
    let nodes = home.form_cluster(&pis, "bramble");
    let deploy = |stack: &str| {
        nodes[0].run(&format!(
            "docker stack deploy --resolve-image never -c - notes <<END\n{stack}\nEND"
        ))
    };
    deploy(PASTED_STACK);
    let first = example::find(&nodes, "docker ps | grep notes_app");
    let import = wait_finding(&nodes[(first + 1) % 3], "volume_local");
    let said = wait_status(
        &nodes[0],
        &[
            &format!("only on pi-{}", first + 1),
            "NOT for the service notes_app",
        ],
    );

    // Without a terminal, an option answers the question.
    let stop = said
        .split('`')
        .find(|part| part.starts_with("docker service scale"))
        .unwrap();
    eprintln!("{}", nodes[first].run(&format!("{import} --stop '{stop}' 2>&1")));
    let lines = String::from_iter(
        said.split('"')
            .skip(1)
            .step_by(2)
            .map(|line| format!("\n    {line}")),
    );
    nodes[first].run("bramble drain --swarm");
    deploy(&format!("{PASTED_STACK}{lines}"));
    let second = example::find(
        &nodes,
        "test $(docker exec $(docker ps -q) grep -c started /data/starts) = 2",
    );
    assert_ne!(first, second);
    nodes[first].run("bramble drain --undo");
    wait_status(
        &nodes[0],
        &["OK: ", "Any one node may fail", "1 of 1 services run"],
    );

    nodes[0].run(&format!(
        "for name in a b c; do
             {CREATE} --name $name --reserve-memory $(($(docker info -f '{{{{.MemTotal}}}}') * 6 / 10)) php sleep 10000
         done"
    ));
    wait_status(&nodes[0], &["NOT for the service a", "the memory for a, b and c"]);
}
