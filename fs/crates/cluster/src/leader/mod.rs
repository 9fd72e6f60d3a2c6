//! What only the leader does.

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
