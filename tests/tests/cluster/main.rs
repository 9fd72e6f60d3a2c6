//! Cluster tests: real daemons, real mounts, real faults. `scripts/test cluster` runs them.
//! `tests/tiers.txt` gives each test its tier. There and in the documents, a name leaves out the folder of its subject.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests use the real clock, disk and randomness, and a failed step is a failed test"
)]

mod administration;
mod applications;
mod capacity;
mod containers;
mod data;
mod deployment;
mod failures;
mod posix;
