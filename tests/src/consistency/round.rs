//! One round: new objects, programs on all nodes, faults, and a check that the model explains everything.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::explain::{Summary, explain};
use super::faults::{Fault, FaultInjector};
use super::history::{Call, now_us};
use super::programs::{Job, Part, ProcessJob, VARIABLE};
use crate::watcher::Watcher;
use crate::{Cluster, wait_for_progress};

/// Longest wait for something that should happen sooner.
const PATIENCE: Duration = Duration::from_secs(120);
/// Calls of all programs before the first fault, and calls on each node after the last.
const CALLS_BEFORE: usize = 300;
const CALLS_AFTER: usize = 60;
/// Most calls of one program.
const CALLS_MAX: u32 = 2000;
/// The faults of a round and their duration. The same seed gives the same plan.
#[derive(Debug)]
pub struct Plan {
    seed: u64,
    faults: Vec<Fault>,
    /// Pause between the starts of two faults, and between their ends.
    pause: Duration,
    /// How long the faults last after the last one has begun.
    lasts: Duration,
}

impl Plan {
    /// Plans the round of this seed. Of four consecutive seeds, one cuts all links, one isolates a node, one kills
    /// daemons, and one ends a daemon that another one follows.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let first = match seed % 4 {
            3 => Fault::handover(&mut rng, seed / 4),
            kind => Fault::random(&mut rng, kind),
        };
        let mut faults = vec![first];
        if first == Fault::AllLinks && rng.random_bool(0.5) {
            // The other two nodes then need each other for a majority.
            faults.insert(0, Fault::Kill(rng.random_range(0..3)));
        } else if let Fault::Restart(node) = first {
            // Only one node is left that reports free space.
            faults.insert(0, Fault::Full((node + rng.random_range(1..3)) % 3));
        } else if rng.random_bool(0.4) {
            let second = Fault::random(&mut rng, u64::MAX);
            faults.extend(first.can_overlap(second).then_some(second));
        }
        // Either longer than a silent node keeps its session, or much shorter.
        let lasts_ms = match first {
            Fault::StalledStart(_) => 2000..9000,
            Fault::Kill(_) | Fault::KillAll => 0..3000,
            _ if first.handed_over().is_some() => 0..3000,
            Fault::AllLinks => 7000..12_000,
            _ if rng.random_bool(0.15) => 500..3000,
            _ => 7000..11_000,
        };
        Self {
            seed,
            faults,
            pause: Duration::from_millis(rng.random_range(0..4000)),
            lasts: Duration::from_millis(rng.random_range(lasts_ms)),
        }
    }
}

/// Starts and stops the programs of all nodes.
struct Programs<'a> {
    cluster: &'a Cluster,
    entry: &'a str,
    plan: &'a Plan,
    notes: PathBuf,
}

impl Programs<'_> {
    fn notes(&self, node: usize) -> PathBuf {
        self.notes.join(node.to_string())
    }

    fn start(&self, node: usize, part: Part) -> Child {
        let job = ProcessJob {
            mount: self.cluster.node(node).path(""),
            notes: self.notes(node),
            job: Job {
                node,
                nodes: 3,
                seed: self.plan.seed,
                programs: u8::MAX,
                calls_max: CALLS_MAX,
                part,
            },
        };
        Command::new(std::env::current_exe().unwrap())
            .args([
                self.entry,
                "--exact",
                "--ignored",
                "--nocapture",
                "--test-threads=1",
            ])
            .env(VARIABLE, serde_json::to_string(&job).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap()
    }

    /// Tells the programs to stop, and waits until their calls have returned.
    fn end(&self, mut children: Vec<Child>) {
        for child in &mut children {
            drop(child.stdin.take());
        }
        for (node, child) in children.iter_mut().enumerate() {
            let what = format!("the last calls of program {node} to return; {:?}", self.plan);
            let status = wait_for_progress(&what, PATIENCE, || child.try_wait().unwrap());
            assert!(status.success(), "program {node}: {status}");
        }
    }

    fn count(&self, node: usize) -> usize {
        let notes = fs::read(self.notes(node)).unwrap_or_default();
        notes.iter().filter(|byte| **byte == b'\n').count()
    }

    fn wait_calls(&self, node: usize, child: &mut Child, more: usize) {
        let goal = self.count(node) + more;
        let what = format!("{more} more calls on node {node}; {:?}", self.plan);
        wait_for_progress(&what, PATIENCE, || {
            assert_eq!(child.try_wait().unwrap(), None, "program {node} has ended");
            (self.count(node) >= goal).then_some(())
        });
    }

    /// Copies the records of all calls to the directory for logs of failed clusters.
    fn keep_notes(&self) {
        let Some(logs) = std::env::var_os("BRAMBLE_TEST_LOGS") else {
            return;
        };
        let dir = PathBuf::from(logs).join(format!("consistency-calls-{}", self.plan.seed));
        let _ = fs::create_dir_all(&dir);
        for node in 0..3 {
            let _ = fs::copy(self.notes(node), dir.join(format!("node{}.jsonl", node + 1)));
        }
        eprintln!("all calls: {}", dir.display());
    }

    fn calls(&self) -> Vec<Call> {
        let mut calls: Vec<Call> = Vec::new();
        for node in 0..3 {
            let notes = fs::read_to_string(self.notes(node)).unwrap();
            calls.extend(notes.lines().map(|line| serde_json::from_str(line).unwrap()));
        }
        calls.sort_by_key(|call| call.start_us);
        calls
    }
}

/// Runs one round on a healthy cluster of three nodes that has `namespaces` and `device_mib`. `entry` is the
/// ignored test that calls [`super::programs::run`].
///
/// # Panics
/// If something hangs, or does not recover.
#[must_use]
pub fn play(cluster: &Cluster, entry: &str, plan: &Plan) -> Summary {
    let origin_us = now_us();
    eprintln!(
        "BRAMBLE_TEST_SEED={}: {:?} for {:?}",
        plan.seed, plan.faults, plan.lasts
    );
    let programs = Programs {
        cluster,
        entry,
        plan,
        notes: cluster.local_dir(&format!("notes-{}", plan.seed)),
    };
    programs.end(vec![programs.start(0, Part::Prepare)]);
    // With watchers, each daemon replays the changes of the other nodes while the programs run.
    let watch = |node: &crate::Node| {
        let script = format!("find \"$PWD/round-{}\" -type d", plan.seed);
        Watcher::of(crate::sh(&node.mount, &script).lines())
    };
    let watchers: Vec<_> = cluster.nodes().iter().map(watch).collect();
    let mut injector = FaultInjector::new(cluster);
    let mut children: Vec<_> = (0..3).map(|node| programs.start(node, Part::Work)).collect();
    (0..3).for_each(|node| programs.wait_calls(node, &mut children[node], CALLS_BEFORE / 3));

    let mut active = Vec::new();
    for fault in &plan.faults {
        if !active.is_empty() {
            std::thread::sleep(plan.pause);
        }
        active.push(injector.begin(*fault));
    }
    std::thread::sleep(plan.lasts);
    for (index, active) in active.iter_mut().rev().enumerate() {
        if index > 0 {
            std::thread::sleep(plan.pause);
        }
        injector.end(active);
    }
    injector.recover(&active);
    (0..3).for_each(|node| programs.wait_calls(node, &mut children[node], CALLS_AFTER));
    programs.end(children);
    programs.end((0..3).map(|node| programs.start(node, Part::Read)).collect());

    assert!(watchers.iter().all(|watcher| !watcher.events().is_empty()));
    let calls = programs.calls();
    let elsewhere = calls
        .iter()
        .filter(|call| !plan.faults.iter().any(|fault| fault.hits(call.node)));
    if let Some(call) = elsewhere.max_by_key(|call| call.end_us - call.start_us) {
        let took = Duration::from_micros(call.end_us - call.start_us);
        eprintln!(
            "longest call on a healthy node, {took:.1?}: {}",
            call.describe(origin_us)
        );
    }
    let mut summary = explain(&calls, &injector.consequences, origin_us);
    summary.faults = plan.faults.len();
    if !summary.unexplained.is_empty() {
        summary.unexplained = format!(
            "BRAMBLE_TEST_SEED={}\n{}\n{}",
            plan.seed,
            injector.describe(origin_us),
            summary.unexplained
        );
        programs.keep_notes();
    }
    let _ = fs::remove_dir_all(&programs.notes);
    summary
}
