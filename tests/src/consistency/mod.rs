//! A randomized test of what Bramble promises to programs. It records what programs did and saw during
//! faults, and checks that the promises explain it.
//!
//! - [`programs`] run on every node and use the same few objects. They are separate processes, because a call
//!   on a mount can hang for as long as a fault lasts. They record each call outside the mount.
//! - [`faults`] hit the cluster, one or two at a time, and prove that they happened.
//! - The [`model`] defines what each object may do: which changes a crash may undo, and which losses an fsync
//!   must report.
//! - The [`checker`] looks for one order of all calls on an object that the model allows.
//! - A [`round`] combines them.

pub mod checker;
pub mod consequences;
pub mod explain;
pub mod faults;
mod files;
pub mod handovers;
pub mod history;
mod machine;
pub mod model;
pub mod mount;
mod names;
mod program;
pub mod programs;
pub mod round;
