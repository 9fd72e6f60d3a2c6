//! Answers the command line.

pub(crate) mod admin;
mod changes;
pub(crate) mod commands;
pub mod socket;
pub(crate) mod volumes;
