//! A reboot or a restart of Docker leaves no stopped container, no drained machine, and no pile of tasks on one machine.

use std::time::{Duration, Instant};

use bramble_tests::machine::BootedMachine;
use bramble_tests::{Seed, assert_in_time, brief_or_full, wait_for_ok};

use super::blackouts::boot_all;
use super::{Blog, PATIENCE, PAUSE, example, on_all_at_once};
use bramble_tests::home::Home;

const SERVICES: usize = 9;
const PLAIN_CONTAINER: &str = "docker network create --driver overlay --attachable proxy
    docker run --detach --name plain --restart always --stop-signal KILL --network proxy php sleep 100000";
/// Like a database, it needs the majority when the containers of the other machines have long stopped.
const SLOW_STOPPER: &str = r#"docker run --detach --name slow --restart always --stop-timeout 40 --network none \
    --volume /mnt/cluster:/data php sh -c \
    'trap "sleep 20; echo stopped >>/data/stops; sync /data/stops; exit" TERM; sleep 100000 & wait'"#;

/// Waits until all is back, and returns the tasks of each machine.
fn settled_tasks(nodes: &[BootedMachine<'_>]) -> Vec<usize> {
    example::find(
        &nodes[..1],
        "test $(docker node ls | grep -c 'Ready *Active') = 3",
    );
    example::find(nodes, "docker ps | grep plain");
    wait_for_ok("the tasks", PATIENCE, || {
        std::thread::sleep(PAUSE);
        let tasks = Vec::from_iter(
            nodes
                .iter()
                .map(|node| node.run("docker ps -q -f name=site").lines().count()),
        );
        if tasks.iter().sum::<usize>() == SERVICES {
            Ok(tasks)
        } else {
            Err(tasks)
        }
    })
}

#[test]
#[ignore = "boots three machines with Docker"]
fn a_reboot_leaves_nothing_behind() {
    let (home, mut seed) = (Home::with_debian("trixie"), Seed::new());
    let pis = home.three_pis();
    let mut nodes = home.form_cluster(&pis, "bramble");
    nodes[0].run(&format!(
        "for n in $(seq {SERVICES}); do
             docker service create --detach --no-resolve-image --stop-signal KILL --restart-delay 1s --name site$n php sleep 100000
         done"
    ));
    nodes[1].run(SLOW_STOPPER);
    nodes[2].run(PLAIN_CONTAINER);
    assert_eq!(settled_tasks(&nodes), [3; 3]);

    for round in 1..=brief_or_full(1, 5) {
        on_all_at_once(&mut nodes, BootedMachine::shut_down);
        nodes = boot_all(&home, &pis, &mut seed);
        let tasks = settled_tasks(&nodes);
        eprintln!("tasks after reboot {round} of all machines: {tasks:?}");
        assert!(tasks.iter().all(|tasks| *tasks <= 5), "{tasks:?}");
        assert_eq!(
            nodes[0].run("grep -c stopped /mnt/cluster/stops"),
            round.to_string()
        );
    }

    // A worker cannot end its own drain. In a larger cluster, an absent manager becomes one.
    nodes.remove(2).shut_down();
    example::find(
        &nodes,
        "journalctl -b -u bramble | grep 'the drain of its shutdown has ended'",
    );
    nodes[0].run("docker node demote pi-3");
    nodes.push(home.boot(&pis[2]));
    assert_eq!(settled_tasks(&nodes)[2], 0);

    let hint = "bramble status | grep 'and pi-3 runs 0' | cut -d '`' -f 2 | grep .";
    example::find(&nodes[..1], hint);
    nodes[0].run(&nodes[0].run(hint));
    assert_eq!(settled_tasks(&nodes)[2], 1);

    // Docker starts before the drain has ended, as after a blackout during a reboot.
    nodes[0].run("docker node update --availability drain pi-3");
    example::find(&nodes[2..], "! docker ps | grep site");
    nodes[2].run("systemctl restart docker; docker inspect -f '{{.State.Error}}' plain | grep network");
    nodes[0].run("docker node update --availability active pi-3");
    settled_tasks(&nodes);
}

/// The longest time without a page, from the start of `chore` until the cluster has settled.
fn longest_gap(
    blog: &Blog<'_>,
    nodes: &[BootedMachine<'_>],
    step: &str,
    chore: impl FnOnce() + Send,
) -> Duration {
    std::thread::scope(|scope| {
        let settled = scope.spawn(|| {
            let begun = Instant::now();
            chore();
            eprintln!("{step}: the command took {:.1?}", begun.elapsed());
            blog.settle(step, nodes);
        });
        let (mut answered, mut gap) = (Instant::now(), Duration::ZERO);
        while !settled.is_finished() {
            if blog.answers() {
                gap = gap.max(std::mem::replace(&mut answered, Instant::now()).elapsed());
            }
            std::thread::sleep(PAUSE / 4);
        }
        eprintln!("{step}: no page for {gap:.1?}");
        gap
    })
}

#[test]
#[ignore = "boots three machines with Docker and WordPress"]
fn a_restart_of_docker_moves_the_tasks_first() {
    let home = Home::with_wordpress();
    let pis = home.three_pis();
    let nodes = home.form_cluster(&pis, "bramble");
    let blog = Blog::new(&home);
    blog.deploy(&nodes[0]);
    let on_leader = |step: &str, script: &str| {
        let is_leader = "docker node inspect -f '{{.ManagerStatus.Leader}}' self | grep true";
        let leader = example::find(&nodes, is_leader);
        let set_others = |availability| {
            for host in (1..=3).filter(|host| *host != leader + 1) {
                nodes[leader].run(&format!(
                    "docker node update --availability {availability} pi-{host}"
                ));
            }
        };
        set_others("pause");
        nodes[leader].run(
            "docker ps | grep blog_db || docker service update --detach --no-resolve-image --force blog_db",
        );
        example::find(&nodes[leader..=leader], "docker ps | grep blog_db");
        set_others("active");
        example::place_address(&nodes, leader);
        blog.settle("the database on Swarm's leader", &nodes);
        longest_gap(&blog, &nodes, step, || drop(nodes[leader].run(script)))
    };
    let gap = std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        blog.settle("the first start", &nodes);
        let gap = on_leader("a restart", "systemctl restart docker");
        on_leader(
            "a crash",
            "systemctl kill --kill-who main --signal KILL docker; sleep 5",
        );
        longest_gap(&blog, &nodes, "a restart on all machines", || {
            std::thread::scope(|scope| {
                for node in &nodes {
                    scope.spawn(|| {
                        node.run(
                            "systemctl restart docker; journalctl -u bramble-drain | grep 'tasks stay where'",
                        )
                    });
                }
            });
        });
        gap
    });
    assert_in_time!(gap < Duration::from_secs(10), "{gap:?}");
}
