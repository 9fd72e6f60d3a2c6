//! Which containers and services use a path of the machine. Restores, imports and removals of volumes ask
//! that before they change a directory.
//!
//! - `path_users.rs` has the types for what Docker knows, and resolves the links in its paths.
//! - `bind_mounts.rs` asks the kernel's mount tables, which need no Docker.
//! - `known_stacks.rs` remembers the mounts of stacks that Docker has forgotten.
//! - `storage.rs` says whether a service's files would follow it to another machine.

pub(crate) mod bind_mounts;
pub(crate) mod known_stacks;
pub(crate) mod path_users;
pub(crate) mod storage;
