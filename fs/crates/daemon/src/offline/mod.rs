//! The commands that work on a store directly, without its daemon.
//!
//! `create.rs` makes a store, for `bramble init` and `join`. The others help when the cluster cannot help
//! itself: `recovery/` after most nodes are lost, `rekey.rs` after its key was stolen, and `set_address.rs`
//! after all addresses have changed.

pub mod create;
pub mod recovery;
pub mod rekey;
pub mod set_address;
