//! The work that touches files or the repository. It blocks, and never runs in the daemon.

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
