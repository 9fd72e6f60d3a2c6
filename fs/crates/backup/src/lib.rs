//! Saves all files of the cluster to a restic repository, proves that they come back, and restores them.
//!
//! restic is an external backup tool. Its repository stays a plain one, because people need a backup most
//! when the cluster is gone. A *run* takes snapshots of all volumes at one moment, and lets restic save each
//! of them. The files outside of volumes are saved like one more volume, with the name `/`. A *trial* restore
//! then compares some backups with their snapshots.
//!
//! The daemon must never wait for its own mount. So the crate has two halves:
//!
//! - In the daemon, [`BackupService`] keeps two records that all nodes share: the [`BackupSettings`], and the
//!   results with the run that is under way. [`BackupScheduler`] decides which node does a run, and starts a
//!   *worker* process there.
//! - The code in [`client`] reads the files and runs restic: in the worker, and in the administrator's
//!   commands. It reaches its daemon through [`BackupCall`].
//!
//! Read `settings`, `results`, `scheduler`, `worker_process`, `service` and `calls` first, then `retention`,
//! and then [`client`], which has its own guide. `docs/design/backups.md` has the reasons that span several
//! files.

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
pub use self::retention::{BackupRetention, RetentionError};
pub use self::scheduler::{BackupHost, BackupScheduler, HostCondition};
pub use self::secret_files::{EnvironmentError, ResticEnvironment, key_warning};
pub use self::service::BackupService;
pub use self::settings::{BackupSettings, TimeOfDayError, parse_time_of_day};
pub use self::status::{BackupsStatus, VolumeBackupStatus};
