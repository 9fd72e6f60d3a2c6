//! PostgreSQL, Redis, three web servers and a careless writer judge each fault.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use bramble_tests::{Seed, wait_for_ok};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};

use super::{ControlPlane, Host, SERVER, claim, node_name, pod_spec, workload};
use crate::applications::databases::swarm::faults::{MachineFault, TAKEOVER_S};
use crate::applications::databases::swarm::judge::{findings_on, is_ok};
use crate::applications::databases::swarm::services::Service;
use crate::applications::databases::swarm::{ALL, PATIENCE, PAUSE, ROW_INTERVAL, others};

/// It has no lock and no open file, and no error ends it. So only Bramble keeps it from its successor.
pub(super) const WRITER: &str = r#"run=$(cat /proc/sys/kernel/random/uuid)
    while :; do (echo "$NODE $run" >>/data/turns && sync /data/turns) 2>/dev/null; sleep 0.3; done"#;

/// The numbers are seconds.
#[derive(Debug, Clone, Copy)]
enum KubernetesFault {
    Machine(MachineFault),
    /// Bramble stays healthy. The administrator deletes the node's pods by force.
    CutFromKubernetes(u64),
    /// Kubernetes stays healthy. The time counts from the first rows of the successors.
    CutFromBramble(u64),
    KubeletRestart,
    ServiceCrash,
    RollingUpdate,
}

pub(super) struct PodTrial<'a> {
    plane: &'a ControlPlane,
    pub(super) hosts: Vec<Host<'a>>,
    pub(super) services: Vec<Service>,
}

fn objects_of(service: &Service) -> [Value; 2] {
    let (name, program, port) = (&service.name, service.program_name(), service.port);
    let mut pod = pod_spec(name, &format!("exec sh /judged.sh {program} {port}"));
    // The scheduler then puts a second pod on another node.
    pod["containers"][0]["ports"] = json!([{ "containerPort": port }]);
    let (mode, mut workload) = match program {
        "postgres" => ("ReadWriteOnce", workload("StatefulSet", name, 1, &pod)),
        "redis" => ("ReadWriteOnce", workload("Deployment", name, 1, &pod)),
        _ => ("ReadWriteMany", workload("Deployment", name, 3, &pod)),
    };
    if workload["kind"] == "Deployment" {
        // The new pod starts while the old one stops.
        workload["spec"]["strategy"] = json!({ "rollingUpdate": { "maxSurge": 1, "maxUnavailable": 1 } });
    }
    [claim(name, mode, "500Mi"), workload]
}

impl<'a> PodTrial<'a> {
    pub(super) fn begin(plane: &'a ControlPlane, hosts: Vec<Host<'a>>, names: &[&str]) -> Self {
        let mut services = Service::all();
        services.retain(|service| names.contains(&service.name.as_str()));
        plane.apply(&Vec::from_iter(services.iter().flat_map(objects_of)));
        let trial = Self {
            plane,
            hosts,
            services,
        };
        trial.await_all();
        trial
    }

    /// Returns the one of `nodes` whose server has confirmed a new row.
    pub(super) fn await_row(&self, service: &Service, nodes: &[usize]) -> usize {
        let found = service.await_row(&self.hosts, nodes);
        found.unwrap_or_else(|| {
            panic!(
                "{} does not work:\n{}",
                service.name,
                self.plane
                    .run("kubectl get pods -o wide; kubectl get events | tail -n 30")
            )
        })
    }

    /// Waits until each program confirms rows, no pod is left over, and each node says OK.
    pub(super) fn await_all(&self) {
        self.plane.insist(
            "kubectl get pods --no-headers >listed; kubectl get nodes -o json >nodes
             test $(grep -c '1/1 *Running' listed) = $(wc -l <listed); ! grep NoSchedule nodes",
        );
        for service in &self.services {
            for nodes in ALL.chunks(if service.is_global() { 1 } else { 3 }) {
                self.await_row(service, nodes);
            }
        }
        wait_for_ok("the status OK", PATIENCE, || {
            let findings = Vec::from_iter(self.hosts.iter().map(findings_on));
            let is_over = findings.iter().all(|own| own.as_deref().is_some_and(is_ok));
            is_over
                .then_some(())
                .ok_or(findings)
                .inspect_err(|_| sleep(PAUSE))
        });
    }

    fn inject(&self, fault: KubernetesFault, victim: usize) {
        let (host, node) = (&self.hosts[victim], node_name(victim));
        let await_successors = || {
            self.services
                .iter()
                .for_each(|service| _ = self.await_row(service, &others(victim)))
        };
        let cut = |packets: &str| {
            host.run(&format!("nft 'add table ip cut; add chain ip cut arrivals {{ type filter hook prerouting priority 0; }}; add rule ip cut arrivals {packets} drop'"))
        };
        let heal = |seconds| host.run(&format!("sleep {seconds}; nft delete table ip cut"));
        match fault {
            KubernetesFault::Machine(fault) => fault.strike(&self.hosts, victim, await_successors),
            KubernetesFault::CutFromKubernetes(seconds) => {
                cut(&format!("ip saddr {SERVER}"));
                self.plane.run(&format!("kubectl cordon {node}; kubectl delete pods --field-selector spec.nodeName={node} --force"));
                host.run(&format!("! ping -c 1 -W 1 {SERVER}; sleep {seconds}; bramble health"));
                // A kubelet that starts knows nothing of the deleted pods, whose containers still run.
                host.run("systemctl restart kubelet");
                heal(0);
                self.plane.run(&format!("kubectl uncordon {node}"));
            }
            KubernetesFault::CutFromBramble(seconds) => {
                cut("ip saddr 10.77.0.1-10.77.0.3 iifname eth0");
                await_successors();
                self.plane.run(&format!("kubectl get node {node} | grep ' Ready'"));
                heal(seconds);
            }
            KubernetesFault::KubeletRestart => _ = host.run("systemctl restart kubelet"),
            KubernetesFault::ServiceCrash => _ = host.run("systemctl kill --signal KILL bramble-kubernetes; sleep 3; systemctl is-active bramble-kubernetes"),
            KubernetesFault::RollingUpdate => {
                self.plane.run("kubectl rollout restart deployment; kubectl rollout restart statefulset");
                self.plane.run("kubectl rollout status --timeout 4m deployment; kubectl rollout status --timeout 4m statefulset");
            }
        }
    }

    /// Returns the runs of the writer. Once another node has written, none of the earlier runs may write again.
    fn check_turns(&self) -> usize {
        let file = self.plane.directory_of("writer").join("turns");
        self.hosts[0].insist(&format!(
            "before=$(wc -c <{0}); sleep 1; test $(wc -c <{0}) != $before",
            file.display()
        ));
        let turns = self.hosts[0].run(&format!("uniq {}", file.display()));
        let turns = Vec::from_iter(turns.lines().map(|line| line.split_once(' ').unwrap()));
        let mut earlier = Vec::new();
        for of_one_node in turns.chunk_by(|one, other| one.0 == other.0) {
            assert!(
                of_one_node.iter().all(|turn| !earlier.contains(turn)),
                "two nodes have written: {turns:?}"
            );
            earlier.extend(of_one_node);
        }
        std::collections::BTreeSet::from_iter(turns).len()
    }

    /// Plays the fault on the node of the workload `target`. Clients on all nodes use each server that they find there.
    fn play(&self, fault: KubernetesFault, target: &str) {
        let node = self.plane.run(&format!(
            "kubectl get pods -l app={target} -o jsonpath='{{.items[0].spec.nodeName}}'"
        ));
        let victim = ALL.into_iter().find(|index| node_name(*index) == node).unwrap();
        eprintln!("{fault:?} on {node}, which runs {target}");
        let containers = || self.plane.run("kubectl get pods -o jsonpath='{..containerID}'");
        let (begun, before, is_over, fault_end) = (
            Instant::now(),
            containers(),
            &AtomicBool::new(false),
            OnceLock::new(),
        );
        scope(|scope| {
            for (service, host) in self
                .services
                .iter()
                .flat_map(|service| self.hosts.iter().map(move |host| (service, host)))
            {
                scope.spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        service.insert_on(host);
                        sleep(if service.is_global() {
                            6 * ROW_INTERVAL
                        } else {
                            ROW_INTERVAL
                        });
                    }
                });
            }
            let played = scope.spawn(|| {
                sleep(4 * ROW_INTERVAL);
                self.inject(fault, victim);
                fault_end.get_or_init(Instant::now);
                self.await_all();
            });
            let played = played.join();
            is_over.store(true, Ordering::Relaxed);
            played.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        });
        let settled = fault_end.get().map_or(Duration::ZERO, Instant::elapsed);
        if matches!(
            fault,
            KubernetesFault::Machine(MachineFault::DaemonRestart { .. })
                | KubernetesFault::KubeletRestart
                | KubernetesFault::ServiceCrash
        ) {
            assert_eq!(containers(), before, "a container has restarted");
        }
        let check = |service: &Service| service.check_on(&self.hosts[self.await_row(service, &ALL)]);
        let (rows, runs): (usize, _) = (self.services.iter().map(check).sum(), self.check_turns());
        eprintln!(
            "passed after {:.0?}, {settled:.0?} after the fault; so far {rows} confirmed rows, and {runs} runs of the writer",
            begun.elapsed()
        );
    }
}

#[test]
#[ignore = "needs Kubernetes, and takes a quarter of an hour"]
fn pods_survive_twenty_faults() {
    use KubernetesFault::*;
    use MachineFault::*;

    let mut seed = Seed::new();
    let mut faults = vec![KubeletRestart, ServiceCrash];
    faults.extend(
        [
            Reboot,
            RebootOfAll,
            Cable(TAKEOVER_S),
            Cable(seed.random_range(5..12)),
        ]
        .map(Machine),
    );
    faults.extend(
        [
            StalledDevice(seed.random_range(5..30)),
            FrozenDaemon(seed.random_range(5..30)),
        ]
        .map(Machine),
    );
    for crashes in [false, true] {
        faults.extend([
            CutFromKubernetes(seed.random_range(10..30)),
            CutFromBramble(seed.random_range(0..10)),
            RollingUpdate,
        ]);
        faults.extend(
            [
                DaemonRestart { crashes },
                PowerCut(seed.random_range(0..30)),
                StoppedDaemon(seed.random_range(0..25)),
            ]
            .map(Machine),
        );
    }
    faults.shuffle(&mut *seed);

    let plane = ControlPlane::start();
    let pis = plane.home.three_pis();
    let hosts = plane.cluster(&pis);
    plane.apply(&[
        claim("writer", "ReadWriteOnce", "50Mi"),
        workload("Deployment", "writer", 1, &pod_spec("writer", WRITER)),
    ]);
    plane.run(r#"kubectl patch deployment writer -p '{"spec": {"strategy": {"rollingUpdate": {"maxUnavailable": 1}}}}'"#);
    let trial = PodTrial::begin(&plane, hosts, &["busy-postgres", "busy-redis", "busy-site"]);
    // With the same seed, this continues a run at the fault that has failed.
    let first = std::env::var("BRAMBLE_TEST_FIRST_FAULT").map_or(1, |text| text.parse().unwrap());
    for (number, fault) in (1..).zip(faults) {
        let target = ["busy-postgres", "busy-redis", "writer"][seed.random_range(0..3)];
        if number >= first {
            eprint!("fault {number}: ");
            trial.play(fault, target);
        }
    }
    // Whatever the seed has chosen, the strictest judge must meet both cuts.
    trial.play(CutFromKubernetes(10), "writer");
    trial.play(CutFromBramble(0), "writer");
    // A server can run on damaged files. Only its next start reads them.
    trial.play(RollingUpdate, "busy-postgres");
}
