//! Runs one seed after the other, each in a process of its own, on all processors.

use std::ops::RangeFrom;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::faults::FaultCase;
use crate::report::Report;
use crate::{Options, rare_branches};

/// A run counts as hanging after this much processor time. A busy machine does not change that.
const PROCESSOR_TIME_LIMIT: &str = "--cpu=600";
/// For a run that hangs without using the processor.
const REAL_TIME_MAX: &str = "30m";

struct Search {
    seeds: RangeFrom<u64>,
    total: Report,
    failed: Vec<u64>,
}

pub fn processors() -> Vec<usize> {
    let allowed = sched_getaffinity(None).unwrap();
    (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect()
}

/// Threads take turns much faster on one processor. Child processes inherit the choice.
pub fn stay_on(processor: usize) {
    let mut only = CpuSet::new();
    only.set(processor);
    sched_setaffinity(None, &only).unwrap();
}

/// Returns the report, or what the run has printed about its failure.
fn run(seed: u64, options: &Options) -> Result<Report, String> {
    let mut command = Command::new("timeout");
    // With `--foreground`, the run stays in this process group, so Ctrl-C ends it too.
    command
        .args(["--foreground", REAL_TIME_MAX, "prlimit", PROCESSOR_TIME_LIMIT])
        .arg(std::env::current_exe().unwrap());
    let output = command
        .args([&seed.to_string(), "--json"])
        .args(options.of_run())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    serde_json::from_slice(&output.stdout).map_err(|_| {
        format!(
            "{}seed {seed} failed: {}",
            String::from_utf8_lossy(&output.stderr),
            output.status
        )
    })
}

/// Of all runs that have ended.
fn processor_minutes() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    // cutime and cstime.
    let fields = stat.rsplit_once(") ").unwrap().1.split(' ').skip(13).take(2);
    let ticks: f64 = fields.map(|ticks| ticks.parse::<f64>().unwrap()).sum();
    ticks / rustix::param::clock_ticks_per_second() as f64 / 60.0
}

/// Returns whether all seeds have passed.
pub fn search(options: &Options) -> bool {
    let first = options.first_seed.unwrap_or_else(|| rand::random::<u32>().into());
    println!("seeds from {first} on");
    let (begun, limit) = (Instant::now(), Duration::from_secs_f64(options.minutes * 60.0));
    let search = Mutex::new(Search {
        seeds: first..,
        total: Report::default(),
        failed: Vec::new(),
    });
    let next_seed = || {
        let mut search = search.lock();
        let has_more = options.seeds.map_or(begun.elapsed() < limit, |count| {
            search.seeds.start - first < count
        });
        (has_more && search.failed.len() < options.failures).then(|| search.seeds.next())?
    };
    std::thread::scope(|scope| {
        for processor in processors() {
            let (search, next_seed) = (&search, &next_seed);
            scope.spawn(move || {
                stay_on(processor);
                while let Some(seed) = next_seed() {
                    match run(seed, options) {
                        Ok(report) => search.lock().total.add(report),
                        Err(failure) => {
                            println!("{failure}, after {:.0?}\n", begun.elapsed());
                            search.lock().failed.push(seed);
                        }
                    }
                }
            });
        }
    });
    let Search { seeds, total, failed } = search.into_inner();
    rare_branches::print_unreached(&total.reached);
    let (faults, minutes) = (total.faults.values().sum::<u64>(), processor_minutes());
    println!(
        "{total}\n{} seeds, {faults} faults in {minutes:.1} minutes of processor time: {:.0} a minute",
        seeds.start - first,
        faults as f64 / minutes
    );
    let mut missed = Vec::from_iter(FaultCase::all().iter().map(FaultCase::to_string));
    missed.retain(|case| options.all_faults && !total.faults.contains_key(case));
    if !missed.is_empty() {
        println!("these faults have not occurred: {}", missed.join(", "));
    }
    if !failed.is_empty() {
        println!("failed seeds: {failed:?}");
    }
    failed.is_empty() && missed.is_empty()
}
