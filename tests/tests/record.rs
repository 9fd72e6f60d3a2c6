//! What a test owes to the gate of a release after each history of results.

use bramble_tests::outcome;
use bramble_tests::run::try_sh;

/// `results` are those of one test, and `run` stands for the start of the gate.
fn state_after(results: &str) -> Result<String, String> {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let script = format!(
        "for result in run {results}; do [ $result = run ] && echo run || echo test $result; done >history
         echo other FAILED >>history; echo test >names
         awk -f '{}/../scripts/testing/record.awk' history names",
        env!("CARGO_MANIFEST_DIR")
    );
    outcome(&try_sh(dir.path(), &script))
}

#[test]
fn a_missed_time_gets_one_more_attempt_and_a_failure_costs_five_passes() {
    for (results, state) in [
        ("", "due 0 0"),
        ("ok", "passed 0 0"),
        ("ok run", "passed 0 0"),
        ("late", "due 0 1"),
        ("late ok", "passed 0 1"),
        ("late late", "failed 1 1"),
        ("late run late", "failed 1 1"),
        ("FAILED", "failed 1 0"),
        ("FAILED ok ok ok ok ok", "failed 1 0"),
        ("FAILED run", "due 1 0"),
        ("FAILED run ok ok ok ok", "due 1 0"),
        ("FAILED run ok ok run ok late ok ok", "passed 1 1"),
        ("FAILED run ok ok ok ok FAILED run ok", "due 2 0"),
    ] {
        assert_eq!(state_after(results), Ok(format!("test {state}\n")), "{results}");
    }
}
