//! Keeps the store of a node usable: opens and repairs it, frees space, and watches its device.
//!
//! - At the start, `storage.rs` opens the store, and rebuilds damaged parts from other nodes. `repairs.rs`
//!   limits how often that may happen, `failed_writes.rs` remembers refused writes, and `leftovers.rs` later
//!   deletes the damaged data.
//! - `housekeeping.rs` keeps the journal short, with the help of `absences.rs` and `idle.rs`. `reserve.rs`
//!   sets space aside for a full device, and `compression.rs` switches compression on.
//! - `stall.rs` withdraws a node whose device hangs, and `drain.rs` one that the administrator wants to
//!   switch off.

pub mod absences;
pub mod compression;
pub mod drain;
pub mod failed_writes;
pub mod housekeeping;
pub mod idle;
pub mod leftovers;
pub mod repairs;
pub mod reserve;
pub mod stall;
pub mod storage;
