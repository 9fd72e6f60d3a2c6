//! Keeps the store of a running node usable: opens and repairs it, frees space, and watches its device.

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
