//! The commands of the `bramble` binary. The crates in `fs/crates` do the work: ARCHITECTURE.md draws them.

// Its macros apply only to the modules below this line.
#[macro_use]
mod output;

mod bootstrap;
pub mod cli;
mod command;
mod import;
#[cfg(test)]
mod layers;
mod vip;
