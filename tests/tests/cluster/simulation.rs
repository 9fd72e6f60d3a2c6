//! The simulation in `tests/simulation`. `scripts/test` runs its search for defects separately.

use std::process::Command;

use bramble_tests::{Seed, bramble};

/// The trace and the report, which has a digest of the time and the bytes of each message.
fn simulate(seed: u64, options: &[&str]) -> (String, String) {
    let mut command = Command::new(bramble().with_file_name("bramble-simulate"));
    let output = command
        .arg(seed.to_string())
        .args(["--rounds", "2"])
        .args(options)
        .output()
        .unwrap();
    let [report, trace] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(output.status.success(), "seed {seed} fails");
    (trace, report)
}

#[test]
fn one_seed_gives_one_run_to_the_last_message() {
    let seed = Seed::new().value;
    let (trace, report) = simulate(seed, &["--trace"]);
    assert!(
        trace.contains("begins: Fault") && report.contains("digest"),
        "{report}"
    );
    let again = simulate(seed, &["--trace"]);
    assert_eq!(
        trace
            .lines()
            .zip(again.0.lines())
            .find(|(one, other)| one != other),
        None
    );
    assert_eq!(report, again.1);
    assert_eq!(report, simulate(seed, &[]).1, "the trace changes the run");
    assert_eq!(report, simulate(seed, &["--real-threads"]).1);
    let digest = |report: &str| report.rsplit(' ').next().map(str::to_owned);
    assert_ne!(digest(&report), digest(&simulate(seed + 1, &[]).1));
}

#[test]
fn faults_interrupt_the_cleaner() {
    let (trace, _) = simulate(Seed::new().value, &["--trace", "--aging", "--busy", "--nodes=3"]);
    assert!(trace.contains("cleans: Fault"));
}
