//! The commands of the `bramble` program. The crates in `fs/crates` do the work: ARCHITECTURE.md draws them.

mod bootstrap;
pub mod cli;
mod command;
mod import;
#[cfg(test)]
mod layers;
mod vip;

pub use bramble_daemon::embedded;
