//! Works on a store without a daemon.

pub mod create;
pub mod recovery;
pub mod rekey;
pub mod set_address;
