//! Runs a whole cluster in one process, under one seed. docs/design/simulation.md explains the design.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "this program provides the clock and the randomness, and a panic is a failed run"
)]

mod admin;
mod administrator;
mod aging;
mod audit;
mod belongings;
mod card_stalls;
mod cluster;
mod contents;
mod damage;
mod deaths;
mod device;
mod episodes;
mod fail_slow;
mod faults;
mod fragments;
mod heap;
mod history;
mod injector;
mod judges;
mod kernel;
mod late_leader;
mod late_snapshot;
mod lease_rules;
mod leftovers;
mod limits;
mod lockers;
mod node;
mod os;
mod outage;
mod progress;
mod promises;
mod rare_branches;
mod records;
mod refused_chunks;
mod report;
mod room;
mod round;
mod run;
mod scenarios;
mod search;
mod shop;
mod silent_node;
mod store_files;
mod storm;
mod synced_file;
mod tenant;
mod trace;
mod tree;

use std::process::ExitCode;

use clap::{Parser, ValueEnum as _};
use rustix::process::{Resource, getrlimit, setrlimit};

use crate::faults::Fault;
use crate::run::RunStyle;
use crate::scenarios::Scenario;

/// The default of `--checked-parts`. The time for the checks grows with it.
const CHECKED_PARTS: usize = 256;

/// Simulates clusters of three to seven nodes, with faults. The same seed and options give the same run.
#[derive(Debug, Parser)]
#[command(name = "scripts/simulate")]
struct Options {
    /// Runs only this seed. Without it, new seeds run on all processors
    seed: Option<u64>,
    /// Prints faults, the nodes' logs and the programs' calls, in the order of their time
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Adds the nodes' debug messages and each FUSE request to the trace
    #[arg(long, requires = "trace")]
    debug: bool,
    /// Runs each simulated thread on a real one, so that a debugger shows all of them. The run is the same, but slower
    #[arg(long, requires = "seed")]
    real_threads: bool,
    /// Prints the report as JSON
    #[arg(long, requires = "seed")]
    json: bool,
    /// Minutes of real time after which no further seed begins
    #[arg(long, default_value_t = 2.0, value_parser = minutes, conflicts_with = "seed")]
    minutes: f64,
    /// Runs so many seeds, however long they take
    #[arg(long, conflicts_with_all = ["seed", "minutes"])]
    seeds: Option<u64>,
    /// Fails if a kind of fault has not occurred
    #[arg(long, conflicts_with = "seed")]
    all_faults: bool,
    /// The first seed. The others follow it
    #[arg(long, conflicts_with = "seed")]
    first_seed: Option<u64>,
    /// Failed seeds after which no further one begins
    #[arg(long, default_value_t = 1, conflicts_with = "seed")]
    failures: usize,
    /// What each seed plays. Without it, the seeds take turns
    #[arg(long, conflicts_with_all = ["aging", "outages"])]
    style: Option<RunStyle>,
    /// Rounds of faults for each seed. Without it, the style decides. With 0, a storm plays only its episode
    #[arg(long)]
    rounds: Option<u32>,
    /// Begins each round with a fault whose name starts with this text, such as Crash. Crash+CutOff also chooses the
    /// faults that follow it. The default style is then storm
    #[arg(long, default_value = "", value_parser = fault_prefix, hide_default_value = true)]
    fault: String,
    /// Shortens the idle times of the style heavy to a few seconds
    #[arg(long)]
    busy: bool,
    /// As --style storm
    #[arg(long)]
    brief: bool,
    /// As --style aging
    #[arg(long)]
    aging: bool,
    /// As --style outage
    #[arg(long, conflicts_with = "aging")]
    outages: bool,
    /// Nodes of each cluster. Without it, the seed chooses
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=8))]
    nodes: Option<u8>,
    /// Nodes that begin with `--data none`. Two nodes always keep data. Without it, the seed chooses
    #[arg(long, value_name = "NODES")]
    without_data: Option<u8>,
    /// Plays this sequence of failures before the first round, on a cluster that suits it
    #[arg(long, conflicts_with_all = ["nodes", "without_data"])]
    scenario: Option<Scenario>,
    /// Checks the invariants of a structure after each change while it has at most so many parts, and less often
    /// beyond. 0 checks nothing. The run stays the same
    #[arg(long, value_name = "PARTS")]
    checked_parts: Option<usize>,
}

impl Options {
    /// For the first fault of a round, and for the others.
    fn fault_prefixes(&self) -> (&str, &str) {
        self.fault.split_once('+').unwrap_or((&self.fault, ""))
    }

    /// The options that choose a run together with its seed.
    fn of_run(&self) -> Vec<String> {
        let mut options = Vec::from_iter(self.rounds.map(|rounds| format!("--rounds={rounds}")));
        let style = self.style.and_then(|style| style.to_possible_value());
        options.extend(style.map(|value| format!("--style={}", value.get_name())));
        options.extend((!self.fault.is_empty()).then(|| format!("--fault={}", self.fault)));
        options.extend(self.aging.then(|| "--aging".to_owned()));
        options.extend(self.outages.then(|| "--outages".to_owned()));
        options.extend(self.brief.then(|| "--brief".to_owned()));
        options.extend(self.busy.then(|| "--busy".to_owned()));
        options.extend(self.nodes.map(|nodes| format!("--nodes={nodes}")));
        options.extend(self.without_data.map(|nodes| format!("--without-data={nodes}")));
        let scenario = self.scenario.and_then(|scenario| scenario.to_possible_value());
        options.extend(scenario.map(|value| format!("--scenario={}", value.get_name())));
        options.extend(self.checked_parts.map(|parts| format!("--checked-parts={parts}")));
        options
    }
}

fn minutes(text: &str) -> Result<f64, String> {
    let minutes = text.parse().ok().filter(|minutes| (0.0..1e6).contains(minutes));
    minutes.ok_or_else(|| "give a number such as 2 or 0.5".to_owned())
}

fn fault_prefix(text: &str) -> Result<String, String> {
    let is_known = text.splitn(2, '+').all(|prefix| !Fault::kinds(prefix).is_empty());
    let known = is_known.then(|| text.to_owned());
    known
        .ok_or_else(|| "no fault has such a name: see FaultKind in tests/simulation/src/faults.rs".to_owned())
}

fn main() -> ExitCode {
    let options = Options::parse();
    let Some(seed) = options.seed else {
        return ExitCode::from(u8::from(!search::search(&options)));
    };
    prepare(seed, &options);
    os::enter(seed, options.real_threads);
    assert!(
        std::fs::read_link("/proc/self/ns/mnt").is_err(),
        "the run would depend on the processes of this machine"
    );
    let report = run::simulate(seed, &options);
    os::leave();
    if options.json {
        println!("{}", serde_json::to_string(&report).unwrap());
    } else {
        println!(
            "{report}\nseed {seed} passed; digest of all messages: {:016x}",
            report.traffic.digest
        );
    }
    ExitCode::SUCCESS
}

fn prepare(seed: u64, options: &Options) {
    search::stay_on(*search::processors().last().unwrap());
    // A dead daemon leaves some real descriptors open.
    let mut descriptors = getrlimit(Resource::Nofile);
    descriptors.current = descriptors.maximum;
    setrlimit(Resource::Nofile, descriptors).unwrap();
    #[expect(unsafe_code, reason = "the daemons read this setting from the environment")]
    // SAFETY: no other thread exists yet.
    unsafe {
        std::env::set_var("BRAMBLE_WEB", "off");
        std::env::set_var("BRAMBLE_DISPOSABLE_STORE", "yes");
        std::env::remove_var("NOTIFY_SOCKET");
        std::env::remove_var("WATCHDOG_USEC");
    }
    raftstore::invariants::turn_on(options.checked_parts.unwrap_or(CHECKED_PARTS));
    trace::start(
        options.trace,
        if options.debug {
            tracing::Level::DEBUG
        } else {
            tracing::Level::INFO
        },
    );
    // The name of a fault may contain parentheses and spaces.
    let quote = |option: String| {
        if option.contains(['(', ' ']) {
            format!("'{option}'")
        } else {
            option
        }
    };
    let of_run = Vec::from_iter(options.of_run().into_iter().map(quote)).join(" ");
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        os::leave();
        trace::print_recent();
        print_panic(panic);
        eprintln!("to see what happened: scripts/simulate {seed} {of_run} --trace");
        std::process::exit(1);
    }));
    bramble_daemon::embedded::allow_panics_after_shutdown();
}
