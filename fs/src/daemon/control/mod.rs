//! Answers the command line.

pub mod admin;
pub mod commands;
pub mod socket;
pub mod volumes;
