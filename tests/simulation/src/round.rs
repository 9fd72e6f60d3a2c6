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
use bramble_tests::consistency::programs::{Job, PROGRAMS, Part};
use parking_lot::Mutex;
use raftstore::meta::FEATURE_LEVEL;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rustix::fs::OFlags;

use crate::cluster::{Cluster, JOIN_TIME_MAX, RECOVERY_TIME_MAX, wait_until};
use crate::faults::{Fault, FaultKind};
use crate::injector::{Injector, poll};
use crate::node::Node;
use crate::report::Report;
use crate::shop::{self, ShopLoad};
use crate::tree::{Tree, TreeWork};
use crate::{administrator, judges, lease_rules, lockers, os, trace};

/// Most calls of one program.
const CALLS_MAX: u32 = 2000;
/// The lock of a dead program takes longest.
const READ_TIME_MAX: Duration = Duration::from_secs(60);
/// With a single fault, a call on a healthy node waits no longer. docs/LIMITS.md promises 8 s. A call here can make
/// several requests, and tied votes add to that.
const WAIT_MAX: Duration = Duration::from_secs(16);
/// A device that hangs is noticed later than a dead node.
const STALL_WAIT_MAX: Duration = Duration::from_secs(35);
/// A node keeps its session if the next daemon serves the mount within this time.
const TAKEOVER_MAX: Duration = Duration::from_millis(4500);

/// How much work each fault meets.
pub struct RoundLoad {
    /// Programs pause this many times as long as in the consistency test.
    slowness: u32,
    /// Programs are fast for this long before a fault and after its start.
    burst_time: Duration,
    /// Between the starts of two faults.
    gap_ms_max: u64,
    /// As in [`Job`].
    programs: u8,
    has_administrator: bool,
    has_lockers: bool,
    has_overwriter: bool,
}

impl RoundLoad {
    pub fn light(rng: &mut StdRng) -> Self {
        Self {
            slowness: 100,
            burst_time: Duration::from_millis(rng.random_range(20..100)),
            gap_ms_max: 2000,
            programs: (0..rng.random_range(0..=2))
                .fold(0, |bits, _| bits | 1 << rng.random_range(0..PROGRAMS)),
            has_administrator: rng.random_ratio(1, 6),
            has_lockers: rng.random_ratio(1, 6),
            has_overwriter: rng.random_ratio(1, 6),
        }
    }

    pub fn heavy(rng: &mut StdRng) -> Self {
        Self {
            slowness: *[4, 30, 100, 100].choose(rng).unwrap(),
            burst_time: Duration::from_millis(400),
            gap_ms_max: 6000,
            programs: u8::MAX,
            has_administrator: rng.random(),
            has_lockers: rng.random(),
            has_overwriter: rng.random(),
        }
    }
}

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
    load: RoundLoad,
    workload: Arc<Workload>,
    hosts: Vec<Arc<dyn ProgramHost>>,
    seed: u64,
}

impl<'a> Round<'a> {
    /// Each fault begins as soon as the earlier ones allow it, without a wait for a healthy cluster.
    pub fn new(cluster: &'a Cluster, rng: &'a mut StdRng, faults: Vec<Fault>, load: RoundLoad) -> Self {
        let workload = Arc::<Workload>::default();
        Self {
            faults,
            load,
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
            programs: self.load.programs,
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
                READ_TIME_MAX,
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

    fn fills_devices(&self) -> bool {
        self.faults.iter().any(|fault| fault.fills(fault.node))
    }

    fn changes_data(&self) -> bool {
        self.faults
            .iter()
            .any(|fault| fault.kind == FaultKind::DataChange)
    }

    pub fn play(mut self, tree: &Tree, report: &mut Report) {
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
        if loses_copies {
            self.cluster.wait_until_replicated();
        }
        self.run_part(Part::Prepare, 1);
        let (cluster, hosts, dir) = (self.cluster, self.hosts.clone(), self.job(0, Part::Work).dir());
        let (stop, end) = (AtomicBool::new(false), parking_lot::RwLock::new(()));
        let first = self.faults[0];
        let tree_work = TreeWork {
            tree,
            cluster,
            hosts: &hosts,
            stop: &stop,
            failed_calls: Mutex::default(),
        };
        let consequences = scope(|scope| {
            let (stop, end, dir, hosts, working) = (&stop, &end, &dir, &hosts, end.write());
            let programs = Vec::from_iter(hosts.iter().enumerate().map(|(node, host)| {
                let job = self.job(node, Part::Work);
                scope.spawn(move || job.run(host.clone(), || drop(end.read())))
            }));
            let tree_programs = scope.spawn(|| tree_work.run());
            let administrator = self.load.has_administrator.then(|| {
                scope.spawn(move || {
                    shop::work(cluster, dir, ShopLoad::Roaming, stop)
                        + administrator::work(cluster, hosts, dir, stop)
                })
            });
            let lockers = self
                .load
                .has_lockers
                .then(|| scope.spawn(move || lockers::work(cluster, dir, stop)));
            let overwriter = self
                .load
                .has_overwriter
                .then(|| scope.spawn(|| judges::overwrite_past_budget(cluster)));
            scope.spawn(|| judges::watch_memory(cluster, stop));
            let read_damage = || {
                if first.kind == FaultKind::Damage {
                    let reader = scope.spawn(|| tree_work.read_all_files(&cluster.nodes[first.node]));
                    poll(Duration::from_secs(1), || reader.is_finished());
                }
            };
            let consequences = self.inject(&read_damage, report);
            stop.store(true, Ordering::Relaxed);
            drop(working);
            self.workload.set_slowness(1);
            join_within(RECOVERY_TIME_MAX, "the last calls", programs);
            join_within(READ_TIME_MAX, "the overwrites", Vec::from_iter(overwriter));
            join_within(READ_TIME_MAX, "the calls in the tree", vec![tree_programs]);
            for turns in join_within(READ_TIME_MAX, "the calls for locks", Vec::from_iter(lockers)) {
                lockers::check(&turns, report);
            }
            let commands = join_within(
                READ_TIME_MAX,
                "the volume commands",
                Vec::from_iter(administrator),
            );
            report.volume_commands += commands.iter().sum::<u64>();
            consequences
        });
        self.run_part(Part::Read, hosts.len());
        tree_work.finish(&consequences, report);
        self.check_calls(&consequences, report);
    }

    /// Plays the faults, and waits until the cluster has recovered.
    fn inject(&mut self, meanwhile: &(dyn Fn() + Sync), report: &mut Report) -> Consequences {
        let injector = Injector {
            meanwhile,
            ..Injector::new(self.cluster, &self.hosts)
        };
        self.workload.set_slowness(self.load.slowness);
        for node in &self.cluster.nodes {
            node.state().longest_takeover = Duration::ZERO;
        }
        let mut begun_us = Vec::new();
        scope(|scope| {
            let mut threads: Vec<(Fault, ScopedJoinHandle<'_, bool>)> = Vec::new();
            for fault in self.faults.clone() {
                while threads
                    .iter()
                    .any(|(earlier, thread)| !earlier.can_overlap(fault) && !thread.is_finished())
                {
                    sleep(Duration::from_millis(100));
                }
                sleep(Duration::from_millis(
                    self.rng.random_range(0..self.load.gap_ms_max) >> self.rng.random_range(0..3),
                ));
                self.workload.set_slowness(1);
                sleep(self.load.burst_time);
                begun_us.push(now_us());
                let injector = &injector;
                let thread = scope.spawn(move || {
                    trace::line(None, format_args!("begins: {fault:?}"));
                    let has_happened = injector.play(fault);
                    trace::line(None, format_args!("ends: {:?}", fault.kind));
                    has_happened
                });
                threads.push((fault, thread));
                sleep(self.load.burst_time);
                self.workload.set_slowness(self.load.slowness);
            }
            for (fault, thread) in threads {
                if thread.join().unwrap() {
                    *report.faults.entry(fault.case().to_string()).or_default() += 1;
                }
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
        if has_new_node || self.changes_data() || self.fills_devices() {
            sleep(Duration::from_secs(3));
        }
        self.cluster.wait_until_sessions_work();
        let mut consequences = injector.consequences.into_inner();
        for node in &self.cluster.nodes {
            self.note_possible_losses(node, &begun_us, &mut consequences);
            for time in lease_rules::bypasses_of(node.host) {
                let [start_us, end_us] =
                    [time.start, time.end.min(os::now())].map(|at| at.as_micros() as u64);
                consequences.may_have_been_bypassed(node.host, start_us..end_us);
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

    /// A node can lose changes once with each mount, and once for each fault that fills devices. Each further possible loss
    /// would double the work of the checker.
    fn note_possible_losses(&self, node: &Node, begun_us: &[u64], consequences: &mut Consequences) {
        let mut dangers = self
            .faults
            .iter()
            .zip(begun_us)
            .filter(|(fault, _)| self.endangers(**fault, node));
        let Some((_, &first_us)) = dangers.next() else {
            return;
        };
        let mut borders_us = vec![first_us, now_us()];
        borders_us.extend(dangers.filter_map(|(fault, at_us)| fault.fills(fault.node).then_some(at_us)));
        borders_us.extend(
            node.state()
                .mounted_at_us
                .iter()
                .filter(|at_us| **at_us > first_us),
        );
        borders_us.sort_unstable();
        for time_us in borders_us.windows(2) {
            consequences.may_have_expired(node.host, time_us[0], time_us[1]);
        }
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
        // A node without data takes handoff copies for a replica that is away, but not for a full one.
        let replicas_with_space = self
            .cluster
            .nodes
            .iter()
            .filter(|node| node.keeps_data() && !fault.fills(node.host));
        let copies = self.cluster.synced_copies_min();
        let lacks_space = full >= copies
            || replicas_with_space.count() < copies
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
            report.note_wait(fault.case().to_string(), wait);
        }
    }
}
