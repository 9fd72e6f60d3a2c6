//! The simulation in `tests/simulation`. `scripts/test` runs its search for defects separately.

use std::process::Command;

use bramble_tests::{Seed, brief_or_full};

/// The trace and the report, which has a digest of the time and the bytes of each message.
fn simulate(seed: u64, options: &[&str]) -> (String, String) {
    simulate_rounds(seed, 2, options)
}

fn simulate_rounds(seed: u64, rounds: u32, options: &[&str]) -> (String, String) {
    // `BRAMBLE` can name a program of another build.
    let mut command = Command::new(bramble_tests::built_program("bramble-simulate"));
    let output = command
        .arg(seed.to_string())
        .arg(format!("--rounds={rounds}"))
        .args(options)
        .output()
        .unwrap();
    let [report, trace] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(output.status.success(), "seed {seed} fails with {options:?}");
    (trace, report)
}

#[test]
fn one_seed_gives_one_run_to_the_last_message() {
    let seed = Seed::new().value;
    let style = brief_or_full(&["--style=storm"], &["--style=heavy"]).as_slice();
    let simulate = |seed, options: &[&str]| simulate(seed, &[style, options].concat());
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

/// Plays only this scenario. The report must contain `proof`.
fn play_scenario(name: &str, proof: &str) {
    let (_, report) = simulate_rounds(Seed::new().value, 0, &["--scenario", name]);
    assert!(report.contains(proof), "{report}");
}

#[test]
fn a_witness_carries_new_data_from_one_replica_to_the_other() {
    play_scenario("lone-witness", "LoneWitness");
}

#[test]
fn a_replica_beside_a_witness_is_replaced_under_writes() {
    play_scenario("replaced-home", "ReplacedReplica");
}

#[test]
fn a_learner_takes_the_vote_of_a_silent_voter() {
    play_scenario("silent-voter", " 1 votes moved");
}

#[test]
fn a_leader_with_late_answers_gives_way() {
    play_scenario("late-leader", "LateLeader");
}

#[test]
fn a_node_uses_a_device_again_that_was_full_at_its_start() {
    play_scenario("full-start", "FullStart");
}

#[test]
fn a_device_may_refuse_three_starts_in_a_week() {
    play_scenario("refused-start", "RefusedStart");
}

#[test]
fn deleting_makes_room_for_text_and_photos() {
    play_scenario("room", "Room");
}

#[test]
fn no_program_notices_the_snapshots_of_three_days() {
    play_scenario("history", "BesideRecorder");
}

#[test]
fn no_sync_waits_for_one_card() {
    play_scenario("card-stalls", "CardStalls");
}

#[test]
#[ignore = "simulates seven nodes for over ten minutes"]
fn writes_go_on_after_three_of_seven_nodes_have_died_in_turn() {
    play_scenario("three-dead-voters", " 2 votes moved");
}
