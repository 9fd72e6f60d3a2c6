//! The harness of the cluster tests: a [`Cluster`] of real `bramble` processes with real mounts, on this
//! machine.
//!
//! Each cluster lists in its state directory what it creates on the machine: processes, mounts, network
//! namespaces, loop devices and directories. A [`janitor`](janitor::Janitor) process removes all of it,
//! however the test ends.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests use the real clock, disk and randomness, and a failed step is a failed test"
)]

pub mod background;
pub mod boot;
pub mod cluster;
pub mod commands;
pub mod consistency;
pub mod corrupt;
pub mod database;
pub mod devices;
pub mod docker;
pub mod failure;
pub mod figure;
pub mod findings;
pub mod gluster;
pub mod guest;
pub mod half_joins;
pub mod history;
pub mod home;
pub mod images;
pub mod inbox;
pub mod installation;
pub mod janitor;
pub mod keepalived;
pub mod load;
pub mod logs;
pub mod machine;
pub mod meeting;
pub mod mirror;
pub mod net;
pub mod node;
pub mod notify;
pub mod package;
pub mod run;
pub mod seed;
pub mod status;
pub mod sys;
pub mod twins;
pub mod watcher;
pub mod wordpress;

pub use cluster::{Cluster, Options, OwnCluster, SharedCluster};
pub use failure::{HANG_TIME, wait_for, wait_for_ok, wait_for_progress, wait_for_value};
pub use meeting::Meeting;
pub use node::Node;
pub use run::{assert_success, bramble, built_program, outcome, run, sh, try_run};
pub use seed::Seed;

use std::time::Duration;

/// True if the long versions of the tests should run (`BRAMBLE_TEST_FULL=1`).
#[must_use]
pub fn full() -> bool {
    std::env::var_os("BRAMBLE_TEST_FULL").is_some_and(|value| value != "0")
}

/// Directories that tests use in place of the nodes' mounts, from `BRAMBLE_TEST_REFERENCE` (separated by
/// colons). With a directory of a local filesystem, this shows whether a test expects what Linux itself does.
#[must_use]
pub fn reference() -> Option<Vec<std::path::PathBuf>> {
    let dirs = std::env::var_os("BRAMBLE_TEST_REFERENCE")?;
    Some(std::env::split_paths(&dirs).collect())
}

/// Returns `brief` in an ordinary run, and `full` in a long one.
pub fn brief_or_full<T>(brief: T, full: T) -> T {
    if self::full() { full } else { brief }
}

/// The duration of a random test: `BRAMBLE_TEST_MINUTES`, or else `default`.
///
/// # Panics
/// If the variable is no number.
#[must_use]
pub fn duration_or(default: Duration) -> Duration {
    std::env::var("BRAMBLE_TEST_MINUTES").map_or(default, |text| {
        Duration::from_secs(60) * text.parse().expect("BRAMBLE_TEST_MINUTES is a number")
    })
}

/// Reads a file that may not exist yet.
///
/// # Panics
/// After any other error.
#[must_use]
pub fn read_or_empty(path: &std::path::Path) -> String {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        text => text.unwrap_or_else(|error| panic!("{}: {error}", path.display())),
    }
}
