//! Volumes, snapshots, backups and imports.

mod adoption;
pub(crate) mod backups;
mod deletions;
mod import;
mod schedules;
mod snapshots;
mod volumes;
