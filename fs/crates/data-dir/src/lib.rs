//! The *store*, the directory in which a node keeps everything: its layout, and its small files with the
//! node's identity, configuration and keys.
//!
//! The daemon and the command line share this crate, and it knows nothing of a running node. The journal, the
//! metadata and the chunks also lie in the store, but other crates read and write them.
//!
//! Read the modules in this order:
//!
//! 1. [`layout`]: `Layout` has the paths, `Identity` says which node of which cluster this is, and `Store` is
//!    an open and locked store. [`files`] replaces small files atomically.
//! 2. [`config`]: the administrator's settings, `Config`. `config_syntax` and [`engine_name`] parse its
//!    values.
//! 3. [`tls`], [`token`] and [`cipher`]: the certificates with which nodes recognise each other, the token
//!    that admits a new node, and the choice of the cipher.
//! 4. [`address`], [`address_overrides`], [`listen`] and [`web_port`]: where nodes listen and are reached.
//! 5. [`device`], [`memory_dir`] and [`move_gate`]: the speed of the store's device, the copies in memory for
//!    the time when it has failed, and the lock for a move to another device.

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
