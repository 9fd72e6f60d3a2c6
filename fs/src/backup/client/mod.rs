//! The work that touches files or the repository. It blocks, and never runs in the daemon.

mod catalog;
mod error;
mod repository;
mod restic;
mod restore;
mod setup;
mod tar;
#[cfg(test)]
mod tests;
mod time;
mod trial;
mod worker;

use bramble_proto::volume_request::Action;

pub use self::catalog::{BackupCatalog, StoredBackup};
pub use self::error::BackupError;
pub use self::repository::ResticRepository;
pub use self::restore::{RestoreOutcome, VolumeRestorer};
pub use self::setup::{RepositoryOrigin, prepare_repository};
pub use self::time::{parse_end_of_day, shown_time, utc_offset_s};
pub use self::worker::{remove_snapshots, work};
use super::calls::{BackupCall, BackupOverview};

/// The daemon of this node.
pub trait BackupDaemon {
    fn call(&self, call: &BackupCall) -> Result<BackupOverview, BackupError>;

    /// Returns the answer as JSON.
    fn volume(&self, action: Action) -> Result<String, BackupError>;

    /// Commits all changes that programs on this node have made.
    fn flush(&self) -> Result<(), BackupError>;
}
