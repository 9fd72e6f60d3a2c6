//! What one seed plays. Seeds that follow each other take turns, so a fixed number of them covers each style and fault.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::cluster::{Cluster, JOIN_TIME_MAX, must_work, wait_until};
use crate::faults::{Fault, FaultKind};
use crate::injector::Injector;
use crate::limits::SmallLimits;
use crate::report::Report;
use crate::round::{self, Round, RoundLoad};
use crate::scenarios::Scenario;
use crate::storm::{self, Storm};
use crate::tree::{self, Tree};
use crate::{
    Options, aging, audit, episodes, fail_slow, judges, kernel, leftovers, os, outage, progress, promises,
    refused_chunks, silent_node, trace,
};

/// A dealt fault that meets nothing gets further rounds.
const ATTEMPTS_MAX: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RunStyle {
    /// Chains of short faults, with few calls and small limits
    Storm,
    /// One or two long faults beside all programs, with the limits of a real node
    Heavy,
    /// A fault lasts until the other nodes have shown progress
    Outage,
    /// A database works on a silent node
    Silence,
    /// A database works beside a fail-slow node
    #[value(name = "limping")]
    FailSlow,
    /// A database overwrites its pages on nearly full devices
    Aging,
    /// Each scenario in turn
    Scenario,
}

/// Each third seed has one of these styles, and the others are storms.
const LONG_STYLES: [RunStyle; 12] = {
    use RunStyle::*;
    [
        Silence, FailSlow, Aging, FailSlow, Outage, Scenario, Silence, FailSlow, Outage, Scenario, Outage,
        Heavy,
    ]
};

impl RunStyle {
    /// Also returns how many earlier seeds have this style.
    fn of(seed: u64, options: &Options) -> (Self, usize) {
        // With 32 bits, the turns cannot overflow.
        let number = seed.wrapping_sub(1) as u32 as usize;
        let flags = [
            (options.aging, Self::Aging),
            (options.outages, Self::Outage),
            (
                options.brief || options.scenario.is_some() || !options.fault.is_empty(),
                Self::Storm,
            ),
        ];
        let flagged = flags
            .into_iter()
            .find_map(|(is_set, style)| is_set.then_some(style));
        match (options.style.or(flagged), number / 3) {
            (Some(style), _) => (style, number),
            (None, long) if number % 3 == 2 => {
                let (cycles, at) = (long / LONG_STYLES.len(), long % LONG_STYLES.len());
                let count =
                    |styles: &[Self]| styles.iter().filter(|style| **style == LONG_STYLES[at]).count();
                (
                    LONG_STYLES[at],
                    cycles * count(&LONG_STYLES) + count(&LONG_STYLES[..at]),
                )
            }
            (None, long) => (Self::Storm, number - long),
        }
    }

    fn rounds(self) -> u32 {
        match self {
            Self::Storm => 6,
            Self::Silence => silent_node::CONTENDERS.len() as u32,
            Self::Outage => 2,
            Self::Heavy | Self::FailSlow | Self::Aging | Self::Scenario => 1,
        }
    }
}

struct Run<'a> {
    options: &'a Options,
    cluster: &'a Cluster,
    tree: Tree,
    storm: Storm,
    rng: StdRng,
    report: Report,
}

pub fn simulate(seed: u64, options: &Options) -> Report {
    let (mut rng, (style, earlier_seeds)) = (StdRng::seed_from_u64(seed), RunStyle::of(seed, options));
    let rounds = options.rounds.unwrap_or(style.rounds()) as usize;
    let dealt = (style == RunStyle::Scenario).then(|| Scenario::dealt(earlier_seeds));
    let fits = |scenario: &Scenario| {
        let (nodes, without_data) = scenario.nodes();
        options.nodes.unwrap_or(nodes) == nodes
            && options.without_data.unwrap_or(without_data) == without_data
    };
    let scenario = options.scenario.or(dealt.filter(fits));
    let (nodes, without_data) = scenario.map(Scenario::nodes).unzip();
    // This also selects the newest feature level. Older programs promise less to silent and fail-slow nodes.
    let newest = matches!(style, RunStyle::Silence | RunStyle::FailSlow).then(|| rng.random_range(0..5) / 3);
    let limits = (style == RunStyle::Storm && scenario.is_none()).then(|| SmallLimits::random(&mut rng));
    trace::line(None, format_args!("the style is {style:?}"));
    let without_data = without_data.or(options.without_data).or(newest);
    // A fault costs several times as much with seven nodes.
    let few_nodes = [3, 3, 3, 3, 4, 5, 5]
        .choose(&mut rng)
        .copied()
        .filter(|_| !matches!(style, RunStyle::Heavy | RunStyle::Outage));
    let cluster = Arc::new(Cluster::found(
        &mut rng,
        nodes.or(options.nodes).or(few_nodes),
        without_data,
        limits,
        scenario,
    ));
    promises::watch(cluster.clone());
    let mut run = Run {
        options,
        cluster: &cluster,
        tree: Tree::create(&cluster.nodes[0]),
        storm: Storm::new(&mut rng, options.fault_prefixes().1),
        rng,
        report: Report::default(),
    };
    let (replicas, witnesses): (Vec<_>, Vec<_>) = cluster.nodes.iter().partition(|node| node.keeps_data());
    if matches!(style, RunStyle::Outage | RunStyle::Aging | RunStyle::Scenario) {
        // This fills the tree, whose files must survive all that follows.
        let turn = run.rng.random_range(0..usize::MAX);
        run.play_storm(turn);
    }
    if let Some(scenario) = scenario {
        // A scenario needs the roles that it has asked for, and the storm may have changed one.
        for (nodes, keeps_data) in [(replicas, true), (witnesses, false)] {
            for node in nodes.into_iter().filter(|node| node.keeps_data() != keeps_data) {
                cluster.set_keeps_data(node, keeps_data);
            }
        }
        scenario.play(&cluster, &mut run.report);
        run.check(true);
    }
    if style == RunStyle::Silence && options.rounds.is_none() {
        // In a storm, full devices seldom refuse bytes that a program syncs afterwards.
        for has_restart in [false, true] {
            refused_chunks::play(&cluster, has_restart, &mut run.report);
        }
    }
    for round in 0..rounds {
        run.play(style, earlier_seeds * rounds + round);
    }
    if style == RunStyle::Storm && scenario.is_none() && options.rounds.is_none_or(|rounds| rounds == 0) {
        for &episode in episodes::dealt(earlier_seeds) {
            let needs_repair = episodes::play(&cluster, episode, &mut run.report);
            run.check(needs_repair);
        }
    }
    run.finish()
}

impl Run<'_> {
    fn play(&mut self, style: RunStyle, turn: usize) {
        let cluster = self.cluster;
        match style {
            RunStyle::Storm | RunStyle::Scenario => return self.play_storm(turn),
            RunStyle::Heavy => return self.play_heavy(),
            RunStyle::Aging => aging::play(cluster, &mut self.report),
            RunStyle::Outage => {
                if outage::play(
                    cluster,
                    &mut self.rng,
                    &self.options.fault,
                    turn,
                    &mut self.report,
                ) {
                    self.tree = Tree::create(&cluster.nodes[0]);
                }
            }
            RunStyle::Silence => {
                let ((fault, dir), hosts) = (
                    self.prepare_database(&silent_node::KINDS, turn),
                    round::plain_hosts(cluster),
                );
                silent_node::play(
                    &Injector::new(cluster, &hosts),
                    fault,
                    &dir,
                    turn,
                    &mut self.report,
                );
                cluster.wait_until_sessions_work();
            }
            RunStyle::FailSlow => {
                let (fault, dir) = self.prepare_database(&fail_slow::KINDS, turn);
                fail_slow::play(cluster, fault, &dir, turn % 4 == 3, &mut self.report);
            }
        }
        self.check(style == RunStyle::Outage);
    }

    fn play_storm(&mut self, turn: usize) {
        let case = storm::dealt_case(self.options.fault_prefixes().0, turn);
        for _ in 0..ATTEMPTS_MAX {
            let faults = self.storm.faults(self.cluster, &mut self.rng, case);
            self.play_round(faults, RoundLoad::light);
            if self.report.faults.contains_key(&case.to_string()) {
                return;
            }
        }
    }

    fn play_heavy(&mut self) {
        let leader = self.cluster.leader().unwrap_or(0);
        let faults = Fault::plan(
            &mut self.rng,
            self.cluster.nodes.len(),
            leader,
            &self.options.fault,
        );
        self.play_round(faults, RoundLoad::heavy);
        // Idle nodes move payloads out of the journal, free chunks and return leases. Some of their timers run for an hour.
        let idle_s = if self.options.busy {
            self.rng.random_range(0..30) >> self.rng.random_range(0..4)
        } else if self.rng.random_ratio(1, 10) {
            self.rng.random_range(600..4500)
        } else {
            self.rng.random_range(0..300) >> self.rng.random_range(0..4)
        };
        std::thread::sleep(Duration::from_secs(idle_s));
    }

    fn play_round(&mut self, faults: Vec<Fault>, load: fn(&mut StdRng) -> RoundLoad) {
        let needs_repair = faults.iter().any(|fault| {
            fault.loses_copies() || matches!(fault.kind, FaultKind::DataChange | FaultKind::Unplugged)
        });
        let load = load(&mut self.rng);
        Round::new(self.cluster, &mut self.rng, faults, load).play(&self.tree, &mut self.report);
        self.check(needs_repair);
    }

    /// Returns the fault whose turn it is, and a new directory.
    fn prepare_database(&mut self, kinds: &[FaultKind], turn: usize) -> (Fault, String) {
        let (nodes, dir) = (&self.cluster.nodes, format!("database{turn}"));
        nodes.iter().for_each(|node| progress::forget_losses(node));
        must_work("mkdir", || nodes[0].open_root()?.make_dir(&dir));
        let wanted = Fault::kinds(self.options.fault_prefixes().0);
        let mut in_turn = kinds.iter().cycle().skip(turn % kinds.len()).take(kinds.len());
        let kind = in_turn
            .find(|kind| wanted.contains(kind))
            .expect("this style has no such fault: change --fault");
        let leader = self.cluster.leader().unwrap_or(0);
        (Fault::random(&mut self.rng, nodes.len(), leader, &[*kind]), dir)
    }

    /// With `needs_repair`, a fault has taken copies away, or has raised their number.
    fn check(&mut self, needs_repair: bool) {
        let (cluster, report) = (self.cluster, &mut self.report);
        judges::check_progress(cluster);
        promises::check_samples(report);
        self.tree
            .verify(cluster.nodes.choose(&mut self.rng).unwrap(), report);
        cluster.repair_damage();
        cluster.expect_copies(false);
        if let Err(shortage) = audit::check_stores(cluster, report) {
            assert!(needs_repair, "{shortage}");
            cluster.wait_until_replicated();
            wait_until(JOIN_TIME_MAX, || audit::check_stores(cluster, report));
        }
    }

    fn finish(self) -> Report {
        let mut report = self.report;
        for node in &self.cluster.nodes {
            self.tree.verify(node, &mut report);
        }
        self.tree.exceed_quota(&self.cluster.nodes[0]);
        leftovers::remove_all_and_check(&self.cluster.nodes);
        self.cluster.wait_until_purged();
        report.count("emptied at the end");
        report.situations.insert(
            "invalidated answers".into(),
            kernel::INVALIDATIONS.load(Ordering::Relaxed),
        );
        report.situations.extend(tree::checked_orders());
        Report {
            simulated_s: os::now().as_secs(),
            compared_checksums: report.compared_checksums + trace::compared_checksums(),
            reached: trace::REACHED.lock().clone(),
            traffic: os::traffic(),
            ..report
        }
    }
}
