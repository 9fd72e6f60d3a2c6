//! A node's directory: its layout, configuration, keys and identity.

pub mod address;
pub mod address_overrides;
pub mod cipher;
pub mod config;
mod config_syntax;
pub mod device;
pub mod engine_name;
pub mod files;
#[cfg(test)]
mod fuzz;
pub mod layout;
pub mod listen;
pub mod memory_dir;
pub mod move_gate;
pub mod tls;
pub mod token;
pub mod web_port;
