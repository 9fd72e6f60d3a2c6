//! Measures the failover, a new claim, and the cost of the service.

use std::time::{Duration, Instant};

use bramble_tests::figure;

use super::trial::PodTrial;
use super::{ControlPlane, Host, await_api_servers, claim};
use crate::applications::databases::swarm::{ALL, others};

/// Kubernetes evicts the pods of a dead node after five minutes and 50 seconds.
const UNAIDED_TIME: Duration = Duration::from_secs(420);
/// The names of their units, and of their leases.
const ELECTED_SERVERS: &str = "kube-controller-manager kube-scheduler";
/// A server that has started joins the election, and a new leader fills its caches.
const ELECTION_SETTLE_TIME: Duration = Duration::from_secs(8);

impl ControlPlane {
    /// Makes one machine the leader of etcd, of the controller managers and of the schedulers.
    fn give_lead(&self, hosts: &[Host<'_>], leader: usize) {
        let (name, address) = (&hosts[leader].name, hosts[leader].address());
        let tell_others = |verb: &str| {
            for other in others(leader) {
                hosts[other].run(&format!("systemctl {verb} {ELECTED_SERVERS}"));
            }
        };
        let holds_leases = format!(
            "for lease in {ELECTED_SERVERS}; do
                kubectl get lease --namespace kube-system $lease -o jsonpath={{.spec.holderIdentity}} | grep ^{name}_
            done"
        );
        await_api_servers(hosts);
        let members = Vec::from_iter(hosts.iter().map(|host| format!("{}:2379", host.address()))).join(",");
        self.insist(&format!(
            "etcdctl --endpoints {members} move-leader $(etcdctl --endpoints {members} member list | grep {name}, | cut -d , -f 1)"
        ));
        tell_others("stop");
        self.insist(&holds_leases);
        tell_others("start");
        std::thread::sleep(ELECTION_SETTLE_TIME);
        self.run(&format!(
            "{holds_leases}; etcdctl --endpoints {address}:2379 endpoint status | cut -d , -f 5 | grep true"
        ));
    }
}

impl PodTrial<'_> {
    fn database_node(&self) -> usize {
        self.await_row(&self.services[0], &ALL)
    }

    /// Returns the time until another node confirms a row, or `None` after `limit`.
    fn time_power_cut(&self, victim: usize, limit: Duration) -> Option<Duration> {
        let (database, host) = (&self.services[0], &self.hosts[victim]);
        let leads = host
            .run("bramble status --json || true")
            .contains(&format!("\"leader\": \"{}\"", host.name));
        let begun = Instant::now();
        host.cut_power();
        let time = loop {
            if others(victim)
                .iter()
                .any(|other| database.insert_on(&self.hosts[*other]))
            {
                break Some(begun.elapsed());
            } else if begun.elapsed() > limit {
                break None;
            }
            std::thread::sleep(Duration::from_millis(200));
        };
        eprintln!("{} (leader: {leads}): the next row after {time:.1?}", host.name);
        host.boot();
        self.await_all();
        time
    }
}

#[test]
#[ignore = "needs Kubernetes and an idle machine"]
fn a_database_soon_returns_and_the_service_is_small() {
    let plane = ControlPlane::start();
    let pis = plane.home.three_pis();
    let trial = PodTrial::begin(&plane, plane.cluster(&pis), &["busy-postgres"]);
    for round in 1..=3 {
        figure::time(
            "power cut, until the next confirmed row",
            trial.time_power_cut(trial.database_node(), UNAIDED_TIME).unwrap(),
        );
        let begun = Instant::now();
        plane.apply(&[claim(&format!("new-{round}"), "ReadWriteOnce", "1Mi")]);
        plane.run(&format!(
            "kubectl wait --for=jsonpath={{.status.phase}}=Bound pvc/new-{round}"
        ));
        figure::time("new claim, until it is bound", begun.elapsed());
    }
    plane.apply(&Vec::from_iter(
        (5..=100).map(|number| claim(&format!("claim-{number}"), "ReadWriteOnce", "1Mi")),
    ));
    plane.insist("test $(kubectl get pvc | grep -c Bound) = 100");
    let process = "/proc/$(systemctl show --value --property MainPID bramble-kubernetes)";
    // The journal and the daemon write for the service, so their files count, too.
    let writes = format!(
        "grep ^write_bytes {process}/io; journalctl --quiet --unit bramble-kubernetes | wc -l; stat -c %z /mnt/cluster/.bramble/kubernetes-lock"
    );
    let written = || Vec::from_iter(trial.hosts.iter().map(|host| host.run(&writes)));
    let before = written();
    std::thread::sleep(Duration::from_secs(70));
    assert_eq!(written(), before, "the idle service writes");
    for host in &trial.hosts {
        let peak_kib: u64 = host
            .run(&format!("awk '/VmHWM/ {{ print $2 }}' {process}/status"))
            .parse()
            .unwrap();
        figure::memory("peak memory of each service, with 100 claims", peak_kib << 10);
    }
}

#[test]
#[ignore = "needs Kubernetes and an idle machine"]
fn a_database_returns_if_its_machine_also_ran_the_control_plane() {
    let plane = ControlPlane::for_machines();
    let pis = plane.home.three_pis();
    let trial = PodTrial::begin(&plane, plane.cluster(&pis), &["busy-postgres"]);
    for leads in [true, false].repeat(3) {
        let victim = trial.database_node();
        let (leader, loss) = match leads {
            true => (victim, "the leaders"),
            false => (others(victim)[0], "followers"),
        };
        plane.give_lead(&trial.hosts, leader);
        assert_eq!(trial.database_node(), victim);
        figure::time(
            format!("power cut with {loss} of the control plane, until the next confirmed row"),
            trial.time_power_cut(victim, UNAIDED_TIME).unwrap(),
        );
    }
    let database = &trial.services[0];
    database.check_on(&trial.hosts[trial.database_node()]);
}

#[test]
#[ignore = "needs Kubernetes, and waits for seven minutes"]
fn without_the_failover_a_database_waits_for_its_node() {
    let plane = ControlPlane::start();
    let pis = plane.home.three_pis();
    let trial = PodTrial::begin(&plane, plane.cluster(&pis), &["busy-postgres"]);
    trial.hosts[0].run("bramble-kubernetes setup --failover-after never");
    assert_eq!(trial.time_power_cut(trial.database_node(), UNAIDED_TIME), None);
}
