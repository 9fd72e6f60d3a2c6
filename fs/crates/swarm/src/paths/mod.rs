//! Which containers and services use a path of the machine.

pub(crate) mod bind_mounts;
pub(crate) mod known_stacks;
pub(crate) mod path_users;
pub(crate) mod storage;
