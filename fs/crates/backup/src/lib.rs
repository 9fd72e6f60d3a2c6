//! Saves all files to a restic repository, proves that they come back, and restores them.
//!
//! The daemon must never wait for its own mount. So it only keeps the records (`service`) and decides which node works
//! (`scheduler`). The code in [`client`] reads the files and runs restic, in processes of the command line.

mod calls;
pub mod client;
mod outside;
mod results;
mod retention;
mod scheduler;
mod secret_files;
mod service;
mod settings;
mod status;
#[cfg(test)]
mod tests;
mod worker_process;

pub use self::calls::{BackupCall, BackupOverview};
pub use self::outside::{OUTSIDE_NAME, shown_backup_name};
pub use self::results::{BackupTask, ByteProgress, RunClaim};
pub use self::retention::BackupRetention;
pub use self::scheduler::{BackupHost, BackupScheduler, HostCondition};
pub use self::secret_files::{ResticEnvironment, key_warning};
pub use self::service::BackupService;
pub use self::settings::{BackupSettings, parse_time_of_day};
pub use self::status::{BackupsStatus, VolumeBackupStatus};
