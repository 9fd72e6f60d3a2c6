//! What a node does while it is Raft's leader.
//!
//! Each node has these objects and runs these tasks, but they act only while it leads. What they know is
//! mostly in memory, so a new leader learns it again from the nodes. Each decision that must outlast a leader
//! goes through the log.
//!
//! Read the files in this order:
//!
//! 1. Requests: `leadership.rs` serves proposals, read indexes and keep-alives. `liveness.rs` remembers the
//!    keep-alives.
//! 2. Leases: `lease_server.rs` serves each node's stream, and `lease_manager.rs` owns the table of leases.
//! 3. Silent nodes: `session_timer.rs` decides when a session is suspended or ends, and `sessions.rs` carries
//!    that out. `resumption.rs` checks a node that returns, `contacts.rs` shortens the wait after an
//!    election, and `renewal_ban.rs` makes the removal of a running node safe.
//! 4. Periodic work: `reconcile.rs` has the loop. It takes its decisions from `membership.rs` (who votes),
//!    `placement.rs` (who stores which chunks), `join_timers.rs` and `temporary.rs`.
//! 5. Deleted files: `reaper.rs` frees those that no node has open, and `orphan_list.rs` lists them.
//! 6. Handing leadership over: `ranking.rs` and `transfer.rs`.

pub mod contacts;
pub(crate) mod error;
pub mod join_timers;
pub mod leadership;
pub mod lease_manager;
pub(crate) mod lease_server;
pub mod liveness;
pub mod membership;
mod orphan_list;
pub mod placement;
mod ranking;
pub mod reaper;
pub mod reconcile;
pub mod renewal_ban;
mod resumption;
pub mod session_timer;
pub mod sessions;
pub(crate) mod temporary;
pub mod transfer;
