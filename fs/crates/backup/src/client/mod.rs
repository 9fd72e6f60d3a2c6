//! The half of backups that touches files or the restic repository. It blocks, and never runs in the daemon.
//!
//! Saving runs in a *worker* process that the daemon starts ([`work`]). Restoring runs in the administrator's
//! command ([`VolumeRestorer`]), because the daemon's sandbox forbids some kinds of files, such as devices.
//! Both reach their daemon through [`BackupDaemon`].
//!
//! Read the files in this order:
//!
//! 1. Running restic: `restic`, `error_lines`, `error`, `repository` and `setup`.
//! 2. What a repository holds: `catalog` and `description`.
//! 3. Saving: `worker`, then `survey` and `save`, and the trial restore in `trial` and `tar`.
//! 4. Restoring a volume: `restore`, then `download` with `missing` and `preallocation`, and `swaps`.
//!    `daemon` and `mounted_tree` are their access to the cluster.
//! 5. Other restores: `restore_outside` with `plain_parts` for the files outside of volumes, `restore_site`
//!    for several parts together, `selection` for a whole cluster, and `single_path` for one file.

mod catalog;
mod daemon;
mod description;
mod download;
mod error;
mod error_lines;
mod missing;
mod mounted_tree;
mod plain_parts;
mod preallocation;
mod repository;
mod restic;
mod restore;
mod restore_outside;
mod restore_site;
mod save;
mod selection;
mod setup;
mod single_path;
mod survey;
mod swaps;
mod tar;
#[cfg(test)]
mod tests;
mod trial;
mod worker;

pub use self::catalog::{BackupCatalog, StoredBackup};
pub use self::daemon::BackupDaemon;
pub use self::download::DownloadEvent;
pub use self::error::BackupError;
pub use self::mounted_tree::MountedTree;
pub use self::plain_parts::PlainParts;
pub use self::repository::{ResticRepository, SNAPSHOT_NAME};
pub use self::restore::{RestoreOptions, RestoreOutcome, VolumeRestorer};
pub use self::restore_outside::inner_mounts;
pub use self::restore_site::SiteDownload;
pub use self::selection::RestoreSelection;
pub use self::setup::{FoundBackups, RepositoryOrigin, own_disk_warning, prepare_repository};
pub use self::single_path::VersionStamp;
pub use self::swaps::StagedVolume;
pub use self::worker::{remove_snapshots, work};
