//! The `bramble` binary: its command line, and the work that is done outside of a running daemon.
//!
//! One binary has three roles. It is the administrator's tool, it is the daemon (`bramble run`), and it is
//! each helper process that the daemon starts through a hidden command. The filesystem itself is in the
//! crates under `fs/crates`, which ARCHITECTURE.md draws.
//!
//! Most commands send a request to this node's daemon, over the Unix socket in the node's *store* (the
//! directory in which a node keeps everything), and print the answer. A few work on the store without a
//! daemon: `init`, `join`, `recover`, `export` and `rekey --from`.
//!
//! # Main types
//!
//! - `Command` (`cli/args.rs`) has one variant for each command. Its doc comments are the help texts.
//! - `CommandResult` (`command/mod.rs`) is what a command returns. The text of its error is the whole message
//!   for the administrator.
//! - `DaemonError` (`command/daemon_error.rs`) says why a request to the daemon has failed.
//! - `Site` (`cli/site.rs`) is the set of volumes and directories that a snapshot or a restore takes
//!   together, and `SiteRestore` (`cli/site_restore.rs`) restores it.
//!
//! # Order of reading
//!
//! 1. `cli/args.rs` lists the commands, and `cli/mod.rs` calls the function of each.
//! 2. `command/admin.rs` asks this node's daemon, and `command/all_nodes.rs` asks all daemons. The rest of
//!    `command/` has options and helpers that several commands share.
//! 3. `cli/events.rs` is the simplest command. The other files of `cli/` have one command or one family of
//!    commands each. The larger mechanisms are in `cli/drain.rs`, `cli/site_restore.rs` and `cli/parent.rs`.
//! 4. Three large commands have their own folders: `bootstrap/` sets a machine up as a node, `import/` copies
//!    existing files into the cluster, and `vip/` configures keepalived for a virtual IP address.
//!
//! `output.rs` replaces `println!` and its relatives in the whole crate. `layers.rs` tests that the imports
//! between the folders point one way.

// This module must come first: its printing macros apply only to the modules that are declared after it.
#[macro_use]
mod output;

mod bootstrap;
pub mod cli;
mod command;
mod import;
#[cfg(test)]
mod layers;
mod vip;
