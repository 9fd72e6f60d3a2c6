//! Benchmarks a directory with jobs like fio's. It has its own load generator.
//!
//! [`job::parse`] reads each [`job::Job`] from a `.fio` file, and [`suite`] has the built-in jobs.
//! [`run::Runner`] runs them on a directory ([`layer::Files`]). The results become a [`report::Document`], in
//! the format of fio's JSON. Tables, HTML pages and comparisons need only documents, so they also work with
//! fio's own reports. [`lab`] simulates hosts with slow devices on this machine, and runs the same jobs on
//! several filesystems there.

pub mod clock;
pub mod engine;
pub mod error;
pub mod files;
pub mod job;
pub mod lab;
pub mod layer;
pub mod offsets;
pub mod pattern;
pub mod progress;
pub mod report;
pub mod run;
pub mod stats;
pub mod suite;
#[cfg(test)]
mod testing;

pub use error::{Error, Result};
