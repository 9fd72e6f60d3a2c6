//! Gives a plain `cargo test` the cluster tests and the simulation of the quick tier.

use std::process::Command;

/// Cargo builds no program of another package for a test, and cannot choose tests at run time. The script does both.
#[test]
fn the_cluster_tests_that_can_run_here_and_the_simulation_pass() {
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/test"));
    // Build scripts watch these variables, so cargo would compile dependencies again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            script.env_remove(&name);
        }
    }
    let target = std::path::Path::new(env!("CARGO_TARGET_TMPDIR"))
        .parent()
        .unwrap();
    let status = script
        .arg("for_cargo")
        .env("CARGO_TARGET_DIR", target)
        .status()
        .unwrap();
    assert!(status.success(), "see the output above");
}
