//! The work that touches files or the repository. It blocks, and never runs in the daemon.

mod catalog;
mod daemon;
mod error;
mod repository;
mod restic;
mod restore;
mod setup;
mod tar;
#[cfg(test)]
mod tests;
mod trial;
mod worker;

pub use self::catalog::{BackupCatalog, StoredBackup};
pub use self::daemon::BackupDaemon;
pub use self::error::BackupError;
pub use self::repository::{ResticRepository, SNAPSHOT_NAME};
pub use self::restore::{RestoreOutcome, VolumeRestorer};
pub use self::setup::{FoundBackups, RepositoryOrigin, prepare_repository};
pub use self::worker::{remove_snapshots, work};
