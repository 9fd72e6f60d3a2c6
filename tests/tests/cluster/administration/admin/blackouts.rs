//! All machines lose their power or shut down together, and the example site returns without an administrator.

use std::time::{Duration, Instant};

use bramble_tests::machine::BootedMachine;
use bramble_tests::{Seed, assert_in_time, brief_or_full};
use rand::RngExt as _;

use super::{example, on_all_at_once};
use bramble_tests::home::{Home, Pi};

const ROUTER_DELAY: Duration = Duration::from_secs(10);
const SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(60);

pub fn boot_all<'a>(home: &Home, pis: &'a [Pi<'a>], seed: &mut Seed) -> Vec<BootedMachine<'a>> {
    let delays = Vec::from_iter(
        pis.iter()
            .map(|_| Duration::from_millis(seed.random_range(0..4000))),
    );
    std::thread::scope(|scope| {
        let boots = Vec::from_iter(pis.iter().zip(delays).map(|(pi, delay)| {
            scope.spawn(move || {
                std::thread::sleep(delay);
                home.boot(pi)
            })
        }));
        boots.into_iter().map(|boot| boot.join().unwrap()).collect()
    })
}

fn boot_before_router<'a>(home: &Home, pis: &'a [Pi<'a>]) -> Vec<BootedMachine<'a>> {
    let nodes = Vec::from_iter(pis.iter().map(|pi| {
        let node = pi.machine.boot();
        // The network adapter appears late, too.
        node.wait_state("keepalived.service", "active");
        node.plug_cable(&home.switch, pi.host);
        node
    }));
    std::thread::sleep(ROUTER_DELAY);
    for (node, pi) in nodes.iter().zip(pis) {
        node.run("systemctl is-active keepalived; ! systemctl is-active bramble");
        node.give_address(pi.host);
    }
    nodes
}

fn survive_blackouts(suite: &str) {
    let (home, mut seed) = (Home::with_debian(suite), Seed::new());
    example::pack_images(&home);
    let pis = home.three_pis();
    let (blog, mut nodes) = example::start(&home, &pis);
    let drained = |node: &BootedMachine<'_>| node.run("docker node ls | grep -c Drain || true");
    std::thread::scope(|scope| {
        let _author = blog.keep_publishing(scope);
        blog.settle("the first start", &nodes);
        for round in 0..brief_or_full(3, 12) {
            if round % 3 == 1 {
                // The blackout interrupts a shutdown, so no manager has seen the drained machine off.
                nodes[seed.random_range(0..3)].run("bramble drain --shutdown");
                assert_eq!(drained(&nodes[0]), "1");
            }
            on_all_at_once(&mut nodes, BootedMachine::cut_power);
            assert!(!blog.answers());
            nodes = match round % 3 {
                0 => boot_before_router(&home, &pis),
                _ => boot_all(&home, &pis, &mut seed),
            };
            blog.settle(&format!("blackout {round}"), &nodes);
            assert_eq!(drained(&nodes[0]), "0");

            if round % 3 == 2 {
                let begun = Instant::now();
                on_all_at_once(&mut nodes, BootedMachine::shut_down);
                let took = begun.elapsed();
                nodes = boot_all(&home, &pis, &mut seed);
                blog.settle(&format!("a shutdown of all machines in {took:.1?}"), &nodes);
                assert_eq!(drained(&nodes[0]), "0");
                assert_in_time!(took < SHUTDOWN_TIME_MAX, "the shutdown took {took:?}");
            }
        }
    });

    // A boot ends no drain of the administrator.
    nodes[2].run("docker node update --availability drain pi-3");
    nodes.remove(2).shut_down();
    nodes.push(home.boot(&pis[2]));
    nodes[2].wait_state("bramble-drain.service", "active");
    assert_eq!(drained(&nodes[2]), "1");

    // The last machine has no majority.
    for node in nodes {
        let begun = Instant::now();
        node.shut_down();
        eprintln!("one machine after the other: {:.1?}", begun.elapsed());
    }
}

#[test]
#[ignore = "boots three machines with Docker and WordPress"]
fn on_debian_12() {
    survive_blackouts("bookworm");
}

#[test]
#[ignore = "boots three machines with Docker and WordPress"]
fn on_debian_13() {
    survive_blackouts("trixie");
}
