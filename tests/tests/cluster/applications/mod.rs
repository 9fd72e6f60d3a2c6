//! Real databases, file watchers and other programs on the mount.

pub(crate) mod databases;
pub(crate) mod mirror;
mod mirror_programs;
mod programs;
mod readers;
mod share;
pub(crate) mod sqlite_wal;
mod watchers;
mod watchers_traefik;
