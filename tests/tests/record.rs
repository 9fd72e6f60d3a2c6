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
        ("ok run stale", "due 0 0"),
        ("ok run stale ok", "passed 0 0"),
        ("FAILED run ok stale ok", "due 1 0"),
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

/// The tests that count as failed if a program with the tests `a`, `b` and `c` crashes after `output`.
fn blamed_after(output: &str) -> Result<String, String> {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let script = format!(
        "printf '{output}' >output; printf '%s\\n' program --exact a b c --show-output >arguments
         awk -f '{}/../scripts/testing/crashed.awk' output arguments | sed -n 's/^test \\(.*\\) ... FAILED <.*/\\1/p' | sort | xargs",
        env!("CARGO_MANIFEST_DIR")
    );
    outcome(&try_sh(dir.path(), &script))
}

#[test]
fn a_crash_counts_against_the_tests_that_may_have_caused_it() {
    let passed = |name| format!("test {name} ... ok <0.1s>\\n");
    for (output, blamed) in [
        (passed("a") + "test b ... ", "b"),
        (passed("b"), "a c"),
        (String::new(), "a b c"),
        (passed("a") + &passed("b") + &passed("c"), "a b c"),
    ] {
        assert_eq!(blamed_after(&output), Ok(format!("{blamed}\n")), "{output}");
    }
}
