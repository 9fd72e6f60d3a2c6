//! The rules of `tests/tiers.txt`, which give each test a place to run.

use bramble_tests::outcome;
use bramble_tests::run::try_sh;

/// Applies `entries` to three tests in the folder `f`, of which `a::long` is ignored.
fn assign(entries: &str) -> Result<String, String> {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let script = format!(
        "echo '{entries}' >tiers; echo 'f::a::long: test' >ignored; printf 'f::%s: test\n' a::long a::short ba::other >tests
         awk -f '{}/../scripts/testing/tiers.awk' tiers ignored tests",
        env!("CARGO_MANIFEST_DIR")
    );
    outcome(&try_sh(dir.path(), &script))
}

#[test]
fn the_longest_prefix_decides_and_an_unlisted_test_runs() {
    assert_eq!(
        assign("# comment\n\na::l  full sites\na::  quick mixed ip").unwrap(),
        "f::a::long full sites\nf::a::short quick mixed ip\nf::ba::other all busy\n"
    );
}

#[test]
fn a_stale_entry_or_a_test_that_runs_nowhere_fails() {
    for (entries, reason) in [
        ("", "a::long has #[ignore]"),
        ("a:: child", "a::short needs #[ignore]"),
        ("a::long full nowhere", "unknown tier or group"),
        ("a::long child\na::long full sites", "listed twice"),
        ("a::long full sites\ngone:: all busy", "gone:: decides no test"),
    ] {
        let error = assign(entries).unwrap_err();
        assert!(error.contains(reason), "{entries}: {error}");
    }
}
