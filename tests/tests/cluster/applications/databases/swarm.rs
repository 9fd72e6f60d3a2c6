//! Real databases in a real Swarm judge each fault, beside ordinary programs. The test neither stops nor helps an old
//! server, and compares `status` with what the programs do.

pub(super) mod faults;
mod figures;
pub mod judge;
mod neighbours;
pub(super) mod services;
mod unsupervised;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use bramble_tests::images::DATABASES;
use bramble_tests::{Seed, wait_for_ok};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use self::faults::{MachineFault, SwarmFault, TAKEOVER_S};
use self::judge::{ProgramKey, StatusJudge, findings_on, is_ok};
use self::services::Service;
use bramble_tests::home::hosts::Host;
use bramble_tests::home::{Home, Pi, stack_dir};
use bramble_tests::installation::previous_program;

pub(super) const PATIENCE: Duration = Duration::from_secs(240);
pub(super) const PAUSE: Duration = Duration::from_secs(1);
pub(super) const ROW_INTERVAL: Duration = Duration::from_millis(500);
/// Between two uploads, two visits, and two rounds of probes.
const SLOW_INTERVAL: Duration = Duration::from_secs(3);
pub(super) const ALL: [usize; 3] = [0, 1, 2];

fn home() -> Home {
    let home = Home::with_image(DATABASES, Duration::from_secs(3 * 3600));
    std::fs::copy(
        stack_dir().join("neighbours.sh"),
        home.dir().join("srv/neighbours.sh"),
    )
    .unwrap();
    home
}

/// Forms the cluster and its Swarm.
fn machines<'a>(home: &'a Home, pis: &'a [Pi<'a>]) -> Vec<Host<'a>> {
    for (pi, unit) in pis
        .iter()
        .flat_map(|pi| [(pi, "podman.service"), (pi, "podman.socket")])
    {
        let path = format!("usr/lib/systemd/system/{unit}");
        std::fs::copy(format!("/{path}"), pi.machine.initial_file(&path)).unwrap();
    }
    let booted = pis.iter().zip(home.form_cluster(pis, "bramble"));
    booted.map(|(pi, booted)| Host::new(home, pi, booted)).collect()
}

pub(super) fn others(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

struct Trial<'a> {
    hosts: Vec<Host<'a>>,
    services: &'a [Service],
    with_neighbours: &'a [usize],
}

impl<'a> Trial<'a> {
    /// All databases begin on the node `first`.
    fn begin(
        hosts: Vec<Host<'a>>,
        services: &'a [Service],
        first: usize,
        with_neighbours: &'a [usize],
    ) -> Self {
        let trial = Self {
            hosts,
            services,
            with_neighbours,
        };
        let set_others = |availability| {
            for other in others(first).map(|other| &trial.hosts[other].name) {
                trial.hosts[first].insist(&format!(
                    "docker node update --availability {availability} {other}"
                ));
            }
        };
        set_others("pause");
        services
            .iter()
            .for_each(|service| service.deploy(&trial.hosts[first]));
        trial.neighbourhoods().for_each(neighbours::install);
        services
            .iter()
            .for_each(|service| _ = trial.await_row(service, &[first]));
        set_others("active");
        trial.await_all();
        trial
    }

    fn neighbourhoods(&self) -> impl Iterator<Item = &Host<'a>> {
        self.with_neighbours.iter().map(|index| &self.hosts[*index])
    }

    /// Returns the one of `nodes` whose server has confirmed a new row.
    fn await_row(&self, service: &Service, nodes: &[usize]) -> usize {
        if let Some(node) = service.await_row(&self.hosts, nodes) {
            return node;
        }
        let script = format!(
            "exec 2>&1; docker service ps --no-trunc {0}; for id in $(docker ps -aq -n 2 -f name={0}); do docker logs -n 8 $id; done",
            service.name
        );
        let reports = nodes
            .iter()
            .map(|node| self.hosts[*node].try_run(&script).unwrap_or_else(|error| error));
        panic!(
            "{} does not work:\n{}",
            service.name,
            Vec::from_iter(reports).join("\n")
        );
    }

    /// The names of the containers of Swarm's tasks.
    fn tasks_on(&self, host: usize) -> Result<Vec<String>, String> {
        let names = self.hosts[host].try_run("docker ps --filter is-task=true --format '{{.Names}}'")?;
        Ok(names.lines().map(String::from).collect())
    }

    /// Waits until Swarm has all its nodes, and has ended each surplus container.
    fn await_calm(&self) {
        let count: usize = self
            .services
            .iter()
            .map(|service| if service.is_global() { 3 } else { 1 })
            .sum();
        wait_for_ok("one container for each task", PATIENCE, || {
            sleep(PAUSE);
            let nodes = self.hosts[0].try_run("docker node ls --format '{{.Status}}'")?;
            let tasks = self.hosts[0].try_run(
                "docker service ps --quiet --no-trunc --filter desired-state=running $(docker service ls -q)",
            )?;
            let running = [self.tasks_on(0)?, self.tasks_on(1)?, self.tasks_on(2)?].concat();
            let is_wanted = |name: &String| tasks.lines().any(|task| name.ends_with(task));
            let is_calm = nodes.matches("Ready").count() == 3
                && running.len() == count
                && running.iter().all(is_wanted);
            is_calm.then_some(()).ok_or(format!("{nodes:?} {running:?}"))
        });
    }

    fn await_services(&self) {
        self.services
            .iter()
            .for_each(|service| _ = self.await_row(service, &ALL));
        self.await_calm();
        for service in self.services {
            for nodes in ALL.chunks(if service.is_global() { 1 } else { 3 }) {
                self.await_row(service, nodes);
            }
        }
    }

    /// Waits until each probe passes, and each node says OK.
    fn await_all(&self) {
        self.await_services();
        wait_for_ok("all programs, and the status OK", PATIENCE, || {
            sleep(PAUSE);
            let (failing, findings) = (self.failing(), Vec::from_iter(self.hosts.iter().map(findings_on)));
            let is_over = failing.is_empty() && findings.iter().all(|own| own.as_deref().is_some_and(is_ok));
            is_over.then_some(()).ok_or((failing, findings))
        });
    }

    fn failing(&self) -> Vec<ProgramKey> {
        let absent = self
            .services
            .iter()
            .filter(|service| !self.hosts.iter().any(|host| service.listens_on(host)));
        let neighbours = self.with_neighbours.iter().flat_map(|index| {
            let names = neighbours::failing_on(&self.hosts[*index]);
            names.into_iter().map(|name| (name, Some(*index)))
        });
        absent
            .map(|service| (service.name.clone(), None))
            .chain(neighbours)
            .collect()
    }

    /// Plays the fault on the node of `target`. Clients on all nodes use each server that they find there, and the other
    /// nodes visit the files.
    fn play(&self, fault: SwarmFault, target: &Service) {
        let (begun, victim) = (Instant::now(), self.await_row(target, &ALL));
        let (is_over, fault_end, mut judge) =
            (&AtomicBool::new(false), OnceLock::new(), StatusJudge::default());
        eprintln!(
            "{fault:?} on {}, which runs {}",
            self.hosts[victim].name, target.name
        );
        let repeat = |interval, work: &mut dyn FnMut()| {
            while !is_over.load(Ordering::Relaxed) {
                work();
                sleep(interval);
            }
        };
        scope(|scope| {
            for service in self.services {
                let interval = if service.is_global() {
                    SLOW_INTERVAL
                } else {
                    ROW_INTERVAL
                };
                // An idle server gets no row, but its successor does.
                for host in self
                    .hosts
                    .iter()
                    .filter(|host| service.is_busy || !service.listens_on(host))
                {
                    scope.spawn(move || repeat(interval, &mut || _ = service.insert_on(host)));
                }
            }
            for host in others(victim).map(|other| &self.hosts[other]) {
                scope.spawn(move || repeat(SLOW_INTERVAL, &mut || neighbours::visit(host)));
            }
            scope.spawn(|| {
                repeat(SLOW_INTERVAL, &mut || {
                    judge.round(&self.hosts, || self.failing(), fault_end.get().copied())
                });
            });
            let faults = scope.spawn(|| {
                sleep(4 * ROW_INTERVAL);
                self.inject(fault, victim);
                fault_end.get_or_init(Instant::now);
                self.await_all();
                // A server can run on damaged files. Only its recovery reads them.
                for host in &self.hosts {
                    // `docker kill` fails for a container that has just ended by itself.
                    host.run(
                        "all=$(docker ps -q --filter is-task=true); docker kill $all || docker wait $all",
                    );
                }
            });
            let played = faults.join();
            is_over.store(true, Ordering::Relaxed);
            played.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        });
        self.await_services();
        let check = |service: &Service| service.check_on(&self.hosts[self.await_row(service, &ALL)]);
        let rows: usize = self.services.iter().map(check).sum();
        self.neighbourhoods().for_each(neighbours::check);
        let turns = neighbours::check_turns(&self.hosts[victim]);
        let slowest = judge.longest.iter().max_by_key(|(_, time)| **time);
        eprintln!(
            "passed after {:.0?}; the longest failure: {slowest:.0?}; so far {rows} confirmed rows, {turns} holders of the lock \
             and {} fences",
            begun.elapsed(),
            self.fences()
        );
    }

    fn fences(&self) -> usize {
        let logs = self
            .hosts
            .iter()
            .map(|host| host.run("journalctl --unit bramble --output cat"));
        logs.map(|log| log.matches("ending the mount").count()).sum()
    }
}

#[test]
fn databases_and_their_neighbours_survive_a_pulled_cable_and_a_stalled_docker() {
    let (home, services) = (home(), Service::all());
    let pis = home.three_pis();
    let trial = Trial::begin(machines(&home, &pis), &services, 1, &[1, 2]);
    unsupervised::install(&trial.hosts[1]);
    scope(|scope| {
        scope.spawn(|| unsupervised::start(&trial.hosts[0]));
        trial.play(SwarmFault::Machine(MachineFault::Cable(TAKEOVER_S)), &services[0]);
    });
    assert!(trial.fences() > 0);
    unsupervised::check(&trial.hosts[1], &trial.hosts[0]);
    trial.play(SwarmFault::StalledDocker(15), &services[1]);
}

#[test]
#[ignore = "takes an hour"]
fn databases_and_their_neighbours_survive_forty_faults() {
    let (home, services, mut seed) = (home(), Service::all(), Seed::new());
    let mut faults = Vec::new();
    let extras = [
        &[
            SwarmFault::Removal(35),
            SwarmFault::Machine(MachineFault::Cable(TAKEOVER_S)),
        ][..],
        &[
            SwarmFault::Removal(0),
            SwarmFault::Machine(MachineFault::Cable(8)),
            SwarmFault::Machine(MachineFault::Cable(12)),
        ],
        &[
            SwarmFault::Machine(MachineFault::Cable(5)),
            SwarmFault::Machine(MachineFault::Cable(200)),
        ],
    ];
    // The first round has each kind, so that a broken one shows early.
    for (round, extra) in extras.into_iter().enumerate() {
        let begin = faults.len();
        faults.extend(extra);
        faults.extend([
            SwarmFault::Machine(MachineFault::Cable(seed.random_range(5..40))),
            SwarmFault::StalledDocker(seed.random_range(5..20)),
            SwarmFault::Machine(MachineFault::StalledDevice(seed.random_range(5..40))),
            SwarmFault::Machine(MachineFault::FrozenDaemon(seed.random_range(5..40))),
            SwarmFault::Machine(MachineFault::StoppedDaemon(seed.random_range(0..40))),
            SwarmFault::Machine(MachineFault::DaemonRestart {
                crashes: round % 2 == 0,
            }),
            SwarmFault::DockerRestart,
            SwarmFault::Machine(MachineFault::PowerCut(seed.random_range(0..20))),
            SwarmFault::Machine(MachineFault::Reboot),
            SwarmFault::Machine(MachineFault::RebootOfAll),
            SwarmFault::ServiceUpdate,
        ]);
        faults[begin..].shuffle(&mut *seed);
    }
    let pis = home.three_pis();
    let trial = Trial::begin(machines(&home, &pis), &services, seed.random_range(0..3), &ALL);
    // With the same seed, this continues a run at the fault that has failed.
    let first = std::env::var("BRAMBLE_TEST_FIRST_FAULT").map_or(1, |text| text.parse().unwrap());
    for (number, fault) in (1..).zip(faults) {
        let target = &services[seed.random_range(0..services.len())];
        if number >= first {
            eprint!("fault {number}: ");
            trial.play(fault, target);
        }
    }
}

/// The victim is updated. Its leader and the nodes of the successors are older.
#[test]
#[ignore = "needs the program of the previous release in BRAMBLE_PREVIOUS"]
fn databases_survive_a_pulled_cable_between_older_nodes() {
    let (home, services) = (home(), Service::all());
    std::fs::copy(previous_program(), home.dir().join("srv/program")).unwrap();
    let pis = home.three_pis();
    let hosts = machines(&home, &pis);
    hosts[1].run("dpkg --install /srv/bramble.deb; systemctl restart bramble");
    let version = |index: usize| hosts[index].insist("bramble status --json | grep -m 1 '\"version\"'");
    assert!(others(1).into_iter().all(|old| version(old) != version(1)));
    let trial = Trial::begin(hosts, &services, 1, &[1]);
    trial.play(SwarmFault::Machine(MachineFault::Cable(TAKEOVER_S)), &services[0]);
    assert!(trial.fences() > 0);
}
