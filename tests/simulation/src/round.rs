//! One round: new objects, programs on all nodes, faults, and the checks of what the programs saw.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::{ScopedJoinHandle, scope, sleep};
use std::time::Duration;

use bramble_tests::consistency::consequences::Consequences;
use bramble_tests::consistency::explain::explain;
use bramble_tests::consistency::history::{Call, now_us};
use bramble_tests::consistency::mount::{OpenFile, ProgramHost};
use bramble_tests::consistency::programs::{Job, Part};
use parking_lot::Mutex;
use raftstore::meta::FEATURE_LEVEL;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rustix::fs::OFlags;

use crate::archivist::Archive;
use crate::auditor::Testimony;
use crate::cluster::{Cluster, JOIN_TIME_MAX, RECOVERY_TIME_MAX, wait_until};
use crate::faults::{Fault, FaultKind};
use crate::injector::Injector;
use crate::node::Node;
use crate::report::Report;
use crate::{administrator, limping, lockers, os, publisher, readers, silent_node, trace};

/// Most calls of one program.
const CALLS_MAX: u32 = 2000;
/// Programs pause this many times as long as in the consistency test. Around the start of a fault they do not.
const SLOWNESS: [u32; 4] = [4, 30, 100, 100];
/// Programs are fast for this long before a fault and after its start.
const BURST_TIME: Duration = Duration::from_millis(400);
/// The lock of a dead program takes longest.
const LOOK_TIME_MAX: Duration = Duration::from_secs(60);
/// With a single fault, a call on a healthy node waits no longer. docs/SEMANTICS.md promises 8 s. A call here can make
/// several requests, and tied votes add to that.
const WAIT_MAX: Duration = Duration::from_secs(16);
/// A device that hangs is noticed later than a dead node.
const STALL_WAIT_MAX: Duration = Duration::from_secs(35);
/// A node keeps its session if the next daemon serves the mount within this time.
const TAKEOVER_MAX: Duration = Duration::from_millis(4500);

/// What the programs of all nodes share.
#[derive(Default)]
struct Workload {
    calls: Mutex<Vec<Call>>,
    slowness: AtomicU32,
    /// Programs that pause. A change of `slowness` wakes them.
    sleepers: Mutex<Vec<os::ThreadId>>,
}

impl Workload {
    fn set_slowness(&self, slowness: u32) {
        self.slowness.store(slowness, Ordering::Relaxed);
        for sleeper in std::mem::take(&mut *self.sleepers.lock()) {
            os::wake(sleeper);
        }
    }
}

struct SimulatedHost {
    node: Arc<Node>,
    workload: Arc<Workload>,
}

impl ProgramHost for SimulatedHost {
    fn open(&self, path: &str, flags: OFlags) -> io::Result<Box<dyn OpenFile>> {
        self.node
            .mount()
            .ok_or(rustix::io::Errno::NOENT)?
            .open(path, flags)
    }

    fn note(&self, call: &Call) {
        trace::detail(call.node, format_args!("call {}", call.describe(0)));
        self.workload.calls.lock().push(call.clone());
    }

    fn pause(&self, time: Duration) {
        let (workload, begun, me) = (&self.workload, os::now(), os::current_thread());
        loop {
            let end = begun + time * workload.slowness.load(Ordering::Relaxed);
            if os::now() >= end {
                return;
            }
            workload.sleepers.lock().push(me);
            os::wait(Some(end));
            workload.sleepers.lock().retain(|sleeper| *sleeper != me);
        }
    }

    fn run_delay(&self) -> Duration {
        Duration::ZERO
    }
}

fn hosts_with(cluster: &Cluster, workload: &Arc<Workload>) -> Vec<Arc<dyn ProgramHost>> {
    let host = |node: &Arc<Node>| -> Arc<dyn ProgramHost> {
        Arc::new(SimulatedHost {
            node: node.clone(),
            workload: workload.clone(),
        })
    };
    cluster.nodes.iter().map(host).collect()
}

/// For programs outside of a round. No model checks their calls.
pub fn plain_hosts(cluster: &Cluster) -> Vec<Arc<dyn ProgramHost>> {
    hosts_with(cluster, &Arc::default())
}

pub fn join_within<T>(limit: Duration, what: &str, threads: Vec<ScopedJoinHandle<'_, T>>) -> Vec<T> {
    wait_until(limit, || {
        match threads.iter().position(|thread| !thread.is_finished()) {
            Some(node) => Err(format!("{what} of node{node} still wait")),
            None => Ok(()),
        }
    });
    threads.into_iter().map(|thread| thread.join().unwrap()).collect()
}

pub struct Round<'a> {
    cluster: &'a Cluster,
    rng: &'a mut StdRng,
    faults: Vec<Fault>,
    workload: Arc<Workload>,
    hosts: Vec<Arc<dyn ProgramHost>>,
    seed: u64,
}

impl<'a> Round<'a> {
    /// `only` is as for [`Fault::plan`].
    pub fn new(cluster: &'a Cluster, rng: &'a mut StdRng, only: &str) -> Self {
        let workload = Arc::<Workload>::default();
        Self {
            faults: Fault::plan(rng, cluster.nodes.len(), cluster.leader().unwrap_or(0), only),
            hosts: hosts_with(cluster, &workload),
            seed: rng.random::<u32>().into(),
            cluster,
            rng,
            workload,
        }
    }

    fn job(&self, node: usize, part: Part) -> Job {
        Job {
            node,
            nodes: self.hosts.len(),
            seed: self.seed,
            calls_max: CALLS_MAX,
            part,
        }
    }

    /// Runs a part that ends by itself on the first `nodes`.
    fn run_part(&self, part: Part, nodes: usize) {
        self.workload.set_slowness(1);
        scope(|scope| {
            let start = |node| {
                let (job, host) = (self.job(node, part), self.hosts[node].clone());
                scope.spawn(move || job.run(host, || {}))
            };
            join_within(
                LOOK_TIME_MAX,
                &format!("the programs ({part:?})"),
                (0..nodes).map(start).collect(),
            );
        });
    }

    /// Upgrades all nodes but `last`. The cluster's feature level then depends on that node alone.
    fn upgrade_others(&self, last: Fault) {
        let injector = Injector::new(self.cluster, &self.hosts);
        let kind = FaultKind::Upgrade;
        for (node, other) in self.cluster.nodes.iter().enumerate() {
            if node != last.node && other.state().feature_level < FEATURE_LEVEL {
                injector.play(Fault { kind, node, ..last });
                self.cluster.wait_until_healthy(RECOVERY_TIME_MAX);
            }
        }
    }

    fn changes_data(&self) -> bool {
        self.faults
            .iter()
            .any(|fault| fault.kind == FaultKind::DataChange)
    }

    /// Returns the snapshots, if the round has taken some.
    pub fn play(mut self, is_brief: bool, report: &mut Report) -> Option<Archive> {
        trace::line(None, format_args!("a round begins"));
        if self.faults[0].kind == FaultKind::FailedUpgrade {
            self.upgrade_others(self.faults[0]);
        }
        let loses_copies = self.faults.iter().any(|fault| fault.loses_copies());
        let (nodes, data_nodes, voters) =
            (self.hosts.len(), self.cluster.data_nodes(), self.cluster.voters());
        report.witness_rounds += u64::from(voters > data_nodes);
        report.worker_rounds += u64::from(nodes > voters.max(data_nodes));
        self.cluster.expect_copies(loses_copies || self.changes_data());
        self.cluster.vary_free_space(self.rng);
        if self.changes_data() || (loses_copies && data_nodes < nodes) {
            self.cluster.repair_damage();
        }
        if loses_copies {
            self.cluster.wait_until_replicated();
        }
        self.run_part(Part::Prepare, 1);
        let (cluster, hosts, dir) = (self.cluster, self.hosts.clone(), self.job(0, Part::Work).dir());
        let (stop, end) = (AtomicBool::new(false), parking_lot::RwLock::new(()));
        let (consequences, testimonies, archive) = scope(|scope| {
            let (stop, end, dir, working) = (&stop, &end, &dir, end.write());
            let (mut programs, mut auditors) = (Vec::new(), Vec::new());
            for (node, host) in hosts.iter().enumerate() {
                let job = self.job(node, Part::Work);
                programs.push(scope.spawn(move || job.run(host.clone(), || drop(end.read()))));
                auditors.push(scope.spawn(move || Testimony::collect(cluster, &**host, dir, node, stop)));
            }
            let archivist = self.rng.random_ratio(1, 3).then(|| {
                let archive = Archive::new(format!("v{}", self.seed), hosts.clone());
                let node = cluster.nodes.choose(self.rng).unwrap();
                scope.spawn(move || archive.fill(node, stop))
            });
            let hosts = &hosts;
            let administers = self.rng.random_bool(0.5);
            let administrator =
                administers.then(|| scope.spawn(move || administrator::work(cluster, hosts, dir, stop)));
            let fills = self.faults.iter().any(|fault| fault.fills(fault.node));
            let publisher = (fills || self.rng.random_bool(0.1))
                .then(|| scope.spawn(move || publisher::work(hosts, dir, stop)));
            let lockers = (fills || self.rng.random_bool(0.5))
                .then(|| scope.spawn(move || lockers::work(cluster, dir, stop)));
            let readers = scope.spawn(move || readers::work(cluster, dir, stop));
            let consequences = self.inject(report);
            stop.store(true, Ordering::Relaxed);
            drop(working);
            self.workload.set_slowness(1);
            join_within(RECOVERY_TIME_MAX, "the last calls", programs);
            join_within(LOOK_TIME_MAX, "the readers' calls", vec![readers]);
            join_within(LOOK_TIME_MAX, "the publisher's calls", Vec::from_iter(publisher));
            for turns in join_within(LOOK_TIME_MAX, "the calls for locks", Vec::from_iter(lockers)) {
                lockers::check(&turns, report);
            }
            let commands = join_within(
                LOOK_TIME_MAX,
                "the volume commands",
                Vec::from_iter(administrator),
            );
            report.volume_commands += commands.iter().sum::<u64>();
            (
                consequences,
                join_within(RECOVERY_TIME_MAX, "the auditor's calls", auditors),
                join_within(
                    LOOK_TIME_MAX,
                    "the commands for snapshots",
                    Vec::from_iter(archivist),
                )
                .pop(),
            )
        });
        self.run_part(Part::Look, hosts.len());
        scope(|scope| {
            let verify = |(node, testimony): (usize, &'_ Testimony)| {
                let mut losses = consequences.losses.iter();
                let has_kept_session = !losses.any(|loss| loss.daemon.node == node && loss.is_reported);
                testimony.verify(&*hosts[(node + 1) % hosts.len()], &dir, node, has_kept_session);
            };
            let testimonies = &testimonies;
            let thread = scope.spawn(move || testimonies.iter().enumerate().for_each(verify));
            join_within(LOOK_TIME_MAX, "the auditor's listings", vec![thread]);
        });
        self.check_calls(&consequences, report);
        let (fault, injector) = (self.faults[0], Injector::new(cluster, &hosts));
        if cluster
            .nodes
            .iter()
            .all(|node| node.state().feature_level == FEATURE_LEVEL)
        {
            if fault.only_silences() {
                silent_node::play(&injector, fault, &dir, report);
            } else if fault.limps() && !is_brief {
                limping::play(cluster, fault, &dir, report);
            }
        }
        archive
    }

    /// Plays the faults, and waits until the cluster has recovered.
    fn inject(&mut self, report: &mut Report) -> Consequences {
        let injector = Injector::new(self.cluster, &self.hosts);
        let slowness = *SLOWNESS.choose(self.rng).unwrap();
        self.workload.set_slowness(slowness);
        for node in &self.cluster.nodes {
            node.state().longest_takeover = Duration::ZERO;
        }
        let mut begun_us = Vec::new();
        scope(|scope| {
            let mut threads = Vec::new();
            for fault in self.faults.clone() {
                sleep(Duration::from_millis(
                    self.rng.random_range(0..6000) >> self.rng.random_range(0..3),
                ));
                self.workload.set_slowness(1);
                sleep(BURST_TIME);
                begun_us.push(now_us());
                let injector = &injector;
                threads.push(scope.spawn(move || {
                    trace::line(None, format_args!("begins: {fault:?}"));
                    let has_happened = injector.play(fault);
                    trace::line(None, format_args!("ends: {:?}", fault.kind));
                    has_happened.then_some(fault.kind)
                }));
                sleep(BURST_TIME);
                self.workload.set_slowness(slowness);
            }
            for kind in threads.into_iter().filter_map(|thread| thread.join().unwrap()) {
                *report.faults.entry(format!("{kind:?}")).or_default() += 1;
            }
        });
        let has_new_node = self.faults.iter().any(|fault| fault.loses_copies());
        self.cluster
            .wait_until_healthy(if has_new_node || self.changes_data() {
                JOIN_TIME_MAX
            } else {
                RECOVERY_TIME_MAX
            });
        trace::line(None, format_args!("all nodes are healthy"));
        // Nodes report their free space once a second, and keep the cluster's figure for another one.
        sleep(Duration::from_secs(3));
        let mut consequences = injector.consequences.into_inner();
        for node in &self.cluster.nodes {
            if let Some(first) = self.faults.iter().position(|fault| self.endangers(*fault, node)) {
                consequences.may_have_expired(node.host, begun_us[first], now_us());
            }
            let errors = std::mem::take(&mut node.state().errors);
            let is_expected = |fault: &Fault| fault.may_end_daemon(node.host);
            assert!(
                errors.is_empty() || self.faults.iter().any(is_expected),
                "a daemon of {} has failed without a cause: {errors:?}",
                node.name()
            );
        }
        consequences
    }

    /// Whether `fault` may end the session of `node`, or make its calls fail.
    fn endangers(&self, fault: Fault, node: &Node) -> bool {
        let is_slow = |node: usize| self.cluster.nodes[node].state().longest_takeover >= TAKEOVER_MAX;
        // A majority of the devices must have space, and a node that is away for long does not count.
        let takes_space = |other: &Fault| {
            *other != fault
                && other.kind != FaultKind::ClockJump
                && (!other.hands_over() || is_slow(other.node))
        };
        let full = (0..self.hosts.len()).filter(|node| fault.fills(*node)).count();
        // A node without data stands in for a home that is away, but not for a full one.
        let homes_with_space = self
            .cluster
            .nodes
            .iter()
            .filter(|node| node.keeps_data() && !fault.fills(node.host));
        let copies = self.cluster.synced_copies_min();
        let lacks_space = full >= copies
            || homes_with_space.count() < copies
            || (full > 0 && self.faults.iter().any(takes_space));
        let is_slow_takeover = fault.node == node.host && is_slow(node.host);
        fault.endangers(node.host) || is_slow_takeover || lacks_space
    }

    fn check_calls(&self, consequences: &Consequences, report: &mut Report) {
        let mut calls = std::mem::take(&mut *self.workload.calls.lock());
        calls.sort_by_key(|call| call.start_us);
        let summary = explain(&calls, consequences, 0);
        assert!(
            summary.unexplained.is_empty(),
            "the faults {:?} do not explain what programs saw:\n{}",
            self.faults,
            summary.unexplained
        );
        report.calls += summary.calls as u64;
        report.undecided_objects += summary.undecided as u64;
        let [fault] = self.faults[..] else { return };
        let limit = match fault.kind {
            FaultKind::StalledDevice | FaultKind::FullDevice => STALL_WAIT_MAX,
            _ => WAIT_MAX,
        };
        let healthy = calls.iter().filter(|call| !fault.hits(call.node));
        if let Some(call) = healthy.max_by_key(|call| call.end_us - call.start_us) {
            let wait = Duration::from_micros(call.end_us - call.start_us);
            assert!(
                wait <= limit,
                "during {fault:?}, a healthy node has waited too long:\n{}",
                call.describe(0)
            );
            report.note_wait(format!("{:?}", fault.kind), wait);
        }
    }
}
