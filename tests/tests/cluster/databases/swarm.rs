//! Real databases in a real Swarm judge each fault. The test neither stops nor helps an old server.

mod services;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use bramble_tests::docker::{DockerHost, make_swarm};
use bramble_tests::images::DATABASES;
use bramble_tests::run::describe;
use bramble_tests::{Cluster, Options, Seed, bramble, outcome, read_or_empty, wait_for, wait_for_ok};
use rand::Rng as _;
use rand::seq::SliceRandom as _;

use self::services::Service;
use crate::damage::FrozenDevice;
use crate::upgrades::{Installation, previous_program};

const PATIENCE: Duration = Duration::from_secs(240);
const ROW_INTERVAL: Duration = Duration::from_millis(500);
const UPLOAD_INTERVAL: Duration = Duration::from_secs(3);
/// A cable that is out for this long stays out until all successors have confirmed a row.
const TAKEOVER_S: u64 = 19;

/// The numbers are seconds.
#[derive(Debug, Clone, Copy)]
enum SwarmFault {
    Cable(u64),
    /// The time counts from the start of the successors.
    StalledDocker(u64),
    StalledDevice(u64),
    DaemonRestart {
        crashes: bool,
    },
    PowerCut(u64),
    Reboot,
    ServiceUpdate,
}

struct Trial<'a> {
    cluster: &'a Cluster,
    hosts: Vec<DockerHost>,
    services: &'a [Service],
}

impl<'a> Trial<'a> {
    /// All databases begin on the node `first`.
    fn begin(cluster: &'a Cluster, services: &'a [Service], first: usize) -> Self {
        cluster.wait_voters();
        let hosts = Vec::from_iter((0..3).map(|index| DockerHost::boot(cluster, index)));
        hosts.iter().for_each(|host| host.import(DATABASES));
        make_swarm(cluster, &hosts);
        let trial = Self {
            cluster,
            hosts,
            services,
        };
        // As `bramble bootstrap` does.
        trial.manage(0, &["swarm", "update", "--dispatcher-heartbeat", "2s"]);
        let set_others = |availability| {
            for other in others(first) {
                trial.manage(
                    0,
                    &[
                        "node",
                        "update",
                        "--availability",
                        availability,
                        &cluster.node(other).name,
                    ],
                );
            }
        };
        set_others("pause");
        services
            .iter()
            .for_each(|service| service.deploy(cluster.node(first), &trial.hosts[first]));
        services
            .iter()
            .for_each(|service| _ = trial.await_row(service, &[first]));
        set_others("active");
        trial
    }

    /// Swarm refuses commands during its elections.
    fn manage(&self, host: usize, args: &[&str]) -> String {
        wait_for_ok("Swarm", PATIENCE, || outcome(&self.hosts[host].try_docker(args)))
    }

    /// Returns the one of `nodes` whose server has confirmed a new row.
    fn await_row(&self, service: &Service, nodes: &[usize]) -> usize {
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            if let Some(node) = nodes
                .iter()
                .find(|node| service.insert_on(self.cluster.node(**node)))
            {
                return *node;
            }
            sleep(ROW_INTERVAL);
        }
        let script = format!(
            "docker service ps --no-trunc {0}; for id in $(docker ps -aq -n 2 -f name={0}); do docker logs -n 8 $id; done",
            service.name
        );
        let reports = nodes
            .iter()
            .map(|node| describe(&self.hosts[*node].try_shell("/".as_ref(), &script)));
        panic!(
            "{} does not work:\n{}",
            service.name,
            Vec::from_iter(reports).join("\n")
        );
    }

    fn containers(&self, host: usize) -> Vec<String> {
        let names = self.hosts[host].docker(&["ps", "--format", "{{.Names}}"]);
        names.lines().map(String::from).collect()
    }

    /// Waits until Swarm has all its nodes, and has ended each surplus container.
    fn await_calm(&self) {
        let count: usize = self
            .services
            .iter()
            .map(|service| if service.is_global() { 3 } else { 1 })
            .sum();
        wait_for_ok("one container for each task", PATIENCE, || {
            sleep(Duration::from_secs(1));
            let nodes = self.manage(0, &["node", "ls", "--format", "{{.Status}}"]);
            let mut args = vec![
                "service",
                "ps",
                "--quiet",
                "--no-trunc",
                "--filter",
                "desired-state=running",
            ];
            args.extend(self.services.iter().map(|service| service.name.as_str()));
            let (tasks, running) = (
                self.manage(0, &args),
                [0, 1, 2].map(|host| self.containers(host)).concat(),
            );
            let is_wanted = |name: &String| tasks.lines().any(|task| name.ends_with(task));
            let is_calm = nodes.matches("Ready").count() == 3
                && running.len() == count
                && running.iter().all(is_wanted);
            is_calm.then_some(()).ok_or((nodes, running))
        });
    }

    fn await_services(&self) {
        self.cluster.wait_healthy();
        self.services
            .iter()
            .for_each(|service| _ = self.await_row(service, &[0, 1, 2]));
        self.await_calm();
        for service in self.services {
            for nodes in [0, 1, 2].chunks(if service.is_global() { 1 } else { 3 }) {
                self.await_row(service, nodes);
            }
        }
    }

    fn boot(&mut self, index: usize) {
        self.hosts[index].clear_run();
        self.cluster.node(index).imitate_boot();
        self.cluster.start(index);
        let _ = self.cluster.node(index).cli_ok(&["wait"]);
        self.hosts[index] = DockerHost::boot(self.cluster, index);
    }

    fn inject(&mut self, fault: SwarmFault, victim: usize) {
        let (node, network, [other, _]) = (self.cluster.node(victim), self.cluster.network(), others(victim));
        let last = |seconds| sleep(Duration::from_secs(seconds));
        match fault {
            SwarmFault::Cable(seconds) => {
                network.cut(victim);
                assert!(!network.reaches(other, victim));
                last(seconds);
                for service in self.services.iter().filter(|_| seconds >= TAKEOVER_S) {
                    self.await_row(service, &others(victim));
                }
                network.heal(victim);
            }
            SwarmFault::StalledDocker(seconds) => {
                self.hosts[victim].signal("STOP");
                wait_for("Swarm to give the node up", PATIENCE, || {
                    last(1);
                    let state = self.manage(
                        other,
                        &["node", "inspect", "--format", "{{.Status.State}}", &node.name],
                    );
                    state.contains("down").then_some(())
                });
                last(seconds);
                self.hosts[victim].signal("CONT");
            }
            SwarmFault::StalledDevice(seconds) => {
                let device = node.store.parent().unwrap();
                let (_frozen, probe) = (FrozenDevice::new(device), device.join("probe"));
                let write = std::thread::spawn(|| std::fs::write(probe, "x"));
                last(seconds);
                assert!(!write.is_finished(), "the device has not stalled");
            }
            SwarmFault::DaemonRestart { crashes: true } => _ = node.crash(),
            SwarmFault::DaemonRestart { crashes: false } => _ = node.restart(),
            SwarmFault::PowerCut(seconds) => {
                network.cut(victim);
                self.cluster
                    .cut_power_with(&[victim], || self.hosts[victim].kill9());
                last(seconds);
                network.heal(victim);
                self.boot(victim);
            }
            SwarmFault::Reboot => {
                self.hosts[victim].stop();
                node.stop();
                self.boot(victim);
            }
            SwarmFault::ServiceUpdate => {
                let old = [0, 1, 2].map(|host| self.containers(host));
                for service in self.services {
                    self.manage(
                        other,
                        &[
                            "service",
                            "update",
                            "--force",
                            "--detach",
                            "--no-resolve-image",
                            &service.name,
                        ],
                    );
                }
                wait_for("new containers", PATIENCE, || {
                    last(1);
                    let is_new =
                        |host: usize| self.containers(host).iter().all(|name| !old[host].contains(name));
                    (0..3).all(is_new).then_some(())
                });
            }
        }
    }

    /// Plays the fault on the node of `target`. Clients on all nodes use each server that they find there.
    fn play(&mut self, fault: SwarmFault, target: &Service) {
        let (cluster, services, begun) = (self.cluster, self.services, Instant::now());
        let (victim, is_over) = (self.await_row(target, &[0, 1, 2]), &AtomicBool::new(false));
        eprintln!(
            "{fault:?} on {}, which runs {}",
            cluster.node(victim).name,
            target.name
        );
        scope(|scope| {
            for service in services {
                // An idle server gets no row, but its successor does.
                for node in cluster
                    .nodes()
                    .iter()
                    .filter(|node| service.is_busy || !service.listens_on(node))
                {
                    scope.spawn(move || {
                        while !is_over.load(Ordering::Relaxed) {
                            service.insert_on(node);
                            sleep(if service.is_global() {
                                UPLOAD_INTERVAL
                            } else {
                                ROW_INTERVAL
                            });
                        }
                    });
                }
            }
            let faults = scope.spawn(|| {
                sleep(4 * ROW_INTERVAL);
                self.inject(fault, victim);
                self.await_services();
                // A server can run on damaged files. Only its recovery reads them.
                for host in &self.hosts {
                    // `docker kill` fails for a container that has just ended by itself.
                    host.shell(
                        "/".as_ref(),
                        "all=$(docker ps -q); docker kill $all || docker wait $all",
                    );
                }
            });
            let played = faults.join();
            is_over.store(true, Ordering::Relaxed);
            played.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        });
        self.await_services();
        let check = |service: &Service| service.check_on(cluster.node(self.await_row(service, &[0, 1, 2])));
        let rows: usize = services.iter().map(check).sum();
        let logs = cluster.nodes().iter().map(|node| read_or_empty(&node.log));
        let fences: usize = logs.map(|log| log.matches("ending the mount").count()).sum();
        eprintln!(
            "passed after {:.0?}; so far {rows} confirmed rows and {fences} ended mounts",
            begun.elapsed()
        );
    }
}

fn others(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

fn options() -> Options {
    Options {
        docker: true,
        parents: true,
        device_mib: Some(4096),
        ..Options::with_servers()
    }
}

#[test]
fn databases_survive_a_pulled_cable_and_a_stalled_docker() {
    let (cluster, services) = (Cluster::own("judged", options()), Service::all());
    let mut trial = Trial::begin(&cluster, &services, 1);
    trial.play(SwarmFault::Cable(TAKEOVER_S), &services[0]);
    trial.play(SwarmFault::StalledDocker(15), &services[1]);
}

#[test]
#[ignore = "takes half an hour"]
fn databases_survive_forty_faults() {
    let (cluster, services, mut seed) = (
        Cluster::own("judged_long", options()),
        Service::all(),
        Seed::new(),
    );
    let mut faults = Vec::from([5, 8, 12, TAKEOVER_S, 200].map(SwarmFault::Cable));
    for round in 0..5 {
        faults.extend([
            SwarmFault::Cable(seed.random_range(5..40)),
            SwarmFault::StalledDocker(seed.random_range(5..20)),
            SwarmFault::StalledDevice(seed.random_range(5..40)),
            SwarmFault::DaemonRestart {
                crashes: round % 2 == 0,
            },
            SwarmFault::PowerCut(seed.random_range(0..20)),
            SwarmFault::Reboot,
            SwarmFault::ServiceUpdate,
        ]);
    }
    faults.shuffle(&mut *seed);
    let mut trial = Trial::begin(&cluster, &services, seed.random_range(0..3));
    for fault in faults {
        trial.play(fault, &services[seed.random_range(0..services.len())]);
    }
}

/// Only an updated node fences its programs. Its leader and the nodes of the successors may be older.
#[test]
#[ignore = "needs the program of the previous release in BRAMBLE_PREVIOUS"]
fn databases_survive_a_pulled_cable_between_older_nodes() {
    let installed = Installation::new(&previous_program());
    let program = Some(installed.path());
    let (cluster, services) = (
        Cluster::own("judged_mixed", Options { program, ..options() }),
        Service::all(),
    );
    cluster.node(1).stop();
    installed.install(&bramble());
    cluster.start(1);
    cluster.wait_healthy();
    let version = |index: usize| cluster.node(index).status().0["version"].clone();
    Trial::begin(&cluster, &services, 1).play(SwarmFault::Cable(TAKEOVER_S), &services[0]);
    assert!(others(1).into_iter().all(|old| version(old) != version(1)));
}
