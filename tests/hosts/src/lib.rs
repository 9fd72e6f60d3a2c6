//! The parts of simulated hosts: networks, devices, the programs of a site, and a janitor that removes them.
//!
//! The cluster tests and the benchmarks share this crate. It depends on no crate of the product.
#![allow(clippy::disallowed_methods, reason = "hosts use the real machine's files")]

pub mod command;
pub mod device;
pub mod janitor;
pub mod network;
pub mod programs;

use std::io;
use std::path::Path;

pub type Result<T> = std::result::Result<T, HostError>;

#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("{doing}: {source}")]
    Io { doing: String, source: io::Error },
    #[error("`{command}` failed: {what}")]
    Command { command: String, what: String },
}

impl HostError {
    /// For `map_err`. `doing` is a verb, such as `open`.
    fn io(doing: &str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let doing = format!("cannot {doing} {}", path.display());
        move |source| Self::Io { doing, source }
    }
}
